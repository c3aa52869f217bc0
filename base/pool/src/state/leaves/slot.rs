//! The place of a branch in its map: in memory, in a file, or both; or in a file but for a few changes.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use super::branch::Branch;
use super::delta::{Change, Changed, Delta};
use super::packed::Packed;
use crate::state::pages::Page;

/// A branch, and the page that it is if a file has it. One of them is always there, or what one of them was and changes since.
#[derive(Debug)]
pub(super) struct Slot<K, V> {
    /// What lies below the changes, if there are any: right below all of them, or with some of them in it.
    pub(super) branch: OnceCell<Arc<Branch<K, V>>>,
    pub(super) page: Page,
    pub(super) delta: Option<Rc<Delta<K, V>>>,
    marks: Marks,
}

/// What whoever lets memory go knows of a slot.
#[derive(Clone, Debug, Default)]
struct Marks {
    /// Somebody looked since memory was let go last.
    used: Cell<bool>,
    /// It is noted as one that a file has too, and as one that changed: [`Resident`](super::resident::Resident).
    is_resident: Cell<bool>,
    is_changed: bool,
}

impl<K, V> Clone for Slot<K, V> {
    fn clone(&self) -> Self {
        let (branch, page, delta) = (self.branch.clone(), self.page.clone(), self.delta.clone());
        Self { branch, page, delta, marks: self.marks.clone() }
    }
}

impl<K: Packed + Ord, V: Packed> Slot<K, V> {
    /// A branch that no file has.
    pub(super) fn new(branch: Branch<K, V>, page: Page) -> Self {
        Self { branch: OnceCell::from(Arc::new(branch)), ..Self::away(page) }
    }

    /// Only a file has it.
    pub(super) fn away(page: Page) -> Self {
        Self { branch: OnceCell::new(), page, delta: None, marks: Marks::default() }
    }

    /// The page that a file has: its own, or what its changes lie over.
    pub(super) fn written(&self) -> Option<&Page> {
        if self.page.is_written() { Some(&self.page) } else { Some(self.delta.as_ref()?.written()) }
    }

    fn read(&self) -> Option<Branch<K, V>> {
        self.written()?.read(Branch::from_page)
    }

    /// What is there but for changes. Where it cannot be read that is noted, and it is empty. In an attempt, a slot that is not a
    /// rehearsal's own must be [available](Self::is_available): it would stay empty.
    pub(super) fn base(&self) -> &Branch<K, V> {
        self.marks.used.set(true);
        self.branch.get_or_init(|| {
            let branch = self.read().unwrap_or_default();
            self.written().into_iter().for_each(|page| page.may_go(branch.bytes()));
            Arc::new(branch)
        })
    }

    /// `false` if an attempt runs and must wait for its page.
    pub(super) fn is_available(&self) -> bool {
        self.written().is_none_or(|page| page.is_available(self.here().is_some()))
    }

    /// Brings it to memory, if it is not there; returns what it takes there if that is to be noted, bytes.
    pub(super) fn load(&self) -> Option<u64> {
        if self.here().is_some() {
            return None;
        }
        let bytes = self.base().bytes();
        (!self.marks.is_resident.replace(true)).then_some(bytes)
    }

    /// It is about to change; whether that is to be noted.
    pub(super) fn begin_change(&mut self) -> bool {
        !std::mem::replace(&mut self.marks.is_changed, true)
    }

    pub(super) fn is_changed(&self) -> bool {
        self.marks.is_changed
    }

    /// It was noted as one that changed; `None` if that is still so, or else what is to be noted as one that a file has too, bytes.
    pub(super) fn end_change(&mut self) -> Option<Option<u64>> {
        if !self.page.is_written() {
            return None;
        }
        self.marks.is_changed = false;
        // What is in use may stay with its changes: to put them on takes as long as a hundred look-ups.
        let is_in_use = self.marks.used.get() && self.here().is_some();
        if !is_in_use && self.delta.take().is_some() {
            self.branch.take();
        }
        let here = self.here().map(Branch::bytes);
        Some(here.filter(|_| !self.marks.is_resident.replace(true)))
    }

