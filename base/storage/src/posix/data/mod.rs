//! [`VolumeStorage`] on a file system: the files and block devices that hold the data of volumes.
//!
//! - `direct`: writes in a shared pool; `cached`: reads and writes in a single-host pool;
//! - `ahead`, `pace`, `backlog`: read-ahead, stall detection and early writeback for the page cache;
//! - `ranges`: the order of overlapping changes; `open`: opening a data file, and probing it; `together`: one sync for many files.

pub(super) mod ahead;
mod backlog;
mod cached;
mod direct;
mod open;
mod pace;
mod ranges;
#[allow(unsafe_code, reason = "no library wraps its system call")]
mod resident;
mod together;

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{self, FallocateFlags, OFlags, SeekFrom, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;

use self::cached::PageCache;
pub use self::pace::INLINE_WRITES_MAX;
pub(crate) use self::ranges::RangeLocks;
use super::uring::Pinned;
use super::{PosixFile, PosixStorage, forget_unwritten, perform, uncached, writers};
use crate::errno::errno_of;
use crate::{
    Access, BLOCK_BYTES, Capabilities, NO_MORE_DATA, Result, Run, Storage, StorageError, VolumeStorage,
    Writer, zeros,
};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// What the driver keeps for a data file.
pub(super) struct Data {
    /// Of a block device, which refuses to zero part of a sector.
    sector_bytes: Option<u64>,
    changes: RangeLocks,
    /// Absent with direct I/O.
    cache: Option<PageCache>,
    capabilities: OnceLock<Capabilities>,
    /// The description that holds the writer lock.
    writer_lock: Mutex<Option<(Option<Pinned>, File)>>,
    /// A buffered description of a direct file, once a direct write of single bytes was refused.
    buffered: OnceLock<File>,
}

impl Data {
    fn is_device(&self) -> bool {
        self.sector_bytes.is_some()
    }

    /// The part of a range that `fallocate` takes; perhaps empty.
    fn whole_sectors(&self, bytes: &Range<u64>) -> Range<u64> {
        let sector = self.sector_bytes.unwrap_or(1);
        bytes.start.next_multiple_of(sector)..bytes.end - bytes.end % sector
    }

    fn writer_lock(&self) -> MutexGuard<'_, Option<(Option<Pinned>, File)>> {
        self.writer_lock.lock()
    }

    /// A sync of the whole file begins.
    pub(super) fn on_sync(&self) {
        self.cache.iter().for_each(|cache| cache.backlog.forget());
    }
}

fn data_of(file: &PosixFile) -> &Data {
    file.data().expect("the file was opened as a data file")
}

impl PosixStorage {
    pub(super) async fn write_data(&self, file: &PosixFile, offset: u64, data: Bytes) -> Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        let _locked = data_of(file).changes.lock(&(offset..offset + data.len() as u64)).await;
        self.write_locked(file, offset, data).await
    }

    async fn write_locked(&self, file: &PosixFile, offset: u64, data: Bytes) -> Result<()> {
        match &data_of(file).cache {
            Some(cache) => cache.write(file, offset, data).await,
            None => direct::write(self, file, offset, data).await,
        }
    }
}

impl VolumeStorage for PosixStorage {
    async fn open_data(&self, path: &str, access: Access) -> Result<PosixFile> {
        open::open(self, path, access, OFlags::empty()).await
    }

    async fn create_data(&self, path: &str) -> Result<PosixFile> {
        open::open(self, path, Access::ReadWrite, OFlags::CREATE | OFlags::EXCL).await
    }

    /// On the ring, one direct and synchronous write wakes no thread of ours. A FUSE daemon might ignore the flag, but is not on the ring.
    async fn open_log(&self, path: &str) -> Result<PosixFile> {
        if self.mode.on_ring {
            match self.open_with(path, OFlags::RDWR | OFlags::DIRECT | OFlags::DSYNC).await {
                Err(StorageError::Io { errno, .. }) if errno == Errno::INVAL.raw_os_error() => {}
                opened => return opened,
            }
        }
        Storage::open(self, path, Access::ReadWrite).await
    }

    async fn capabilities_of(&self, file: &PosixFile) -> Option<Capabilities> {
        let (known, root) = (&data_of(file).capabilities, self.root.clone());
        if let Some(known) = known.get() {
            return Some(*known);
        }
        let probed = file
            .blocking("probe", move |file| open::probe(&root, file).map_err(|error| errno_of(&error)))
            .await;
        probed.ok().map(|found| *known.get_or_init(|| found))
    }

