//! Paths, link counts and the list of files to remove, as keys of the one object `names`. So each change of names is one guarded
//! operation, which is prepared again if another got in between.

use std::collections::BTreeMap;

use rustix::io::Errno;

use super::operation::{Found, Keys, Objects, Step};
use super::{Outcome, decode, encode, unless};

const OBJECT: &str = "names";

/// The value of a directory's key. That of a file is its id.
const DIRECTORY: &str = "directory";

/// The prefix of the keys of files that have lost their last name, and whose objects may still exist.
const GARBAGE: &str = "garbage/";

/// What a path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    Directory,
    File(u64),
}

impl Entry {
    pub(super) fn file(self) -> Outcome<u64> {
        if let Self::File(id) = self { Ok(id) } else { Err(Errno::ISDIR) }
    }

    fn value(self) -> String {
        self.file().map_or_else(|_| DIRECTORY.to_owned(), encode)
    }

    fn parse(value: &str) -> Outcome<Self> {
        if value == DIRECTORY { Ok(Self::Directory) } else { decode(value).map(Self::File) }
    }
}

fn split(path: &str) -> Outcome<(&str, &str)> {
    if path.split('/').any(|name| matches!(name, "" | "." | "..")) {
        return Err(Errno::INVAL);
    }
    Ok(path.rsplit_once('/').unwrap_or(("", path)))
}

/// The double slash keeps a directory's own entries together, apart from those below them.
fn prefix_of(dir: &str) -> String {
    format!("name/{dir}//")
}

fn key_of(path: &str) -> Outcome<String> {
    split(path).map(|(dir, name)| prefix_of(dir) + name)
}

fn links_key(id: u64) -> String {
    format!("links/{}", encode(id))
}

/// The guard that the directory of `path` exists.
fn parent_exists(path: &str) -> Outcome<Option<Step>> {
    let (dir, _) = split(path)?;
    (!dir.is_empty()).then(|| Ok(Step::Equals(key_of(dir)?, DIRECTORY.to_owned()))).transpose()
}

/// Changes a key that still has the value `from`. `None` stands for a missing key.
fn replace(key: &str, from: Option<String>, to: Option<String>) -> [Step; 2] {
    [
        Step::Equals(key.to_owned(), from.unwrap_or_default()),
        to.map_or_else(|| Step::Unset(key.to_owned()), |to| Step::Set(key.to_owned(), to)),
    ]
}

impl Objects {
    /// The object is created with the first name.
    async fn read_names(&self, keys: Keys<'_>) -> Outcome<Found> {
        Ok(unless(Errno::NOENT, self.read(OBJECT, (0, 0), keys).await)?.unwrap_or_default())
    }

    async fn value(&self, key: &str) -> Outcome<Option<String>> {
        Ok(self.read_names(Keys::These(&[key])).await?.values.remove(key))
    }

