//! Data files in the page cache, as a single-host pool has them.

use std::io::IoSliceMut;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rustix::io::{Errno, ReadWriteFlags, preadv2};

use super::ahead::{self, ReadAhead};
use super::backlog::{self, Backlog};
use super::pace::{INLINE_WRITES, Pace, Time};
use super::{BLOCK, data_of, resident};
use crate::errno::{errno_of, storage_error};
use crate::posix::PosixFile;
use crate::posix::operation::{FOLIO_BYTES_MAX, Operation, WriteJob};
use crate::{AlignedBuffer, BLOCK_BYTES, Result};

/// A longer read or write is queued even if the cache could take it at once: the copy would hold up the caller's other tasks.
const INLINE_BYTES_MAX: usize = 256 << 10;

/// What the driver keeps for a buffered data file.
#[derive(Default)]
pub(super) struct PageCache {
    /// The file system has no `RWF_NOWAIT`.
    always_waits: AtomicBool,
    /// The reader has another source for the data, so it must not sleep even if this disk hangs.
    is_lent: bool,
    ahead: ReadAhead,
    pace: Pace,
    pub(super) backlog: Backlog,
}

impl PageCache {
    pub(super) fn of_lent_file() -> Self {
        Self { is_lent: true, ..Self::default() }
    }

    /// See [`VolumeStorage::try_read`](crate::VolumeStorage::try_read).
    pub(super) fn try_read(&self, file: &PosixFile, offset: u64, buf: &mut [u8]) -> Option<usize> {
        if self.is_lent && resident::is_missing(file.fd(), offset, buf.len()) {
            return None;
        }
        let mut done = 0;
        while done < buf.len() {
            if self.always_waits.load(Ordering::Relaxed) {
                return None;
            }
            let mut rest = [IoSliceMut::new(&mut buf[done..])];
            match preadv2(file.fd(), &mut rest, offset + done as u64, ReadWriteFlags::NOWAIT) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.always_waits.store(true, Ordering::Relaxed),
                Err(_) => return None,
            }
        }
        Some(done)
    }

    /// See [`VolumeStorage::try_write`](crate::VolumeStorage::try_write).
    pub(super) fn try_write(&self, file: &PosixFile, offset: u64, data: &[u8]) -> Result<bool> {
        let end = offset + data.len() as u64;
        // The kernel reads a page before it changes part of it.
        let needs_no_read =
            |edge: u64| edge.is_multiple_of(BLOCK) || self.try_read(file, edge, &mut [0]).is_some();
        let shares_page = !offset.is_multiple_of(BLOCK) && offset / BLOCK == end / BLOCK;
        if !self.pace.is_quick() || !needs_no_read(offset) || !(shares_page || needs_no_read(end)) {
            return Ok(false);
        }
        let Some(_inline) = INLINE_WRITES.enter() else { return Ok(false) };
        let began = Time::now();
        let mut pieces = data.chunks(FOLIO_BYTES_MAX).zip((offset..).step_by(FOLIO_BYTES_MAX));
        let written = pieces.try_for_each(|(piece, at)| file.as_file().write_all_at(piece, at));
        self.pace.end(began, data.len());
        self.note_written(offset..end);
        written.map(|()| true).map_err(|error| storage_error(file.path(), "write", errno_of(&error)))
    }

    /// The caller holds the range's lock.
    pub(super) async fn write(&self, file: &PosixFile, offset: u64, data: Bytes) -> Result<()> {
        if data.len() <= INLINE_BYTES_MAX && self.try_write(file, offset, &data)? {
            return Ok(());
        }
        let (bytes, _queued) = (offset..offset + data.len() as u64, self.pace.queue(data.len()));
        file.submit("write", Operation::Write(WriteJob::new(file.clone(), offset, data))).await?;
        self.note_written(bytes);
        Ok(())
    }

    fn note_written(&self, bytes: Range<u64>) {
        for at in bytes.clone().step_by(FOLIO_BYTES_MAX) {
            self.backlog.note(at, (bytes.end - at).min(FOLIO_BYTES_MAX as u64));
        }
    }
}

impl PosixFile {
    /// See [`VolumeStorage::try_read`](crate::VolumeStorage::try_read).
    pub(crate) fn try_read_cached(&self, offset: u64, buf: &mut [u8]) -> Option<usize> {
        self.data()?.cache.as_ref()?.try_read(self, offset, buf)
    }

    /// The bytes, if the file is a data file and they are cached. After a miss in a sequential read, starts reading ahead.
    pub(in crate::posix) async fn read_cached(&self, offset: u64, len: usize) -> Option<Bytes> {
        let (data, cache) = self.data().and_then(|data| Some((data, data.cache.as_ref()?)))?;
        if len <= INLINE_BYTES_MAX {
            let mut buffer =
                if len < BLOCK_BYTES { AlignedBuffer::unaligned(len) } else { AlignedBuffer::recycled(len) };
            if cache.try_read(self, offset, buffer.as_mut_slice()) == Some(len) {
                return Some(buffer.freeze());
            }
        }
        // A miss cannot be told from a hit there. And on ZFS, the search for holes in a file that is being written commits the whole pool.
        if cache.always_waits.load(Ordering::Relaxed) {
            return None;
        }
        let (wanted, may_have_holes) = (cache.ahead.on_miss(offset, len as u64)?, !data.is_device());
        let fetch = move |file: &PosixFile| {
            ahead::fetch(file.as_file(), may_have_holes, wanted);
            Ok(())
        };
        let _ = self.blocking("read ahead", fetch).await;
        None
    }
}

/// Syncs the backlog piece by piece while `has_time`, and returns how many pieces it had. Returns 0 and leaves the data to a sync of
/// the whole file if there are fewer than 2 or more than `pieces_max`, or if the file cannot be synced in pieces.
pub(super) async fn sync_backlog(
    file: &PosixFile,
    pieces_max: usize,
    has_time: &impl Fn() -> bool,
) -> Result<usize> {
    let pieces = data_of(file).cache.as_ref().map(|cache| cache.backlog.take_pieces()).unwrap_or_default();
    let count = pieces.len();
    if !(2..=pieces_max).contains(&count) {
        return Ok(0);
    }
    for piece in pieces {
        if !has_time() {
            break;
        }
        let sync =
            |file: &PosixFile| backlog::sync_piece(file.as_file(), piece).map_err(|error| errno_of(&error));
        if !file.blocking("msync", sync).await? {
            return Ok(0);
        }
    }
    Ok(count)
}
