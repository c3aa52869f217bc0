//! The data plane: the head as a file or device, the arenas of the store, both without a server in between.
//!
//! Everything here blocks but what is called `try_`; callers put it on threads that may block. One open file description a
//! head: a writer holds a lock on it ([`writers`]), and the kernel gives that up only when the last I/O through it has returned,
//! so whoever obtains the lock next knows that nothing of ours is still to land.
//!
//! On one host the page cache is coherent and I/O is buffered. In a pool that hosts share it is not, and I/O is direct
//! ([`direct`]); then nothing can be done at once and every `try_` would block.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rustix::fs::{FallocateFlags, OFlags, SeekFrom, Timespec, Timestamps, UTIME_NOW};
use rustix::io::{Errno, ReadWriteFlags};

use csnap_proto::message::volume::{Geometry, Head};
use csnap_proto::{InstanceId, Layer, Name, VolumeId};
use csnap_storage::posix::{forget_unwritten, uncached, writers};
use csnap_storage::{Capabilities, Identity};

use crate::core::{IoFailure, RequestError};

mod ahead;
mod arenas;
mod backlog;
mod blocks;
mod closed;
mod compared;
mod direct;
mod kept;
mod layers;
mod origin;
mod pace;
mod runs;
mod space;
mod syncing;
mod written;

use ahead::ReadAhead;
pub(crate) use arenas::Arenas;
use backlog::Backlog;
use closed::ClosedLayer;
use direct::Direct;
pub(crate) use layers::Layers;
pub use pace::INLINE_WRITES_MAX;
use pace::{INLINE_WRITES, Pace};
pub use runs::BlockRun;
use runs::Seen;
use syncing::Syncing;
use written::WrittenMap;

/// Layers are written in whole blocks where hosts share them, whatever the volume's size.
const LAYER_ALIGN: u64 = 4096;

/// Page of the kernel's cache: a buffered write of whole pages never has to read first.
const PAGE_BYTES: u64 = 4096;

/// A buffered write is cut into pieces of this size, so that the kernel keeps it in folios no larger: see [`ahead`].
const PIECE_BYTES: usize = 128 << 10;

/// An open head.
#[derive(Debug)]
pub(crate) struct HeadFile {
    file: File,
    path: PathBuf,
    /// Space is given back, and zeroed, in multiples of this, bytes.
    block_bytes: u64,
    direct: Option<Direct>,
    ahead: ReadAhead,
    /// The kernel knows reads that do not wait, on this file system.
    nowait: AtomicBool,
    pace: Pace,
    syncing: Syncing,
    backlog: Backlog,
    /// What lies beyond its end reads as zeros: it is a layer, made before the volume grew.
    pads: bool,
    /// Where its file system is probed, and the result.
    pool: PathBuf,
    capabilities: OnceLock<Capabilities>,
    /// Of a head in a pool that keeps such maps.
    written: Option<WrittenMap>,
    seen: Seen,
    /// In a shared pool: the description that holds the writer's lock.
    lock: OnceLock<File>,
}

/// Where the data of a pool is, and how to get at it.
#[derive(Clone, Debug)]
pub(crate) struct DataConfig {
    /// The pool's directory on this node.
    pub(crate) pool: PathBuf,
    /// Several hosts use the pool: direct I/O.
    pub(crate) shared: bool,
}

impl HeadFile {
    /// Opens the head that `geometry` names; for writing if `writes`.
    pub(crate) fn open(config: &DataConfig, geometry: &Geometry, writes: bool) -> Result<Self, RequestError> {
        let path = match &geometry.head {
            Head::Pool | Head::Thin { .. } => config.pool.join("head").join(geometry.volume.file_name()),
            Head::Adopted { path, .. } => PathBuf::from(path),
        };
        let file = open_data(&path, writes, config.shared).map_err(|error| cannot("open", &path, &error))?;
        if let Head::Adopted { device, inode, .. } = geometry.head {
            origin::check(&config.pool, geometry, &file, &path, Identity { device, inode })?;
        }
        let direct = config.shared.then(|| Direct::new(geometry.size_bytes)).transpose()?;
        let opened = || {
            let head = Self::of(config, file, path.clone(), direct)?;
            let is_ours = geometry.head.adopted_path().is_none();
            if is_ours { head.with_written_map(config, geometry.volume, writes) } else { Ok(head) }
        };
        opened().map_err(|error| cannot("examine", &path, &error))
    }

    fn with_written_map(self, config: &DataConfig, volume: VolumeId, writes: bool) -> io::Result<Self> {
        let written = WrittenMap::open(&config.pool.join(volume.written_map_path()), writes, config.shared)?;
        Ok(Self { written, ..self })
    }