    fn try_read(&self, file: &PosixFile, offset: u64, buf: &mut [u8]) -> Option<usize> {
        let count = file.try_read_cached(offset, buf)?;
        // In a shared pool, this host may have cached an earlier end of the file.
        (count == buf.len() || !self.mode.direct).then_some(count)
    }

    fn try_write(&self, file: &PosixFile, offset: u64, data: &[u8]) -> Result<bool> {
        match data_of(file) {
            Data { cache: Some(cache), changes, .. }
                if changes.is_free(&(offset..offset + data.len() as u64)) =>
            {
                cache.try_write(file, offset, data)
            }
            _ => Ok(false),
        }
    }

    async fn zero(&self, file: &PosixFile, bytes: Range<u64>, may_punch: bool) -> Result<()> {
        let _locked = data_of(file).changes.lock(&bytes).await;
        let (can, sectors) = (
            self.capabilities_of(file).await.unwrap_or(Capabilities::NONE),
            data_of(file).whole_sectors(&bytes),
        );
        let edges = [bytes.start..sectors.start, sectors.end..bytes.end];
        let zero = move |file: &PosixFile| {
            let with = |how| perform::free(file.fd(), how, sectors.clone());
            Ok(!sectors.is_empty()
                && ((may_punch && can.punch && with(FallocateFlags::PUNCH_HOLE)?)
                    || (can.zero && with(FallocateFlags::ZERO_RANGE)?)))
        };
        let rest = if file.blocking("zero", zero).await? { edges } else { [bytes, 0..0] };
        for part in rest {
            for (offset, zeros) in zeros(part) {
                self.write_locked(file, offset, zeros).await?;
            }
        }
        Ok(())
    }

    async fn discard(&self, file: &PosixFile, bytes: Range<u64>) -> Result<()> {
        let data = data_of(file);
        let (sectors, _locked) = (data.whole_sectors(&bytes), data.changes.lock(&bytes).await);
        // Also attempted in a pool that is too full to be probed.
        if sectors.is_empty() || data.capabilities.get().is_some_and(|can| !can.punch) {
            return Ok(());
        }
        let punch = |file: &PosixFile| perform::free(file.fd(), FallocateFlags::PUNCH_HOLE, sectors);
        file.blocking("punch hole", punch).await.map(drop)
    }

    async fn extents(&self, file: &PosixFile, bytes: Range<u64>, most: usize) -> Result<Vec<Range<u64>>> {
        let search = move |file: &PosixFile| {
            let (mut extents, mut at) = (Vec::new(), bytes.start);
            while at < bytes.end && extents.len() < most {
                let extent = next_extent(file, at)?;
                at = extent.end;
                extents.push(extent);
            }
            Ok(extents)
        };
        file.blocking("search for data", search).await
    }

    async fn extend(&self, file: &PosixFile, len: u64) -> Result<()> {
        // `fallocate` never shrinks a file. But ZFS, which only pretends to reserve, leaves such a length out of its intent log.
        let reserves = self.capabilities().reserve;
        let extend = move |file: &PosixFile| {
            let is_done = uncached::size(file.fd())? >= len
                || reserves
                    && perform::is_supported(fs::fallocate(file.fd(), FallocateFlags::empty(), len - 1, 1))?;
            if is_done { Ok(()) } else { fs::ftruncate(file.fd(), len) }
        };
        file.blocking("extend", extend).await
    }

    /// Storage that refuses a direct write of one byte passes a buffered one on as it is. GlusterFS may report the refusal only at
    /// the sync, and ignores a change of a descriptor's flags.
    async fn set_bytes_and_sync(&self, file: &PosixFile, offsets: Vec<u64>, value: u8) -> Result<()> {
        let write = move |file: &File| {
            offsets.iter().try_for_each(|offset| file.write_all_at(&[value], *offset))?;
            file.sync_data().inspect_err(|_| forget_unwritten(file))
        };
        let set = move |file: &PosixFile| {
            let buffered = &data_of(file).buffered;
            match write(buffered.get().unwrap_or(file.as_file())).map_err(|error| errno_of(&error)) {
                Err(Errno::INVAL) if file.is_direct() && buffered.get().is_none() => open::reopen(file)
                    .and_then(|reopened| write(buffered.get_or_init(|| reopened)))
                    .map_err(|error| errno_of(&error)),
                written => written,
            }
        };
        file.blocking("write and fdatasync", set).await
    }

