//! Replaces a small file, such as a daemon's state or configuration, so that a power loss leaves the old content or the new one.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

const DRAFT_PREFIX: &str = ".tmp";

/// Gives `path` this content, durably. Only its owner can read the file afterwards.
///
/// # Errors
/// The file then has its old content, unless only the last sync has failed.
pub fn replace(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    replace_with(path, content, |_| Ok(()))
}

/// As [`replace`]. `prepare` can give the new file another owner or mode before the file has its name.
///
/// # Errors
/// As [`replace`], and those of `prepare`.
pub fn replace_with(
    path: &Path,
    content: impl AsRef<[u8]>,
    prepare: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let dir = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    let mut draft = tempfile::NamedTempFile::with_prefix_in(DRAFT_PREFIX, dir)?;
    prepare(draft.as_file())?;
    draft.write_all(content.as_ref())?;
    draft.as_file().sync_all()?;
    draft.persist(&path)?;
    File::open(dir)?.sync_all()
}

/// Removes what killed calls of [`replace`] have left in `dir`. Nobody may be replacing a file there.
///
/// # Errors
/// If the directory cannot be read or changed.
pub fn remove_drafts(dir: &Path) -> io::Result<()> {
    for entry in dir.read_dir()? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(DRAFT_PREFIX.as_bytes()) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_failure_leaves_the_old_private_file_and_no_draft() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("state");
        replace(&path, "old").expect("there is space");
        replace_with(&path, "new", |_| Err(io::ErrorKind::StorageFull.into()))
            .expect_err("it was made to fail");
        assert_eq!(std::fs::read_to_string(&path).expect("it exists"), "old");
        assert_eq!(path.metadata().expect("it exists").mode() & 0o077, 0);
        assert_eq!(dir.path().read_dir().expect("it exists").count(), 1);
    }
}
