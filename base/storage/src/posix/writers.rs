//! The locks by which writers of a head say that they are there. Each belongs to an open file description, so the kernel gives it
//! up when its process is gone *and* the last I/O through that description has returned.
//!
//! The only writer has `flock(LOCK_EX)`. Each of several has a read lock (`F_OFD_SETLK`, fcntl(2)) on one byte that is named after
//! the run of its process. NFS turns a `flock` into a lock of all bytes, so nobody here has both kinds at once.
//!
//! In a shared pool every writer takes such a byte, and one more that is named after its node ([`try_lock_on_node`]). It waits only
//! for writers on its own node. The server keeps other nodes out, and the lock of a fenced NFS 3 client is never released.

use std::fs::File;
use std::io;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::Run;

/// Bytes that stand for runs. Those of nodes follow them.
const RUNS: i64 = 1 << 56;

/// Becomes the only writer; `false` if there is another one, or I/O of a dead one is in flight.
///
/// # Errors
/// The file system has no such locks.
pub fn try_lock_alone(head: &File) -> io::Result<bool> {
    Ok(!is_marked(head, None)? && try_flock(head, FlockOperation::NonBlockingLockExclusive)?)
}

/// Becomes one of several; `false` if somebody has it alone.
///
/// # Errors
/// As [`try_lock_alone`].
pub fn try_lock_beside(head: &File, run: Run) -> io::Result<bool> {
    if is_had_alone(head)? {
        return Ok(false);
    }
    fcntl(head, FcntlArg::F_OFD_SETLK(&mark(libc::F_RDLCK, Some(byte_of(run)))))?;
    Ok(true)
}

/// Becomes a writer in a shared pool; `false` while another writer on `node` holds its lock, or some process holds `flock(LOCK_EX)`.
///
/// # Errors
/// As [`try_lock_alone`].
pub fn try_lock_on_node(head: &File, run: Run, node: &str) -> io::Result<bool> {
    let digest = *blake3::hash(node.as_bytes()).as_bytes().first_chunk().expect("a hash has 32 bytes");
    let node = RUNS + byte_of(digest);
    if is_marked(head, Some(node))? || !try_lock_beside(head, run)? {
        return Ok(false);
    }
    fcntl(head, FcntlArg::F_OFD_SETLK(&mark(libc::F_RDLCK, Some(node))))?;
    Ok(true)
}

/// Whether I/O of this run of a process may be on its way to the head, whichever way it had it.
///
/// # Errors
/// As [`try_lock_alone`].
pub fn may_be_written_by(head: &File, run: Run) -> io::Result<bool> {
    Ok(is_marked(head, Some(byte_of(run)))? || is_had_alone(head)?)
}

/// Whether somebody else has `flock(LOCK_EX)`.
///
/// # Errors
/// As [`try_lock_alone`].
pub fn is_had_alone(file: &File) -> io::Result<bool> {
    let is_free = try_flock(file, FlockOperation::NonBlockingLockShared)?;
    if is_free {
        flock(file, FlockOperation::Unlock)?;
    }
    Ok(!is_free)
}

/// Gives up whichever locks `head` holds.
pub(super) fn unlock(head: &File) -> Result<(), Errno> {
    fcntl(head, FcntlArg::F_OFD_SETLK(&mark(libc::F_UNLCK, None)))
        .map_err(|errno| Errno::from_raw_os_error(errno as i32))?;
    flock(head, FlockOperation::Unlock)
}

fn try_flock(file: &File, operation: FlockOperation) -> io::Result<bool> {
    match flock(file, operation) {
        Ok(()) => Ok(true),
        Err(Errno::WOULDBLOCK) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn is_marked(head: &File, byte: Option<i64>) -> io::Result<bool> {
    let mut found = mark(libc::F_WRLCK, byte);
    fcntl(head, FcntlArg::F_OFD_GETLK(&mut found))?;
    Ok(i32::from(found.l_type) != libc::F_UNLCK)
}

/// Below [`RUNS`].
fn byte_of(run: Run) -> i64 {
    run[..7].iter().fold(0, |nth, byte| nth << 8 | i64::from(*byte))
}

/// One byte, or all of them. They lie far from those that QEMU locks in an image that it has open.
fn mark(kind: i32, byte: Option<i64>) -> libc::flock {
    const FIRST: i64 = 1 << 62;
    let l_type = i16::try_from(kind).expect("kinds of locks are small numbers");
    // Counted from the start; a length of 0 has no end.
    libc::flock {
        l_type,
        l_whence: 0,
        l_start: FIRST + byte.unwrap_or(0),
        l_len: byte.is_some().into(),
        l_pid: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_shared_pool_a_writer_waits_for_its_own_node_only() -> io::Result<()> {
        let head = tempfile::NamedTempFile::new()?;
        let (lost, same_node, other_node) = (head.reopen()?, head.reopen()?, head.reopen()?);
        assert!(try_lock_on_node(&lost, [1; 16], "n1")?);
        assert!(!try_lock_on_node(&same_node, [2; 16], "n1")?);
        assert!(try_lock_on_node(&other_node, [3; 16], "n2")?);
        drop(other_node);
        assert!(may_be_written_by(head.as_file(), [1; 16])? && !may_be_written_by(head.as_file(), [3; 16])?);
        Ok(())
    }

    #[test]
    fn each_of_several_writers_is_seen_until_its_last_handle_is_gone() -> io::Result<()> {
        let head = tempfile::NamedTempFile::new()?;
        let (first, second, other) = (head.reopen()?, head.reopen()?, head.reopen()?);
        assert!(try_lock_beside(&first, [1; 16])? && try_lock_beside(&second, [2; 16])?);
        let in_flight = first.try_clone()?;
        drop(first);
        assert!(may_be_written_by(&other, [1; 16])?);
        drop(in_flight);
        assert!(!may_be_written_by(&other, [1; 16])? && !try_lock_alone(&other)?);
        drop(second);
        assert!(try_lock_alone(&other)?);
        assert!(may_be_written_by(head.as_file(), [3; 16])? && !try_lock_beside(head.as_file(), [1; 16])?);
        Ok(())
    }
}
