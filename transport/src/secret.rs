//! The one rule for every file that holds a secret: a key, a password, a passphrase or a token.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{Group, User};

/// Refuses a regular file that other users can read or write. `path` only names the file in the error.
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
    let path = path.display();
    Err(format!("{path} holds a secret, but {who} can read or write the file; run chmod {classes}= {path}"))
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
