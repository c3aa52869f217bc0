//! Writing out a backlog in pieces, so that others get at the medium in between.
//!
//! One sync of gigabytes fills the queue and the cache of the disk, and whoever flushes another file waits for all of it: seconds.
//! So a head notes where it was written, and syncs that nobody's request waits for take that a piece at a time. Each piece is made
//! durable before the next begins; one that is only sent (`sync_file_range`) stays in the disk's cache for a neighbour's flush to wait for.
//!
//! Invariants: nothing rests on what is noted here, a sync that somebody relies on ends with one of the whole file; no piece
//! begins while a flush waits.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use memmap2::MmapOptions;

/// What is dirty of one piece, about: 30 ms of a disk that streams, and long enough that the pauses between pieces cost a fifth.
const PIECE_BYTES: u64 = 16 << 20;

/// More are made larger. What is noted may have been written by the kernel long ago, and a clean piece costs a flush of the disk, too.
const PIECES_MAX: u64 = 256;

/// Writes are counted by regions of 4 MiB, as long as those are few enough.
const REGION_SHIFT: u32 = 22;

/// More are merged in pairs; so many take some 400 KiB.
const REGIONS_MAX: usize = 16 << 10;

/// Where a head was written since a sync last began.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    written: Mutex<Written>,
    /// Syncs of the whole file that wait for their turn, or run.
    overtaking: AtomicUsize,
}

impl Backlog {
    /// So many bytes, not 0, were written there.
    pub(super) fn note(&self, offset: u64, len: u64) {
        self.lock().note(offset, len);
    }

    /// A sync of the whole file begins.
    pub(super) fn forget(&self) {
        *self.lock() = Written::default();
    }

    /// Runs a sync of the whole file, with its wait for the turn: no further piece begins meanwhile.
    pub(super) fn overtake<T>(&self, sync: impl FnOnce() -> T) -> T {
        self.overtaking.fetch_add(1, Ordering::Relaxed);
        let result = sync();
        self.overtaking.fetch_sub(1, Ordering::Relaxed);
        result
    }

    pub(super) fn is_overtaken(&self) -> bool {
        self.overtaking.load(Ordering::Relaxed) > 0
    }

    /// Syncs what is noted now, piece by piece, until it is overtaken; `false` if that is one piece at most, or the file cannot be synced in pieces.
    ///
    /// # Errors
    /// Are failed syncs of the file: the kernel does not tell of them again.
    pub(super) fn write_out(&self, file: &File) -> io::Result<bool> {
        let pieces = self.take_pieces();
        Ok(pieces.len() > 1 && self.sync_pieces(file, &pieces)?)
    }

    /// The same, then what was written meanwhile, and so on while that halves each time.
    ///
    /// # Errors
    /// As above.
    pub(super) fn work_off(&self, file: &File) -> io::Result<()> {
        in_rounds(|| self.take_pieces(), |pieces| self.sync_pieces(file, pieces))
    }

    /// `msync` is the one system call that syncs a range of a file; the mapping is never touched. `false` if there can be none.
    fn sync_pieces(&self, file: &File, pieces: &[Range<u64>]) -> io::Result<bool> {
        for piece in pieces.iter().take_while(|_| !self.is_overtaken()) {
            let Ok(len) = usize::try_from(piece.end - piece.start) else { return Ok(false) };
            let Ok(mapped) = MmapOptions::new().offset(piece.start).len(len).map_raw_read_only(file) else {
                return Ok(false);
            };
            mapped.flush()?;
        }
        Ok(true)
    }

    fn take_pieces(&self) -> Vec<Range<u64>> {
        let written = std::mem::take(&mut *self.lock());
        written.pieces()
    }

    fn lock(&self) -> MutexGuard<'_, Written> {
        self.written.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn in_rounds(
    mut take: impl FnMut() -> Vec<Range<u64>>,
    mut sync: impl FnMut(&[Range<u64>]) -> io::Result<bool>,
) -> io::Result<()> {
    let mut most = usize::MAX;
    loop {
        let pieces = take();
        let count = pieces.len();
        if !(2..=most).contains(&count) || !sync(&pieces)? {
            return Ok(());
        }
        most = count / 2;
    }
}

#[derive(Debug, Default)]
struct Written {
    /// Bytes, by the number of their region; what was written twice counts twice.
    regions: BTreeMap<u64, u64>,
    /// How often regions were merged.
    merged: u32,
}

impl Written {
    fn shift(&self) -> u32 {
        REGION_SHIFT + self.merged
    }

