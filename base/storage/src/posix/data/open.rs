//! Opening a data file, and probing the storage that holds it.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use bytes::Bytes;
use rustix::fs::{self, Advice, FileType, Gid, OFlags, Uid};
use rustix::io::Errno;

use super::cached::PageCache;
use super::{Data, data_of};
use crate::errno::{not_storage, storage_error};
use crate::posix::engine::Queue;
use crate::posix::file::IoMode;
use crate::posix::storage::{open_flags, read_to_known_end};
use crate::posix::{
    Engine, PosixFile, PosixStorage, THREADS, VOLUME_OPERATIONS_MAX, image_lock, perform, probe, uncached,
};
use crate::{Access, Capabilities, Result};

/// `create` is empty, or the flags of an exclusive create.
pub(super) async fn open(
    storage: &PosixStorage,
    path: &str,
    access: Access,
    create: OFlags,
) -> Result<PosixFile> {
    let IoMode { direct: shared, on_ring, .. } = storage.mode;
    let origin = path.starts_with('/').then(|| Path::new(path).to_owned());
    let located = match origin {
        Some(_) => CString::new(path).map_err(|_| storage_error(path, "open", Errno::INVAL))?,
        None => storage.locate(path).await?,
    };
    let direct = shared && access != Access::ReadFinal;
    let parent = path.rsplit_once('/').map_or(".", |(dir, _)| dir).to_owned();
    let open = move |root: &OwnedFd| {
        if let Some(dir) = origin.as_deref().and_then(Path::parent).filter(|_| shared) {
            uncached::refresh_path(dir);
        }
        let flags = open_flags(access, direct);
        let Some(fd) = perform::open_storage(root, &located, flags | create)? else { return Ok(None) };
        if origin.is_some() && !image_lock::deny_writers_of_origin(&fd, shared) {
            return Err(Errno::BUSY);
        }
        // Access times cost every read a look at the inode. Only the owner may do without them.
        let _ = fs::fcntl_setfl(&fd, (flags & OFlags::DIRECT) | OFlags::NOATIME);
        let _ = fs::fadvise(&fd, 0, None, Advice::Random);
        let (stat, pool) = (fs::fstat(&fd)?, fs::fstat(root)?);
        if !create.is_empty() {
            give_to_owner_of(root, &parent, &fd, stat.st_uid)?;
        }
        let is_device = FileType::from_raw_mode(stat.st_mode) == FileType::BlockDevice;
        let sector_bytes = is_device.then(|| fs::ioctl_blksszget(&fd)).transpose()?.map(u64::from);
        // Another file system may block the thread that submits to a ring, and so delay volumes that do not use it.
        let on_ring = is_device || (on_ring && (origin.is_none() || stat.st_dev == pool.st_dev));
        Ok(Some((fd, sector_bytes, on_ring)))
    };
    let (fd, sector_bytes, on_ring) =
        storage.blocking(path, "open", open).await?.ok_or_else(|| not_storage(path))?;
    let data = Data::new(sector_bytes, (!direct).then(PageCache::default));
    Ok(storage.file(fd, path, IoMode { direct, on_ring, synchronous: false }, Some(data)))
}

impl Data {
    fn new(sector_bytes: Option<u64>, cache: Option<PageCache>) -> Self {
        let (changes, capabilities, writer_lock, buffered) = Default::default();
        Self { sector_bytes, changes, cache, capabilities, writer_lock, buffered }
    }
}

impl PosixFile {
    /// A buffered data file that another process has opened for reading. With an engine that is [apart](Engine::apart), a hung
    /// disk never stops the calling thread.
    pub(crate) fn lent(engine: &Engine, fd: OwnedFd, on_ring: bool) -> Self {
        let queue = Queue::new(engine, VOLUME_OPERATIONS_MAX, THREADS).into();
        let mode = IoMode { direct: false, on_ring, synchronous: false };
        let data = Data::new(None, Some(PageCache::of_lent_file()));
        Self::new(fd, "a file of the replica", mode, queue, Some(data))
    }

    /// Reads such a file, up to its end.
    pub(crate) async fn read_lent(&self, offset: u64, len: usize) -> Result<Bytes> {
        match self.read_cached(offset, len).await {
            Some(cached) => Ok(cached),
            None => read_to_known_end(self, offset, len).await,
        }
    }
}

/// A command that runs as root must not lock the daemons out.
fn give_to_owner_of(
    root: &OwnedFd,
    dir: &str,
    file: &OwnedFd,
    creator: u32,
) -> std::result::Result<(), Errno> {
    let owner = fs::statat(root, dir, fs::AtFlags::empty())?;
    if creator == owner.st_uid {
        return Ok(());
    }
    fs::fchown(file, Some(Uid::from_raw(owner.st_uid)), Some(Gid::from_raw(owner.st_gid)))
}

/// A second, buffered description of an open file, for reading and writing.
pub(super) fn reopen(file: &PosixFile) -> io::Result<File> {
    File::options().read(true).write(true).open(format!("/proc/self/fd/{}", file.fd().as_raw_fd()))
}

/// An adopted origin may lie on another file system than the pool. The kernel itself zeroes block devices.
pub(super) fn probe(root: &OwnedFd, file: &PosixFile) -> io::Result<Capabilities> {
    if data_of(file).is_device() {
        return Ok(Capabilities::ALL);
    }
    let (path, device) = (Path::new(file.path()), fs::fstat(file.fd())?.st_dev);
    if path.is_relative() || fs::fstat(root)?.st_dev == device {
        return probe::capabilities(root, file.is_direct());
    }
    let dir = File::open(path.parent().unwrap_or(path))?;
    if fs::fstat(&dir)?.st_dev == device {
        probe::capabilities(dir, file.is_direct())
    } else {
        Ok(Capabilities::NONE)
    }
}
