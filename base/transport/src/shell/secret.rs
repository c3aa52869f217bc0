//! The one rule for every file that holds a secret: a key, a password, a passphrase or a token.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Group, User};

/// Refuses a regular file that other users can read or write. No other user can reach a file below a private directory, such as
/// `/root`, whatever the file's own mode is.
///
/// The file's group may have access if root owns the file, because that is how root hands a secret to a daemon. It may also have access
/// if it is the owner's personal group.
///
/// # Errors
/// One line that names the command which makes the file private.
pub fn check_private(path: &Path, file: &Metadata) -> Result<(), String> {
    let is_open_to_group = || file.mode() & 0o070 != 0 && file.uid() != 0 && !has_personal_group(file);
    let (who, classes) = match () {
        () if !file.is_file() => return Ok(()),
        () if is_open_to_group() => ("other users", "go"),
        () if file.mode() & 0o007 != 0 => ("every local user", "o"),
        () => return Ok(()),
    };
    if is_below_private_directory(path, file) {
        return Ok(());
    }
    let path = path.display();
    Err(format!("{path} holds a secret, but {who} can read or write the file; run chmod {classes}= {path}"))
}

/// A second hard link could lie in any directory.
fn is_below_private_directory(path: &Path, file: &Metadata) -> bool {
    let is_private = |dir: Metadata| dir.mode() & 0o011 == 0 && [0, file.uid()].contains(&dir.uid());
    let is_same =
        |path: &PathBuf| path.metadata().is_ok_and(|it| (it.dev(), it.ino()) == (file.dev(), file.ino()));
    let path = path.canonicalize().ok().filter(|path| file.nlink() == 1 && is_same(path));
    path.is_some_and(|path| path.ancestors().skip(1).any(|dir| dir.metadata().is_ok_and(is_private)))
}

/// Whether the file's group has its owner's name, and no further members.
fn has_personal_group(file: &Metadata) -> bool {
    let (user, group) = (User::from_uid(file.uid().into()), Group::from_gid(file.gid().into()));
    let (Ok(Some(user)), Ok(Some(group))) = (user, group) else { return false };
    user.name == group.name && group.mem.iter().all(|member| *member == user.name)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown};

    use super::*;

    #[test]
    fn a_private_directory_protects_its_files() {
        let dir = tempfile::tempdir_in("/tmp").expect("a directory");
        let path = dir.path().join("passphrase");
        std::fs::write(&path, "secret").expect("there is space");
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).expect("a file of this test");
        for (mode, is_private) in [(0o700, true), (0o711, false), (0o750, false)] {
            std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(mode))
                .expect("a directory of this test");
            assert_eq!(
                check_private(&path, &path.metadata().expect("it exists")).is_ok(),
                is_private,
                "{mode:o}"
            );
        }
    }

    #[test]
    fn only_root_may_share_a_secret_with_a_group() {
        const DAEMON: u32 = 1;
        const USERS: u32 = 100;
        let file = tempfile::NamedTempFile::new().expect("a file");
        for (uid, gid, mode, cure) in [
            (0, USERS, 0o640, None),
            (0, 0, 0o644, Some("chmod o=")),
            (0, 0, 0o602, Some("chmod o=")),
            (DAEMON, USERS, 0o600, None),
            (DAEMON, DAEMON, 0o640, None),
            (DAEMON, USERS, 0o640, Some("chmod go=")),
            (DAEMON, USERS, 0o644, Some("chmod go=")),
        ] {
            chown(file.path(), Some(uid), Some(gid)).expect("the tests run as root");
            file.as_file().set_permissions(PermissionsExt::from_mode(mode)).expect("a file of this test");
            let refusal = check_private(file.path(), &file.path().metadata().expect("it exists")).err();
            assert_eq!(refusal.is_some(), cure.is_some(), "{uid}:{gid} {mode:o}");
            assert!(refusal.zip(cure).is_none_or(|(refusal, cure)| refusal.contains(cure)));
        }
    }
}
