//! QEMU's locks on disk images, which keep QEMU from writing an image that csnap imports or has adopted.
//!
//! QEMU (`block/file-posix.c`) takes a read lock on byte 100 + n of an image for each permission n that it uses, and on byte 200 + n for
//! each permission that it denies to others. It takes its own locks first, and then tests the opposite bytes. Each lock belongs to an
//! open file description, and ends with it.
//!
//! csnap only denies permissions. It claims none, because its own readers and writers share an origin.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, flock};

const USED: i64 = 100;
const DENIED: i64 = 200;

/// The numbers of the permissions to write and to resize.
const CHANGING: [i64; 2] = [1, 3];

/// Keeps QEMU from opening the image for writing while `file` is open. Returns `false` if QEMU has it open for writing already.
///
/// `file` must be open for reading. A file system without such locks protects nothing, as for QEMU itself.
#[must_use]
pub fn deny_writers(file: impl AsFd) -> bool {
    for permission in CHANGING {
        let _ = fcntl(&file, FcntlArg::F_OFD_SETLK(&byte(libc::F_RDLCK, DENIED + permission)));
    }
    // A lock without an end is no lock of QEMU's, but a `flock` on NFS.
    !CHANGING.iter().any(|permission| holder(&file, USED + permission).is_some_and(|lock| lock.l_len != 0))
}

/// As [`deny_writers`], for an origin. Outside a shared pool, its writer takes `flock(LOCK_EX)`. Where the file system turns that into
/// a lock of all bytes, as NFS does, a lock on one byte would keep the writer out, and the writer's own lock keeps QEMU out.
pub(super) fn deny_writers_of_origin(file: impl AsFd, is_pool_shared: bool) -> bool {
    !is_pool_shared && flock_covers_bytes(&file) || deny_writers(file)
}

fn flock_covers_bytes(file: impl AsFd) -> bool {
    let Ok(second) = File::open(format!("/proc/self/fd/{}", file.as_fd().as_raw_fd())) else { return true };
    // If this fails, a writer holds the exclusive lock, which shows the same.
    let _ = flock(&second, FlockOperation::NonBlockingLockShared);
    holder(file, 0).is_some_and(|lock| lock.l_len == 0)
}

/// A lock that another open file description has on this byte.
fn holder(file: impl AsFd, offset: i64) -> Option<libc::flock> {
    let mut found = byte(libc::F_WRLCK, offset);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut found)).ok()?;
    (i32::from(found.l_type) != libc::F_UNLCK).then_some(found)
}

fn byte(kind: i32, offset: i64) -> libc::flock {
    let l_type = i16::try_from(kind).expect("kinds of locks are small numbers");
    libc::flock { l_type, l_whence: 0, l_start: offset, l_len: 1, l_pid: 0 }
}
