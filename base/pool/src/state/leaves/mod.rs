//! A sorted map kept in leaves that clones share: the storage of everything in the state that grows with the data.
//!
//! Leaves hang on branches, and both are shared until they change, as is the list of branches ([`directory`]). So a clone costs some hundred
//! reference counts for half a billion entries, and the first change after it copies a part of that list, one branch and one leaf. So a
//! checkpoint works on a clone while serving goes on. The places where leaves and branches begin and end depend on history: nothing
//! outside this module sees them but a checkpoint, which has the leaves as they are.
//!
//! All but the leaves that were changed last are [`packed`]: reading goes through their bytes, changing one opens it. So a large map
//! takes a tenth of the memory, and a change far from the last ones some microseconds more.
//!
//! Of a large map a branch is a page ([`slot`], [`paged`]): once a checkpoint has written it, it need not be in memory. Nor need it where
//! only a few of its entries change ([`delta`]).
//!
//! Invariants: branches and leaves are not empty, entries ascend within and across them, and the key under which one is
//! filed is at or before its first entry and after the last entry of the one before it.

mod branch;
mod delta;
mod directory;
mod edit;
mod leaf;
mod opened;
mod packed;
mod page;
mod paged;
mod resident;
mod slot;

use std::rc::Rc;
use std::sync::Arc;

use branch::{Branch, ENTRIES_MAX};
use directory::Directory;
use opened::Opened;
use packed::Packed;
pub(super) use packed::Run;
use resident::Resident;
use slot::Slot;

use super::pages::{Page, Paging};

/// Most leaves on one branch: their reference counts are what the first change after a clone costs, and some 16 KiB of them what is
/// read or written where one entry is wanted. Few in unit tests, so that a thousand entries need several.
const BRANCH_LEAVES_MAX: usize = if cfg!(test) { 4 } else { 64 };

/// Entries of leaves that stay open at least: whoever writes in a few places at a time finds them so.
const OPEN_ENTRIES_MIN: usize = if cfg!(test) { 64 } else { 2048 };

/// Bytes after which leaves that are written down together end: some 10 KiB more at most.
const PACKED_TOGETHER_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct Leaves<K, V> {
    branches: Directory<K, Slot<K, V>>,
    resident: Resident<K>,
    opened: Opened<K>,
    /// Leaves of so many entries stay open.
    open_max: usize,
    /// Of a map that goes to pages when it is large: whom to tell that it grows.
    paging: Option<Rc<Paging>>,
}

/// A clone is there to be read: it leaves open what was.
impl<K: Copy, V> Clone for Leaves<K, V> {
    fn clone(&self) -> Self {
        let (branches, paging) = (self.branches.clone(), self.paging.clone());
        Self {
            branches,
            resident: self.resident.share(),
            opened: Opened::default(),
            open_max: self.open_max,
            paging,
        }
    }
}

impl<K, V> Default for Leaves<K, V> {
    fn default() -> Self {
        Self {
            branches: Directory::default(),
            resident: Resident::default(),
            opened: Opened::default(),
            open_max: OPEN_ENTRIES_MIN,
            paging: None,
        }
    }
}

impl<K: Packed + Ord, V: Packed> Leaves<K, V> {
    /// From now on leaves stay open that take so many bytes together, if that is not too little.
    pub(super) fn keep_open(&mut self, bytes: usize) {
        self.open_max = (bytes / size_of::<(K, V)>()).max(OPEN_ENTRIES_MIN);
        self.pack_first_opened();
    }

