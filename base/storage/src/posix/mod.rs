//! [`PosixStorage`]: the storage trait on a directory of a real file system.
//!
//! What it is not: a cache. Reads and writes are what the kernel does; the only choice is whether they go through its
//! page cache (one host) or past it (a pool that several hosts share, [`PosixOptions::shared`]).
//!
//! Invariants:
//! - nothing blocks the thread that polls: operations go to io_uring or to the process's pool of threads ([`Backend`]).
//!   The one exception is a write to a data file in the page cache: see `data::pace`;
//! - an operation owns its buffers, paths and files until the kernel is done with it, also when its future was
//!   dropped; it then completes all the same;
//! - every queue is bounded; a full one makes callers wait;
//! - an errno becomes a [`StorageError`](crate::StorageError) in one place (`error`).
//!
//! The futures of this driver are `Send`.

use csnap_transport::whole;

mod data;
pub mod directory;
mod engine;
mod file;
mod identity;
pub mod image_lock;
#[cfg(any(test, feature = "sim"))]
pub mod loop_device;
mod lost;
#[doc(hidden)]
pub mod mounts;
mod operation;
mod perform;
pub mod probe;
mod storage;
mod threads;
pub mod uncached;
#[allow(unsafe_code, reason = "the kernel is given pointers; each use says why they hold")]
mod uring;
pub mod writers;

pub use self::data::INLINE_WRITES_MAX;
pub(crate) use self::data::RangeLocks;
pub use self::engine::Engine;
pub use self::file::{PosixDir, PosixFile};
pub use self::identity::identity_of;
pub use self::lost::forget_unwritten;
pub use self::storage::PosixStorage;
pub use crate::AlignedBuffer;

/// How operations reach the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backend {
    /// io_uring where the kernel has it, else threads. Also threads on network file systems and FUSE: there, io_uring waits for some
    /// reads, writes and opens in the thread that submits them.
    #[default]
    Auto,
    /// io_uring, or an error.
    Uring,
    /// A pool of threads. Tracers and sandboxes that know system calls, but not io_uring, see these.
    Threads,
}

/// How a storage is opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct PosixOptions {
    /// Several hosts use the directory: everything is read and written with direct I/O, so that no host's page cache
    /// answers for another's writes. Writes must then be whole blocks ([`BLOCK_BYTES`](crate::BLOCK_BYTES)).
    pub shared: bool,
    /// How operations reach the kernel.
    pub backend: Backend,
}

/// Names the time since this machine started. What lay in memory only is gone when it has changed.
///
/// # Errors
/// Where the kernel does not tell.
pub fn boot_id() -> std::io::Result<String> {
    whole::text("/proc/sys/kernel/random/boot_id").map(|id| id.trim_end().to_owned())
}

/// Threads that one storage uses at once: enough for a journal append, a copy-out's read and its write, and a directory operation at
/// once; more would only queue at the same device.
pub const THREADS: usize = 4;

/// Operations of one storage that are queued or under way; more wait. Far above what keeps a device busy, and few
/// enough that their buffers are bounded.
pub const OPERATIONS_MAX: usize = 256;

/// The same for the storage of one volume ([`PosixStorage::open_on`]). Each may have a thread.
pub const VOLUME_OPERATIONS_MAX: usize = 64;
