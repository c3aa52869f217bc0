//! Layers that are read: each with its sums, as soon as there are some, so that nobody gets what a medium made of the content.
//!
//! Nobody writes there any more, so that what differs from its sum is damage. Sums themselves may be damaged, too: they accuse nobody
//! then, and the content is taken for what it is.

use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use csnap_proto::blob::is_zero;
use csnap_proto::sums::{BLOCK_BYTES, PAGE_BYTES, SUMS_PER_PAGE, Summer, place_of};
use csnap_proto::{Layer, VolumeId};
use rustix::fs::{SeekFrom, seek};
use rustix::io::{Errno, ReadWriteFlags};

use super::blocks::{BLOCK, around, damaged, fill};
use super::{BlockRun, DataConfig, HeadFile, compared, look_up};
use crate::core::IoFailure;

/// Sums that were not there are looked for at the latest after so many reads more.
const READS_WITHOUT_MAX: u64 = 1 << 16;

/// See the module.
#[derive(Debug)]
pub(crate) struct ClosedLayer {
    file: HeadFile,
    sums: Sums,
}

impl ClosedLayer {
    pub(super) fn open(config: &DataConfig, layer: Layer) -> Result<Self, IoFailure> {
        let (file, reads, are_due) = Default::default();
        let path = config.pool.join(layer.sums_path());
        let sums = Sums {
            volume: layer.volume,
            summer: Summer::of_layer(layer),
            path,
            shared: config.shared,
            file,
            reads,
            are_due,
        };
        Ok(Self { file: HeadFile::open_layer(config, layer, 0, false)?, sums })
    }

    /// The server has removed it: nobody will read here again.
    pub(super) fn is_removed(&self) -> bool {
        self.file.is_removed()
    }

    /// Fills `buf` from the page cache; `false`, and `buf` void, if that would wait for the disk, or needs a closer look.
    pub(crate) fn try_read(&self, offset: u64, buf: &mut [u8]) -> Result<bool, IoFailure> {
        let Some(file) = self.sums.file.get() else {
            return Ok(!self.sums.are_due() && self.file.try_read(offset, buf)?);
        };
        let is_whole = offset.is_multiple_of(BLOCK) && buf.len().is_multiple_of(BLOCK_BYTES);
        Ok(is_whole
            && self.file.try_read(offset, buf)?
            && matches!(self.sums.first_damaged(file, offset, buf, ReadWriteFlags::NOWAIT), Ok(None)))
    }

    /// Exactly `len` bytes, as they were written.
    pub(crate) fn read(&self, offset: u64, len: usize) -> Result<Bytes, IoFailure> {
        let Some(file) = self.sums.find() else { return self.file.read(offset, len) };
        let (start, skip, whole) = around(offset, len);
        let content = self.file.read(start, whole)?;
        // Sums that cannot be read accuse nobody.
        match self.sums.first_damaged(file, start, &content, ReadWriteFlags::empty()).unwrap_or(None) {
            Some(block) => Err(damaged(self.file.path(), block)),
            None => Ok(content.slice(skip..skip + len)),
        }
    }

    /// What of the range takes space, as [`HeadFile::runs`] says it. A hole where there was data passes for data: whoever copies
    /// must read it, and learn of the damage.
    pub(crate) fn runs(&self, offset: u64, len: u64, most: usize) -> Result<Vec<BlockRun>, IoFailure> {
        let mut runs = self.file.runs(offset, len, most)?;
        // Where no holes are reported, the file of sums has none either: all of it would be read.
        let Some(sums) = self.sums.find().filter(|_| self.file.capabilities().holes) else { return Ok(runs) };
        let mut at = offset;
        for run in &mut runs {
            if run.hole && were_zeros(sums, at.div_ceil(BLOCK)..(at + run.len).div_ceil(BLOCK)) != Ok(true) {
                (run.hole, run.zero) = (false, false);
            }
            at += run.len;
        }
        Ok(runs)
    }
}