    fn changes(&self) -> Cow<'_, [Change<K, V>]> {
        self.delta.as_ref().map_or(Cow::Borrowed(&[]), |delta| delta.changes())
    }

    pub(super) fn get(&self, key: K) -> Option<V> {
        match self.delta.as_ref().and_then(|delta| delta.get(key)) {
            Some((_, value)) => *value,
            None => self.base().get(key),
        }
    }

    /// The last entry before `key`.
    pub(super) fn last_before(&self, mut key: K) -> Option<(K, V)> {
        let changes = self.changes();
        let mut before = &changes[..changes.partition_point(|change| change.0 < key)];
        loop {
            let entry = self.base().last_before(key);
            match before.split_last() {
                Some((&(at, value), rest)) if entry.is_none_or(|(found, _)| found <= at) => {
                    if let Some(value) = value {
                        return Some((at, value));
                    }
                    (key, before) = (at, rest);
                }
                _ => return entry,
            }
        }
    }

    /// Entries from `key` on, ascending.
    pub(super) fn from(&self, key: K) -> impl Iterator<Item = (K, V)> + '_ {
        Changed::from(key, self.base().from(key), self.changes())
    }

    /// All entries, ascending.
    pub(super) fn iter(&self) -> impl Iterator<Item = (K, V)> + '_ {
        Changed::new(self.base().iter(), self.changes())
    }

    /// With its changes, as a branch of its own.
    pub(super) fn whole(&self) -> Arc<Branch<K, V>> {
        self.base();
        let base = self.branch.get().expect("just looked at");
        match self.changes() {
            changes if changes.is_empty() => Arc::clone(base),
            changes => Arc::new(base.with(&changes)),
        }
    }

    /// What a checkpoint is to write; nothing comes to memory for that. `None` if it cannot be read, which is noted.
    pub(super) fn to_page(&self) -> Option<Bytes> {
        let changes = self.changes();
        match self.here() {
            Some(branch) if changes.is_empty() => Some(branch.to_page()),
            Some(branch) => Some(branch.with(&changes).to_page()),
            // Looked through, too: from then on it is known.
            None if changes.is_empty() => self
                .written()?
                .read(|bytes, is_known| Branch::<K, V>::from_page(bytes, is_known).map(|_| bytes.clone())),
            None => Some(self.read()?.with(&changes).to_page()),
        }
    }

    /// What is there but for changes, only if it is in memory.
    pub(super) fn here(&self) -> Option<&Branch<K, V>> {
        self.branch.get().map(|branch| &**branch)
    }

    /// To have the same entries in other leaves, if it is in memory.
    pub(super) fn rearrange(&mut self) -> Option<&mut Branch<K, V>> {
        self.branch.get_mut().map(Arc::make_mut)
    }

    pub(super) fn into_branch(self) -> Branch<K, V> {
        Arc::unwrap_or_clone(self.whole())
    }

    /// What it takes in memory that no file has, or would take, bytes.
    pub(super) fn new_bytes(&self) -> u64 {
        let below = self.delta.as_ref().and_then(|delta| delta.written().place()).map(|place| place.bytes);
        below.or_else(|| self.here().map(Branch::bytes)).unwrap_or(0)
    }

    /// A file has it, or what its changes lie over.
    pub(super) fn is_paged(&self) -> bool {
        self.delta.is_some() || self.page.place().is_some()
    }

    /// The checkpoint that was being written counts.
    pub(super) fn settle(&self) {
        if self.page.settle() {
            let changes = self.delta.as_ref().map_or(0, |delta| delta.len() * size_of::<Change<K, V>>());
            self.page.may_go(self.here().map_or(0, Branch::bytes) + changes as u64);
        }
    }

    /// Lets go of what memory has of it and a file too; `false` if somebody looked there since the last time, and it stays.
    pub(super) fn put_away(&mut self) -> bool {
        let stays = self.marks.used.replace(false) && self.here().is_some() && self.written().is_some();
        if !stays && self.written().is_some() {
            self.branch.take();
            self.delta.take_if(|_| self.page.is_written());
        }
        self.marks.is_resident.set(stays);
        !stays
    }
}
