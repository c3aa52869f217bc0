//! One operation in the terms of the ring: what the kernel is told, and what its answer means.

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use io_uring::{opcode, squeue, types};
use rustix::fs::{AtFlags, Statx, StatxFlags};
use rustix::io::Errno;

use crate::posix::operation::{FileStat, Finished, Operation, Outcome};
use crate::posix::perform::{DIR_MODE, FILE_MODE};

/// The longest piece of one read or write, bytes: the kernel's own limit, and a page less than 2 GiB.
const PIECE_BYTES_MAX: usize = 0x7fff_f000;

/// What became of an entry.
pub(super) enum Step {
    /// The operation is over.
    Finished(Finished),
    /// It goes on with another entry: the kernel did a part, or asks to be asked again.
    Again,
}

/// Where the kernel writes the answer of a `statx`. Its address stays as long as the box.
pub(super) type StatxBox = Box<Statx>;

/// Room for an answer, if the operation needs it.
pub(super) fn statx_box(operation: &Operation) -> Option<StatxBox> {
    let needed = matches!(operation, Operation::StatPath { .. } | Operation::StatFile { .. });
    // SAFETY: `Statx` is plain integers, for which zero is a value.
    needed.then(|| Box::new(unsafe { std::mem::zeroed() }))
}

/// The entry of an operation's next step. Its pointers lead into the heap memory
/// of `operation` and into `statx`, which must both outlive the kernel's answer, and not be touched before it.
pub(super) fn entry(operation: &mut Operation, statx: Option<&mut StatxBox>) -> squeue::Entry {
    match operation {
        Operation::Open { root, path, flags } => {
            opcode::OpenAt::new(types::Fd(root.as_raw_fd()), path.as_ptr())
                .flags(flags.bits().cast_signed())
                .mode(FILE_MODE.as_raw_mode())
                .build()
        }
        Operation::MakeDir { root, path } => opcode::MkDirAt::new(types::Fd(root.as_raw_fd()), path.as_ptr())
            .mode(DIR_MODE.as_raw_mode())
            .build(),
        Operation::Remove { root, path, dir } => {
            let flags = if *dir { AtFlags::REMOVEDIR } else { AtFlags::empty() };
            opcode::UnlinkAt::new(types::Fd(root.as_raw_fd()), path.as_ptr())
                .flags(flags.bits().cast_signed())
                .build()
        }
        Operation::Link { root, from, to } => {
            let root = types::Fd(root.as_raw_fd());
            opcode::LinkAt::new(root, from.as_ptr(), root, to.as_ptr()).build()
        }
        Operation::Rename { root, from, to } => {
            let root = types::Fd(root.as_raw_fd());
            opcode::RenameAt::new(root, from.as_ptr(), root, to.as_ptr()).build()
        }
        Operation::StatPath { root, path } => {
            statx_entry(root.as_raw_fd(), path.as_ptr(), AtFlags::empty(), statx)
        }
        Operation::StatFile { file } => {
            statx_entry(file.fd().as_raw_fd(), c"".as_ptr(), AtFlags::EMPTY_PATH, statx)
        }
        Operation::Read(job) => {
            let (fd, position) = (types::Fd(job.file.fd().as_raw_fd()), job.position());
            let space = job.space();
            opcode::Read::new(fd, space.as_mut_ptr(), piece(space.len())).offset(position).build()
        }
        Operation::Write(job) => {
            let fd = types::Fd(job.file.fd().as_raw_fd());
            let rest = job.rest();
            opcode::Write::new(fd, rest.as_ptr(), piece(rest.len())).offset(job.position()).build()
        }
        Operation::Sync { file } => {
            opcode::Fsync::new(types::Fd(file.fd().as_raw_fd())).flags(types::FsyncFlags::DATASYNC).build()
        }
        Operation::SyncDir { dir } => opcode::Fsync::new(types::Fd(dir.fd().as_raw_fd())).build(),
    }
}

