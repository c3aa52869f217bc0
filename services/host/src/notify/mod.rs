//! The receivers of notifications, and what each has been told. `core::incidents` decides what is news.
//!
//! Every host has this state. The webhooks are an entry of its keyring, because their addresses and headers hold secrets. The rest is in a
//! file, so a host whose keyring stays sealed can still report that by mail.

mod format;
mod letter;
mod target;

use std::collections::BTreeMap;
use std::path::PathBuf;

use csnap_admin::installed::Installed;
use csnap_keys::{Keyring, RECEIVERS};
use csnap_proto::Name;
use serde::{Deserialize, Serialize};

pub use self::format::Format;
pub(crate) use self::target::TimedOut;
pub use self::target::{Destination, Target};
use crate::core::incidents::{Ledger, News, Receiver};
use crate::machine::files::{self, ADMINISTRATOR};

/// A pause that began further in the future than this was set by a wrong clock, and does not count.
const CLOCKS_DIFFER_SECONDS: i64 = 300;

/// Times are in seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Notifications {
    receivers: BTreeMap<Name, Setting>,
    pub(crate) ledger: Ledger,
    #[serde(skip_serializing_if = "Option::is_none")]
    pause: Option<Pause>,
}

/// The latest change wins. A removed receiver stays without a target, so that a host which was down does not bring it back.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Debug)]
struct Setting {
    changed: i64,
    target: Option<Target>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    format: Option<Format>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[debug(skip)]
    header: Option<(String, String)>,
}

/// The highest serial number wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Pause {
    serial: i64,
    from: i64,
    until: i64,
}

impl Setting {
    fn is_secret(&self) -> bool {
        matches!(self.target, Some(Target::Webhook(_)))
    }

    fn destination(&self) -> Option<Destination> {
        Some(Destination { target: self.target.clone()?, format: self.format, header: self.header.clone() })
    }
}

fn file(layout: &Installed) -> PathBuf {
    layout.host().config.join("notifications.json")
}

impl Notifications {
    /// The part without secrets. A file that cannot be read is fetched again from the other hosts.
    pub(crate) fn read(layout: &Installed) -> Self {
        files::read_json(&file(layout)).unwrap_or_default()
    }

    /// Writes the part without secrets.
    pub(crate) fn write(&self, layout: &Installed) -> anyhow::Result<()> {
        let mut plain = self.clone();
        plain.receivers.retain(|_, setting| !setting.is_secret());
        files::write(&file(layout), &serde_json::to_string_pretty(&plain)?, ADMINISTRATOR, None).map(drop)
    }

    pub(crate) fn in_keyring(keyring: &Keyring) -> Self {
        // A file of 0.5 that is being migrated follows the keyring's own receivers.
        let texts = serde_json::Deserializer::from_str(keyring.named(RECEIVERS).unwrap_or_default());
        let merge = |mut all: Self, next: Self| {
            all.merge_receivers(&next);
            all
        };
        texts.into_iter().map_while(Result::ok).reduce(merge).unwrap_or_default()
    }

    /// Brings the webhooks in a keyring up to date.
    pub(crate) fn store_secrets(&self, keyring: &mut Keyring) {
        let mut secret = Self { receivers: Self::in_keyring(keyring).receivers, ..Self::default() };
        secret.merge_receivers(self);
        secret.receivers.retain(|_, setting| setting.is_secret());
        let text =
            (!secret.receivers.is_empty()).then(|| serde_json::to_string(&secret).expect("plain values"));
        keyring.set_named(RECEIVERS, text);
    }

    /// Whether [`Self::store_secrets`] would change nothing.
    pub(crate) fn are_secrets_in(&self, keyring: &Keyring) -> bool {
        let mut stored = keyring.clone();
        self.store_secrets(&mut stored);
        stored == *keyring
    }

    pub(crate) fn receivers(&self) -> impl Iterator<Item = (&Name, Destination)> {
        self.receivers.iter().filter_map(|(name, setting)| Some((name, setting.destination()?)))
    }

