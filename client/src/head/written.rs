//! A head's [map of written regions](csnap_storage::written), as its writers and readers use it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use csnap_storage::BLOCK_BYTES;
use csnap_storage::posix::{AlignedBuffer, forget_unwritten};
use csnap_storage::written::{REGION_BYTES, WRITTEN, decode};

use super::direct::read_up_to;
use super::{open_data, reopen};

/// Bytes of the map that are read at once: they describe 16 GiB.
const PIECE_BYTES: usize = BLOCK_BYTES;

/// An open map.
#[derive(Debug)]
pub(super) struct WrittenMap {
    file: File,
    shared: bool,
    /// Regions whose mark is known to be durable.
    durable: Mutex<BTreeSet<u64>>,
    /// A buffered description, once a direct write was refused. Held during a write and its sync: the kernel reports a failure to only
    /// one of several syncs.
    marking: Mutex<Option<File>>,
}

impl WrittenMap {
    /// `None` if the head has no map.
    pub(super) fn open(path: &Path, writes: bool, shared: bool) -> io::Result<Option<Self>> {
        let file = match open_data(path, writes, shared) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let map = Self { file, shared, durable: Mutex::default(), marking: Mutex::default() };
        if writes {
            let written = map.all()?;
            // An earlier writer may have died between its mark and its sync.
            sync(&map.file)?;
            map.durable().extend(written.iter().flat_map(regions_of));
        }
        Ok(Some(map))
    }

    fn durable(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.durable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether these bytes of the head may be written without a call of [`Self::mark`]. Does not wait.
    pub(super) fn is_marked(&self, bytes: &Range<u64>) -> bool {
        let durable = self.durable();
        regions_of(bytes).all(|region| durable.contains(&region))
    }

    /// Durably marks the regions of these byte ranges of the head. Call it before writing there.
    pub(super) fn mark(&self, ranges: &[Range<u64>]) -> io::Result<()> {
        if ranges.iter().all(|bytes| self.is_marked(bytes)) {
            return Ok(());
        }
        let mut buffered = self.marking.lock().unwrap_or_else(PoisonError::into_inner);
        let mut new: BTreeSet<u64> = ranges.iter().flat_map(regions_of).collect();
        new.retain(|region| !self.durable().contains(region));
        if !new.is_empty() {
            self.write_marks(&new, &mut buffered)?;
            self.durable().extend(new);
        }
        Ok(())
    }

    /// Writes single bytes, and never the block around them, which another host may be changing. Storage that refuses such a direct write
    /// passes a buffered one on as it is. GlusterFS may report the refusal only at the sync, and ignores a change of a descriptor's flags.
    fn write_marks(&self, regions: &BTreeSet<u64>, buffered: &mut Option<File>) -> io::Result<()> {
        let write = |file: &File| {
            regions.iter().try_for_each(|region| file.write_all_at(&[WRITTEN], *region))?;
            sync(file)
        };
        match write(buffered.as_ref().unwrap_or(&self.file)) {
            Err(error)
                if error.kind() == io::ErrorKind::InvalidInput && self.shared && buffered.is_none() =>
            {
                write(buffered.insert(reopen(&self.file)?))
            }
            written => written,
        }
    }

    /// The first written bytes of the head at or after `offset`. Read anew each time, since other hosts may add marks.
    pub(super) fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let mut first = offset / REGION_BYTES / PIECE_BYTES as u64 * PIECE_BYTES as u64;
        loop {
            let mut written = Vec::new();
            let is_last = self.read_piece(first, &mut written)?;
            let found = written.into_iter().find(|bytes| bytes.end > offset);
            if found.is_some() || is_last {
                return Ok(found.map(|bytes| bytes.start.max(offset)..bytes.end));
            }
            first += PIECE_BYTES as u64;
        }
    }

    /// All written byte ranges of the head.
    pub(super) fn all(&self) -> io::Result<Vec<Range<u64>>> {
        let (mut written, mut first) = (Vec::new(), 0);
        while !self.read_piece(first, &mut written)? {
            first += PIECE_BYTES as u64;
        }
        Ok(written)
    }

    /// Decodes the piece that begins at region `first`; `true` if the map ends there.
    fn read_piece(&self, first: u64, written: &mut Vec<Range<u64>>) -> io::Result<bool> {
        let mut piece = AlignedBuffer::new(PIECE_BYTES);
        let len = read_up_to(&self.file, first, piece.as_mut_slice(), self.shared)?;
        decode(&piece.as_mut_slice()[..len], first, written);
        Ok(len < PIECE_BYTES)
    }
}

fn sync(file: &File) -> io::Result<()> {
    file.sync_data().inspect_err(|_| forget_unwritten(file))
}

fn regions_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / REGION_BYTES..bytes.end.div_ceil(REGION_BYTES)
}
