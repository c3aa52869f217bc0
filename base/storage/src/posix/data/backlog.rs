//! Writing a backlog of dirty data out in pieces, so that other files get the disk in between.
//!
//! One sync of gigabytes fills the disk's queue and cache, and a flush of another file then waits for seconds. So a data file notes
//! where it was written, and a sync that no request waits for goes a piece at a time. Each piece is made durable before the next
//! begins: one that was only submitted (`sync_file_range`) would stay in the disk's cache and delay the neighbour's flush.
//!
//! Invariant: durability never rests on these notes. A sync that a caller relies on ends with a sync of the whole file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;

use memmap2::MmapOptions;
use parking_lot::Mutex;

/// What is dirty of one piece, about: 30 ms of a disk that streams, and long enough that the pauses between pieces cost a fifth.
const PIECE_BYTES: u64 = 16 << 20;

/// More are made larger. What is noted may have been written by the kernel long ago, and a clean piece costs a flush of the disk, too.
const PIECES_MAX: u64 = 256;

/// Writes are counted by regions of 4 MiB, as long as those are few enough.
const REGION_SHIFT: u32 = 22;

/// More are merged in pairs; so many take some 400 KiB.
const REGIONS_MAX: usize = 16 << 10;

/// Where a file was written since a sync last began.
#[derive(Debug, Default)]
pub(super) struct Backlog(Mutex<Written>);

impl Backlog {
    /// `len` is not 0.
    pub(super) fn note(&self, offset: u64, len: u64) {
        self.0.lock().note(offset, len);
    }

    /// A sync of the whole file begins.
    pub(super) fn forget(&self) {
        *self.0.lock() = Written::default();
    }

    /// Takes the backlog, cut into the ranges that are synced one at a time.
    pub(super) fn take_pieces(&self) -> Vec<Range<u64>> {
        let written = std::mem::take(&mut *self.0.lock());
        written.pieces()
    }
}

/// Syncs a range of a file; `false` if the file cannot be mapped. `msync` is the one system call that does this. The mapping is
/// never touched.
pub(super) fn sync_piece(file: &File, piece: Range<u64>) -> io::Result<bool> {
    let Ok(len) = usize::try_from(piece.end - piece.start) else { return Ok(false) };
    let Ok(mapped) = MmapOptions::new().offset(piece.start).len(len).map_raw_read_only(file) else {
        return Ok(false);
    };
    mapped.flush().map(|()| true)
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
