//! The receivers of notifications, and what each has been told. Every host has this state, in a private file, because an address may
//! hold a secret. `core::incidents` decides what is news.

mod letter;
mod target;

use std::collections::BTreeMap;
use std::path::PathBuf;

use csnap_admin::installed::Installed;
use csnap_proto::Name;
use serde::{Deserialize, Serialize};

pub(crate) use self::letter::Letter;
pub use self::target::Target;
pub(crate) use self::target::TimedOut;
use crate::core::incidents::{Ledger, News, Receiver};
use crate::machine::files::{self, ADMINISTRATOR};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Notifications {
    receivers: BTreeMap<Name, Setting>,
    pub(crate) ledger: Ledger,
}

/// The latest change wins. A removed receiver stays without a target, so that a host which was down does not bring it back.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Setting {
    /// In seconds since 1970.
    changed: i64,
    target: Option<Target>,
}

fn file(layout: &Installed) -> PathBuf {
    layout.host().config.join("notify.json")
}

impl Notifications {
    /// A file that cannot be read is fetched again from the other hosts.
    pub(crate) fn read(layout: &Installed) -> Self {
        files::read_json(&file(layout)).unwrap_or_default()
    }

    pub(crate) fn write(&self, layout: &Installed) -> anyhow::Result<()> {
        files::write(&file(layout), &serde_json::to_string_pretty(self)?, ADMINISTRATOR, None).map(drop)
    }

    pub(crate) fn receivers(&self) -> impl Iterator<Item = (&Name, &Target)> {
        self.receivers.iter().filter_map(|(name, setting)| Some((name, setting.target.as_ref()?)))
    }

    pub(crate) fn target(&self, name: &Name) -> Option<&Target> {
        self.receivers.get(name)?.target.as_ref()
    }

    pub(crate) fn set(&mut self, name: &Name, target: Option<Target>, now: i64) {
        let changed = self.receivers.get(name).map_or(now, |former| now.max(former.changed + 1));
        self.receivers.insert(name.clone(), Setting { changed, target });
    }

    /// Each receiver that has yet to get something, with that.
    pub(crate) fn news(&self) -> impl Iterator<Item = (Receiver, News)> {
        let receivers = self.receivers.iter().filter(|(_, it)| it.target.is_some());
        let receivers = receivers.map(|(name, it)| (name.clone(), it.changed));
        receivers.map(|it| (it.clone(), self.ledger.news_for(&it))).filter(|(_, news)| !news.is_empty())
    }

    pub(crate) fn merge(&mut self, other: &Self, now: i64) {
        for (name, theirs) in &other.receivers {
            if self.receivers.get(name).is_none_or(|own| own < theirs) {
                self.receivers.insert(name.clone(), theirs.clone());
            }
        }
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
