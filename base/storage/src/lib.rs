//! Where bytes live: one trait, asynchronous in every operation, for a pool that several nodes may share.
//!
//! Everything that touches a pool goes through it, and so does lockd's log. Guest I/O also needs [`VolumeStorage`]. What it is not: a file
//! system; there is no seek position, no permission, no current directory. Paths are relative to the root that the
//! storage was opened with, `/`-separated; [`Storage::open_origin`] alone takes an absolute one.
//!
//! Invariants that callers rely on, and the simulated disk enforces:
//! - nothing is durable before a sync: content and size by [`Storage::sync`] of the file, its existence by
//!   [`Storage::sync_dir`] of its directory, which was opened before the name was made;
//! - unsynced writes survive a crash in any subset of sectors, in any order;
//! - [`Storage::create`] and [`Storage::link`] are exclusive: of two racing, on any nodes, one gets `Exists`;
//! - a lookup, a listing, a read and [`Storage::stat_file`] see every change that any node completed before;
//! - after a failed sync nothing is known of what was written since the last good one; it is never retried. A failed
//!   sync of a directory may be anybody's: who has it open is told by the next sync of his own.

use std::future::Future;
use std::ops::Range;

use bytes::Bytes;

mod capabilities;
pub mod checksums;
#[cfg(feature = "shell")]
mod errno;
#[cfg(feature = "shell")]
#[doc(hidden)]
pub mod fenced;
#[cfg(any(feature = "shell", feature = "sim"))]
mod fresh;
mod give_back;
#[cfg(feature = "shell")]
mod handles;
pub mod lengths;
#[cfg(feature = "shell")]
pub mod pool;
#[cfg(feature = "shell")]
pub mod posix;
#[cfg(feature = "shell")]
pub mod rados;
pub mod replicated;
#[cfg(feature = "sim")]
pub mod sim;
mod volume;
#[cfg(feature = "shell")]
mod wait;
pub mod written;

pub use capabilities::{Capabilities, FREE_BYTES_UNKNOWN};
pub use csnap_proto::buffer::AlignedBuffer;
pub use give_back::give_back;
pub use volume::{NO_MORE_DATA, Run, VolumeStorage, Writer, zeros};

/// The unit of journal, gate and store I/O: every offset and length that is written is a multiple of it, so that direct
/// I/O works on every device, bytes.
pub const BLOCK_BYTES: usize = csnap_proto::buffer::BLOCK_BYTES;

/// Whether a storage that cannot reserve space takes writes to this file even when it is full. The server's terms lie there, without
/// which nothing could be deleted. A term's draft of a layer's checksums can wait, and guests decide its size.
#[cfg(feature = "shell")]
fn is_urgent(path: &str) -> bool {
    path.starts_with("term/") && !path.ends_with("/sums")
}

/// Why an operation did not happen. `path` is relative to the root.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// No such file or directory.
    #[error("{path}: not found")]
    NotFound {
        /// What was looked for.
        path: String,
    },
    /// It exists already.
    #[error("{path}: exists")]
    Exists {
        /// What was to be made.
        path: String,
    },
    /// The file system is full, or a quota is reached.
    #[error("{path}: no space left")]
    NoSpace {
        /// What was written.
        path: String,
    },
    /// Anything else that the medium or the kernel reports.
    #[error("{path}: {what} failed: {reason} (errno {errno})")]
    Io {
        /// Which file.
        path: String,
        /// Which operation.
        what: &'static str,
        /// The error number.
        errno: i32,
        /// Its text.
        reason: String,
    },
}

const ESTALE: i32 = 116;

impl StorageError {
    /// Whether the file does not exist, or is open here and was removed by another host.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::NotFound { .. } | Self::Io { errno: ESTALE, .. })
    }

    /// Whether this process lacks permission, memory or descriptors: EPERM, ENOMEM, EACCES, ENFILE or EMFILE.
    #[must_use]
    pub fn is_of_process(&self) -> bool {
        matches!(self, Self::Io { errno: 1 | 12 | 13 | 23 | 24, .. })
    }

    /// The same, as that of a sync which is about more than the caller's own: that there was no space is no reason to try again.
    #[must_use]
    pub fn of_sync(self) -> Self {
        match self {
            Self::NoSpace { path } => {
                Self::Io { path, what: "fsync", errno: 28, reason: "no space left".to_owned() }
            }
            error => error,
        }
    }
}

/// Result of a storage operation.
pub type Result<T> = std::result::Result<T, StorageError>;

/// What an open file is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reading only.
    Read,
    /// Reading only, small pieces anywhere: nothing is read ahead.
    ReadScattered,
    /// The same, also from this host's cache, where others share the storage. So reads may miss later changes by other hosts.
    ReadFinal,
    /// Reading and writing.
    ReadWrite,
}

/// What is known of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    /// Size, bytes; of a block device, its capacity.
    pub size_bytes: u64,
    /// Space that it takes on the medium, bytes.
    pub allocated_bytes: u64,
    /// What tells it from others.
    pub identity: Identity,
    /// A directory.
    pub is_dir: bool,
}

