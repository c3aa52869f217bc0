//! Punching and zeroing ranges of a head, and finding its data. Each uses an optional system call only if the probe has seen it work
//! on this file system.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use csnap_storage::Capabilities;
use csnap_storage::posix::probe;
use rustix::fs::{FallocateFlags, SeekFrom, seek};
use rustix::io::Errno;

use super::runs::{BlockRun, runs_of};
use super::{HeadFile, cannot};
use crate::core::{IoFailure, RequestError};

/// Written in pieces of this size where the medium cannot zero: large enough to stream.
static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

impl HeadFile {
    /// What the file's file system can do. While that cannot be probed, as in a full pool, nothing optional is relied on.
    pub(crate) fn capabilities(&self) -> Capabilities {
        if let Some(known) = self.capabilities.get() {
            return *known;
        }
        self.probe().map_or(Capabilities::NONE, |found| *self.capabilities.get_or_init(|| found))
    }

    /// An adopted origin may lie on another file system than the pool. The kernel itself zeroes block devices.
    fn probe(&self) -> io::Result<Capabilities> {
        let own = self.file.metadata()?;
        if own.file_type().is_block_device() {
            return Ok(Capabilities::ALL);
        }
        let mut dir = File::open(&self.pool)?;
        if !self.path.starts_with(&self.pool) && dir.metadata()?.dev() != own.dev() {
            dir = File::open(self.path.parent().unwrap_or(&self.pool))?;
            if dir.metadata()?.dev() != own.dev() {
                return Ok(Capabilities::NONE);
            }
        }
        probe::capabilities(dir, self.direct.is_some())
    }

    /// Whether a trim is known to free nothing. Does not wait.
    pub(crate) fn ignores_trims(&self) -> bool {
        self.capabilities.get().is_some_and(|known| !known.punch)
    }

    /// The space that it is known to take, in bytes.
    pub(crate) fn allocated_bytes(&self) -> Result<u64, RequestError> {
        let found = || match &self.written {
            _ if self.capabilities().allocation => Ok(self.file.metadata()?.blocks() * 512),
            Some(map) => Ok(map.all()?.iter().map(|bytes| bytes.end - bytes.start).sum()),
            None => Ok(0),
        };
        found().map_err(|error: io::Error| cannot("examine", &self.path, &error))
    }

    /// Gives space back: whole blocks read as zeros, or as before where the medium cannot punch; the rest stays.
    pub(crate) fn punch(&self, offset: u64, len: u64) -> Result<(), IoFailure> {
        let _locked = self.direct.as_ref().map(|direct| direct.lock(offset, len));
        let blocks = self.whole_blocks(offset, len);
        if blocks.is_empty() || self.ignores_trims() {
            return Ok(());
        }
        self.allocate(FallocateFlags::PUNCH_HOLE, &blocks, "punch").map(drop)
    }

    /// Zeroes the range, giving its space back if `may_punch` and the medium can.
    pub(crate) fn zero(&self, offset: u64, len: u64, may_punch: bool) -> Result<(), IoFailure> {
        let end = offset + len;
        let Some(map) = self.written.as_ref().filter(|_| may_punch) else {
            return self.zero_range(offset..end, may_punch);
        };
        // What was never written is zeros already.
        let mut at = offset;
        while let Some(data) =
            map.next_data(at).map_err(|error| self.failure("search for data in", &error))?
            && data.start < end
        {
            at = data.end.min(end);
            self.zero_range(data.start..at, may_punch)?;
        }
        Ok(())
    }

    fn zero_range(&self, bytes: Range<u64>, may_punch: bool) -> Result<(), IoFailure> {
        let blocks = self.whole_blocks(bytes.start, bytes.end - bytes.start);
        if blocks.is_empty() || !self.zero_blocks(&blocks, may_punch)? {
            return self.write_zeros(bytes);
        }
        self.write_zeros(bytes.start..blocks.start)?;
        self.write_zeros(blocks.end..bytes.end)
    }

    /// `false` if the medium cannot zero.
    fn zero_blocks(&self, blocks: &Range<u64>, may_punch: bool) -> Result<bool, IoFailure> {
        let can = self.capabilities();
        let _locked = self.direct.as_ref().map(|direct| direct.lock(blocks.start, blocks.end - blocks.start));
        Ok((may_punch && can.punch && self.allocate(FallocateFlags::PUNCH_HOLE, blocks, "zero")?)
            || (can.zero && self.allocate(FallocateFlags::ZERO_RANGE, blocks, "zero")?))
    }

    fn write_zeros(&self, bytes: Range<u64>) -> Result<(), IoFailure> {
        for at in bytes.clone().step_by(ZEROS.len()) {
            let count = usize::try_from(bytes.end - at).map_or(ZEROS.len(), |left| left.min(ZEROS.len()));
            self.write(at, &ZEROS[..count])?;
        }
        Ok(())
    }

    /// The blocks that lie in the range as a whole; perhaps none.
    fn whole_blocks(&self, offset: u64, len: u64) -> Range<u64> {
        let end = offset + len;
        offset.next_multiple_of(self.block_bytes)..end - end % self.block_bytes
    }

    /// `false` if this file does not support the call.
    fn allocate(&self, flag: FallocateFlags, blocks: &Range<u64>, what: &str) -> Result<bool, IoFailure> {
        let (mode, offset, len) = (flag | FallocateFlags::KEEP_SIZE, blocks.start, blocks.end - blocks.start);
        match rustix::io::retry_on_intr(|| rustix::fs::fallocate(&self.file, mode, offset, len)) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
            Err(error) => Err(self.failure(what, &error.into())),
        }
    }

    /// What of the range takes space: at most `most` runs from its start on. One run of data where nothing tells.
    pub(crate) fn runs(&self, offset: u64, len: u64, most: usize) -> Result<Vec<BlockRun>, IoFailure> {
        runs_of(offset..offset + len, most, |at| self.next_data(at))
    }

    /// The same for the reader of a snapshot, who asks only about chunks that have not changed since the snapshot was taken.
    pub(crate) fn runs_of_unchanged(
        &self,
        offset: u64,
        len: u64,
        most: usize,
    ) -> Result<Vec<BlockRun>, IoFailure> {
        runs_of(offset..offset + len, most, |at| self.seen.next_data(at, || self.next_data(at)))
    }

    /// The same, if that needs no system call.
    pub(crate) fn known_runs(&self, offset: u64, len: u64, most: usize) -> Option<Vec<BlockRun>> {
        runs_of(offset..offset + len, most, |at| self.seen.known(at).ok_or(())).ok()
    }

    /// The first bytes at or after `offset` that may be data; an empty range at `u64::MAX` if there are none.
    fn next_data(&self, offset: u64) -> Result<Range<u64>, IoFailure> {
        let found = match &self.written {
            _ if self.capabilities().holes => seek_data(&self.file, offset),
            Some(map) => map.next_data(offset),
            None => Ok(Some(offset..u64::MAX)),
        };
        Ok(found.map_err(|error| self.failure("search for data in", &error))?.unwrap_or(u64::MAX..u64::MAX))
    }
}

fn seek_data(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    let start = match seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => return Ok(None),
        Err(Errno::INVAL | Errno::OPNOTSUPP) => offset,
        start => start?,
    };
    // A writer may have punched it meanwhile.
    let end = seek(file, SeekFrom::Hole(start)).ok().filter(|end| *end > start);
    Ok(Some(start..end.unwrap_or(u64::MAX)))
}
