//! The master keys that a host has. Hosts merge their keyrings, and of two entries for one key the higher version wins.
//!
//! Invariant: a host gives up a key only if some host has retired that very key.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{KeyError, KeyId, Result, Secret};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring(BTreeMap<KeyId, Entry>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    version: u32,
    standing: Standing,
    secret: Option<Secret>,
}

/// Of two changes that were made at once, the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    Retired,
    /// Another cluster's key, or a former one. It only opens volumes.
    Added,
    /// The operator may have no copy yet, so it wraps nothing.
    Draft,
    /// The cluster's own key of this generation. The newest is the current one, and an older one shows an unfinished change.
    Own(u32),
}

/// A keyring without its secrets. Hosts with equal summaries have nothing to exchange.
pub type Summary = BTreeMap<KeyId, (u32, Standing)>;

impl Keyring {
    pub fn summary(&self) -> Summary {
        self.0.iter().map(|(id, entry)| (*id, (entry.version, entry.standing))).collect()
    }

    pub fn merge(&mut self, other: Self) {
        let is_valid = |id: &KeyId, entry: &Entry| {
            entry.secret.as_ref().map(Secret::id) == (entry.standing != Standing::Retired).then_some(*id)
        };
        for (id, entry) in other.0.into_iter().filter(|(id, entry)| is_valid(id, entry)) {
            if self.0.get(&id).is_none_or(|own| (own.version, own.standing) < (entry.version, entry.standing))
            {
                self.0.insert(id, entry);
            }
        }
    }

    /// Whether `other` has nothing to add.
    pub(crate) fn includes(&self, other: Self) -> bool {
        let mut both = self.clone();
        both.merge(other);
        both == *self
    }

    /// Without the retired ones.
    pub fn keys(&self) -> impl Iterator<Item = (Standing, &Secret)> {
        self.0.values().filter_map(|entry| Some((entry.standing, entry.secret.as_ref()?)))
    }

    pub fn secret(&self, id: KeyId) -> Result<&Secret> {
        self.0.get(&id).and_then(|entry| entry.secret.as_ref()).ok_or(KeyError::Missing(id))
    }

    /// Oldest first.
    fn own(&self) -> Vec<(u32, &Secret)> {
        let mut own =
            Vec::from_iter(self.keys().filter_map(|(it, secret)| {
                if let Standing::Own(nth) = it { Some((nth, secret)) } else { None }
            }));
        own.sort_by_key(|(generation, _)| *generation);
        own
    }

    pub(crate) fn is_own(&self, id: KeyId) -> bool {
        self.0.get(&id).is_some_and(|entry| matches!(entry.standing, Standing::Own(_)))
    }

    pub fn current(&self) -> Option<&Secret> {
        Some(self.own().pop()?.1)
    }

    /// The keys that an unfinished change is to retire.
    pub fn superseded(&self) -> Vec<KeyId> {
        self.own().into_iter().rev().skip(1).map(|(_, secret)| secret.id()).collect()
    }

    fn set(&mut self, id: KeyId, standing: Standing, secret: Option<Secret>) {
        let version = self.0.get(&id).map_or(0, |entry| entry.version.saturating_add(1));
        self.0.insert(id, Entry { version, standing, secret });
    }

    /// The key that is to become the current one. An interrupted command gets the same again: the key of an unfinished change, or the draft
    /// that it has `written`. No other draft is used, because a host that was lost since may have it.
    pub fn draft(&mut self, written: Option<KeyId>) -> Secret {
        let unfinished = self.current().filter(|_| !self.superseded().is_empty());
        let resumed = self.keys().find(|(it, secret)| *it == Standing::Draft && Some(secret.id()) == written);
        if let Some(secret) = unfinished.or(resumed.map(|(_, secret)| secret)) {
            return secret.clone();
        }
        self.retire_drafts();
        let secret = Secret::random();
        self.set(secret.id(), Standing::Draft, Some(secret.clone()));
        secret
    }

    pub fn retire_drafts(&mut self) {
        let drafts = self.keys().filter(|(it, _)| *it == Standing::Draft).map(|(_, secret)| secret.id());
        Vec::from_iter(drafts).into_iter().for_each(|id| self.retire(id));
    }

    pub fn make_current(&mut self, secret: Secret) {
        if self.current() != Some(&secret) {
            let generation = self.own().pop().map_or(0, |(generation, _)| generation.saturating_add(1));
            self.set(secret.id(), Standing::Own(generation), Some(secret));
        }
    }

    pub fn add(&mut self, secret: Secret) {
        if self.secret(secret.id()).is_err() {
            self.set(secret.id(), Standing::Added, Some(secret));
        }
    }

    pub fn retire(&mut self, id: KeyId) {
        self.set(id, Standing::Retired, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(keyring: &mut Keyring) -> Secret {
        let (abandoned, secret) = (keyring.draft(None), keyring.draft(None));
        assert!(keyring.secret(abandoned.id()).is_err());
        assert_eq!(keyring.draft(Some(secret.id())), secret);
        keyring.make_current(secret.clone());
        secret
    }

    #[test]
    fn a_host_that_was_down_gets_the_new_key_and_does_not_bring_the_old_one_back() {
        let mut first = Keyring::default();
        let (old, mut returning) = (change(&mut first), first.clone());
        let new = change(&mut first);
        assert_eq!((first.draft(None), first.superseded()), (new.clone(), vec![old.id()]));
        first.retire(old.id());
        first.merge(returning.clone());
        returning.merge(toml::from_str(&toml::to_string(&first).unwrap()).unwrap());
        assert_eq!(first, returning);
        assert!(first.current() == Some(&new) && first.secret(old.id()).is_err());
        first.add(old.clone());
        returning.merge(first);
        assert!(
            returning.current() == Some(&new)
                && returning.secret(old.id()).is_ok()
                && returning.superseded().is_empty()
        );
    }

    #[test]
    fn two_changes_at_once_keep_both_keys_and_agree_on_one() {
        let (mut one, mut other) = (Keyring::default(), Keyring::default());
        let (keys, before) = ([change(&mut one), change(&mut other)], one.clone());
        one.merge(other.clone());
        other.merge(before);
        assert!(one.current() == other.current() && keys.iter().all(|key| one.secret(key.id()).is_ok()));
    }
}
