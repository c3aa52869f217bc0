//! Names and writes the files of `csnap up`, also on a full disk.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use anyhow::Context;
use csnap::Name;
use csnap_transport::whole;

pub(super) fn node_name(number: u32) -> Name {
    Name::new(format!("n{number}")).expect("a letter and a number are a name")
}

/// Creates a directory that admits only its owner. One that exists keeps its mode.
pub(super) fn create_dir(path: &Path) -> anyhow::Result<()> {
    let created = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let created = created.and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(path));
    created.with_context(|| format!("cannot create {}", path.display()))
}

/// Makes a daemon's directory, and closes it to other users if it exists.
pub(super) fn make_dir(path: &Path) -> anyhow::Result<()> {
    create_dir(path)?;
    change_mode(path, |mode| mode & !0o077)
}

/// Lets other users reach a socket in the directory by its name. They cannot list the directory.
pub(super) fn allow_search(dir: &Path) -> anyhow::Result<()> {
    change_mode(dir, |mode| mode | 0o011)
}

fn change_mode(path: &Path, change: impl FnOnce(u32) -> u32) -> anyhow::Result<()> {
    let old = path.metadata()?.permissions().mode();
    let new = change(old);
    let changed =
        if new == old { Ok(()) } else { std::fs::set_permissions(path, Permissions::from_mode(new)) };
    changed.with_context(|| format!("cannot change the mode of {}", path.display()))
}

/// Replaces a file as a whole, unless it has this text already. Only its owner can read it afterwards.
pub(super) fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    if whole::text(path).is_ok_and(|found| found == text) {
        return change_mode(path, |mode| mode & !0o077);
    }
    let written = match csnap_transport::file::replace(path, text) {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            overwrite(path, text)
                .map_err(|_| error)
                .context("the disk is full; free some space, or delete emergency-ballast in the pool")
        }
        written => written.map_err(Into::into),
    };
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Writes into the block that a file has already.
fn overwrite(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}
