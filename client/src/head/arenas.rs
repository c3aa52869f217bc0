//! Reading the snapshot store: arenas that servers made, found by term and number.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use csnap_proto::Location;
use csnap_proto::limits::ARENA_BYTES;
use csnap_proto::sums::{ARENA_SUMS_AT, BLOCK_BYTES, SUMMED_ARENA_BYTES, Summer};
use rustix::io::ReadWriteFlags;

use super::blocks::{BLOCK, around, damaged, fill};
use super::direct::Direct;
use super::{DataConfig, failure, open_data, size_of_file};
use crate::core::IoFailure;

/// Arenas that one attachment holds open: 64 GiB of the store; another costs an open.
const OPEN_MAX: usize = 64;

#[derive(Debug)]
struct Arena {
    file: File,
    /// None where a server made it that knew none.
    has_sums: bool,
}

#[derive(Debug)]
pub(crate) struct Arenas {
    store: PathBuf,
    direct: Option<Direct>,
    open: Mutex<BTreeMap<(u64, u32), Arc<Arena>>>,
}

impl Arenas {
    pub(crate) fn new(config: &DataConfig) -> Self {
        let direct = config.shared.then(|| Direct::new(ARENA_BYTES).expect("arenas are aligned"));
        Self { store: config.pool.join("store"), direct, open: Mutex::default() }
    }

    /// Exactly `len` bytes, `skip` bytes after `location`, as they were written.
    pub(crate) fn read(&self, location: Location, skip: u64, len: usize) -> Result<Bytes, IoFailure> {
        let path = self.path(location);
        let arena = self.arena(location)?;
        let (start, before, whole) = around(location.offset() + skip, len);
        let content =
            self.read_at(&arena.file, start, whole).map_err(|error| failure("read", &path, &error))?;
        let summer = Summer::of_arena(location.term, location.arena);
        let sums = |at: u64, buf: &mut [u8]| -> io::Result<()> {
            buf.copy_from_slice(&self.read_at(&arena.file, ARENA_SUMS_AT + at, buf.len())?);
            Ok(())
        };
        // Sums that cannot be read accuse nobody.
        let compare = || summer.first_damaged(start / BLOCK, &content, sums).unwrap_or(None);
        match arena.has_sums.then(compare).flatten() {
            Some(block) => Err(damaged(&path, block)),
            None => Ok(content.slice(before..before + len)),
        }
    }

    /// Fills `buf` from the page cache; `false`, and `buf` void, if that would wait for the disk, or needs a closer look.
    pub(crate) fn try_read(&self, location: Location, skip: u64, buf: &mut [u8]) -> bool {
        let offset = location.offset() + skip;
        let is_whole = offset.is_multiple_of(BLOCK) && buf.len().is_multiple_of(BLOCK_BYTES);
        let Some(arena) = self.known(location).filter(|_| is_whole && self.direct.is_none()) else {
            return false;
        };
        let read = |at, buf: &mut [u8]| fill(&arena.file, at, buf, ReadWriteFlags::NOWAIT);
        let summer = Summer::of_arena(location.term, location.arena);
        let compare = |content: &[u8]| {
            summer.first_damaged(offset / BLOCK, content, |at, sums| read(ARENA_SUMS_AT + at, sums).map(drop))
        };
        read(offset, buf) == Ok(buf.len()) && (!arena.has_sums || matches!(compare(buf), Ok(None)))
    }

    fn read_at(&self, file: &File, offset: u64, len: usize) -> io::Result<Bytes> {
        if let Some(direct) = &self.direct {
            return direct.read(file, offset, len, false);
        }
        let mut buf = vec![0; len];
        file.read_exact_at(&mut buf, offset).map(|()| Bytes::from(buf))
    }