/// Whether all these blocks have the sum of zeros.
fn were_zeros(sums: &File, mut blocks: Range<u64>) -> Result<bool, Errno> {
    const PAGE: u64 = PAGE_BYTES as u64;
    while !blocks.is_empty() {
        let (page, from) = place_of(blocks.start);
        let (_, last) = place_of(blocks.end.min((page + 1) * SUMS_PER_PAGE) - 1);
        let known = &mut [0; PAGE_BYTES][from..last + size_of::<u32>()];
        fill(sums, page * PAGE + from as u64, known, ReadWriteFlags::empty())?;
        if !is_zero(known) {
            return Ok(false);
        }
        blocks.start = match seek(sums, SeekFrom::Data((page + 1) * PAGE)) {
            Err(Errno::NXIO) => break,
            next => next? / PAGE * SUMS_PER_PAGE,
        };
    }
    Ok(true)
}

/// The sums of a layer; the server makes them some time after it was closed.
#[derive(Debug)]
struct Sums {
    volume: VolumeId,
    summer: Summer,
    path: PathBuf,
    shared: bool,
    file: OnceLock<File>,
    /// Of the layer, without sums.
    reads: AtomicU64,
    /// Time to look for them.
    are_due: AtomicBool,
}

impl Sums {
    /// Counts a read without them: they are looked for after the first, the second, the fourth, and so on.
    fn are_due(&self) -> bool {
        let read = self.reads.fetch_add(1, Ordering::Relaxed) + 1;
        if read.is_power_of_two() || read.is_multiple_of(READS_WITHOUT_MAX) {
            self.are_due.store(true, Ordering::Relaxed);
        }
        self.are_due.load(Ordering::Relaxed)
    }

    /// The file, if it is known to be there, or is by now.
    fn find(&self) -> Option<&File> {
        if self.file.get().is_none() && self.are_due() {
            self.are_due.store(false, Ordering::Relaxed);
            let found = look_up(&self.path, self.shared, || File::open(&self.path)).ok()?;
            return Some(self.file.get_or_init(|| found));
        }
        self.file.get()
    }

