//! The secrets that a host keeps: master keys, and the [named](Keyring::named) secrets of repositories and webhooks.
//!
//! The keyring is a cache. Hosts merge their master keys, and of two entries for one key the higher version wins. Which key is the current
//! one follows from the pools and from the operator's copy; see [`Succession`](crate::Succession).
//!
//! Invariant: a host gives up a master key only if some host has retired that very key.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{KeyError, KeyId, Result, Secret};

/// Only the master keys are serialised with it, because each other kind of secret has its own rules for passing it on.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(transparent)]
pub struct Keyring {
    pub(crate) masters: BTreeMap<KeyId, Entry>,
    #[serde(skip)]
    #[debug(skip)]
    pub(crate) named: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    version: u32,
    pub(crate) standing: Standing,
    secret: Option<Secret>,
    /// All keys that the key's cluster had before it. `None` in an entry of 0.5, until it is migrated.
    #[serde(default)]
    pub(crate) replaces: Option<BTreeSet<KeyId>>,
}

/// How a key came to the hosts. Of two changes that were made at once, the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    Retired,
    /// The operator has added it beside the cluster's own key. It stays until the operator removes it.
    Added,
    /// The operator may have no copy yet, so it wraps nothing.
    Draft,
    /// It came as the cluster's own key, after this many others. The change that replaces it also retires it.
    Own(u32),
}

/// The master keys of a keyring without their secrets. Hosts with equal summaries have nothing to exchange.
pub type Summary = BTreeMap<KeyId, (u32, Standing)>;

impl Keyring {
    pub fn summary(&self) -> Summary {
        self.masters.iter().map(|(id, entry)| (*id, (entry.version, entry.standing))).collect()
    }

    /// Takes in another host's master keys.
    pub fn merge(&mut self, other: Self) {
        let is_valid = |id: &KeyId, entry: &Entry| {
            entry.secret.as_ref().map(Secret::id) == (entry.standing != Standing::Retired).then_some(*id)
        };
        for (id, entry) in other.masters.into_iter().filter(|(id, entry)| is_valid(id, entry)) {
            let rank = |entry: &Entry| (entry.version, entry.standing);
            if self.masters.get(&id).is_none_or(|own| rank(own) < rank(&entry)) {
                self.masters.insert(id, entry);
            }
        }
    }

    /// The master keys, without the retired ones.
    pub fn keys(&self) -> impl Iterator<Item = (Standing, &Secret)> {
        self.masters.values().filter_map(|entry| Some((entry.standing, entry.secret.as_ref()?)))
    }

    pub fn secret(&self, id: KeyId) -> Result<&Secret> {
        self.masters.get(&id).and_then(|entry| entry.secret.as_ref()).ok_or(KeyError::Missing(id))
    }

    pub fn came_as_own(&self, id: KeyId) -> bool {
        self.masters.get(&id).is_some_and(|entry| matches!(entry.standing, Standing::Own(_)))
    }

    fn set(&mut self, id: KeyId, standing: Standing, secret: Option<Secret>, replaces: BTreeSet<KeyId>) {
        let version = self.masters.get(&id).map_or(0, |entry| entry.version.saturating_add(1));
        self.masters.insert(id, Entry { version, standing, secret, replaces: Some(replaces) });
    }

    /// A key that is to become the current one. An interrupted command gets the draft that it has `written` again. No other draft is used,
    /// because a host that was lost since may have it.
    pub fn draft(&mut self, written: Option<KeyId>) -> Secret {
        let resumed = self.keys().find(|(it, secret)| *it == Standing::Draft && Some(secret.id()) == written);
        if let Some((_, secret)) = resumed {
            return secret.clone();
        }
        self.retire_drafts();
        let secret = Secret::random();
        self.set(secret.id(), Standing::Draft, Some(secret.clone()), BTreeSet::new());
        secret
    }

    pub fn retire_drafts(&mut self) {
        let drafts = self.keys().filter(|(it, _)| *it == Standing::Draft).map(|(_, secret)| secret.id());
        Vec::from_iter(drafts).into_iter().for_each(|id| self.retire(id));
    }

    /// Takes in a key of the cluster itself, which comes after the keys that it `replaces`.
    pub fn add_own(&mut self, secret: Secret, replaces: BTreeSet<KeyId>) {
        let standing = Standing::Own(u32::try_from(replaces.len()).unwrap_or(u32::MAX));
        self.set(secret.id(), standing, Some(secret), replaces);
    }

