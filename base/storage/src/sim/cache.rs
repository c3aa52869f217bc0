//! What the client of a network file system remembers: names that it did not find, listings, and file sizes. Nothing here expires,
//! so code that waits for a cache to time out waits for ever.

use std::collections::{BTreeMap, BTreeSet};

use super::dir::Inode;
use super::operation::{Answer, Operation};
use super::state::State;
use crate::{Result, StorageError};

/// Whether nodes see each other's changes of names and sizes at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caching {
    /// They do.
    #[default]
    Coherent,
    /// Each node keeps stale answers until its storage refreshes them.
    Stale,
    /// The same, and the storage never refreshes them: a deliberate break, which tests must catch.
    StaleAndTrusted,
}

/// The cache of one node.
#[derive(Debug, Default)]
pub(super) struct Cache {
    missing: BTreeSet<String>,
    listings: BTreeMap<String, Vec<String>>,
    sizes: BTreeMap<Inode, u64>,
}

impl Cache {
    /// The answer that the node gives without asking the disk, if it has one.
    pub(super) fn answer(&self, operation: &Operation) -> Option<Result<Answer>> {
        let path = looked_up(operation)?;
        if self.is_missing(path) {
            return Some(Err(StorageError::NotFound { path: path.to_owned() }));
        }
        let names = self.listings.get(path).filter(|_| matches!(operation, Operation::List { .. }))?;
        Some(Ok(Answer::Names(names.clone())))
    }

    /// Remembers the disk's answer, and cuts it to the size that the node remembers.
    pub(super) fn pass(&mut self, state: &State, operation: &Operation, answer: &mut Result<Answer>) {
        match (operation, answer) {
            (_, Err(StorageError::NotFound { .. })) => {
                let missing =
                    looked_up(operation).and_then(|path| prefixes(path).find(|at| state.lookup(at).is_err()));
                self.missing.extend(missing.map(str::to_owned));
            }
            (Operation::List { path }, Ok(Answer::Names(names))) => {
                drop(self.listings.insert(path.clone(), names.clone()))
            }
            (Operation::Open { .. }, Ok(Answer::File(file))) => {
                self.sizes.entry(file.inode()).or_insert(state.file(file.inode()).size());
            }
            (Operation::Read { file, offset, .. }, Ok(Answer::Bytes(bytes))) => {
                let left =
                    self.sizes.get(&file.inode()).map_or(u64::MAX, |size| size.saturating_sub(*offset));
                bytes.truncate(usize::try_from(left).unwrap_or(usize::MAX));
            }
            (Operation::StatFile { file }, Ok(Answer::Stat(stat))) => {
                stat.size_bytes = self.sizes.get(&file.inode()).copied().unwrap_or(stat.size_bytes);
            }
            // A node knows its own changes.
            (
                Operation::Write { file, .. }
                | Operation::SetLen { file, .. }
                | Operation::Extend { file, .. }
                | Operation::SetByte { file, .. },
                _,
            ) => {
                self.refresh_size(state, file.inode());
            }
            (
                Operation::Create { path }
                | Operation::CreateDir { path }
                | Operation::Unlink { path }
                | Operation::RemoveDir { path }
                | Operation::Link { to: path, .. }
                | Operation::Rename { to: path, .. },
                Ok(_),
            ) => {
                self.missing.remove(path);
                self.listings.remove(parent(path));
            }
            _ => {}
        }
    }

    /// Forgets what was cached in `dir`; `false` if the node believes that there is no such directory.
    pub(super) fn refresh_dir(&mut self, dir: &str) -> bool {
        let dir = dir.trim_end_matches('/');
        if self.is_missing(dir) {
            return false;
        }
        self.missing.retain(|path| parent(path) != dir);
        self.listings.retain(|path, _| path.trim_end_matches('/') != dir);
        true
    }

    pub(super) fn refresh_size(&mut self, state: &State, file: Inode) {
        self.sizes.insert(file, state.file(file).size());
    }

    fn is_missing(&self, path: &str) -> bool {
        prefixes(path).any(|at| self.missing.contains(at))
    }
}

/// The name that an operation expects to exist. Exclusive creation always asks the disk.
fn looked_up(operation: &Operation) -> Option<&str> {
    match operation {
        Operation::Open { path, .. }
        | Operation::OpenDir { path }
        | Operation::List { path }
        | Operation::Stat { path }
        | Operation::Unlink { path }
        | Operation::RemoveDir { path }
        | Operation::Link { from: path, .. }
        | Operation::Rename { from: path, .. } => Some(path),
        _ => None,
    }
}

/// `a`, `a/b` and `a/b/c` of `a/b/c`.
fn prefixes(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(at, _)| &path[..at]).chain([path])
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}