/// What tells a file or block device from others on this host, now; and, by [`Identity::is_still`], what was adopted once
/// from whatever took its place, on every host and after every boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Of a file: the number that this host gives its file system at present. Of a block device: a digest of what the
    /// device calls itself (its WWID or the like), everywhere the same; 0 if it says nothing.
    pub device: u64,
    /// Inode of a file; 0 of a block device, whose node in `/dev` is made anew with every boot.
    pub inode: u64,
}

impl Identity {
    /// Whether it is what was adopted under the identity `adopted`. Hosts number the same file system differently, and a
    /// host does after its next boot, so of a file only the inode counts.
    #[must_use]
    pub fn is_still(self, adopted: Self) -> bool {
        self.inode == adopted.inode && (self.inode != 0 || self.device == adopted.device)
    }
}

/// What became of a process that is to be [fenced](Storage::fence).
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Fate {
    /// It may still run.
    Lost,
    /// It has exited, and its last writes may still be on their way.
    Dead,
    /// It has exited with no write in flight. Only its registration is left to remove.
    Finished,
}

/// Bytes by name. Handles are cheap to clone; dropping the last one closes the file.
///
/// Futures need not be `Send`: daemons that use the trait run on one thread, the simulation on its own. Dropping a
/// future does not take its operation back: once polled, it may still happen, at any later time.
pub trait Storage: Clone + 'static {
    /// An open file.
    type File: Clone + 'static;
    /// An open directory.
    type Dir: Clone + 'static;

    /// The optional properties that this storage has.
    fn capabilities(&self) -> Capabilities {
        Capabilities::ALL
    }

    /// Opens an existing file.
    fn open(&self, path: &str, access: Access) -> impl Future<Output = Result<Self::File>>;
    /// Opens an adopted origin for reading, by absolute path. What is neither a file nor a block device is refused with
    /// [`StorageError::Io`].
    fn open_origin(&self, path: &str) -> impl Future<Output = Result<Self::File>>;
    /// Makes a file that must not exist, open for reading and writing.
    fn create(&self, path: &str) -> impl Future<Output = Result<Self::File>>;
    /// Makes a directory that must not exist.
    fn create_dir(&self, path: &str) -> impl Future<Output = Result<()>>;
    /// Names in a directory, sorted.
    fn list(&self, path: &str) -> impl Future<Output = Result<Vec<String>>>;
    /// What is known of a path. Sizes may lag behind another host's changes: [`Self::stat_file`] gives the current ones.
    fn stat(&self, path: &str) -> impl Future<Output = Result<Stat>>;
    /// What is known of an open file.
    fn stat_file(&self, file: &Self::File) -> impl Future<Output = Result<Stat>>;
    /// Removes a file's name.
    fn unlink(&self, path: &str) -> impl Future<Output = Result<()>>;
    /// Removes an empty directory.
    fn remove_dir(&self, path: &str) -> impl Future<Output = Result<()>>;
    /// Gives a file a second name, which must not exist.
    fn link(&self, from: &str, to: &str) -> impl Future<Output = Result<()>>;
    /// Gives a file another name, replacing what had it.
    fn rename(&self, from: &str, to: &str) -> impl Future<Output = Result<()>>;
    /// Opens a directory, so that names in it can be made durable.
    fn open_dir(&self, path: &str) -> impl Future<Output = Result<Self::Dir>>;
    /// Makes names made, removed and changed in a directory durable. It fails also, once, if somebody else's sync failed
    /// since the directory was opened here: that one may have lost our names, as Linux reports an error of writing back to
    /// every descriptor that was open then, and to none opened later. So whoever relies on it opens the directory
    /// *before* the change.
    fn sync_dir(&self, dir: &Self::Dir) -> impl Future<Output = Result<()>>;

    /// Up to `len` bytes at `offset`; fewer only at the end of the file.
    fn read(&self, file: &Self::File, offset: u64, len: usize) -> impl Future<Output = Result<Bytes>>;
    /// The same at once: the caller's thread waits for the medium. For what is nearly always in memory, and small.
    fn read_now(&self, file: &Self::File, offset: u64, len: usize) -> Result<Bytes>;
    /// Where the next bytes at or after `offset` lie that take space; none up to the end of the file. Also bytes that take none, where
    /// the medium does not say.
    fn next_data(&self, file: &Self::File, offset: u64) -> impl Future<Output = Result<Option<u64>>>;
    /// The same for each of many offsets.
    fn next_data_each(
        &self,
        file: &Self::File,
        offsets: Vec<u64>,
    ) -> impl Future<Output = Result<Vec<Option<u64>>>> {
        async move {
            let mut found = Vec::with_capacity(offsets.len());
            for offset in offsets {
                found.push(self.next_data(file, offset).await?);
            }
            Ok(found)
        }
    }
    /// All of `data` at `offset`; the file grows if need be.
    fn write(&self, file: &Self::File, offset: u64, data: Bytes) -> impl Future<Output = Result<()>>;
    /// Makes everything written to the file before durable. A failure is final.
    fn sync(&self, file: &Self::File) -> impl Future<Output = Result<()>>;
    /// [`write`](Self::write), then [`sync`](Self::sync), without waking the caller in between: for what somebody waits for. A failure is
    /// final.
    fn write_and_sync(
        &self,
        file: &Self::File,
        offset: u64,
        data: Bytes,
    ) -> impl Future<Output = Result<()>> {
        async move {
            self.write(file, offset, data).await?;
            self.sync(file).await
        }
    }
    /// Sets the size; new bytes read as zeros and take no space.
    fn set_len(&self, file: &Self::File, len: u64) -> impl Future<Output = Result<()>>;
    /// Reserves space, so that writes there cannot run out of it; what was a hole goes on reading as zeros, and the size
    /// stays. The range lies within the file. Does nothing without [`Capabilities::reserve`].
    fn reserve(&self, file: &Self::File, offset: u64, len: u64) -> impl Future<Output = Result<()>>;
    /// Gives space back; the range reads as zeros. Does nothing without [`Capabilities::punch`].
    fn punch(&self, file: &Self::File, offset: u64, len: u64) -> impl Future<Output = Result<()>>;
    /// Tries to take the exclusive advisory lock of the open file; `false` if someone has it. It goes with the last
    /// handle, and not before the last I/O through it returned. The file is open for writing: Linux's NFS refuses others.
    fn try_lock(&self, file: &Self::File) -> impl Future<Output = Result<bool>>;
    /// Gives the lock back.
    fn unlock(&self, file: &Self::File) -> impl Future<Output = Result<()>>;
    /// Keeps a file open, and with it its lock, until the last operation of this storage is over, also of a process that died
    /// before. One file of a storage. Nothing to do where no operation outlives its process.
    fn keep_open(&self, _file: &Self::File) -> Result<()> {
        Ok(())
    }
    /// Asks that files created in `dir` from now on are overwritten in place, so that an overwrite needs no free space. Only a
    /// copy-on-write file system has anything to do.
    fn overwrite_in_place(&self, _dir: &Self::Dir) -> impl Future<Output = ()> {
        async {}
    }
    /// Whether writing zeros to a range in advance makes a later write there faster, or sure to find space.
    fn gains_from_prefill(&self) -> bool {
        true
    }
    /// Bytes that the file system would still take, or [`FREE_BYTES_UNKNOWN`].
    fn free_bytes(&self) -> impl Future<Output = Result<u64>>;
    /// Frees files that have lost their last name, where a crash or an open handle has left that undone.
    fn collect_garbage(&self) -> impl Future<Output = Result<()>> {
        async { Ok(()) }
    }

    /// Makes this process known as `run`, so that it can be fenced. It must do so before anything is recorded in that name.
    fn register(&self, _run: Run) -> impl Future<Output = Result<()>> {
        async { Ok(()) }
    }
    /// Has the storage refuse a registered process. Only with [`Capabilities::fence`].
    ///
    /// A fence does not reach all parts of a storage at once. It holds for a byte range from the moment that a process which has since
    /// called [`Self::learn_fences`] reads or writes there.
    fn fence(&self, _run: Run, _fate: Fate) -> impl Future<Output = Result<()>> {
        async {
            Err(StorageError::Io {
                path: String::new(),
                what: "fence",
                errno: 95,
                reason: "not supported".to_owned(),
            })
        }
    }
    /// Learns of every fence so far. A process calls it before it touches files that a fenced one may have written.
    fn learn_fences(&self) -> impl Future<Output = Result<()>> {
        async { Ok(()) }
    }
    /// Makes the fences that this process knows hold for all of a file, for the sake of processes that do not know them.
    fn enforce_fences(&self, _file: &Self::File) -> impl Future<Output = Result<()>> {
        async { Ok(()) }
    }

    /// The ranges of a file that [`VolumeStorage::write_noted`] has noted, in any order. Those that were dropped may still be among them.
    fn notes(&self, _file: &Self::File) -> impl Future<Output = Result<Vec<Range<u64>>>> {
        async { Ok(Vec::new()) }
    }
    /// Frees the room of notes. Each range is that of a whole noted write, or one that [`Self::notes`] has returned.
    fn drop_notes(&self, _file: &Self::File, _ranges: Vec<Range<u64>>) -> impl Future<Output = Result<()>> {
        async { Ok(()) }
    }

    /// Tells those who [listen](Self::listen) that the pool has changed. They may miss it.
    fn announce(&self) {}
    /// Begins to listen, and returns whether announcements arrive at present.
    fn listen(&self) -> bool {
        false
    }
    /// Returns when something was announced since it last returned, or may have been.
    fn announcement(&self) -> impl Future<Output = ()> {
        std::future::pending()
    }
}