/// The opcodes that [`entry`] uses.
pub(super) const OPCODES: [u8; 9] = [
    opcode::OpenAt::CODE,
    opcode::MkDirAt::CODE,
    opcode::UnlinkAt::CODE,
    opcode::LinkAt::CODE,
    opcode::RenameAt::CODE,
    opcode::Statx::CODE,
    opcode::Read::CODE,
    opcode::Write::CODE,
    opcode::Fsync::CODE,
];

/// What `result`, the kernel's answer to the operation's last entry, means.
pub(super) fn step(operation: &mut Operation, statx: Option<&StatxBox>, result: i32) -> Step {
    let is_sync = matches!(operation, Operation::Sync { .. } | Operation::SyncDir { .. });
    let count = match result {
        0.. => result.unsigned_abs(),
        _ => match Errno::from_raw_os_error(-result) {
            // The thread that submitted it ended before it began.
            Errno::CANCELED => return Step::Again,
            // A sync that was interrupted may have been told of an error that no other sync will be told of.
            Errno::INTR | Errno::AGAIN if !is_sync => return Step::Again,
            errno => return Step::Finished(Err(errno)),
        },
    };
    let bytes = count as usize;
    match operation {
        Operation::Open { .. } => {
            // SAFETY: the kernel just gave us this descriptor, and nobody else knows of it.
            let fd = unsafe { OwnedFd::from_raw_fd(result) };
            Step::Finished(Ok(Outcome::Opened(fd)))
        }
        Operation::StatPath { .. } | Operation::StatFile { .. } => {
            let statx = statx.expect("an operation with a statx entry has room for its answer");
            Step::Finished(Ok(Outcome::Stat(FileStat::from(&**statx))))
        }
        Operation::Read(job) => match job.advance(bytes) {
            true => Step::Finished(Ok(job.take())),
            false => Step::Again,
        },
        Operation::Write(job) => match job.advance(bytes) {
            Ok(true) => Step::Finished(Ok(Outcome::Done)),
            Ok(false) => Step::Again,
            Err(errno) => Step::Finished(Err(errno)),
        },
        _ => Step::Finished(Ok(Outcome::Done)),
    }
}

fn statx_entry(
    fd: i32,
    path: *const std::ffi::c_char,
    flags: AtFlags,
    statx: Option<&mut StatxBox>,
) -> squeue::Entry {
    let answer: *mut Statx = &mut **statx.expect("a stat has room for its answer");
    opcode::Statx::new(types::Fd(fd), path, answer.cast())
        .flags(flags.bits().cast_signed())
        .mask(StatxFlags::BASIC_STATS.bits())
        .build()
}

fn piece(len: usize) -> u32 {
    u32::try_from(len.min(PIECE_BYTES_MAX)).expect("a piece is less than 2 GiB")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::posix::Backend;
    use crate::posix::engine::{Engine, Queue};
    use crate::posix::file::{IoMode, PosixFile};
    use crate::posix::operation::ReadJob;

    #[test]
    fn no_sync_that_began_is_repeated() {
        let engine = Engine::new(Backend::Threads).expect("threads are always to be had");
        let opened = OwnedFd::from(std::fs::File::open("/dev/null").expect("it is there"));
        let mode = IoMode { direct: false, on_ring: false, synchronous: false };
        let file = PosixFile::new(opened, "null", mode, Arc::new(Queue::new(&engine, 1, 1)), None);
        let operations = |errno: Errno| {
            let repeated =
                |mut operation| matches!(step(&mut operation, None, -errno.raw_os_error()), Step::Again);
            [
                repeated(Operation::Sync { file: file.clone() }),
                repeated(Operation::SyncDir { dir: file.clone() }),
                repeated(Operation::Read(ReadJob::new(file.clone(), 0, 1))),
            ]
        };
        assert_eq!(operations(Errno::INTR), [false, false, true]);
        assert_eq!(operations(Errno::AGAIN), [false, false, true]);
        assert_eq!(operations(Errno::CANCELED), [true, true, true], "it did not begin");
        assert_eq!(operations(Errno::IO), [false, false, false]);
    }
}
