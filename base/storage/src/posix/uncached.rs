//! The system calls that make a network file system's client ask its server again. They block.
//!
//! [`PosixStorage`](super::PosixStorage) uses them in every lookup on a shared pool.

use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, SeekFrom, StatxFlags, fchown, fstat, seek, statx};
use rustix::io::Errno;
use rustix::path::Arg;

/// Fetches the attributes of a directory. If the directory has changed, NFS drops the lookups that it cached there.
pub(super) fn refresh_dir(at: impl AsFd, dir: impl Arg) -> Result<(), Errno> {
    statx(at, dir, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS).map(drop)
}

/// Makes GlusterFS fetch the attributes of a file. Its client answers even a forced `statx` from a cache of its own, and refills that
/// cache from the reply to any change of attributes. This change alters nothing but the change time, and NFS does not send it.
pub(super) fn refresh_attributes(file: impl AsFd) {
    let _ = fchown(file, None, None);
}

/// The current size of a file or block device, in bytes. Later reads see that size.
///
/// # Errors
/// Those of `statx`.
pub fn size(file: impl AsFd) -> Result<u64, Errno> {
    if FileType::from_raw_mode(fstat(&file)?.st_mode) == FileType::BlockDevice {
        return seek(&file, SeekFrom::End(0));
    }
    refresh_attributes(&file);
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    Ok(statx(&file, c"", flags, StatxFlags::BASIC_STATS)?.stx_size)
}

/// Makes later lookups in the directory with this absolute path see what other hosts have created or replaced.
pub(super) fn refresh_path(dir: &Path) {
    if refresh_dir(CWD, dir) == Err(Errno::NOENT)
        && let Some(parent) = dir.parent()
    {
        refresh_path(parent);
        let _ = refresh_dir(CWD, dir);
    }
}
