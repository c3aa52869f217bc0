//! Carries out an operation with system calls, on a thread that may wait.

use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{Advice, AtFlags, FallocateFlags, IFlags, Mode, OFlags, SeekFrom, StatxFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::{fs, io};

use super::identity::identity_of;
use super::operation::{FileStat, Finished, Operation, Outcome, ReadJob, WriteJob};
use super::{probe, uncached};
use crate::FREE_BYTES_UNKNOWN;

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
        Operation::Close { fd } => {
            drop(fd);
            Ok(Outcome::Done)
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
        Operation::WriteAndSync(job) => {
            let file = job.file.clone();
            write(job)?;
            done(fs::fdatasync(file.fd()))
        }
        Operation::SyncDir { dir } => done(fs::fsync(dir.fd())),
        Operation::Allocate { file, mode, offset, len } => {
            done(retry_on_intr(|| fs::fallocate(file.fd(), mode, offset, len)))
        }
        Operation::SetLen { file, len } => done(retry_on_intr(|| fs::ftruncate(file.fd(), len))),
        Operation::Reserve { file, offset, len } => done(reserve(file.fd(), offset, len)),
        Operation::RefreshDir { root, path } => done(uncached::refresh_dir(&*root, &path)),
        Operation::RefreshSize { file } => uncached::size(file.fd()).map(Outcome::Bytes),
        // btrfs passes this flag on to new files. Other file systems refuse or ignore it.
        Operation::OverwriteInPlace { dir } => {
            let flags = fs::ioctl_getflags(dir.fd())?;
            done(if flags.contains(IFlags::NOCOW) {
                Ok(())
            } else {
                fs::ioctl_setflags(dir.fd(), flags | IFlags::NOCOW)
            })
        }
        Operation::Probe { root, direct } => probe::capabilities(&*root, direct)
            .map(Outcome::Capabilities)
            .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO)),
        Operation::NextData { file, offsets } => {
            let found = offsets.into_iter().map(|offset| next_data(file.fd(), offset));
            found.collect::<Result<_, _>>().map(Outcome::Offsets)
        }
        Operation::List { root, path, fresh } => {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let dir = retry_on_intr(|| fs::openat(&*root, &path, flags, Mode::empty()))?;
            if fresh {
                // NFS keeps a listing for as long as the directory's times are unchanged, and two changes can have the same time.
                let _ = fs::fadvise(&dir, 0, None, Advice::DontNeed);
            }
            names(dir.as_fd()).map(Outcome::Names)
        }
        Operation::Lock { file, how } => done(retry_on_intr(|| fs::flock(file.fd(), how))),
        Operation::Space { root } => {
            let space = fs::fstatvfs(&*root)?;
            // CephFS reports 0 of 0 bytes while no manager daemon runs.
            let free = (space.f_blocks > 0).then(|| space.f_bavail.saturating_mul(space.f_frsize));
            Ok(Outcome::Bytes(free.unwrap_or(FREE_BYTES_UNKNOWN)))
        }
        Operation::DeviceAt { root, path } => {
            let flags = OFlags::RDONLY | OFlags::CLOEXEC;
            device(retry_on_intr(|| fs::openat(&*root, &path, flags, Mode::empty()))?.as_fd())
        }
        Operation::Device { file } => device(file.fd()),
    }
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

fn device(device: BorrowedFd<'_>) -> Finished {
    // The seek position is nobody's: all I/O here names its offset.
    let size_bytes = fs::seek(device, SeekFrom::End(0))?;
    Ok(Outcome::Device { size_bytes, identity: identity_of(device)? })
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

/// Names in an open directory, sorted, without `.` and `..`.
fn names(dir: BorrowedFd<'_>) -> Result<Vec<String>, Errno> {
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
fn next_data(file: impl AsFd, offset: u64) -> Result<Option<u64>, Errno> {
    match fs::seek(&file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(None),
        Err(Errno::INVAL | Errno::OPNOTSUPP) => {
            Ok((offset < fs::seek(&file, SeekFrom::End(0))?).then_some(offset))
        }
        found => found.map(Some),
    }
}