    /// A branch to look at: from now on it is in memory. `None` in an attempt that must wait for it, to which the map ends there.
    fn look<'a>(resident: &Resident<K>, (filed, slot): (K, &'a Slot<K, V>)) -> Option<&'a Slot<K, V>> {
        slot.is_available().then(|| {
            slot.load().into_iter().for_each(|bytes| resident.came(filed, bytes));
            slot
        })
    }

    /// The branch that `key` belongs to, to be changed, and the key that it is filed under.
    fn find_mut<'a>(
        branches: &'a mut Directory<K, Slot<K, V>>,
        resident: &mut Resident<K>,
        key: K,
    ) -> Option<(K, &'a mut Slot<K, V>)> {
        if resident.has_pages() {
            // Before a rehearsal makes the slot its own, so that the real change finds it in memory.
            Self::look(resident, branches.at(key)?)?;
        }
        let (filed, slot) = branches.at_mut(key)?;
        if slot.begin_change() {
            resident.changed(filed);
        }
        Some((filed, slot))
    }

    /// Files a new branch.
    fn file(&mut self, filed: K, branch: Branch<K, V>, page: Page) {
        let mut slot = Slot::new(branch, page);
        slot.begin_change();
        self.resident.changed(filed);
        self.branches.insert(filed, slot);
        if self.resident.changes() > 2 * self.branches.len() + 16 {
            // Most of them went, and came again.
            let changed = self.branches.iter().filter(|(_, slot)| slot.is_changed());
            self.resident.only_changed(changed.map(|(filed, _)| filed).collect());
        }
    }

    pub(super) fn get(&self, key: K) -> Option<V> {
        Self::look(&self.resident, self.branches.at(key)?)?.get(key)
    }

    /// The last entry before `key`.
    pub(super) fn last_before(&self, key: K) -> Option<(K, V)> {
        // The branch's filing key may lie before its first entry: then the answer is on the branch before.
        self.branches
            .before(key)
            .map_while(|filed| Self::look(&self.resident, filed))
            .find_map(|slot| slot.last_before(key))
    }

    /// Entries from `key` on, ascending.
    pub(super) fn from(&self, key: K) -> impl Iterator<Item = (K, V)> + '_ {
        let first = self.branches.at(key).map(|filed| Self::look(&self.resident, filed));
        // Most callers want the first entry or two: the branches after are looked for only when they are reached.
        let later = std::iter::once_with(move || self.branches.after(key));
        let later = later.take(usize::from(!matches!(first, Some(None)))).flatten();
        let later = later.map_while(|filed| Self::look(&self.resident, filed)).flat_map(Slot::iter);
        first.flatten().map(|slot| slot.from(key)).into_iter().flatten().chain(later)
    }

    /// All entries, ascending.
    pub(super) fn iter(&self) -> impl Iterator<Item = (K, V)> + '_ {
        self.branches.iter().map_while(|filed| Self::look(&self.resident, filed)).flat_map(Slot::iter)
    }

    /// All leaves as they are packed, many together.
    pub(super) fn packed(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let leaves = |slot: &Slot<K, V>| Arc::unwrap_or_clone(slot.whole()).into_leaves();
        let mut leaves = self.branches.values().flat_map(leaves).peekable();
        std::iter::from_fn(move || {
            leaves.peek()?;
            let mut together = Vec::with_capacity(2 * PACKED_TOGETHER_BYTES);
            while together.len() < PACKED_TOGETHER_BYTES
                && let Some(leaf) = leaves.next()
            {
                leaf.pack(&mut |_, packed| together.extend_from_slice(packed));
            }
            Some(together)
        })
    }

    /// Adds leaves that [`Self::packed`] gave behind all entries. The bytes may be anything: false if they are no leaves, or if keys do
    /// not ascend, or if a run of entries does not fit. Then the map is of no use.
    pub(super) fn load(&mut self, mut packed: &[u8], mut fits: impl FnMut(Run<K, V>) -> bool) -> bool {
        let mut last = self.branches.last().and_then(|(_, slot)| slot.whole().last_key());
        while !packed.is_empty() {
            let from_here = packed;
            let ends = packed::check(&mut packed, ENTRIES_MAX, last, &mut fits);
            let Some((first, end)) = ends else { return false };
            let leaf = &from_here[..from_here.len() - packed.len()];
            match self.branches.last_mut() {
                Some(last) if last.here().is_some_and(|last| last.leaves() < BRANCH_LEAVES_MAX) => {
                    last.change().push(first, leaf);
                }
                _ => {
                    let mut branch = Branch::default();
                    branch.push(first, leaf);
                    self.file(
                        if self.branches.is_empty() { K::FIRST } else { first },
                        branch,
                        Page::default(),
                    );
                }
            }
            last = Some(end);
        }
        true
    }

    /// Changes the value of `key`, if there is one; returns what `update` does.
    pub(super) fn update<T>(&mut self, key: K, update: impl FnOnce(&mut V) -> T) -> Option<T> {
        self.pack_first_opened();
        let (_, slot) = Self::find_mut(&mut self.branches, &mut self.resident, key)?;
        slot.update(key, update, &mut self.opened)
    }

    /// Sets the value of `key`; returns the one before.
    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.pack_first_opened();
        let Some((filed, slot)) = Self::find_mut(&mut self.branches, &mut self.resident, key) else {
            if self.branches.at(key).is_some() {
                return None; // A rehearsal lacks the page.
            }
            self.file(K::FIRST, Branch::default(), Page::default());
            return self.insert(key, value);
        };
        if let Some(paging) = &self.paging {
            slot.page.count_in(paging);
        }
        let before = slot.insert(key, value, &mut self.opened);
        self.tend(filed);
        before
    }

    /// Takes `key` out; returns its value.
    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        self.pack_first_opened();
        let (filed, slot) = Self::find_mut(&mut self.branches, &mut self.resident, key)?;
        let value = slot.remove(key, &mut self.opened);
        self.tend(filed);
        value
    }

    /// Takes out what `takes` says of the entries from `from` up to, not including, `until`, which it is asked of in order.
    pub(super) fn take_range(&mut self, from: K, until: K, mut takes: impl FnMut(K, V) -> bool) {
        if from >= until {
            return;
        }
        let first = self.branches.at(from);
        let later = self.branches.after(from).take_while(|(filed, _)| *filed < until);
        let touched: Vec<K> = first.into_iter().chain(later).map(|(filed, _)| filed).collect();
        for filed in &touched {
            if let Some((_, slot)) = Self::find_mut(&mut self.branches, &mut self.resident, *filed) {
                slot.take_range(from, until, &mut takes);
            }
        }
        // Not before: it joins branches.
        touched.into_iter().for_each(|filed| self.tend(filed));
    }

    /// Packs what was opened long ago.
    fn pack_first_opened(&mut self) {
        while self.opened.entries() > self.open_max {
            let Some(leaf) = self.opened.pop() else { return };
            if let Some((filed, slot)) = self.branches.at_mut(leaf)
                && let Some(at) = slot.here().and_then(|branch| branch.find_open(leaf))
                && let Some(branch) = slot.rearrange()
            {
                branch.pack_at(at);
                self.tend(filed);
            }
        }
    }

    /// Keeps a branch that was changed to its size.
    fn tend(&mut self, filed: K) {
        let Some(slot) = self.branches.get_mut(filed) else { return };
        match slot.here().map_or(BRANCH_LEAVES_MAX, Branch::leaves) {
            0 => drop(self.branches.remove(filed)),
            leaves if leaves > BRANCH_LEAVES_MAX => {
                if slot.begin_change() {
                    self.resident.changed(filed);
                }
                let (filed, upper) = slot.change().split();
                let page = slot.page.beside();
                self.file(filed, upper, page);
            }
            leaves if leaves <= BRANCH_LEAVES_MAX / 4 => self.join_next(filed),
            _ => {}
        }
    }

    /// Joins the branch filed under `filed` with the one after it when both are thin, so that deletes leave no crumbs. One that
    /// is not in memory is not read for that.
    fn join_next(&mut self, filed: K) {
        let pair = (self.branches.at(filed), self.branches.after(filed).next());
        let (Some((_, slot)), Some((next, after))) = pair else { return };
        let leaves = |slot: &Slot<K, V>| slot.here().map_or(BRANCH_LEAVES_MAX, Branch::leaves);
        if leaves(slot) + leaves(after) > BRANCH_LEAVES_MAX / 2 {
            return;
        }
        let after = self.branches.remove(next).expect("just looked up");
        let joined = Self::find_mut(&mut self.branches, &mut self.resident, filed);
        joined.expect("just looked up").1.change().append(after.into_branch());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn behaves_as_a_sorted_map(steps in prop::collection::vec((0u32..2000, any::<bool>()), 0..3000)) {
            let mut leaves = Leaves::default();
            let mut model = BTreeMap::new();
            for (i, (key, insert)) in (0u64..).zip(steps) {
                if insert {
                    prop_assert_eq!(leaves.insert(key, i), model.insert(key, i));
                } else {
                    prop_assert_eq!(leaves.remove(key), model.remove(&key));
                }
                prop_assert_eq!(leaves.get(key), model.get(&key).copied());
                let before = model.range(..key).next_back().map(|(k, v)| (*k, *v));
                prop_assert_eq!(leaves.last_before(key), before);
                let next = model.range(key..).next().map(|(k, v)| (*k, *v));
                prop_assert_eq!(leaves.from(key).next(), next);
            }
            prop_assert!(leaves.iter().eq(model.iter().map(|(k, v)| (*k, *v))));
            let mut loaded = Leaves::default();
            for packed in leaves.packed() {
                prop_assert!(loaded.load(&packed, |_| true));
            }
            prop_assert!(loaded.iter().eq(leaves.iter()));
            for key in [0, 1, 777, 1999] {
                prop_assert!(leaves.from(key).eq(model.range(key..).map(|(k, v)| (*k, *v))));
            }
        }
    }

    proptest! {
        #[test]
        fn ranges_go_as_their_entries_would(
            keys in prop::collection::btree_set(0u32..900, 0..600),
            packed in 0u32..900,
            steps in prop::collection::vec((0u32..900, 0u32..300, 1u32..4), 1..12),
        ) {
            let mut leaves = Leaves::default();
            for key in &keys {
                leaves.insert(*key, u64::from(key % 7));
            }
            // Some of them closed, some open.
            leaves.keep_open(0);
            leaves.insert(packed, 1);
            let mut model: BTreeMap<u32, u64> = leaves.iter().collect();
            for (from, length, of) in steps {
                let mut asked = Vec::new();
                leaves.take_range(from, from + length, |key, value| {
                    asked.push((key, value));
                    key % of == 0
                });
                let all: Vec<(u32, u64)> = model.range(from..from + length).map(|(k, v)| (*k, *v)).collect();
                prop_assert_eq!(asked, all);
                model.retain(|key, _| !(from..from + length).contains(key) || key % of != 0);
                prop_assert!(leaves.iter().eq(model.iter().map(|(k, v)| (*k, *v))));
            }
            for key in 0..900 {
                prop_assert_eq!(leaves.insert(key, 9), model.insert(key, 9));
            }
            prop_assert_eq!(leaves.iter().count(), 900);
        }
    }

    #[test]
    fn what_is_noted_of_leaves_does_not_grow() {
        let mut leaves = Leaves::default();
        for key in (0..10_000u32).rev() {
            leaves.insert(key, key);
        }
        assert!(leaves.opened.leaves() < 10, "{}", leaves.opened.leaves());
        let mut leaves = Leaves::default();
        for _ in 0..10_000 {
            leaves.insert(1u32, ());
            leaves.remove(1);
        }
        assert!(leaves.opened.leaves() < 10, "{}", leaves.opened.leaves());
        assert!(leaves.resident.changes() < 20, "{}", leaves.resident.changes());
    }

    #[test]
    fn a_clone_does_not_see_later_changes() {
        let mut leaves = Leaves::default();
        for key in 0..1000u32 {
            leaves.insert(key, key);
        }
        let before = leaves.clone();
        for key in 0..1000 {
            leaves.insert(key, 0);
        }
        assert!(before.iter().eq((0..1000).map(|key| (key, key))));
    }
}