    fn path(&self, location: Location) -> PathBuf {
        self.store.join(location.term.to_string()).join(location.arena.to_string())
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<(u64, u32), Arc<Arena>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An arena, if it is open.
    fn known(&self, location: Location) -> Option<Arc<Arena>> {
        self.open().get(&(location.term.0, location.arena)).cloned()
    }

    fn arena(&self, location: Location) -> Result<Arc<Arena>, IoFailure> {
        if let Some(arena) = self.known(location) {
            return Ok(arena);
        }
        let path = self.path(location);
        let opened = || -> io::Result<Arena> {
            let file = open_data(&path, false, self.direct.is_some())?;
            let has_sums = size_of_file(&file, self.direct.is_some())? >= SUMMED_ARENA_BYTES;
            Ok(Arena { file, has_sums })
        };
        let arena = opened().map_err(|error| failure("open", &path, &error))?;
        let mut open = self.open();
        if open.len() >= OPEN_MAX {
            open.pop_first();
        }
        Ok(open.entry((location.term.0, location.arena)).or_insert(Arc::new(arena)).clone())
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::Term;
    use csnap_proto::sums::SUMS_PER_PAGE;

    use super::*;

    const AT: Location = Location { term: Term(3), arena: 1, block: 2000 };

    /// An arena of this size with four blocks, of which the third is not what was written there.
    fn with_damage(size_bytes: u64) -> (tempfile::TempDir, Arenas) {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(dir.path().join("store/3")).expect("fresh");
        let file = File::create(dir.path().join("store/3/1")).expect("fresh");
        file.set_len(size_bytes).expect("sparse");
        file.write_all_at(&[7; 4 * BLOCK_BYTES], AT.offset()).expect("writes");
        let summer = Summer::of_arena(AT.term, AT.arena);
        let (page, first) = (u64::from(AT.block) / SUMS_PER_PAGE, u64::from(AT.block) % SUMS_PER_PAGE);
        let mut sums = vec![0; usize::try_from(first).expect("small")];
        let block = |nth: u64| summer.sum(u64::from(AT.block) + nth, &[7; BLOCK_BYTES]);
        sums.extend((0..4).map(block));
        if size_bytes == SUMMED_ARENA_BYTES {
            let page_bytes = summer.page(page, &sums);
            file.write_all_at(&page_bytes, ARENA_SUMS_AT + page * 4096).expect("writes");
        }
        file.write_all_at(&[6], AT.offset() + 2 * BLOCK + 9).expect("writes");
        let arenas = Arenas::new(&DataConfig { pool: dir.path().to_owned(), shared: false });
        (dir, arenas)
    }

    #[test]
    fn what_the_medium_changed_is_an_error_and_the_rest_is_read() {
        let (_dir, arenas) = with_damage(SUMMED_ARENA_BYTES);
        assert_eq!(arenas.read(AT, 100, 2 * BLOCK_BYTES - 100), Ok(vec![7; 2 * BLOCK_BYTES - 100].into()));
        assert_eq!(arenas.read(AT, 3 * BLOCK, BLOCK_BYTES), Ok(vec![7; BLOCK_BYTES].into()));
        let error = arenas.read(AT, 2 * BLOCK, 1).expect_err("it is damaged");
        assert!(matches!(&error, IoFailure::Media(what) if what.contains("store/3/1")), "{error:?}");
        // What is in the page cache is looked at just as closely.
        let mut buf = vec![0; 2 * BLOCK_BYTES];
        assert!(arenas.try_read(AT, 0, &mut buf) && buf == [7; 2 * BLOCK_BYTES]);
        assert!(!arenas.try_read(AT, BLOCK, &mut buf), "half of it is damaged");
        // Nobody took down what is there.
        assert!(arenas.read(AT.plus(100), 0, BLOCK_BYTES).is_ok());
    }

    #[test]
    fn arenas_of_earlier_servers_are_read_as_they_are() {
        let (_dir, arenas) = with_damage(ARENA_BYTES);
        assert!(arenas.read(AT, 0, 4 * BLOCK_BYTES).is_ok());
        assert!(arenas.try_read(AT, 0, &mut [0; 4 * BLOCK_BYTES]));
    }

    #[test]
    fn an_arena_that_was_cut_short_brings_no_data() {
        let (dir, arenas) = with_damage(ARENA_BYTES);
        let file = File::options().write(true).open(dir.path().join("store/3/1")).expect("is there");
        file.set_len(AT.offset() + BLOCK).expect("shorter");
        assert!(arenas.read(AT, 0, 2 * BLOCK_BYTES).is_err());
        assert!(!arenas.try_read(AT, 0, &mut [0; 2 * BLOCK_BYTES]));
        assert!(arenas.try_read(AT, 0, &mut [0; BLOCK_BYTES]));
    }
}