    /// Changes the file's times, so that the inode is written. Setting the same length could cut off another writer's data.
    async fn sync_with_length(&self, file: &PosixFile) -> Result<()> {
        file.blocking("fsync", |file| touch(file, UTIME_NOW).and_then(|()| fs::fsync(file.fd()))).await
    }

    async fn sync_together(&self, files: &[PosixFile]) -> Result<()> {
        together::sync(self, files).await
    }

    /// Syncs the backlog, then what was written meanwhile, and so on for as long as each round halves it.
    async fn sync_gently(&self, file: &PosixFile, has_time: impl Fn() -> bool) -> Result<()> {
        let mut pieces_max = usize::MAX;
        while pieces_max > 0 {
            pieces_max = cached::sync_backlog(file, pieces_max, &has_time).await? / 2;
        }
        self.sync(file).await
    }

    async fn write_back(&self, file: &PosixFile, has_time: impl Fn() -> bool) -> Result<()> {
        if cached::sync_backlog(file, usize::MAX, &has_time).await? > 0 {
            Ok(())
        } else {
            self.sync(file).await
        }
    }

    async fn forget_unwritten(&self, file: &PosixFile) {
        let forget = |file: &PosixFile| {
            forget_unwritten(file.fd());
            Ok(())
        };
        let _ = file.blocking("drop cache", forget).await;
    }

    async fn evict(&self, file: &PosixFile) {
        let evict = |file: &PosixFile| rustix::fs::fadvise(file.fd(), 0, None, rustix::fs::Advice::DontNeed);
        let _ = file.blocking("drop cache", evict).await;
    }

    /// In a shared pool the lock is on a description of its own. After an NFS 4 client has lost its lease, it fails all I/O through a
    /// description that held a lock, but recovers the others.
    async fn try_lock_writer(&self, file: &PosixFile, writer: &Writer) -> Result<bool> {
        let (writer, queue) = (writer.clone(), self.queue.clone());
        let lock = move |file: &PosixFile| -> std::io::Result<bool> {
            let holder = if file.is_direct() { open::reopen(file) } else { file.as_file().try_clone() }?;
            let is_locked = match writer {
                Writer { run, node, .. } if file.is_direct() => {
                    writers::try_lock_on_node(&holder, run, &node)
                }
                Writer { run, is_one_of_several: true, .. } => writers::try_lock_beside(&holder, run),
                Writer { .. } => writers::try_lock_alone(&holder),
            }?;
            if is_locked {
                *data_of(file).writer_lock() = Some((queue.pin(holder.as_fd())?, holder));
            }
            Ok(is_locked)
        };
        file.blocking("lock", move |file| lock(file).map_err(|error| errno_of(&error))).await
    }

    async fn unlock_writer(&self, file: &PosixFile) -> Result<()> {
        let Some((pinned, holder)) = data_of(file).writer_lock().take() else { return Ok(()) };
        drop(pinned);
        file.blocking("unlock", move |_| writers::unlock(&holder)).await
    }

    async fn may_be_written(&self, file: &PosixFile, run: Option<Run>) -> Result<bool> {
        let look = move |file: &PosixFile| {
            let is_locked = match run {
                Some(run) => writers::may_be_written_by(file.as_file(), run),
                None => writers::is_had_alone(file.as_file()),
            };
            if matches!(is_locked, Ok(false)) {
                // A killed process on NFS does not wait for its direct writes. Linux's client does, before it changes a time.
                let _ = touch(file, UTIME_OMIT);
            }
            is_locked.map_err(|error| errno_of(&error))
        };
        file.blocking("lock", look).await
    }
}

/// Sets the access time to now. `modified` is `UTIME_NOW` or `UTIME_OMIT`.
fn touch(file: &PosixFile, modified: fs::Nsecs) -> std::result::Result<(), Errno> {
    let [last_access, last_modification] =
        [UTIME_NOW, modified].map(|tv_nsec| Timespec { tv_sec: 0, tv_nsec });
    fs::futimens(file.fd(), &Timestamps { last_access, last_modification })
}

fn next_extent(file: &PosixFile, offset: u64) -> std::result::Result<Range<u64>, Errno> {
    let Some(start) = perform::next_data(file.fd(), offset)? else { return Ok(NO_MORE_DATA) };
    // A writer may have punched it meanwhile.
    let end = fs::seek(file.fd(), SeekFrom::Hole(start)).ok().filter(|end| *end > start);
    Ok(start..end.unwrap_or(u64::MAX))
}
