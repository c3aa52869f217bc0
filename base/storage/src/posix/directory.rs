//! The directory of a pool as a whole, and who may enter it. These calls block.

use std::fs::{self, DirBuilder};
use std::io;
use std::io::ErrorKind::{NotFound, StaleNetworkFileHandle};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown};
use std::path::Path;

/// Whether `pool` names a directory.
#[must_use]
pub fn exists(pool: &Path) -> bool {
    pool.is_dir()
}

/// Creates a pool's directory, closed to other users, unless it exists. Its parents get the usual mode.
///
/// # Errors
/// As `mkdir(2)`.
pub fn create(pool: &Path) -> io::Result<()> {
    pool.parent().map_or(Ok(()), fs::create_dir_all)?;
    DirBuilder::new().recursive(true).mode(0o700).create(pool)
}

/// Whether a file that exists lies in a pool's directory.
///
/// # Errors
/// As `realpath(3)`.
pub fn contains(pool: &Path, file: &Path) -> io::Result<bool> {
    Ok(file.canonicalize()?.starts_with(pool.canonicalize()?))
}

/// The user who owns a pool's directory.
///
/// # Errors
/// As `stat(2)`.
pub fn owner(pool: &Path) -> io::Result<u32> {
    Ok(pool.metadata()?.uid())
}

/// Gives a pool and everything in it to a user and a group. The directory itself changes last, so an interrupted call can be repeated.
///
/// # Errors
/// As `chown(2)`.
pub fn give(pool: &Path, uid: u32, gid: u32) -> io::Result<()> {
    for entry in fs::read_dir(pool)? {
        let entry = entry?;
        let given = entry.file_type().and_then(|kind| match entry.path() {
            path if kind.is_dir() => give(&path, uid, gid),
            path => lchown(path, Some(uid), Some(gid)),
        });
        match given {
            // Other hosts probe the pool meanwhile, and remove their files again.
            Err(error) if matches!(error.kind(), NotFound | StaleNetworkFileHandle) => {}
            given => given?,
        }
    }
    std::os::unix::fs::chown(pool, Some(uid), Some(gid))
}

/// Takes all permissions for a file of the pool away from other users. `None` if they had none, or there is no such file.
#[must_use]
pub fn hide(pool: &Path, name: &str) -> Option<io::Result<()>> {
    let path = pool.join(name);
    let mode = path.metadata().ok()?.permissions().mode();
    (mode & 0o007 != 0).then(|| fs::set_permissions(path, PermissionsExt::from_mode(mode & 0o770)))
}