    /// See [`Summer::first_damaged`]; `content` begins at `offset`.
    fn first_damaged(
        &self,
        file: &File,
        offset: u64,
        content: &[u8],
        how: ReadWriteFlags,
    ) -> Result<Option<u64>, Errno> {
        let first = offset / BLOCK;
        let sums = self.summer.sums(first, content);
        if compared::has(self.volume, first, &sums) {
            return Ok(None);
        }
        let damaged = self.summer.first_unlike(first, &sums, |at, buf| fill(file, at, buf, how).map(drop))?;
        if damaged.is_none() {
            compared::keep(self.volume, first, &sums);
        }
        Ok(damaged)
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::Epoch;

    use super::*;

    const LAYER: Layer = Layer { volume: VolumeId(7), epoch: Epoch(3) };

    /// A pool with a layer of `blocks` blocks, which differ, and its sums.
    struct Pool {
        dir: tempfile::TempDir,
        content: Vec<u8>,
    }

    impl Pool {
        fn new(blocks: u64) -> Self {
            let dir = tempfile::tempdir().expect("a directory");
            std::fs::create_dir(dir.path().join("head")).expect("fresh");
            let content: Vec<u8> =
                (1..=blocks).flat_map(|block| [block.to_le_bytes()[0]; BLOCK_BYTES]).collect();
            let pool = Self { dir, content };
            pool.put(&LAYER.path(), &pool.content);
            pool
        }

        fn put(&self, path: &str, content: &[u8]) {
            std::fs::write(self.dir.path().join(path), content).expect("writes");
        }

        fn sum(&self) {
            let summer = Summer::of_layer(LAYER);
            let blocks = (0..).zip(self.content.as_chunks::<BLOCK_BYTES>().0);
            let sums: Vec<u32> = blocks.map(|(block, content)| summer.sum(block, content)).collect();
            self.put(&LAYER.sums_path(), &summer.page(0, &sums));
        }

        fn open(&self) -> ClosedLayer {
            let config = DataConfig { pool: self.dir.path().to_owned(), shared: false };
            ClosedLayer::open(&config, LAYER).expect("opens")
        }

        fn damage(&self, path: &str, at: usize) {
            let path = self.dir.path().join(path);
            let mut content = std::fs::read(&path).expect("it is there");
            content[at] ^= 4;
            std::fs::write(path, content).expect("writes");
        }
    }

    #[test]
    fn damage_is_an_error_where_it_is_and_nowhere_else() {
        let pool = Pool::new(8);
        pool.sum();
        pool.damage(&LAYER.path(), 3 * BLOCK_BYTES + 77);
        let layer = pool.open();
        for (offset, len) in [(0, 3 * BLOCK_BYTES), (4 * BLOCK, 4 * BLOCK_BYTES), (100, 5)] {
            let read = layer.read(offset, len).expect("it is well");
            assert_eq!(read, pool.content[usize::try_from(offset).expect("small")..][..len]);
        }
        for (offset, len) in
            [(0, 8 * BLOCK_BYTES), (3 * BLOCK, BLOCK_BYTES), (4 * BLOCK - 1, 2), (3 * BLOCK, 1)]
        {
            let error = layer.read(offset, len).expect_err("it is damaged");
            let IoFailure::Media(what) = &error else { panic!("{error:?}") };
            assert!(what.contains("4096 bytes at 12288"), "{what}");
        }
        let mut buf = [0; BLOCK_BYTES];
        assert_eq!(layer.try_read(3 * BLOCK, &mut buf), Ok(false), "a closer look is needed");
        // On file systems without such reads everything takes the other way.
        if layer.try_read(BLOCK, &mut buf) == Ok(true) {
            assert_eq!(buf, [2; BLOCK_BYTES]);
        }
    }

    #[test]
    fn content_that_lies_elsewhere_or_vanished_is_damage() {
        for bytes in [&[1; BLOCK_BYTES], &[0; BLOCK_BYTES]] {
            let pool = Pool::new(3);
            pool.sum();
            let mut content = pool.content.clone();
            content[BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(bytes);
            pool.put(&LAYER.path(), &content);
            assert!(pool.open().read(BLOCK, BLOCK_BYTES).is_err());
        }
    }

    #[test]
    fn what_was_well_when_it_was_read_last_is_compared_again() {
        let pool = Pool::new(8);
        pool.sum();
        let layer = pool.open();
        layer.read(0, pool.content.len()).expect("it is well");
        pool.damage(&LAYER.path(), 5 * BLOCK_BYTES);
        assert!(layer.read(5 * BLOCK, BLOCK_BYTES).is_err() && layer.read(0, pool.content.len()).is_err());
    }

    #[test]
    fn content_that_vanished_is_no_hole() {
        let pool = Pool::new(3);
        pool.sum();
        pool.put(&LAYER.path(), &pool.content[..2 * BLOCK_BYTES]);
        let is_hole = |block| pool.open().runs(block * BLOCK, 1 << 30, 1).expect("it is there")[0].zero;
        assert_eq!([2, 3].map(is_hole), [false, true]);
    }

    #[test]
    fn damaged_sums_accuse_nobody() {
        let pool = Pool::new(4);
        pool.sum();
        pool.damage(&LAYER.sums_path(), 6);
        assert_eq!(pool.open().read(0, pool.content.len()), Ok(pool.content.clone().into()));
    }

    #[test]
    fn sums_that_are_made_later_are_found() {
        let pool = Pool::new(4);
        let layer = pool.open();
        let mut buf = [0; BLOCK_BYTES];
        let mut read = |layer: &ClosedLayer| match layer.try_read(0, &mut buf) {
            Ok(true) => Ok(()),
            other => other.and_then(|_| layer.read(0, BLOCK_BYTES).map(drop)),
        };
        for _ in 0..10 {
            read(&layer).expect("it is well");
        }
        pool.sum();
        pool.damage(&LAYER.path(), 0);
        let until_noticed = (0..100).take_while(|_| read(&layer).is_ok()).count();
        assert!(until_noticed < 20, "{until_noticed} reads");
    }
}