    /// The keys with a prefix, without it, and the version of the object before they were read.
    async fn scan(&self, prefix: &str) -> Outcome<(BTreeMap<String, String>, u64)> {
        let mut all = self.read_names(Keys::Page { prefix, after: "" }).await?;
        while let Some(after) = all.values.keys().next_back().filter(|_| all.has_more) {
            let page = self.read_names(Keys::Page { prefix, after }).await?;
            all.has_more = page.has_more;
            all.values.extend(page.values);
        }
        let values = all
            .values
            .into_iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(prefix)?.to_owned(), value)));
        Ok((values.collect(), all.version))
    }

    /// `false` if a guard failed.
    async fn commit(&self, steps: &[Step]) -> Outcome<bool> {
        match self.change(OBJECT, steps).await {
            Err(Errno::CANCELED | Errno::RANGE) => Ok(false),
            outcome => outcome.map(|()| true),
        }
    }

    async fn find(&self, path: &str) -> Outcome<Option<Entry>> {
        if path.is_empty() {
            return Ok(Some(Entry::Directory));
        }
        self.value(&key_of(path)?).await?.as_deref().map(Entry::parse).transpose()
    }

    pub(super) async fn look_up(&self, path: &str) -> Outcome<Entry> {
        self.find(path).await?.ok_or(Errno::NOENT)
    }

    pub(super) async fn expect_directory(&self, path: &str) -> Outcome<()> {
        if self.look_up(path).await? == Entry::Directory { Ok(()) } else { Err(Errno::NOTDIR) }
    }

    /// Fails unless `path` could be created now.
    async fn expect_free(&self, path: &str) -> Outcome<()> {
        self.expect_directory(split(path)?.0).await?;
        self.find(path).await?.map_or(Ok(()), |_| Err(Errno::EXIST))
    }

    pub(super) async fn list(&self, dir: &str) -> Outcome<Vec<String>> {
        let (entries, _) = self.scan(&prefix_of(dir)).await?;
        if entries.is_empty() {
            self.expect_directory(dir).await?;
        }
        Ok(entries.into_keys().collect())
    }

    /// Gives a new directory or file its first name.
    pub(super) async fn insert(&self, path: &str, entry: Entry) -> Outcome<()> {
        let mut steps = vec![Step::Create { is_exclusive: false }];
        steps.extend(parent_exists(path)?.into_iter().chain(replace(
            &key_of(path)?,
            None,
            Some(entry.value()),
        )));
        steps.extend(entry.file().map(|id| Step::Set(links_key(id), encode(1))));
        while !self.commit(&steps).await? {
            self.expect_free(path).await?;
        }
        Ok(())
    }

    /// The steps that change a file's link count, and whether it loses its last name by them.
    async fn count_link(&self, id: u64, change: i64) -> Outcome<(Vec<Step>, bool)> {
        // If it has just lost its last name, the guard on that name fails.
        let before = self.value(&links_key(id)).await?;
        let after = before.as_deref().map_or(Ok(0), decode)?.saturating_add_signed(change);
        let mut steps = replace(&links_key(id), before, (after > 0).then(|| encode(after))).to_vec();
        steps.extend((after == 0).then(|| Step::Set(format!("{GARBAGE}{}", encode(id)), String::new())));
        Ok((steps, after == 0))
    }

    pub(super) async fn link(&self, from: &str, to: &str) -> Outcome<()> {
        loop {
            let id = self.look_up(from).await?.file()?;
            let (mut steps, _) = self.count_link(id, 1).await?;
            steps.push(Step::Equals(key_of(from)?, encode(id)));
            steps.extend(parent_exists(to)?.into_iter().chain(replace(&key_of(to)?, None, Some(encode(id)))));
            if self.commit(&steps).await? {
                return Ok(());
            }
            self.expect_free(to).await?;
        }
    }

    /// Returns the file if that was its last name.
    pub(super) async fn unlink(&self, path: &str) -> Outcome<Option<u64>> {
        loop {
            let id = self.look_up(path).await?.file()?;
            let (mut steps, is_last) = self.count_link(id, -1).await?;
            steps.extend(replace(&key_of(path)?, Some(encode(id)), None));
            if self.commit(&steps).await? {
                return Ok(is_last.then_some(id));
            }
        }
    }

    pub(super) async fn remove_dir(&self, path: &str) -> Outcome<()> {
        loop {
            let (entries, version) = self.scan(&prefix_of(path)).await?;
            self.expect_directory(path).await?;
            if !entries.is_empty() {
                return Err(Errno::NOTEMPTY);
            }
            if self.commit(&[Step::Unchanged(version), Step::Unset(key_of(path)?)]).await? {
                return Ok(());
            }
        }
    }

    /// Returns the file that had the name `to`, if that was its last.
    pub(super) async fn rename(&self, from: &str, to: &str) -> Outcome<Option<u64>> {
        loop {
            let (moved, replaced) = (self.look_up(from).await?, self.find(to).await?);
            let (mut steps, orphan) = match (moved, replaced) {
                _ if from == to => return Ok(None),
                (Entry::File(id), Some(Entry::File(same))) if id == same => return Ok(None),
                (Entry::File(_), None) => (Vec::new(), None),
                (Entry::File(_), Some(Entry::File(id))) => {
                    self.count_link(id, -1).await.map(|(steps, is_last)| (steps, is_last.then_some(id)))?
                }
                (Entry::File(_), Some(Entry::Directory)) => return Err(Errno::ISDIR),
                (Entry::Directory, Some(Entry::File(_))) => return Err(Errno::NOTDIR),
                (Entry::Directory, _) => (self.move_entries(from, to).await?, None),
            };
            steps.extend(parent_exists(to)?.into_iter().chain(replace(
                &key_of(from)?,
                Some(moved.value()),
                None,
            )));
            steps.extend(replace(&key_of(to)?, replaced.map(Entry::value), Some(moved.value())));
            if self.commit(&steps).await? {
                return Ok(orphan);
            }
            self.expect_directory(split(to)?.0).await?;
        }
    }

    /// The steps that move the files of a directory into an empty one. No caller moves a directory with subdirectories.
    async fn move_entries(&self, from: &str, to: &str) -> Outcome<Vec<Step>> {
        let (entries, version) = self.scan(&prefix_of(from)).await?;
        if entries.values().any(|value| value == DIRECTORY) || split(to)?.0 == from {
            return Err(Errno::XDEV);
        }
        if !self.scan(&prefix_of(to)).await?.0.is_empty() {
            return Err(Errno::NOTEMPTY);
        }
        let moves = entries.into_iter().flat_map(|(name, value)| {
            [Step::Unset(prefix_of(from) + &name), Step::Set(prefix_of(to) + &name, value)]
        });
        Ok([Step::Unchanged(version)].into_iter().chain(moves).collect())
    }

    pub(super) async fn garbage(&self) -> Outcome<Vec<u64>> {
        self.scan(GARBAGE).await?.0.keys().map(|id| decode(id)).collect()
    }

    /// The file's objects are gone.
    pub(super) async fn forget_garbage(&self, id: u64) -> Outcome<()> {
        self.change(OBJECT, &[Step::Unset(format!("{GARBAGE}{}", encode(id)))]).await
    }
}
