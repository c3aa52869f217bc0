//! A directory for a host's [copies of metadata](crate::core::Repository::with_cache). Nothing is synced, because each copy is sealed.

use std::fs;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, fchown, lchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Directory;
use crate::{Entry, Result, Store};

/// See the module. The directory must exist, and new files get its owner.
#[derive(Clone, Debug)]
pub struct CacheDirectory(Directory);

impl CacheDirectory {
    /// Touches nothing.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self(Directory(path))
    }
}

fn put(root: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let (path, owner) = (root.join(name), Some(root.metadata()?.uid()));
    let parent = path.parent().unwrap_or(root);
    if fs::create_dir(parent).is_ok() {
        let _ = lchown(parent, owner, None);
    }
    let mut draft = tempfile::NamedTempFile::new_in(parent)?;
    let _ = fchown(&draft, owner, None);
    draft.write_all(content)?;
    Ok(draft.persist(path).map(drop)?)
}

impl Store for CacheDirectory {
    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<Bytes>>> {
        self.0.get(name, range)
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<()>> {
        self.0.run(("write", name), move |root, name| put(root, name, &content))
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<Entry>>> {
        self.0.list(folder)
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        self.0.delete(names)
    }

    fn is_empty(&self) -> BoxFuture<'_, Result<bool>> {
        self.0.is_empty()
    }
}