    pub(crate) fn destination(&self, name: &Name) -> Option<Destination> {
        self.receivers.get(name)?.destination()
    }

    /// `None` removes the receiver.
    pub(crate) fn set(&mut self, name: &Name, destination: Option<Destination>, now: i64) {
        let changed = self.receivers.get(name).map_or(now, |former| now.max(former.changed + 1));
        let setting = match destination {
            Some(Destination { target, format, header }) => {
                Setting { changed, target: Some(target), format, header }
            }
            None => Setting { changed, target: None, format: None, header: None },
        };
        self.receivers.insert(name.clone(), setting);
    }

    /// Replaces any earlier pause.
    pub(crate) fn pause(&mut self, now: i64, seconds: i64) {
        let serial = self.pause.map_or(now, |former| now.max(former.serial + 1));
        self.pause = Some(Pause { serial, from: now, until: if seconds > 0 { now + seconds } else { 0 } });
    }

    pub(crate) fn paused_until(&self, now: i64) -> Option<i64> {
        self.pause.filter(|it| (it.from - CLOCKS_DIFFER_SECONDS..it.until).contains(&now)).map(|it| it.until)
    }

    /// Each receiver that has yet to get something, with that.
    pub(crate) fn news(&self) -> impl Iterator<Item = (Receiver, News)> {
        let receivers = self.receivers.iter().filter(|(_, it)| it.target.is_some());
        let receivers = receivers.map(|(name, it)| (name.clone(), it.changed));
        receivers.map(|it| (it.clone(), self.ledger.news_for(&it))).filter(|(_, news)| !news.is_empty())
    }

    fn merge_receivers(&mut self, other: &Self) {
        for (name, theirs) in &other.receivers {
            if self.receivers.get(name).is_none_or(|own| own < theirs) {
                self.receivers.insert(name.clone(), theirs.clone());
            }
        }
    }

    pub(crate) fn merge(&mut self, other: &Self, now: i64) {
        self.merge_receivers(other);
        self.pause = self.pause.max(other.pause);
        self.ledger.merge(&other.ledger);
        self.ledger.forget_old(now);
        if self.receivers().next().is_none() {
            self.ledger = Ledger::default();
        }
    }

    /// Hosts with equal hashes have nothing to exchange.
    pub(crate) fn digest(&self) -> String {
        blake3::hash(&serde_json::to_vec(self).expect("plain values")).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_ends_by_itself_or_by_a_later_order_from_any_host() {
        let (mut first, mut second) = (Notifications::default(), Notifications::default());
        first.pause(10_000, 7200);
        second.merge(&first, 10_000);
        assert_eq!([0, 17_199, 17_200].map(|now| second.paused_until(now)), [None, Some(17_200), None]);
        second.pause(9_990, 0);
        first.merge(&second, 10_001);
        assert_eq!([9_980, 10_001].map(|now| first.paused_until(now)), [None; 2]);
    }

    #[test]
    fn only_the_keyring_has_a_webhook_and_only_until_it_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let (layout, name) = (Installed::under(root.path()), "chat".parse().unwrap());
        let (mut state, mut keyring) = (Notifications::default(), Keyring::default());
        let webhook = Destination::from(Target::webhook("https://chat.example/hunter2").unwrap());
        state.set(&name, Some(webhook.with_header("Authorization: hunter2").unwrap()), 1);
        std::fs::create_dir_all(&layout.config).unwrap();
        state.write(&layout).unwrap();
        state.store_secrets(&mut keyring);
        assert!(
            !files::text(&file(&layout)).contains("hunter2") && !format!("{state:?}").contains("hunter2")
        );
        assert_eq!(Notifications::in_keyring(&keyring), state);
        state.set(&name, None, 1);
        state.store_secrets(&mut keyring);
        assert_eq!(keyring, Keyring::default());
    }
}
