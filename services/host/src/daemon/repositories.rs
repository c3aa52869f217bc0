//! Exchanges the settings of backup repositories with another host, so that every server can back up. A witness gets none.

use std::collections::{BTreeMap, BTreeSet};

use csnap::{Cluster, RepositorySummary, SharedRepository};
use csnap_admin::{Cure, text};
use csnap_proto::Name;

use super::keys;
use super::state::Daemon;
use crate::core::host::Host;
use crate::wire::{Report, Request};

type Summaries = BTreeMap<Name, RepositorySummary>;

pub(super) fn of_this_host(host: &Daemon) -> Option<Summaries> {
    if !keys::may_have_keys(host) {
        return Some(Summaries::new());
    }
    unsealed(host).ok()?.repository_summaries().ok()
}

/// The library would unseal the keyring on the daemon's thread.
fn unsealed(host: &Daemon) -> anyhow::Result<Cluster> {
    keys::home(host).peek()?;
    Ok(Cluster::new(&host.layout.run))
}

pub(super) fn shared(host: &Daemon, name: &Name) -> anyhow::Result<SharedRepository> {
    Ok(unsealed(host)?.shared_repository(name))
}

pub(super) async fn adopt(host: &Daemon, name: &Name, theirs: SharedRepository) -> anyhow::Result<()> {
    if !keys::may_have_keys(host) {
        return Ok(());
    }
    let (cluster, name) = (unsealed(host)?, name.clone());
    keys::change(host, move |_| cluster.adopt_repository(&name, theirs)).await
}

pub(super) fn involves_witness(host: &Daemon, other: &Name) -> bool {
    host.layout.is_witness() || host.record().is_ok_and(|record| record.is_witness(other))
}

/// Merges the two hosts' states of each name, in both directions. A request that fails is repeated in the next round.
pub(super) async fn exchange(host: &Daemon, other: &Host, theirs: &Summaries) -> anyhow::Result<()> {
    if involves_witness(host, &other.name) {
        return Ok(());
    }
    let Some(ours) = of_this_host(host) else { return Ok(()) };
    let names = BTreeSet::from_iter(ours.keys().chain(theirs.keys()));
    for name in names.into_iter().filter(|name| ours.get(name) != theirs.get(name)) {
        let request = Request::MergeRepository(name.clone(), Box::new(shared(host, name)?));
        if let Ok(merged) = host.ask(other, &request).await {
            adopt(host, name, merged).await?;
        }
    }
    Ok(())
}

/// The repositories of the hosts that answer, by name and by id, each with its location and its hosts.
pub(super) struct Census<'a> {
    by_name: BTreeMap<&'a Name, BTreeMap<&'a str, (&'a str, Vec<Name>)>>,
    is_complete: bool,
}

impl<'a> Census<'a> {
    pub(super) fn of(reports: impl Iterator<Item = (&'a Name, &'a Report)>) -> Self {
        let mut census = Self { by_name: BTreeMap::new(), is_complete: true };
        for (host, report) in reports {
            census.is_complete &= report.repositories.is_some();
            for (name, summary) in report.repositories.iter().flatten() {
                if let Some((id, location)) = &summary.present {
                    let (_, hosts) =
                        census.by_name.entry(name).or_default().entry(id).or_insert((location, Vec::new()));
                    hosts.push(host.clone());
                }
            }
        }
        census
    }

    /// `None` while a host has not told its own.
    pub(super) fn names(&self) -> Option<BTreeSet<Name>> {
        self.is_complete.then(|| self.by_name.keys().copied().cloned().collect())
    }

    /// Each name that stands for several repositories, with the problem and its cure.
    pub(super) fn ambiguities(&self) -> impl Iterator<Item = (Name, (String, Cure))> {
        self.by_name.iter().filter(|(_, all)| all.len() > 1).map(|(name, all)| {
            let each = Vec::from_iter(all.values().map(|(location, hosts)| format!("{location} on {}", text::names(hosts))));
            let message = format!(
                "the name {name} stands for different repositories, and schedules use only one that has backups of the pool: {}",
                each.join(", and ")
            );
            let cure = Cure::csnap("on a host that has the wrong one, run", format!("repo remove {name} --force"));
            ((*name).clone(), (message, cure))
        })
    }
}