    /// Opens a layer that is there; whoever writes makes a new one `size_bytes` long.
    fn open_layer(
        config: &DataConfig,
        layer: Layer,
        size_bytes: u64,
        writes: bool,
    ) -> Result<Self, IoFailure> {
        let path = config.pool.join(layer.path());
        let opened = || {
            let file = open_data(&path, writes, config.shared)?;
            let direct =
                config.shared.then(|| Direct::new(LAYER_ALIGN)).transpose().map_err(io::Error::other)?;
            let opened = Self { pads: true, ..Self::of(config, file, path.clone(), direct)? };
            if writes {
                opened.secure_length(size_bytes)?;
            }
            if layer == Layer::head(layer.volume) {
                opened.with_written_map(config, layer.volume, writes)
            } else {
                Ok(opened)
            }
        };
        opened().map_err(|error: io::Error| failure("open", &path, &error))
    }

    /// Makes the length of a layer durable; a new one gets `size_bytes`. Also of one that has a length: the sync of whoever gave it may
    /// have failed, and then no later one writes the inode unless it is changed again.
    fn secure_length(&self, size_bytes: u64) -> io::Result<()> {
        if size_of_file(&self.file, self.direct.is_some())? == 0 {
            self.file.set_len(size_bytes)?;
            return self.file.sync_all();
        }
        // Setting the same length might cut off what another writer has put behind it meanwhile.
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        rustix::fs::futimens(&self.file, &Timestamps { last_access: now, last_modification: now })?;
        // It may be about what the writer before wrote: a guest must hear that from its flush, a failed attach it would just repeat.
        if let Err(error) = self.file.sync_all() {
            self.fail_syncs(&error);
            self.forget_unwritten();
        }
        Ok(())
    }

    /// Another sync than [`Self::sync`] took the kernel's one report of data that is lost.
    pub(crate) fn fail_syncs(&self, error: &io::Error) {
        let _ = self.syncing.run(|| Err(self.failure("sync", error)));
    }

    fn of(config: &DataConfig, file: File, path: PathBuf, direct: Option<Direct>) -> io::Result<Self> {
        let block_bytes = block_bytes(&file)?;
        let (ahead, nowait) = (ReadAhead::of(&file), AtomicBool::new(true));
        let (pace, syncing, backlog) = (Pace::default(), Syncing::default(), Backlog::default());
        let (pool, pads) = (config.pool.clone(), false);
        let (capabilities, written, seen, lock) = Default::default();
        Ok(Self {
            file,
            path,
            block_bytes,
            direct,
            ahead,
            nowait,
            pace,
            syncing,
            backlog,
            pads,
            pool,
            capabilities,
            written,
            seen,
            lock,
        })
    }

    /// Tries to take a writer's lock, for this run of a process if it is `one_of_several`; `false` if another process is in the way,
    /// or I/O of a dead one is still in flight.
    pub(crate) fn try_lock(&self, one_of_several: Option<InstanceId>) -> Result<bool, RequestError> {
        let locked = match one_of_several {
            None => writers::try_lock_alone(&self.file),
            Some(run) => writers::try_lock_beside(&self.file, run.0),
        };
        locked.map_err(|error| cannot("lock", &self.path, &error))
    }

    /// The same in a shared pool, where only processes of this `node` are waited for.
    ///
    /// The lock is on a description of its own. After an NFS 4 client has lost its lease, it fails all I/O through a description
    /// that held a lock, but recovers the others.
    pub(crate) fn try_lock_on_node(&self, run: InstanceId, node: &Name) -> Result<bool, RequestError> {
        let locked = || {
            let file = reopen(&self.file)?;
            Ok(writers::try_lock_on_node(&file, run.0, node.as_str())? && self.lock.set(file).is_ok())
        };
        locked().map_err(|error: io::Error| cannot("lock", &self.path, &error))
    }

    /// Whether writes must be announced with [`Self::mark_written`].
    pub(crate) fn has_written_map(&self) -> bool {
        self.written.is_some()
    }

