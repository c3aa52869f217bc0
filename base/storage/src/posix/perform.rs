//! Operations as plain system calls, for a thread that may block.

use std::ffi::CStr;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Advice, AtFlags, FallocateFlags, FileType, IFlags, Mode, OFlags, SeekFrom, StatxFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::{fs, io};

use super::identity::identity_of;
use super::operation::{FileStat, Finished, Operation, Outcome, ReadJob, WriteJob};
use super::uncached;
use crate::{FREE_BYTES_UNKNOWN, Identity};

/// Mode of new files: a pool belongs to the one user that the daemons run as.
pub(super) const FILE_MODE: Mode = Mode::from_raw_mode(0o600);
/// Mode of new directories.
pub(super) const DIR_MODE: Mode = Mode::from_raw_mode(0o700);

/// Does it, waiting as long as it takes.
pub(super) fn perform(operation: Operation) -> Finished {
    let done = |result: Result<(), Errno>| result.map(|()| Outcome::Done);
    match operation {
        Operation::Open { root, path, flags } => {
            let opened = retry_on_intr(|| fs::openat(&*root, &path, flags, FILE_MODE))?;
            Ok(Outcome::Opened(opened))
        }
        Operation::MakeDir { root, path } => done(fs::mkdirat(&*root, &path, DIR_MODE)),
        Operation::Remove { root, path, dir } => {
            let flags = if dir { AtFlags::REMOVEDIR } else { AtFlags::empty() };
            done(fs::unlinkat(&*root, &path, flags))
        }
        Operation::Link { root, from, to } => done(fs::linkat(&*root, &from, &*root, &to, AtFlags::empty())),
        Operation::Rename { root, from, to } => done(fs::renameat(&*root, &from, &*root, &to)),
        Operation::StatPath { root, path } => {
            let statx = fs::statx(&*root, &path, AtFlags::empty(), StatxFlags::BASIC_STATS)?;
            Ok(Outcome::Stat(FileStat::from(&statx)))
        }
        Operation::StatFile { file } => {
            let statx = fs::statx(file.fd(), c"", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?;
            Ok(Outcome::Stat(FileStat::from(&statx)))
        }
        Operation::Read(job) => read(job),
        Operation::Write(job) => write(job),
        // An interrupted sync counts as failed: the kernel reports an error of writing back once, and the interrupted one may
        // have been told; the next would succeed over what is lost.
        Operation::Sync { file } => done(fs::fdatasync(file.fd())),
        Operation::SyncDir { dir } => done(fs::fsync(dir.fd())),
    }
}

/// btrfs passes this flag on to new files. Other file systems refuse or ignore it.
pub(super) fn overwrite_in_place(dir: BorrowedFd<'_>) -> Result<(), Errno> {
    let flags = fs::ioctl_getflags(dir)?;
    if flags.contains(IFlags::NOCOW) { Ok(()) } else { fs::ioctl_setflags(dir, flags | IFlags::NOCOW) }
}

pub(super) fn free_bytes(root: impl AsFd) -> Result<u64, Errno> {
    let space = fs::fstatvfs(root)?;
    // CephFS reports 0 of 0 bytes while no manager daemon runs.
    Ok(if space.f_blocks > 0 { space.f_bavail.saturating_mul(space.f_frsize) } else { FREE_BYTES_UNKNOWN })
}

/// Opens a file or block device. Anything else is refused, and not waited for: a FIFO would wait for its other end.
pub(super) fn open_storage(root: impl AsFd, path: &CStr, flags: OFlags) -> Result<Option<OwnedFd>, Errno> {
    let open =
        || retry_on_intr(|| fs::openat(&root, path, flags | OFlags::NONBLOCK | OFlags::CLOEXEC, FILE_MODE));
    let file = match open() {
        // The name was cached for a file that another host has replaced. The failure has dropped that entry.
        Err(Errno::STALE) => open(),
        opened => opened,
    }?;
    let kind = FileType::from_raw_mode(fs::fstat(&file)?.st_mode);
    // io_uring would honour `O_NONBLOCK`.
    fs::fcntl_setfl(&file, flags & OFlags::DIRECT)?;
    Ok(matches!(kind, FileType::RegularFile | FileType::BlockDevice).then_some(file))
}

/// `false` if the file system does not have the call.
pub(super) fn is_supported(result: Result<(), Errno>) -> Result<bool, Errno> {
    match result {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Punches or zeroes a range, as `how` says. `false` if the file system cannot.
pub(super) fn free(file: BorrowedFd<'_>, how: FallocateFlags, bytes: Range<u64>) -> Result<bool, Errno> {
    let mode = how | FallocateFlags::KEEP_SIZE;
    is_supported(retry_on_intr(|| fs::fallocate(file, mode, bytes.start, bytes.end - bytes.start)))
}

/// Allocates a range and keeps the size. NFS 4.2 only has the mode that may extend the file, so it gets the part within the file.
pub(super) fn reserve(file: BorrowedFd<'_>, offset: u64, len: u64) -> Result<(), Errno> {
    match retry_on_intr(|| fs::fallocate(file, FallocateFlags::KEEP_SIZE, offset, len)) {
        Err(Errno::OPNOTSUPP) => match len.min(uncached::size(file)?.saturating_sub(offset)) {
            0 => Ok(()),
            len => retry_on_intr(|| fs::fallocate(file, FallocateFlags::empty(), offset, len)),
        },
        reserved => reserved,
    }
}

/// Size and identity of a block device.
pub(super) fn device(device: impl AsFd) -> Result<(u64, Identity), Errno> {
    // The seek position is nobody's: all I/O here names its offset.
    let size_bytes = fs::seek(&device, SeekFrom::End(0))?;
    Ok((size_bytes, identity_of(device)?))
}

fn read(mut job: ReadJob) -> Finished {
    loop {
        let file = job.file.clone();
        let position = job.position();
        let count = retry_on_intr(|| io::pread(file.fd(), &mut *job.space(), position))?;
        if job.advance(count) {
            return Ok(job.take());
        }
    }
}

fn write(mut job: WriteJob) -> Finished {
    loop {
        let count = retry_on_intr(|| io::pwrite(job.file.fd(), job.rest(), job.position()))?;
        if job.advance(count)? {
            return Ok(Outcome::Done);
        }
    }
}

/// Names in a directory, sorted, without `.` and `..`. Read past this host's cache if `fresh`.
pub(super) fn list(root: impl AsFd, path: &CStr, fresh: bool) -> Result<Vec<String>, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let dir = retry_on_intr(|| fs::openat(&root, path, flags, Mode::empty()))?;
    if fresh {
        // NFS keeps a listing for as long as the directory's times are unchanged, and two changes can have the same time.
        let _ = fs::fadvise(&dir, 0, None, Advice::DontNeed);
    }
    let mut names = Vec::new();
    for entry in fs::Dir::read_from(dir)? {
        let entry = entry?;
        match entry.file_name().to_str() {
            Ok("." | "..") => {}
            // NFS and FUSE give these names to unlinked files that are still open.
            Ok(name) if name.starts_with(".nfs") || name.starts_with(".fuse_hidden") => {}
            Ok(name) => names.push(name.to_owned()),
            // Nothing of ours: every name that we make is ASCII.
            Err(_) => {}
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Where the file system does not say, all of a file is data.
pub(super) fn next_data(file: impl AsFd, offset: u64) -> Result<Option<u64>, Errno> {
    match fs::seek(&file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(None),
        Err(Errno::INVAL | Errno::OPNOTSUPP) => {
            Ok((offset < fs::seek(&file, SeekFrom::End(0))?).then_some(offset))
        }
        found => found.map(Some),
    }
}
