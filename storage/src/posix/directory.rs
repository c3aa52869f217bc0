//! The directory of a pool as a whole, and who may enter it. These calls block.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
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

/// Takes all permissions for a file of the pool away from other users. `None` if they had none, or there is no such file.
#[must_use]
pub fn hide(pool: &Path, name: &str) -> Option<io::Result<()>> {
    let path = pool.join(name);
    let mode = path.metadata().ok()?.permissions().mode();
    (mode & 0o007 != 0).then(|| fs::set_permissions(path, PermissionsExt::from_mode(mode & 0o770)))
}
