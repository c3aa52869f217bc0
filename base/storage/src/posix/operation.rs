//! What a storage asks of the kernel, as data that owns everything the kernel will look at.

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::Bytes;
use rustix::fs::{FileType, OFlags, Statx, makedev};
use rustix::io::Errno;

use super::file::PosixFile;
use crate::{AlignedBuffer, BLOCK_BYTES, Identity, Stat};

/// A buffered write to a data file is cut into pieces of this size, so that the kernel keeps it in folios no larger. See
/// [`ahead`](super::data::ahead).
pub(super) const FOLIO_BYTES_MAX: usize = 128 << 10;

/// The directory that relative paths start at.
pub(super) type Root = Arc<OwnedFd>;

/// An operation that both the ring and a thread can do.
pub(super) enum Operation {
    Open {
        root: Root,
        path: CString,
        flags: OFlags,
    },
    MakeDir {
        root: Root,
        path: CString,
    },
    Remove {
        root: Root,
        path: CString,
        dir: bool,
    },
    Link {
        root: Root,
        from: CString,
        to: CString,
    },
    Rename {
        root: Root,
        from: CString,
        to: CString,
    },
    StatPath {
        root: Root,
        path: CString,
    },
    StatFile {
        file: PosixFile,
    },
    Read(ReadJob),
    Write(WriteJob),
    /// `fdatasync`: content, and the metadata that reading it back needs, which includes the size.
    Sync {
        file: PosixFile,
    },
    /// `fsync` of a directory.
    SyncDir {
        dir: PosixFile,
    },
}

/// What an operation gives back.
pub(super) enum Outcome {
    Done,
    Opened(OwnedFd),
    Stat(FileStat),
    Read(Bytes),
}

/// How an operation ends.
pub(super) type Finished = Result<Outcome, Errno>;

/// A read, possibly in several pieces.
pub(super) struct ReadJob {
    pub(super) file: PosixFile,
    offset: u64,
    buffer: AlignedBuffer,
    filled: usize,
}

impl ReadJob {
    /// Reads `len` bytes at `offset`, both aligned if the file asks for it.
    pub(super) fn new(file: PosixFile, offset: u64, len: usize) -> Self {
        let buffer = match (file.data(), file.is_direct()) {
            (Some(_), _) => AlignedBuffer::recycled(len),
            (None, true) => AlignedBuffer::new(len),
            (None, false) => AlignedBuffer::unaligned(len),
        };
        Self { file, offset, buffer, filled: 0 }
    }

    /// Where the next piece is read.
    pub(super) fn position(&self) -> u64 {
        self.offset + self.filled as u64
    }

    /// Where the next piece goes.
    pub(super) fn space(&mut self) -> &mut [u8] {
        &mut self.buffer.as_mut_slice()[self.filled..]
    }

    /// Takes note of `count` bytes read; `true` if that was all. A direct read that ends within a block met the end
    /// of the file, and could not go on from there.
    pub(super) fn advance(&mut self, count: usize) -> bool {
        self.filled += count;
        let odd = self.file.is_direct() && !count.is_multiple_of(BLOCK_BYTES);
        count == 0 || odd || self.space().is_empty()
    }

    /// What was read, once that is all.
    pub(super) fn take(&mut self) -> Outcome {
        let mut bytes = std::mem::replace(&mut self.buffer, AlignedBuffer::unaligned(0)).freeze();
        bytes.truncate(std::mem::take(&mut self.filled));
        Outcome::Read(bytes)
    }
}

/// A write, possibly in several pieces.
pub(super) struct WriteJob {
    pub(super) file: PosixFile,
    offset: u64,
    data: Bytes,
    written: usize,
}

impl WriteJob {
    /// Writes `data` at `offset`. For direct I/O the range is aligned, and `data` is copied unless its memory is too.
    pub(super) fn new(file: PosixFile, offset: u64, mut data: Bytes) -> Self {
        if file.is_direct() && data.as_ptr().align_offset(BLOCK_BYTES) != 0 {
            data = AlignedBuffer::copy_of(&data).freeze();
        }
        Self { file, offset, data, written: 0 }
    }

    /// Where the next piece is written.
    pub(super) fn position(&self) -> u64 {
        self.offset + self.written as u64
    }

    /// The next piece.
    pub(super) fn rest(&self) -> &[u8] {
        let (rest, is_cut) =
            (&self.data[self.written..], self.file.data().is_some() && !self.file.is_direct());
        if is_cut { &rest[..rest.len().min(FOLIO_BYTES_MAX)] } else { rest }
    }

    /// Takes note of `count` bytes written; `true` if that was all.
    ///
    /// # Errors
    /// A medium that takes nothing, or part of a block of a direct write, cannot be written on.
    pub(super) fn advance(&mut self, count: usize) -> Result<bool, Errno> {
        self.written += count;
        let done = self.rest().is_empty();
        let stuck = count == 0 || (self.file.is_direct() && !count.is_multiple_of(BLOCK_BYTES));
        if stuck && !done { Err(Errno::IO) } else { Ok(done) }
    }
}

/// What the kernel says of a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileStat {
    pub(super) stat: Stat,
    /// Its size and identity must be asked for in another way.
    pub(super) is_block_device: bool,
}

impl From<&Statx> for FileStat {
    fn from(statx: &Statx) -> Self {
        const STAT_BLOCK_BYTES: u64 = 512;
        let kind = FileType::from_raw_mode(statx.stx_mode.into());
        let is_block_device = kind == FileType::BlockDevice;
        let device = makedev(statx.stx_dev_major, statx.stx_dev_minor);
        let stat = Stat {
            size_bytes: statx.stx_size,
            allocated_bytes: statx.stx_blocks * STAT_BLOCK_BYTES,
            identity: Identity { device, inode: statx.stx_ino },
            is_dir: kind == FileType::Directory,
        };
        Self { stat, is_block_device }
    }
}
