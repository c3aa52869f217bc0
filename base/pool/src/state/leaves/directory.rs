//! The branches of a map in order: a sorted map that its clones share in parts. Cloning it costs a reference count for some hundred entries, and the first change
//! after that copies one part.

use std::rc::Rc;

/// Most entries of a part: what the first change after a clone copies. Few in unit tests, so that there are several.
const PART_MAX: usize = if cfg!(test) { 4 } else { 256 };

/// Entries in order, at least one, after the key of the first.
type Part<K, V> = (K, Rc<Vec<(K, V)>>);

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct Directory<K, V> {
    parts: Vec<Part<K, V>>,
    len: usize,
}

impl<K, V> Default for Directory<K, V> {
    fn default() -> Self {
        Self { parts: Vec::new(), len: 0 }
    }
}

impl<K: Copy + Ord, V: Clone> Directory<K, V> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Part, and place in it, of the last entry at or before `key`.
    fn position(&self, key: K) -> Option<(usize, usize)> {
        let part = self.parts.partition_point(|(first, _)| *first <= key).checked_sub(1)?;
        Some((part, self.parts[part].1.partition_point(|(at, _)| *at <= key) - 1))
    }

    /// The last entry at or before `key`.
    pub(super) fn at(&self, key: K) -> Option<(K, &V)> {
        let (part, nth) = self.position(key)?;
        self.parts[part].1.get(nth).map(|(key, value)| (*key, value))
    }

    /// The same, to be changed.
    pub(super) fn at_mut(&mut self, key: K) -> Option<(K, &mut V)> {
        let (part, nth) = self.position(key)?;
        Rc::make_mut(&mut self.parts[part].1).get_mut(nth).map(|(key, value)| (*key, value))
    }

    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        self.at_mut(key).filter(|(found, _)| *found == key).map(|(_, value)| value)
    }

    /// Entries before `key`, the last one first.
    pub(super) fn before(&self, key: K) -> impl Iterator<Item = (K, &V)> {
        let parts = &self.parts[..self.parts.partition_point(|(first, _)| *first < key)];
        let of = move |(_, part): &Part<K, V>| part.partition_point(|(at, _)| *at < key);
        parts
            .iter()
            .rev()
            .flat_map(move |part| part.1[..of(part)].iter().rev())
            .map(|(key, value)| (*key, value))
    }

    /// Entries after `key`.
    pub(super) fn after(&self, key: K) -> impl Iterator<Item = (K, &V)> {
        let first = self.parts.partition_point(|(first, _)| *first <= key).saturating_sub(1);
        let of = move |(_, part): &Part<K, V>| part.partition_point(|(at, _)| *at <= key);
        self.parts[first..].iter().flat_map(move |part| &part.1[of(part)..]).map(|(key, value)| (*key, value))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.parts.iter().flat_map(|(_, part)| part.iter()).map(|(key, value)| (*key, value))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub(super) fn last(&self) -> Option<(K, &V)> {
        self.parts.last()?.1.last().map(|(key, value)| (*key, value))
    }

    pub(super) fn last_mut(&mut self) -> Option<&mut V> {
        let (_, part) = self.parts.last_mut()?;
        Rc::make_mut(part).last_mut().map(|(_, value)| value)
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        if self.parts.is_empty() {
            self.parts.push((key, Rc::default()));
        }
        // What comes before all others goes to the first part.
        let nth = self.parts.partition_point(|(first, _)| *first <= key).saturating_sub(1);
        let (first, part) = &mut self.parts[nth];
        let part = Rc::make_mut(part);
        let at = match part.binary_search_by_key(&key, |(at, _)| *at) {
            Ok(at) => return Some(std::mem::replace(&mut part[at].1, value)),
            Err(at) => at,
        };
        part.insert(at, (key, value));
        *first = part[0].0;
        self.len += 1;
        if part.len() > PART_MAX {
            // Whoever fills it in order leaves full parts behind.
            let upper = part.split_off(if at == PART_MAX { at } else { PART_MAX / 2 });
            self.parts.insert(nth + 1, (upper[0].0, Rc::new(upper)));
        }
        None
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let (nth, at) = self.position(key).filter(|(nth, at)| self.parts[*nth].1[*at].0 == key)?;
        let (first, part) = &mut self.parts[nth];
        let part = Rc::make_mut(part);
        let (_, value) = part.remove(at);
        self.len -= 1;
        match part.first() {
            Some((key, _)) => *first = *key,
            None => drop(self.parts.remove(nth)),
        }
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Bound::{Excluded, Unbounded};

    use proptest::prelude::*;

    use super::*;

    fn both<'a>((key, value): (&'a u32, &'a u32)) -> (u32, &'a u32) {
        (*key, value)
    }

    proptest! {
        #[test]
        fn behaves_as_a_sorted_map_and_clones_keep_what_they_had(
            steps in prop::collection::vec((0u32..60, 0u32..5), 0..300),
        ) {
            let (mut directory, mut model) = (Directory::default(), BTreeMap::new());
            let mut clones = Vec::new();
            for (at, (key, what)) in (0u32..).zip(steps) {
                match what {
                    0 => prop_assert_eq!(directory.remove(key), model.remove(&key)),
                    1 => clones.push((directory.clone(), model.clone())),
                    2 => {
                        let found = directory.at_mut(key).map(|(key, value)| (key, std::mem::replace(value, at)));
                        let expected = model.range_mut(..=key).next_back();
                        prop_assert_eq!(found, expected.map(|(key, value)| (*key, std::mem::replace(value, at))));
                    }
                    _ => prop_assert_eq!(directory.insert(key, at), model.insert(key, at)),
                }
                prop_assert_eq!(directory.len(), model.len());
                prop_assert_eq!(directory.at(key), model.range(..=key).next_back().map(both));
                prop_assert_eq!(directory.get_mut(key), model.get_mut(&key));
                prop_assert!(directory.before(key).eq(model.range(..key).rev().map(both)));
                prop_assert!(directory.after(key).eq(model.range((Excluded(key), Unbounded)).map(both)));
                prop_assert_eq!(directory.last(), model.last_key_value().map(both));
                prop_assert_eq!(directory.last_mut().copied(), model.values().last().copied());
            }
            clones.push((directory, model));
            for (directory, model) in &clones {
                prop_assert!(directory.iter().eq(model.iter().map(both)) && directory.values().eq(model.values()));
                prop_assert_eq!(directory.is_empty(), model.is_empty());
            }
        }
    }
}
