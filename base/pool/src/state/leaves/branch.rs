//! A branch: some leaves, and their entries as one sorted map.

use std::sync::Arc;

use super::delta::{Change, Changed};
use super::leaf::{Leaf, PACKED_BYTES_MAX, pack_in_parts};
use super::opened::Opened;
use super::packed::Packed;

/// Most bytes of an open leaf: what the first change after a clone copies.
const OPEN_BYTES_MAX: usize = 16 << 10;

/// Most entries in a leaf, however little they take: a look-up may go through half of them. Checkpoints have such leaves: one with
/// more is refused.
pub(super) const ENTRIES_MAX: usize = 128;

/// A leaf of fewer entries is joined with the next one when changes are put on it.
const FEW_ENTRIES: usize = 8;

/// A leaf and the key that it is filed under.
pub(super) type Filed<K, V> = (K, Leaf<K, V>);

#[derive(Clone, Debug)]
pub(super) struct Branch<K, V> {
    /// By the keys that they are filed under. They are few: searching and moving them is quicker than a tree.
    leaves: Vec<Filed<K, V>>,
}

impl<K, V> Default for Branch<K, V> {
    fn default() -> Self {
        Self { leaves: Vec::new() }
    }
}

impl<K: Packed + Ord, V: Packed> Branch<K, V> {
    const LEAF_ENTRIES_MAX: usize = {
        let most = OPEN_BYTES_MAX / size_of::<(K, V)>();
        if most < ENTRIES_MAX { most } else { ENTRIES_MAX }
    };

    /// Where the leaf is that `key` belongs to.
    fn find(&self, key: K) -> Option<usize> {
        self.leaves.partition_point(|(filed, _)| *filed <= key).checked_sub(1)
    }

    pub(super) fn get(&self, key: K) -> Option<V> {
        self.leaves[self.find(key)?].1.get(key)
    }

    /// The last entry before `key`.
    pub(super) fn last_before(&self, key: K) -> Option<(K, V)> {
        // A leaf's filing key may lie before its first entry: then the answer is in the leaf before.
        let before = self.leaves.partition_point(|(filed, _)| *filed < key);
        self.leaves[..before].iter().rev().find_map(|(_, leaf)| leaf.last_before(key))
    }