    /// A write counts where it ends, so that the piece of that region or one before has all of it.
    fn note(&mut self, offset: u64, len: u64) {
        *self.regions.entry((offset + len - 1) >> self.shift()).or_default() += len;
        while self.regions.len() > REGIONS_MAX {
            self.merged += 1;
            for (region, bytes) in std::mem::take(&mut self.regions) {
                *self.regions.entry(region / 2).or_default() += bytes;
            }
        }
    }

    /// Byte ranges, without gaps from the start of the file to the end of the last region.
    fn pieces(&self) -> Vec<Range<u64>> {
        let dirty_of = |bytes: &u64| (*bytes).min(1 << self.shift());
        let piece_bytes =
            PIECE_BYTES.max(self.regions.values().map(dirty_of).sum::<u64>().div_ceil(PIECES_MAX));
        let mut pieces = Vec::new();
        let (mut piece, mut dirty) = (0..0, 0);
        for (region, bytes) in &self.regions {
            piece.end = (region + 1) << self.shift();
            dirty += dirty_of(bytes);
            if dirty >= piece_bytes {
                pieces.push(piece.clone());
                (piece.start, dirty) = (piece.end, 0);
            }
        }
        pieces.extend((dirty > 0).then_some(piece));
        pieces
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn written(writes: impl IntoIterator<Item = (u64, u64)>) -> Written {
        let mut written = Written::default();
        for (offset, len) in writes {
            written.note(offset, len);
        }
        written
    }

    #[test]
    fn pieces_are_cut_by_what_is_dirty_not_by_their_length() {
        let dense = written((0..40).map(|nth| (nth * MIB, MIB)));
        assert_eq!(dense.pieces(), [0..16 * MIB, 16 * MIB..32 * MIB, 32 * MIB..40 * MIB]);
        let sparse = written((0..32).map(|nth| (nth * 1024 * MIB, MIB)));
        let (middle, end) = ((15 * 1024 + 4) * MIB, (31 * 1024 + 4) * MIB);
        assert_eq!(sparse.pieces(), [0..middle, middle..end]);
    }

    #[test]
    fn a_region_that_is_written_over_and_over_is_no_more_than_full() {
        let hot = written((0..999).map(|nth| (nth % 3 * 4 * MIB, MIB)));
        assert_eq!(hot.pieces().len(), 1);
    }

    #[test]
    fn writes_all_over_a_large_volume_take_bounded_memory_and_none_is_left_out() {
        let all_over = written((0..1 << 16).map(|nth| (nth * 256 * MIB, 4096)));
        assert!(all_over.regions.len() <= REGIONS_MAX);
        let pieces = all_over.pieces();
        assert_eq!((pieces.len(), pieces[15].end), (16, 16 << 40));
    }

    #[test]
    fn what_was_written_for_hours_is_not_cut_into_more_pieces() {
        let long = written((0..1 << 18).map(|nth| (nth * MIB, MIB)));
        assert_eq!(long.pieces().len() as u64, PIECES_MAX);
    }

    /// How many pieces each round syncs, if so many are there each time.
    fn rounds(there: &[usize]) -> Vec<usize> {
        let (mut there, mut synced) = (there.iter(), Vec::new());
        let take = || vec![0..MIB; *there.next().expect("it has ended by now")];
        let sync = |pieces: &[_]| {
            synced.push(pieces.len());
            Ok(true)
        };
        in_rounds(take, sync).expect("none fails");
        synced
    }

    #[test]
    fn rounds_end_when_one_piece_is_left_or_the_guest_keeps_up() {
        assert_eq!(rounds(&[1]), [0; 0]);
        assert_eq!(rounds(&[64, 8, 1]), [64, 8]);
        assert_eq!(rounds(&[64, 32, 17]), [64, 32]);
    }

    proptest! {
        #[test]
        fn every_write_is_in_the_pieces(writes in prop::collection::vec((0..200 * MIB, 1..8 * MIB), 1..50)) {
            let mut end = 0;
            for piece in written(writes.clone()).pieces() {
                prop_assert!(piece.start == end && piece.end > end);
                end = piece.end;
            }
            prop_assert!(writes.iter().all(|(offset, len)| offset + len <= end));
        }
    }
}
