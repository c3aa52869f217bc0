//! Repositories belong to the cluster: the host daemons pass their settings on, and the newest change wins.
//!
//! Shared settings have the time of their change. Settings without a time are the host's own, and are neither passed on nor replaced. A
//! removal leaves the repository's id and the time in `NAME.removed`, so that a host which was down does not bring the repository back.
//!
//! Invariant: a host gives up a repository's key only if that very repository was removed. Two repositories that got one name both stay,
//! and health reports them.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use csnap_backup::Host;
use csnap_backup::shell::System;
use csnap_proto::Name;
use csnap_transport::whole;
use serde::{Deserialize, Serialize};

use super::settings::{Settings, settings_dir};
use crate::cluster::Cluster;

/// The end of the name of the file with a name's [`Removals`].
const REMOVED: &str = ".removed";

/// When each repository that had a name was removed, by its id.
type Removals = BTreeMap<String, u64>;

/// What a host passes on about one name. It has secrets.
#[derive(Clone, Serialize, Deserialize, derive_more::Debug)]
#[debug("SharedRepository {{ removals: {removals:?}, .. }}")]
pub struct SharedRepository {
    settings: Option<Settings>,
    removals: Removals,
}

/// The same without the secrets, and also for the host's own settings. Hosts with equal summaries have nothing to exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySummary {
    /// The id and the location.
    pub present: Option<(String, String)>,
    changed_ms: Option<u64>,
    removals: Removals,
}

impl Settings {
    fn is_removed(&self, removals: &Removals) -> bool {
        self.changed_ms.is_some_and(|changed_ms| removals.get(&self.key.id()) >= Some(&changed_ms))
    }
}

#[doc(hidden)]
impl Cluster {
    pub fn repository_summaries(&self) -> anyhow::Result<BTreeMap<Name, RepositorySummary>> {
        let summary = |name: Name| {
            let settings = self.settings(&name).ok();
            let summary = RepositorySummary {
                present: settings.as_ref().map(|it| (it.key.id(), it.location.to_string())),
                changed_ms: settings.and_then(|it| it.changed_ms),
                removals: self.removals(&name),
            };
            (name, summary)
        };
        let files = fs::read_dir(settings_dir(self.dir())).into_iter().flatten().flatten();
        let removed = files.filter_map(|file| file.file_name().to_str()?.strip_suffix(REMOVED)?.parse().ok());
        Ok(self.repositories()?.into_iter().chain(removed).map(summary).collect())
    }

    #[must_use]
    pub fn shared_repository(&self, name: &Name) -> SharedRepository {
        let settings = self.settings(name).ok().filter(|settings| settings.changed_ms.is_some());
        SharedRepository { settings, removals: self.removals(name) }
    }

    /// Merges another host's state of a name into this host's.
    pub fn adopt_repository(&self, name: &Name, other: SharedRepository) -> anyhow::Result<()> {
        let removals = self.add_removals(name, other.removals)?;
        let Some(offered) = other.settings.filter(|it| !it.is_removed(&removals)) else { return Ok(()) };
        let is_newer = |own: Settings| {
            own.key == offered.key && own.changed_ms.is_some() && own.changed_ms < offered.changed_ms
        };
        if !self.repositories()?.contains(name) || self.settings(name).is_ok_and(is_newer) {
            self.write_settings(name, Some(&offered))?;
        }
        Ok(())
    }

    /// Later than the last change, whatever the clocks say.
    pub(super) fn next_change_ms(&self, name: &Name) -> u64 {
        let SharedRepository { settings, removals } = self.shared_repository(name);
        let last_ms = removals.into_values().chain(settings.and_then(|it| it.changed_ms)).max();
        System.now_ms().max(last_ms.map_or(0, |last_ms| last_ms.saturating_add(1)))
    }

    /// Deletes the settings if the removals include them. Returns all removals.
    pub(super) fn add_removals(&self, name: &Name, mut all: Removals) -> anyhow::Result<Removals> {
        let known = self.removals(name);
        for (id, known_ms) in &known {
            all.entry(id.clone()).and_modify(|ms| *ms = *known_ms.max(ms)).or_insert(*known_ms);
        }
        if all != known {
            self.write_for_daemons(&self.removal_file(name), toml::to_string(&all)?)?;
        }
        if self.settings(name).is_ok_and(|settings| settings.is_removed(&all)) {
            self.remove_settings(name)?;
        }
        Ok(all)
    }

    pub(super) fn remove_settings(&self, name: &Name) -> anyhow::Result<()> {
        if let Ok(settings) = self.settings(name) {
            let _ = fs::remove_dir_all(self.cache_dir(&settings.key));
        }
        self.write_settings(name, None)
    }

    fn removals(&self, name: &Name) -> Removals {
        let text = whole::text(self.removal_file(name));
        text.ok().and_then(|text| toml::from_str(&text).ok()).unwrap_or_default()
    }

    fn removal_file(&self, name: &Name) -> PathBuf {
        settings_dir(self.dir()).join(format!("{name}{REMOVED}"))
    }
}