    /// Entries from `key` on, ascending.
    pub(super) fn from(&self, key: K) -> impl Iterator<Item = (K, V)> + '_ {
        let at = self.find(key);
        let first = at.map(|at| self.leaves[at].1.from(key));
        let later = &self.leaves[at.map_or(0, |at| at + 1)..];
        first.into_iter().flatten().chain(later.iter().flat_map(|(_, leaf)| leaf.entries()))
    }

    /// All entries, ascending.
    pub(super) fn iter(&self) -> impl Iterator<Item = (K, V)> + '_ {
        self.leaves.iter().flat_map(|(_, leaf)| leaf.entries())
    }

    /// The entries of the leaf that `key` belongs to, to be changed, and where it is.
    fn leaf_mut(&mut self, key: K, opened: &mut Opened<K>) -> Option<(usize, &mut Vec<(K, V)>)> {
        let at = self.find(key)?;
        let (filed, leaf) = &mut self.leaves[at];
        Some((at, leaf.entries_mut(|entries| opened.push(*filed, entries))))
    }

    /// The value of `key`, to be changed.
    pub(super) fn get_mut(&mut self, key: K, opened: &mut Opened<K>) -> Option<&mut V> {
        let (_, entries) = self.leaf_mut(key, opened)?;
        let at = entries.binary_search_by_key(&key, |entry| entry.0).ok()?;
        Some(&mut entries[at].1)
    }

    /// Sets the value of `key`; returns the one before.
    pub(super) fn insert(&mut self, key: K, value: V, opened: &mut Opened<K>) -> Option<V> {
        let Some((leaf, entries)) = self.leaf_mut(key, opened) else {
            // Before everything: the first leaf, or an empty one for this moment, is filed under the smaller key.
            match self.leaves.first_mut() {
                Some((filed, _)) => *filed = key,
                None => self.leaves.push((key, Leaf::open(Vec::new()))),
            }
            opened.push(key, 0);
            return self.insert(key, value, opened);
        };
        let at = match entries.binary_search_by_key(&key, |entry| entry.0) {
            Ok(at) => return Some(std::mem::replace(&mut entries[at].1, value)),
            Err(at) => at,
        };
        entries.insert(at, (key, value));
        if entries.len() > Self::LEAF_ENTRIES_MAX {
            // Ascending insertion leaves full leaves behind, and does not come back.
            let is_last = at + 1 == entries.len();
            let upper = entries.split_off(if is_last { at } else { entries.len() / 2 });
            let first = upper[0].0;
            opened.push(first, upper.len());
            self.leaves.insert(leaf + 1, (first, Leaf::open(upper)));
            if is_last {
                self.pack_at(leaf);
            }
        }
        None
    }

    /// Takes `key` out; returns its value.
    pub(super) fn remove(&mut self, key: K, opened: &mut Opened<K>) -> Option<V> {
        let (leaf, entries) = self.leaf_mut(key, opened)?;
        let at = entries.binary_search_by_key(&key, |entry| entry.0).ok()?;
        let (_, value) = entries.remove(at);
        if entries.is_empty() {
            self.leaves.remove(leaf);
        }
        Some(value)
    }

    /// Takes out what `takes` says of the entries from `from` up to, not including, `until`.
    pub(super) fn take_range(&mut self, from: K, until: K, takes: &mut impl FnMut(K, V) -> bool) {
        let mut at = self.find(from).unwrap_or(0);
        while let Some((filed, leaf)) = self.leaves.get(at).filter(|(filed, _)| *filed < until) {
            let (filed, is_open) = (*filed, matches!(leaf, Leaf::Open(_)));
            let mut left: Vec<(K, V)> = leaf.entries().collect();
            let before = left.len();
            left.retain(|(key, value)| !(*key >= from && *key < until && takes(*key, *value)));
            if left.len() == before {
                at += 1;
                continue;
            }
            let mut parts = Vec::with_capacity(1);
            if is_open && !left.is_empty() {
                parts.push((filed, Leaf::open(left)));
            } else if !left.is_empty() {
                pack_in_parts(&left, &mut |first, packed| parts.push((first, Leaf::packed(&packed))));
                parts[0].0 = filed;
            }
            let next = at + parts.len();
            self.leaves.splice(at..=at, parts);
            at = next;
        }
    }

    /// The same with changes put on it, ascending: packed where something changed.
    pub(super) fn with(&self, mut changes: &[Change<K, V>]) -> Self {
        let mut leaves = Vec::with_capacity(self.leaves.len() + 1);
        // What is left of leaves that shrank goes with the next one.
        let mut few: Vec<(K, V)> = Vec::new();
        for (at, (filed, leaf)) in self.leaves.iter().enumerate() {
            let next = self.leaves.get(at + 1).map(|(next, _)| *next);
            let here = next.map_or(changes.len(), |next| changes.partition_point(|change| change.0 < next));
            let (own, later) = changes.split_at(here);
            changes = later;
            if own.is_empty() && few.is_empty() {
                leaves.push((*filed, leaf.clone()));
                continue;
            }
            let mut entries = std::mem::take(&mut few);
            entries.extend(Changed::new(leaf.entries(), own.into()));
            if entries.len() < FEW_ENTRIES && next.is_some() {
                few = entries;
            } else if !entries.is_empty() {
                pack_in_parts(&entries, &mut |first, packed| leaves.push((first, Leaf::packed(&packed))));
            }
        }
        Self { leaves }
    }

    /// The same without the page that leaves were read from, which stays in memory as long as one of them does.
    pub(super) fn apart(&self) -> Self {
        Self { leaves: self.leaves.iter().map(|(filed, leaf)| (*filed, leaf.apart())).collect() }
    }

    /// Where the leaf is that is filed under this key, if it is open.
    pub(super) fn find_open(&self, filed: K) -> Option<usize> {
        self.find(filed).filter(|&at| matches!(&self.leaves[at], (found, Leaf::Open(_)) if *found == filed))
    }

    /// Packs an open leaf: into several where it is large, with the next one where both are small, so that deletes leave no
    /// crumbs.
    pub(super) fn pack_at(&mut self, at: usize) {
        let Some((filed, Leaf::Open(entries))) = self.leaves.get(at) else { return };
        let (filed, mut entries) = (*filed, Arc::clone(entries));
        let mut end = at + 1;
        if let Some((_, next @ Leaf::Packed(bytes))) = self.leaves.get(end)
            && bytes.len() < PACKED_BYTES_MAX / 4
            && entries.len() < Self::LEAF_ENTRIES_MAX / 4
        {
            let more: Vec<(K, V)> = next.entries().collect();
            if more.len() < Self::LEAF_ENTRIES_MAX / 4 {
                Arc::make_mut(&mut entries).extend(more);
                end += 1;
            }
        }
        let mut parts = Vec::with_capacity(1);
        pack_in_parts(&entries, &mut |first, packed| parts.push((first, Leaf::packed(&packed))));
        parts[0].0 = filed;
        self.leaves.splice(at..end, parts);
    }

    pub(super) fn into_leaves(self) -> impl Iterator<Item = Leaf<K, V>> {
        self.leaves.into_iter().map(|(_, leaf)| leaf)
    }

    /// Adds a packed leaf behind all others.
    pub(super) fn push(&mut self, first: K, packed: &[u8]) {
        self.leaves.push((first, Leaf::packed(packed)));
    }

    pub(super) fn last_key(&self) -> Option<K> {
        Some(self.leaves.last()?.1.entries().last()?.0)
    }

    /// What it takes in memory, roughly, bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.leaves.iter().map(|(_, leaf)| leaf.bytes() as u64).sum()
    }

    /// One of these leaves, if there are any.
    pub(super) fn of(leaves: Vec<Filed<K, V>>) -> Option<Self> {
        (!leaves.is_empty()).then_some(Self { leaves })
    }

    /// Its leaves, packed: the key under which each is to be filed, and its bytes.
    pub(super) fn each_packed(&self, mut each: impl FnMut(K, &[u8])) {
        for (filed, leaf) in &self.leaves {
            let mut filed = Some(*filed);
            leaf.pack(&mut |first, packed| each(filed.take().unwrap_or(first), packed));
        }
    }

    pub(super) fn leaves(&self) -> usize {
        self.leaves.len()
    }

    /// Takes the upper half off, with the key that it is to be filed under.
    pub(super) fn split(&mut self) -> (K, Self) {
        // Ascending insertion, which has just begun a leaf, leaves full branches behind.
        let ascends = self.leaves.last().is_some_and(|(_, leaf)| leaf.entries().nth(1).is_none());
        let upper =
            self.leaves.split_off(if ascends { self.leaves.len() - 1 } else { self.leaves.len() / 2 });
        (upper[0].0, Self { leaves: upper })
    }

    /// Takes over the leaves of the branch after this one.
    pub(super) fn append(&mut self, mut after: Self) {
        self.leaves.append(&mut after.leaves);
    }
}
