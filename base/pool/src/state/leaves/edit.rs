//! How the branch of a slot changes: entry by entry over what a file has, or as a whole in memory.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use super::branch::Branch;
use super::delta::{Change, Delta};
use super::opened::Opened;
use super::packed::Packed;
use super::slot::Slot;

/// What one more entry takes in memory when it is packed, about.
const ENTRY_BYTES: u64 = 10;

/// So many changes are put on what is in memory; reading what a file has by now is quicker than putting on more.
const PUT_ON_MAX: usize = 8;

/// Fewer entries of a range are taken out one by one.
const FEW_ENTRIES: usize = 4;

impl<K: Packed + Ord, V: Packed> Slot<K, V> {
    /// To be changed as a whole.
    pub(super) fn change(&mut self) -> &mut Branch<K, V> {
        if let Some(page) = self.written() {
            let whole = self.whole();
            page.must_stay(whole.bytes());
            (self.branch, self.delta) = (OnceCell::from(Arc::new(whole.apart())), None);
        }
        self.page.part();
        Arc::make_mut(self.branch.get_mut().expect("no file has it"))
    }

    /// Takes off what a checkpoint has written meanwhile.
    fn catch_up(&mut self) {
        let Some(delta) = &mut self.delta else { return };
        let written = if self.page.is_written() {
            let changes = delta.changes().into_owned();
            self.delta = None;
            changes
        } else {
            Rc::make_mut(delta).take_written()
        };
        if written.is_empty() {
            return;
        }
        match self.branch.get_mut() {
            Some(branch) if written.len() <= PUT_ON_MAX => *branch = Arc::new(branch.with(&written)),
            _ => drop(self.branch.take()),
        }
    }

    /// Where changes are noted one by one, so many of which take an entry out, if a file has the rest: `None` if the whole would take less.
    fn delta(&mut self, removals: usize) -> Option<&mut Delta<K, V>> {
        let all = self.written()?.place()?.bytes;
        self.catch_up();
        let bytes = (self.delta.as_ref().map_or(0, |delta| delta.len()) + 1) * size_of::<Change<K, V>>();
        if bytes as u64 > all {
            return None;
        }
        let gone = || self.delta.as_ref().map_or(0, |delta| delta.gone());
        // A leaf has one entry at least, so something is left if this holds.
        if removals > 0 && gone() + removals >= self.base().leaves() {
            return None;
        }
        let before = self.page.part();
        match (&mut self.delta, before) {
            (Some(delta), Some(before)) => Rc::make_mut(delta).put_over(before),
            (delta @ None, Some(before)) => *delta = Some(Rc::new(Delta::over(before))),
            (_, None) => {}
        }
        self.delta.as_mut().map(Rc::make_mut)
    }

    /// Notes what there is under `key` from now on over what a file has; `false` if it has to be changed as a whole.
    fn note(&mut self, key: K, value: Option<V>) -> bool {
        let Some(delta) = self.delta(usize::from(value.is_none())) else { return false };
        if delta.set(key, value) {
            self.page.must_stay(size_of::<Change<K, V>>() as u64);
        }
        true
    }

    /// Changes the value of `key`, if there is one.
    pub(super) fn update<T>(
        &mut self,
        key: K,
        update: impl FnOnce(&mut V) -> T,
        opened: &mut Opened<K>,
    ) -> Option<T> {
        if self.written().is_none() {
            return self.change().get_mut(key, opened).map(update);
        }
        let mut value = self.get(key)?;
        let updated = update(&mut value);
        if !self.note(key, Some(value)) {
            self.change().insert(key, value, opened);
        }
        Some(updated)
    }

    /// Sets the value of `key`; returns the one before.
    pub(super) fn insert(&mut self, key: K, value: V, opened: &mut Opened<K>) -> Option<V> {
        if self.written().is_some() {
            let before = self.get(key);
            if self.note(key, Some(value)) {
                return before;
            }
        }
        let before = self.change().insert(key, value, opened);
        if before.is_none() {
            self.page.must_stay(ENTRY_BYTES);
        }
        before
    }

    /// Takes `key` out; returns its value.
    pub(super) fn remove(&mut self, key: K, opened: &mut Opened<K>) -> Option<V> {
        if self.written().is_some() {
            let value = self.get(key)?;
            if self.note(key, None) {
                return Some(value);
            }
        }
        self.change().remove(key, opened)
    }

    /// Takes out what `takes` says of the entries from `from` up to, not including, `until`.
    pub(super) fn take_range(&mut self, from: K, until: K, takes: &mut impl FnMut(K, V) -> bool) {
        if self.written().is_some() {
            let within = self.from(from).take_while(|(key, _)| *key < until);
            let within: Vec<(K, V)> = within.take(FEW_ENTRIES).collect();
            if within.is_empty() {
                return;
            }
            if within.len() < FEW_ENTRIES
                && let Some(delta) = self.delta(within.len())
            {
                let taken = within.into_iter().filter(|(key, value)| takes(*key, *value));
                let new = taken.filter(|(key, _)| delta.set(*key, None)).count();
                self.page.must_stay((new * size_of::<Change<K, V>>()) as u64);
                return;
            }
        }
        self.change().take_range(from, until, takes);
    }
}
