//! A directory as an object store. New files get the owner of the directory, so that root and the daemons can share it.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind as Io, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, fchown, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::millis;
use crate::format::{Config, OBJECT_BYTES_MAX, folder, narrow};
use crate::outside::read_and_replace;
use crate::{Change, Entry, ErrorKind, Result, Store};

/// An update waits this long for another, whose mount may hang, and then goes on without the lock.
const LOCK_ATTEMPTS: u32 = 1000;
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// See the module.
#[derive(Clone, Debug)]
pub struct Directory(pub PathBuf);

impl Directory {
    pub(super) fn run<T: Send + 'static>(
        &self,
        (verb, name): (&'static str, &str),
        work: impl FnOnce(&Path, &str) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        const EIO: i32 = 5;
        let (root, name, what) = (self.0.clone(), name.to_owned(), self.0.join(name));
        Box::pin(async move {
            let done = tokio::task::spawn_blocking(move || work(&root, &name)).await;
            done.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
                let kind = match error.kind() {
                    Io::StorageFull | Io::QuotaExceeded => ErrorKind::NoSpace,
                    Io::PermissionDenied | Io::ReadOnlyFilesystem => ErrorKind::Denied,
                    _ if verb == "read" && error.raw_os_error() == Some(EIO) => ErrorKind::Damaged,
                    _ => ErrorKind::Io,
                };
                let cure = if kind == ErrorKind::NoSpace {
                    "; add space, or run csnap repo forget and csnap repo prune"
                } else {
                    ""
                };
                kind.because(format!("cannot {verb} {}: {error}{cure}", what.display()))
            })
        })
    }
}

/// Fails if the repository's file system was unmounted, which makes every object look absent.
fn check_present(root: &Path, name: &str) -> io::Result<()> {
    if Config::NAMES.contains(&name)
        || Config::NAMES.iter().chain(&[folder::RECORDS]).any(|ours| root.join(ours).exists())
    {
        return Ok(());
    }
    Err(io::Error::other("the repository is gone; check its mount"))
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == Io::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn get(root: &Path, name: &str, range: Range<u64>) -> io::Result<Option<Bytes>> {
    let Some(mut file) = unless_missing(File::open(root.join(name)))? else {
        return check_present(root, name).map(|()| None);
    };
    let length = file.metadata()?.len().min(range.end).saturating_sub(range.start);
    if length > OBJECT_BYTES_MAX.into() {
        return Err(io::Error::new(
            Io::FileTooLarge,
            format!("it is longer than the limit of {OBJECT_BYTES_MAX} bytes"),
        ));
    }
    let mut content = Vec::with_capacity(narrow(length));
    file.seek(SeekFrom::Start(range.start))?;
    file.take(length).read_to_end(&mut content)?;
    Ok(Some(content.into()))
}

fn put(root: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    check_present(root, name)?;
    let (path, drafts, owner) = (root.join(name), root.join(folder::DRAFTS), root.metadata()?);
    let (parent, uid, gid) = (path.parent().unwrap_or(root), Some(owner.uid()), Some(owner.gid()));
    // Both chowns fail without harm where there are no owners, or no right to change them.
    for new in [&drafts, parent].into_iter().filter(|folder| !folder.exists()) {
        fs::create_dir_all(new)?;
        let _ = lchown(new, uid, gid);
        File::open(root)?.sync_all()?;
    }
    let mut draft = tempfile::NamedTempFile::new_in(drafts)?;
    let _ = fchown(&draft, uid, gid);
    draft.as_file_mut().write_all(content)?;
    draft.as_file().sync_all()?;
    draft.persist(&path)?;
    File::open(parent)?.sync_all()
}

fn list(root: &Path, folder: &str) -> io::Result<Vec<Entry>> {
    let Some(files) = unless_missing(fs::read_dir(root.join(folder)))? else {
        return check_present(root, folder).map(|()| Vec::new());
    };
    let mut entries = Vec::new();
    for file in files {
        let file = file?;
        if let Some(found) = unless_missing(file.path().metadata())?.filter(fs::Metadata::is_file) {
            let name = format!("{folder}/{}", file.file_name().display());
            entries.push(Entry { name, bytes: found.len(), modified_ms: millis(found.modified()?) });
        }
    }
    Ok(entries)
}

fn delete(root: &Path, names: &[String]) -> io::Result<()> {
    names.iter().try_for_each(|name| unless_missing(fs::remove_file(root.join(name))).map(drop))?;
    let mut folders: Vec<_> = names.iter().filter_map(|name| Path::new(name).parent()).collect();
    folders.dedup();
    folders.into_iter().try_for_each(|folder| {
        unless_missing(File::open(root.join(folder)))?
            .map_or_else(|| check_present(root, ""), |folder| folder.sync_all())
    })
}

/// Locks a file that needs no new space, and that is rarely read: on SMB, a lock also keeps readers out.
fn lock(root: &Path) -> Option<File> {
    let file = File::options().write(true).open(root.join(Config::NAMES[1])).ok()?;
    for _ in 0..LOCK_ATTEMPTS {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            _ => break,
        }
    }
    Some(file)
}

/// Closes its file on a thread of its own, because that blocks on a mount that hangs.
struct Lock(Option<File>);

impl Drop for Lock {
    fn drop(&mut self) {
        let file = self.0.take();
        let _ = std::thread::Builder::new().spawn(move || drop(file));
    }
}

impl Store for Directory {
    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<Bytes>>> {
        self.run(("read", name), |root, name| get(root, name, range.unwrap_or(0..OBJECT_BYTES_MAX.into())))
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<()>> {
        self.run(("write", name), move |root, name| put(root, name, &content))
    }

    fn update<'a>(&'a self, name: &'a str, change: &'a Change<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let _lock = Lock(self.run(("lock", name), |root, _| Ok(lock(root))).await?);
            read_and_replace(self, name, change).await
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<Entry>>> {
        self.run(("list", folder), list)
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        let names = names.to_vec();
        self.run(("delete from", ""), move |root, _| delete(root, &names))
    }

    fn is_empty(&self) -> BoxFuture<'_, Result<bool>> {
        self.run(("list", ""), |root, _| {
            Ok(fs::read_dir(root)?.all(|file| file.is_ok_and(|file| file.file_name() == "lost+found")))
        })
    }
}
