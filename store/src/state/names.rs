//! Paths, link counts and sizes.

use csnap_storage::replicated::protocol::{FILE_BYTES_MAX, FILES_MAX, FileId, Refusal};
use serde::{Deserialize, Serialize};

use crate::tracked::Tracked;

pub use csnap_control::store::PRIVATE;

/// Keeps the state small enough for memory, and for one message.
const PATH_BYTES_MAX: usize = 200;

type Result<T> = std::result::Result<T, Refusal>;

/// What a path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as they say")]
pub enum Named {
    Directory,
    File(FileId),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct File {
    size: u64,
    links: u32,
}

/// See the module. A file without a name stays until it is freed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Names {
    pub(super) paths: Tracked<String, Named>,
    pub(super) files: Tracked<FileId, File>,
}

impl Names {
    /// What a path names.
    ///
    /// # Errors
    /// If nothing.
    pub fn look(&self, path: &str) -> Result<Named> {
        if path.is_empty() {
            Ok(Named::Directory)
        } else {
            self.paths.get(path).copied().ok_or(Refusal::NotFound)
        }
    }

    /// The names in a directory, sorted.
    ///
    /// # Errors
    /// If it is none.
    pub fn list(&self, dir: &str) -> Result<Vec<String>> {
        self.expect_directory(dir)?;
        Ok(self.below(dir).filter(|name| !name.contains('/')).map(str::to_owned).collect())
    }

    /// Every path. A directory comes before its entries.
    pub fn paths(&self) -> impl Iterator<Item = (&str, Named)> {
        self.paths.iter().map(|(path, named)| (path.as_str(), *named))
    }

    /// Every file, with its size.
    pub fn sizes(&self) -> impl Iterator<Item = (FileId, u64)> {
        self.files.iter().map(|(id, file)| (*id, file.size))
    }

    /// The size of a file.
    ///
    /// # Errors
    /// If it was freed.
    pub fn size(&self, file: FileId) -> Result<u64> {
        self.files.get(&file).map(|file| file.size).ok_or(Refusal::Stale)
    }

    /// The files without a name.
    #[must_use]
    pub fn orphans(&self) -> Vec<FileId> {
        self.files.iter().filter(|(_, file)| file.links == 0).map(|(id, _)| *id).collect()
    }

    /// The number that [`FILES_MAX`] limits.
    pub(crate) fn count(&self) -> usize {
        self.paths.len().max(self.files.len())
    }

    /// The first file with this id or a higher one.
    pub(crate) fn file_from(&self, first: FileId) -> Option<FileId> {
        self.files.range(first..).next().map(|(file, _)| *file)
    }

    pub(super) fn resize(&mut self, file: FileId, size: u64) -> Result<()> {
        let file = self.files.get_mut(&file).ok_or(Refusal::Stale)?;
        file.size = (size <= FILE_BYTES_MAX).then_some(size).ok_or(Refusal::TooLarge)?;
        Ok(())
    }

    pub(super) fn create(&mut self, path: &str, id: FileId) -> Result<()> {
        self.insert(path, Named::File(id))?;
        self.files.insert(id, File { size: 0, links: 1 });
        Ok(())
    }

    pub(super) fn create_dir(&mut self, path: &str) -> Result<()> {
        self.insert(path, Named::Directory)
    }

    pub(super) fn link(&mut self, from: &str, to: &str) -> Result<()> {
        let id = self.file_at(from)?;
        self.insert(to, Named::File(id))?;
        self.files.get_mut(&id).into_iter().for_each(|file| file.links += 1);
        Ok(())
    }

    /// Returns the file if that was its last name.
    pub(super) fn unlink(&mut self, path: &str) -> Result<Option<FileId>> {
        let id = self.file_at(path)?;
        self.paths.remove(&path.to_owned());
        let file = self.files.get_mut(&id).ok_or(Refusal::Stale)?;
        file.links = file.links.saturating_sub(1);
        Ok((file.links == 0).then_some(id))
    }

    pub(super) fn remove_dir(&mut self, path: &str) -> Result<()> {
        self.expect_directory(path)?;
        if self.below(path).next().is_some() {
            return Err(Refusal::NotEmpty);
        }
        self.paths.remove(&path.to_owned()).map(drop).ok_or(Refusal::Invalid)
    }

    /// Returns the file that had the name `to`, if that was its last.
    pub(super) fn rename(&mut self, from: &str, to: &str) -> Result<Option<FileId>> {
        let moved = *self.paths.get(from).ok_or(Refusal::NotFound)?;
        self.expect_place(to)?;
        let entries: Vec<String> = self.below(from).map(str::to_owned).collect();
        let is_inside = to.strip_prefix(from).is_some_and(|rest| rest.starts_with('/'));
        if is_inside || entries.iter().any(|entry| to.len() + entry.len() >= PATH_BYTES_MAX) {
            return Err(Refusal::Invalid);
        }
        let orphan = match (moved, self.paths.get(to).copied()) {
            (_, None) => None,
            (Named::File(_), Some(same)) if same == moved => return Ok(None),
            (Named::File(_), Some(_)) => self.unlink(to)?,
            (Named::Directory, Some(_)) if from == to => return Ok(None),
            (Named::Directory, Some(_)) => self.remove_dir(to).map(|()| None)?,
        };
        for rest in entries.iter().map(|entry| format!("/{entry}")).chain([String::new()]) {
            let named = self.paths.remove(&format!("{from}{rest}")).expect("it was just listed");
            self.paths.insert(format!("{to}{rest}"), named);
        }
        Ok(orphan)
    }

    /// Whether there was such a file without a name.
    pub(super) fn free(&mut self, id: FileId) -> bool {
        self.files.get(&id).is_some_and(|file| file.links == 0) && self.files.remove(&id).is_some()
    }

    /// The paths in and under a directory, relative to it.
    fn below(&self, dir: &str) -> impl Iterator<Item = &str> {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        self.paths.range(prefix.clone()..).map_while(move |(path, _)| path.strip_prefix(&prefix))
    }

    fn file_at(&self, path: &str) -> Result<FileId> {
        if let Named::File(id) = self.look(path)? { Ok(id) } else { Err(Refusal::IsDirectory) }
    }

    fn expect_directory(&self, path: &str) -> Result<()> {
        if self.look(path)? == Named::Directory { Ok(()) } else { Err(Refusal::NotDirectory) }
    }

    /// Fails unless every replica's file system could have this path, and its directory exists.
    fn expect_place(&self, path: &str) -> Result<()> {
        let is_bad = |name| matches!(name, "" | "." | ".." | PRIVATE | "lost+found");
        if path.len() > PATH_BYTES_MAX || path.contains('\0') || path.split('/').any(is_bad) {
            return Err(Refusal::Invalid);
        }
        self.expect_directory(path.rsplit_once('/').map_or("", |(dir, _)| dir))
    }

    fn insert(&mut self, path: &str, named: Named) -> Result<()> {
        self.expect_place(path)?;
        if self.paths.contains_key(path) {
            return Err(Refusal::Exists);
        }
        if self.count() >= FILES_MAX {
            return Err(Refusal::NoSpace);
        }
        self.paths.insert(path.to_owned(), named);
        Ok(())
    }
}