    /// Records that these byte ranges are about to be written. [`Self::write`] does that by itself.
    pub(crate) fn mark_written(&self, ranges: &[Range<u64>]) -> Result<(), IoFailure> {
        let marked = self.written.as_ref().map_or(Ok(()), |map| map.mark(ranges));
        marked.map_err(|error| self.failure("update the written-region map of", &error))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Its name is gone.
    fn is_removed(&self) -> bool {
        !self.file.metadata().is_ok_and(|found| found.nlink() > 0)
    }

    /// Has reads come from the medium: what a failed sync lost may still be in the page cache.
    pub(crate) fn drop_cache(&self) -> Result<(), RequestError> {
        self.file.sync_all().map_err(|error| cannot("sync", &self.path, &error))?;
        self.forget_unwritten();
        Ok(())
    }

    /// Makes it at least `size_bytes` long, durably. What was adopted keeps the size that its owner gives it.
    pub(crate) fn extend(&self, size_bytes: u64, adopted: bool) -> Result<(), RequestError> {
        let cannot = |error: &io::Error| cannot("extend", &self.path, error);
        let length = size_of_file(&self.file, self.direct.is_some()).map_err(|error| cannot(&error))?;
        if adopted && length < size_bytes {
            let reason = format!("{} has {length} bytes, not {size_bytes}", self.path.display());
            return Err(RequestError::Media(reason));
        }
        if length < size_bytes {
            // Unlike a truncate, this cuts nothing off if another command has made it longer still meanwhile.
            match rustix::fs::fallocate(&self.file, FallocateFlags::empty(), size_bytes - 1, 1) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.file.set_len(size_bytes),
                allocated => allocated.map_err(io::Error::from),
            }
            .map_err(|error| cannot(&error))?;
        }
        // Also if it was long enough: whoever made it so may have died before the sync.
        self.file.sync_all().map_err(|error| cannot(&error))
    }

    /// Fills `buf` from the page cache; `false` if that would wait for the disk.
    pub(crate) fn try_read(&self, offset: u64, buf: &mut [u8]) -> Result<bool, IoFailure> {
        if self.direct.is_some() || !self.nowait.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let mut done = 0;
        while done < buf.len() {
            let mut rest = [io::IoSliceMut::new(&mut buf[done..])];
            match rustix::io::preadv2(&self.file, &mut rest, offset + done as u64, ReadWriteFlags::NOWAIT) {
                Ok(0) if self.pads => {
                    buf[done..].fill(0);
                    return Ok(true);
                }
                Ok(0) => return Err(self.ends_early()),
                Ok(count) => done += count,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return Ok(false),
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
                    self.nowait.store(false, Ordering::Relaxed);
                    return Ok(false);
                }
                Err(error) => return Err(self.failure("read", &error.into())),
            }
        }
        Ok(true)
    }

    /// Writes into the page cache if the disk is quick enough that this is likely not to wait; `false` if not.
    pub(crate) fn try_write(&self, offset: u64, data: &[u8]) -> Result<bool, IoFailure> {
        self.try_write_then(offset, data, || Ok(()))
    }

    /// The same, and then something that is part of it: a disk that hangs there is as bad.
    pub(crate) fn try_write_then(
        &self,
        offset: u64,
        data: &[u8],
        then: impl FnOnce() -> Result<(), IoFailure>,
    ) -> Result<bool, IoFailure> {
        if self.direct.is_some()
            || !self.pace.is_quick()
            || self.written.as_ref().is_some_and(|map| !map.is_marked(&(offset..offset + data.len() as u64)))
            || !self.edges_are_cached(offset, data.len() as u64)?
        {
            return Ok(false);
        }
        let Some(_inline) = INLINE_WRITES.enter() else { return Ok(false) };
        let began = self.pace.begin();
        let written = self.write_buffered(offset, data).map_err(|error| self.failure("write", &error));
        let done = written.and_then(|()| then());
        self.pace.end(began, data.len());
        done.map(|()| true)
    }

    /// Writes into the page cache are likely to return at once.
    pub(crate) fn is_quick(&self) -> bool {
        self.direct.is_none() && self.pace.is_quick()
    }

    /// Such a write goes into the page cache, and has to read nothing first.
    pub(crate) fn only_copies(&self, offset: u64, len: u64) -> bool {
        self.direct.is_none() && offset.is_multiple_of(PAGE_BYTES) && len.is_multiple_of(PAGE_BYTES)
    }

    /// A partial page has to be read before it can be written: only if that does not wait.
    fn edges_are_cached(&self, offset: u64, len: u64) -> Result<bool, IoFailure> {
        let end = offset + len;
        let first = !offset.is_multiple_of(PAGE_BYTES);
        let last = !end.is_multiple_of(PAGE_BYTES);
        let mut byte = [0];
        Ok((!first || self.try_read(offset, &mut byte)?) && (!last || self.try_read(end - 1, &mut byte)?))
    }

    /// Exactly `len` bytes.
    pub(crate) fn read(&self, offset: u64, len: usize) -> Result<Bytes, IoFailure> {
        let read = match &self.direct {
            Some(direct) => direct.read(&self.file, offset, len, self.pads),
            None => {
                self.ahead.on_miss(&self.file, self.pads, offset, len as u64);
                let mut buf = vec![0; len];
                let read = match self.pads {
                    true => direct::read_up_to(&self.file, offset, &mut buf, false).map(drop),
                    false => self.file.read_exact_at(&mut buf, offset),
                };
                read.map(|()| Bytes::from(buf))
            }
        };
        read.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.ends_early(),
            _ => self.failure("read", &error),
        })
    }

    pub(crate) fn write(&self, offset: u64, data: &[u8]) -> Result<(), IoFailure> {
        self.mark_written(std::slice::from_ref(&(offset..offset + data.len() as u64)))?;
        let began = self.pace.begin_on_thread();
        let written = match &self.direct {
            Some(direct) => direct.write(&self.file, offset, data),
            None => self.write_buffered(offset, data),
        };
        self.pace.end_on_thread(began, data.len());
        written.map_err(|error| self.failure("write", &error))
    }

    fn write_buffered(&self, mut offset: u64, data: &[u8]) -> io::Result<()> {
        for piece in data.chunks(PIECE_BYTES) {
            self.file.write_all_at(piece, offset)?;
            self.backlog.note(offset, piece.len() as u64);
            offset += piece.len() as u64;
        }
        Ok(())
    }

    /// Makes everything written before durable. A failure is final, for this and every later sync: the kernel may have
    /// dropped what it could not write.
    pub(crate) fn sync(&self) -> Result<(), IoFailure> {
        self.backlog.overtake(|| self.as_sync(|| self.sync_whole()))
    }

    /// The same, for one who has time: a [`backlog`] goes first, in pieces.
    pub(crate) fn sync_in_pieces(&self) -> Result<(), IoFailure> {
        self.as_sync(|| self.backlog.work_off(&self.file).and_then(|()| self.sync_whole()))
    }

    /// Writes out what is dirty, in pieces if it is much. Its success promises nothing; its failure is that of a sync.
    pub(crate) fn write_back(&self) -> Result<(), IoFailure> {
        self.as_sync(|| if self.backlog.write_out(&self.file)? { Ok(()) } else { self.sync_whole() })
    }

    /// Runs what may take the kernel's one report of a failure.
    fn as_sync(&self, sync: impl FnOnce() -> io::Result<()>) -> Result<(), IoFailure> {
        self.syncing.run(|| sync().map_err(|error| self.failure("sync", &error)))
    }

    fn sync_whole(&self) -> io::Result<()> {
        self.backlog.forget();
        // One that was interrupted may have taken the kernel's one report of a failure with it: it is not asked again.
        Ok(rustix::fs::fdatasync(&self.file)?)
    }

    /// After a failed sync, which fails all later ones: nobody reads any more what it lost.
    pub(crate) fn forget_unwritten(&self) {
        forget_unwritten(&self.file);
    }

    fn failure(&self, what: &str, error: &io::Error) -> IoFailure {
        failure(what, &self.path, error)
    }

    fn ends_early(&self) -> IoFailure {
        IoFailure::Media(format!("{} is shorter than its volume", self.path.display()))
    }
}

