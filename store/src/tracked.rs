//! A sorted map that knows which keys have changed, so that a checkpoint can store only those.
//!
//! It is encoded as a plain map, and offers no untracked way to change a value.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, RangeBounds};

use serde::{Deserialize, Serialize};

/// The present value of each changed key, or `None` if the key was removed.
pub(crate) type Delta<K, V> = Vec<(K, Option<V>)>;

/// See the module.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Tracked<K: Ord, V> {
    map: BTreeMap<K, V>,
    /// `None` until the first delta is taken, so that a map without checkpoints collects no keys.
    #[serde(skip, default = "Option::default")]
    changed: Option<BTreeSet<K>>,
}

impl<K: Ord, V> Default for Tracked<K, V> {
    fn default() -> Self {
        Self { map: BTreeMap::new(), changed: None }
    }
}

impl<K: Ord, V> Deref for Tracked<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.map
    }
}

impl<K: Ord + Clone, V: Clone> Tracked<K, V> {
    fn note(&mut self, key: &K) {
        if let Some(changed) = &mut self.changed {
            changed.insert(key.clone());
        }
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        self.note(&key);
        self.map.insert(key, value);
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.note(key);
        self.map.remove(key)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.note(key);
        self.map.get_mut(key)
    }

    pub(crate) fn or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        self.note(&key);
        self.map.entry(key).or_default()
    }

    pub(crate) fn remove_if(&mut self, keys: impl RangeBounds<K>, is_removed: impl Fn(&V) -> bool) {
        for (key, _) in self.map.extract_if(keys, |_, value| is_removed(value)) {
            if let Some(changed) = &mut self.changed {
                changed.insert(key);
            }
        }
    }

    /// What has changed since the last call. The first call only begins the tracking.
    pub(crate) fn take_delta(&mut self) -> Delta<K, V> {
        let changed = self.changed.replace(BTreeSet::new()).unwrap_or_default();
        changed.iter().map(|key| (key.clone(), self.map.get(key).cloned())).collect()
    }

    pub(crate) fn apply_delta(&mut self, delta: Delta<K, V>) {
        for (key, value) in delta {
            match value {
                Some(value) => self.insert(key, value),
                None => drop(self.remove(&key)),
            }
        }
    }
}
