//! Asks whether the page cache has a range, without starting any I/O.
//!
//! Since Linux 6.12, a read with `RWF_NOWAIT` that misses the cache submits the read before it fails. That sleeps while the disk's
//! queue is full, or while the file system reads its own metadata.

use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::libc::{c_long, syscall};
use rustix::param::page_size;

/// `cachestat`, which has this number on every architecture. Linux 6.5 added it.
const CACHESTAT: c_long = 451;

/// Whether some of these bytes may be missing from the cache. Bytes beyond the end of the file count as missing. A kernel without the
/// call has an `RWF_NOWAIT` that starts no I/O, so the caller can simply try.
pub(super) fn is_missing(file: BorrowedFd<'_>, offset: u64, len: usize) -> bool {
    let (range, mut counts, page) = ([offset, len as u64], [0_u64; 5], page_size() as u64);
    // SAFETY: the arrays have the layouts of `struct cachestat_range` and `struct cachestat`, and outlive the call.
    let result = unsafe { syscall(CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0) };
    if result != 0 {
        return Errno::last() != Errno::ENOSYS;
    }
    counts[0] < (offset % page + len as u64).div_ceil(page)
}