    /// Takes in the key of an operator's copy. The first key that a host ever has counts as the cluster's own, unless the pools say otherwise.
    pub fn add(&mut self, secret: Secret, replaces: BTreeSet<KeyId>) {
        let id = secret.id();
        if !self.masters.contains_key(&id) && !self.masters.keys().any(|other| self.came_as_own(*other)) {
            self.add_own(secret, replaces);
        } else if self.secret(id).is_err() {
            self.set(id, Standing::Added, Some(secret), replaces);
        }
    }

    pub fn retire(&mut self, id: KeyId) {
        self.set(id, Standing::Retired, None, BTreeSet::new());
    }

    /// The text of a secret other than a master key. Its user chooses a name of the form `KIND` or `KIND/NAME`.
    pub fn named(&self, name: &str) -> Option<&str> {
        self.named.get(name).map(String::as_str)
    }

    /// The names that begin with `prefix`, without it, in order.
    pub fn names_after(&self, prefix: &str) -> impl Iterator<Item = &str> {
        self.named.keys().filter_map(move |name| name.strip_prefix(prefix))
    }

    /// `None` deletes the secret.
    pub fn set_named(&mut self, name: &str, text: Option<String>) {
        match text {
            Some(text) => self.named.insert(name.to_owned(), text),
            None => self.named.remove(name),
        };
    }
}

/// The prefix of the names of repositories' settings.
pub const REPOSITORY: &str = "repository/";

/// The name of the receivers of notifications that have a secret.
pub const RECEIVERS: &str = "receivers";

/// The table that has the named secrets in a keyring's text. Exporters of 0.5 outlive an upgrade, and read every table as a master key.
/// They take this one for a retired key.
const TABLE_OF_NAMED: &str = "0000000000000000";

impl Keyring {
    pub(crate) fn to_text(&self) -> String {
        let mut tables = toml::Table::try_from(self).expect("plain values");
        if !self.named.is_empty() {
            let mut table = toml::toml! {
                version = 0
                standing = "retired"
            };
            table.insert("named".to_owned(), self.named.clone().into());
            tables.insert(TABLE_OF_NAMED.to_owned(), table.into());
        }
        format!("# The master keys and other secrets of csnap.\n{tables}")
    }

    /// `None` if the text is damaged. The parser's message would quote the secrets.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let mut tables: toml::Table = toml::from_slice(text).ok()?;
        // When 0.5 writes the keyring, it keeps the table and drops the secrets.
        let named = match tables.remove(TABLE_OF_NAMED).as_ref().and_then(|table| table.get("named")) {
            Some(named) => named.clone().try_into().ok()?,
            None => BTreeMap::new(),
        };
        Some(Self { named, ..tables.try_into().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_was_down_gets_the_new_key_and_does_not_bring_the_old_one_back() {
        let (mut first, old) = (Keyring::default(), Secret::random());
        first.add(old.clone(), BTreeSet::new());
        let mut returning = first.clone();
        let (abandoned, new) = (first.draft(None), first.draft(None));
        assert!(first.secret(abandoned.id()).is_err());
        assert_eq!(first.draft(Some(new.id())), new);
        first.add_own(new.clone(), [old.id()].into());
        first.retire(old.id());
        first.merge(returning.clone());
        returning.merge(Keyring::parse(first.to_text().as_bytes()).unwrap());
        assert_eq!(first, returning);
        assert!(first.secret(new.id()).is_ok() && first.secret(old.id()).is_err());
    }

    #[test]
    fn named_secrets_are_stored_but_do_not_travel_with_the_master_keys() {
        let mut keyring = Keyring::default();
        keyring.add(Secret::random(), BTreeSet::new());
        keyring.set_named("repository/nas", Some("key = \"hunter2\"\n'''".to_owned()));
        let text = keyring.to_text();
        assert_eq!(Keyring::parse(text.as_bytes()), Some(keyring.clone()));
        assert!(!format!("{keyring:?} {}", toml::to_string(&keyring).unwrap()).contains("hunter2"));
        let as_read_by_an_exporter_of_0_5: BTreeMap<KeyId, Entry> = toml::from_str(&text).unwrap();
        assert_eq!(as_read_by_an_exporter_of_0_5.values().filter(|it| it.secret.is_some()).count(), 1);
        let as_written_by_0_5 = toml::to_string(&as_read_by_an_exporter_of_0_5).unwrap();
        assert_eq!(Keyring::parse(as_written_by_0_5.as_bytes()).unwrap().summary(), keyring.summary());
    }
}
