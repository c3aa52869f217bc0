//! Decides which master key is the cluster's current one, and which keys it has replaced.
//!
//! Two records say so. A pool has a root of its own for each key that was current, in order. And each key lists the keys that it replaces,
//! in the operator's copy and wherever the key goes. Both records only grow.
//!
//! Invariant: a replaced key does not become current again, whether a host's keyring or a pool is put back from before the change.

use std::collections::BTreeSet;

use csnap_proto::PoolId;

use crate::{KeyId, Keyring, Root, Standing};

/// A pool, with all its roots.
pub type PoolRoots = (PoolId, Vec<Root>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Succession {
    /// This host may lack it.
    pub current: Option<KeyId>,
    pub former: BTreeSet<KeyId>,
}

/// The keys that were current in a pool, oldest first.
fn keys_of((pool, roots): &PoolRoots) -> Vec<KeyId> {
    let mut own = Vec::from_iter(roots.iter().filter(|root| root.made_for.0 == *pool));
    own.sort_by_key(|root| root.number);
    own.into_iter().map(|root| root.made_for.1).collect()
}

impl Succession {
    pub fn of(pools: &[PoolRoots], keyring: &Keyring) -> Self {
        let histories = Vec::from_iter(pools.iter().map(keys_of));
        let replaced = BTreeSet::from_iter(histories.iter().flat_map(|keys| keys.iter().rev().skip(1)));
        // After two changes at once, the pools may differ in the order. The first pool then decides.
        let newest = histories.iter().filter_map(|keys| keys.last()).min_by_key(|key| replaced.contains(key));
        let held = || {
            let entries = keyring.masters.iter().filter(|(_, entry)| entry.standing != Standing::Draft);
            entries.filter_map(|(id, entry)| Some((*id, entry.replaces.as_ref()?)))
        };
        let by_age = |(_, replaces): &(KeyId, &BTreeSet<KeyId>)| replaces.len();
        let first = || Some(held().filter(|(id, _)| keyring.came_as_own(*id)).max_by_key(by_age)?.0);
        let Some(known) = newest.copied().or_else(first) else { return Self::default() };
        let successors = held().filter(|(id, replaces)| replaces.contains(&known) && !replaced.contains(id));
        let current = successors.max_by_key(by_age).map_or(known, |(id, _)| id);
        let mut former = BTreeSet::from_iter(histories.iter().flatten().copied());
        former.extend(held().filter(|(id, _)| *id == current).flat_map(|(_, replaces)| replaces));
        former.remove(&current);
        Self { current: Some(current), former }
    }

    /// Whether the key is or was the cluster's own.
    pub fn has(&self, key: KeyId) -> bool {
        self.current == Some(key) || self.former.contains(&key)
    }

    /// The former keys that a change has yet to delete from this host. A key that the operator has added again is not among them.
    pub fn to_retire(&self, keyring: &Keyring) -> Vec<KeyId> {
        self.former.iter().copied().filter(|key| keyring.came_as_own(*key)).collect()
    }

    /// Whether a change has yet to wrap a root of `pool` with the current key, and this host can do so.
    pub fn is_outdated(&self, pool: PoolId, root: &Root, keyring: &Keyring) -> bool {
        self.former.contains(&root.master)
            && keyring.secret(root.master).is_ok()
            && (root.made_for.0 == pool || keyring.came_as_own(root.master))
    }

    /// Whether a former key still opens a root, or would be used for new volumes.
    pub fn is_changing(&self, pools: &[PoolRoots], keyring: &Keyring) -> bool {
        pools.iter().any(|pool| {
            let keys = keys_of(pool);
            self.current.is_some_and(|current| !keys.is_empty() && !keys.contains(&current))
                || pool.1.iter().any(|root| self.is_outdated(pool.0, root, keyring))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Secret;

    /// One cluster, which follows the steps of `csnap key change`.
    #[derive(Clone)]
    struct Site {
        pools: Vec<PoolRoots>,
        keyring: Keyring,
    }

    type Copy = (Secret, BTreeSet<KeyId>);

    impl Site {
        fn succession(&self) -> Succession {
            Succession::of(&self.pools, &self.keyring)
        }

        /// The change is interrupted before the pool with the number `pools`.
        fn change(&mut self, pools: usize) -> Copy {
            let Succession { current, mut former } = self.succession();
            former.extend(current);
            let secret = self.keyring.draft(None);
            self.keyring.add_own(secret.clone(), former.clone());
            for (pool, roots) in self.pools.iter_mut().take(pools) {
                roots.iter_mut().for_each(|root| *root = root.rewrapped(&self.keyring, &secret).unwrap());
                roots.push(Root::new(*pool, roots.len().try_into().unwrap(), &secret));
            }
            if pools >= self.pools.len() {
                self.succession()
                    .to_retire(&self.keyring)
                    .into_iter()
                    .for_each(|key| self.keyring.retire(key));
            }
            (secret, former)
        }
    }

    fn site() -> Site {
        Site { pools: [1, 2].map(|id| (PoolId([id; 16]), Vec::new())).into(), keyring: Keyring::default() }
    }

    #[test]
    fn no_mix_of_restored_files_and_added_copies_makes_a_replaced_key_current() {
        let (mut site, mut states, mut copies) = (site(), Vec::new(), Vec::new());
        states.push(site.clone());
        for _ in 0..3 {
            copies.push(site.change(2));
            states.push(site.clone());
        }
        for mix in 0..4 * 4 * 4 * 4 * 4_usize {
            let [host, first, second, added, added_later] = [0, 2, 4, 6, 8].map(|shift| mix >> shift & 3);
            let pools = vec![states[first].pools[0].clone(), states[second].pools[1].clone()];
            let mut mixed = Site { pools, keyring: states[host].keyring.clone() };
            for (secret, replaces) in
                [added, added_later].iter().filter_map(|nth| copies.get(nth.checked_sub(1)?))
            {
                mixed.keyring.add(secret.clone(), replaces.clone());
            }
            let newest = [host, first, second, added, added_later].into_iter().max().unwrap();
            let expected = newest.checked_sub(1).map(|nth| copies[nth].0.id());
            assert_eq!(mixed.succession().current, expected, "{host} {first} {second} {added} {added_later}");
        }
    }

    #[test]
    fn a_change_is_unfinished_until_every_pool_has_the_new_key() {
        for pools in 0..=2 {
            let mut site = site();
            let ((old, _), (new, _)) = (site.change(2), site.change(pools));
            let succession = site.succession();
            assert_eq!(succession, Succession { current: Some(new.id()), former: [old.id()].into() });
            assert_eq!(succession.is_changing(&site.pools, &site.keyring), pools < 2);
        }
    }

    #[test]
    fn another_clusters_key_does_not_become_current() {
        let (mut own, mut other) = (site(), site());
        let (key, _) = own.change(2);
        other.change(2);
        let (foreign, replaces) = other.change(2);
        own.keyring = Keyring::default();
        own.keyring.add(foreign, replaces);
        assert_eq!(own.succession(), Succession { current: Some(key.id()), former: BTreeSet::new() });
    }
}
