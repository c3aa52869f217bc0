//! Large files that get their names only when they are complete, and that no signal leaves behind for good.
//!
//! A draft has no name where the file system allows that. Elsewhere it is hidden and locked, and the next draft in its directory removes
//! it once nobody has the lock.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat};
use tempfile::{Builder, NamedTempFile, TempPath};

const PREFIX: &str = ".csnap-backup-";
const RANDOM_BYTES: usize = 6;

/// An empty draft that is younger than this may be about to be locked.
const LOCKED_WITHIN: Duration = Duration::from_secs(60);

pub(crate) struct Draft {
    file: File,
    directory: PathBuf,
    name: Option<TempPath>,
}

impl Draft {
    pub(crate) fn new(directory: &Path) -> io::Result<Self> {
        remove_abandoned(directory);
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let (file, name) = match rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR) {
            Ok(unnamed) => (File::from(unnamed), None),
            Err(_) => names()
                .tempfile_in(directory)
                .map(NamedTempFile::into_parts)
                .map(|(file, name)| (file, Some(name)))?,
        };
        file.try_lock()?;
        Ok(Self { file, directory: directory.to_owned(), name })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// With a hidden name, from which it can be renamed.
    pub(crate) fn into_named(self) -> io::Result<NamedTempFile> {
        let open = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let link = |path: &Path| Ok(linkat(CWD, &open, CWD, path, AtFlags::SYMLINK_FOLLOW)?);
        let name = match self.name {
            Some(name) => name,
            None => names().make_in(&self.directory, link)?.into_temp_path(),
        };
        self.file.sync_all()?;
        Ok(NamedTempFile::from_parts(self.file, name))
    }
}

fn names() -> Builder<'static, 'static> {
    let mut builder = Builder::new();
    builder.prefix(PREFIX).rand_bytes(RANDOM_BYTES);
    builder
}

/// Gives a draft its name, durably. Fails with [`ErrorKind::AlreadyExists`] if a file has that name.
pub(crate) fn publish_new(draft: NamedTempFile, path: &Path) -> io::Result<File> {
    let file = match draft.persist_noclobber(path) {
        Ok(file) => file,
        Err(_) if path.exists() => return Err(ErrorKind::AlreadyExists.into()),
        // Some file systems have neither hard links nor an exclusive rename.
        Err(failure) => failure.file.persist(path)?,
    };
    File::open(path.parent().unwrap_or(path))?.sync_all().map(|()| file)
}

fn remove_abandoned(directory: &Path) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let random = name.to_str().and_then(|name| name.strip_prefix(PREFIX)).unwrap_or_default();
        if random.len() == RANDOM_BYTES
            && random.bytes().all(|byte| byte.is_ascii_alphanumeric())
            && let Ok(found) = entry.metadata()
            && found.is_file()
            && (found.len() > 0
                || found.modified().is_ok_and(|at| at.elapsed().is_ok_and(|age| age > LOCKED_WITHIN)))
            && File::options().write(true).open(entry.path()).is_ok_and(|file| file.try_lock().is_ok())
        {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}