/// Opens a file or block device of volume data. Anything else that an adopted origin's path leads to by now is refused, and
/// not waited for: a FIFO would wait for its other end.
fn open_data(path: &Path, writes: bool, shared: bool) -> io::Result<File> {
    let kept = if shared { OFlags::DIRECT } else { OFlags::empty() };
    let flags = i32::try_from((kept | OFlags::NONBLOCK).bits()).expect("flags of open are positive");
    let file =
        look_up(path, shared, || File::options().read(true).write(writes).custom_flags(flags).open(path))?;
    let kind = file.metadata()?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(io::Error::other("it is neither a regular file nor a block device"));
    }
    // Times of access cost every read a look at the inode; only the owner may do without them.
    rustix::fs::fcntl_setfl(&file, kept | OFlags::NOATIME)
        .or_else(|_| rustix::fs::fcntl_setfl(&file, kept))?;
    Ok(file)
}

/// A second, buffered description of an open file, for reading and writing.
fn reopen(file: &File) -> io::Result<File> {
    File::options().read(true).write(true).open(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Runs `open`, which looks up `path`. In a shared pool it sees what other hosts have created, whatever this host has cached.
fn look_up<T>(path: &Path, shared: bool, open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    if shared { uncached::open(path, open) } else { open() }
}

/// The size of a file or block device, likewise.
fn size_of_file(file: &File, shared: bool) -> io::Result<u64> {
    Ok(if shared { uncached::size(file)? } else { rustix::fs::seek(file, SeekFrom::End(0))? })
}

/// What `fallocate` takes multiples of: a file system zeroes parts of its blocks itself, a block device refuses them.
fn block_bytes(file: &File) -> io::Result<u64> {
    let is_device = file.metadata()?.file_type().is_block_device();
    if is_device { Ok(rustix::fs::ioctl_blksszget(file)?.into()) } else { Ok(1) }
}

fn failure(what: &str, path: &Path, error: &io::Error) -> IoFailure {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => IoFailure::NoSpace,
        _ => IoFailure::Media(format!("cannot {what} {}: {error}", path.display())),
    }
}

fn cannot(what: &str, path: &Path, error: &io::Error) -> RequestError {
    RequestError::Media(format!("cannot {what} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests;
