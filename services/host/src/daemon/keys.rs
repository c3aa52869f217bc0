//! Exchanges the master keys of encrypted volumes with another host. A witness gets none, nor does a host that is leaving.

use std::collections::{BTreeMap, BTreeSet};

use csnap_keys::{Home, Keyring, Standing, Summary};
use csnap_proto::Name;

use super::repositories::involves_witness;
use super::state::Daemon;
use crate::core::host::Host;
use crate::wire::{Report, Request};

fn may_have_keys(host: &Daemon) -> bool {
    let is_dismissed = host
        .record()
        .is_ok_and(|record| record.members.get(&host.node).is_some_and(|own| own.is_dismissed()));
    !host.layout.is_witness() && !is_dismissed
}

/// Also unseals the keys after a boot. A host that cannot read its keys has none.
pub(super) fn of_this_host(host: &Daemon) -> Option<Summary> {
    if !may_have_keys(host) {
        return None;
    }
    let mut summary = Summary::new();
    host.note(
        "load the master keys",
        Home::of(&host.layout.run).load().map(|it| summary = it.summary()).map_err(Into::into),
    );
    Some(summary)
}

/// Returns the result.
pub(super) fn merge(host: &Daemon, other: Keyring) -> anyhow::Result<Keyring> {
    anyhow::ensure!(may_have_keys(host), "{} takes no master key", host.node);
    Ok(Home::of(&host.layout.run).update(|own| {
        own.merge(other);
        own.clone()
    })?)
}

/// A request that fails is repeated in the next round.
pub(super) async fn exchange(host: &Daemon, other: &Host, theirs: &Summary) -> anyhow::Result<()> {
    let own = Home::of(&host.layout.run)
        .load()
        .ok()
        .filter(|own| own.summary() != *theirs && !involves_witness(host, &other.name));
    let Some(own) = own else { return Ok(()) };
    csnap_keys::keep_out_of_core_dumps();
    host.ask(other, &Request::MergeKeys(own)).await.map_or(Ok(()), |merged| merge(host, merged).map(drop))
}

pub(crate) fn of_hosts<'a>(
    reports: impl Iterator<Item = (&'a Name, &'a Report)>,
) -> BTreeMap<String, BTreeSet<String>> {
    let usable = |keys: &Summary| {
        keys.iter().filter(|(_, (_, it))| *it != Standing::Retired).map(|(id, _)| id.to_string()).collect()
    };
    reports.filter_map(|(name, report)| Some((name.to_string(), usable(report.keys.as_ref()?)))).collect()
}
