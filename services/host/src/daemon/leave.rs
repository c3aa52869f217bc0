//! Stops the daemons of a host that is no member any more. It deletes its keyring, and no data.

use std::path::Path;

use csnap_admin::{agents, fail};
use csnap_transport::certificate::Certificate;

use super::state::Daemon;
use super::{duties, keys};
use crate::core::record::{Member, ROLES, Record};
use crate::machine::applied::Applied;
use crate::machine::files;

/// Another machine, with keys of its own, may have taken the name since.
pub(super) fn was_removed(host: &Daemon, record: &Record) -> bool {
    let own = host.certificates();
    let is_foreign = |listed: &Certificate| own.iter().all(|own| own.public_key != listed.public_key);
    let is_another = |member: &Member| {
        member.token.is_some() && !own.is_empty() && member.certificates.iter().all(is_foreign)
    };
    record.removed.contains(&host.node) && record.members.get(&host.node).is_none_or(is_another)
}

/// For a former authority that was removed while it was cut off, and that has renewed its own certificates meanwhile.
pub(super) async fn late(host: &Daemon, record: &Record) -> anyhow::Result<()> {
    if !record.members.contains_key(&host.node) {
        for service in files::services(&host.layout) {
            duties::check_is_no_member(host, record, service).await?;
        }
        Applied::mark_all_obsolete(&host.layout)?;
    }
    in_order(host).await?;
    give_up_keys(host).await
}

pub(super) async fn in_order(host: &Daemon) -> anyhow::Result<()> {
    for pool in host.layout.pools() {
        check_has_no_clients(&pool.run).await?;
    }
    retire(host).await
}

async fn retire(host: &Daemon) -> anyhow::Result<()> {
    host.note("delete its secrets", keys::forget(host).await);
    host.manager.retire_node().await
}

/// For a host whose certificates were revoked in its absence. With others of its kind it could form a second cluster, so it waits for no guest.
pub(super) async fn at_once(host: &Daemon) -> anyhow::Result<()> {
    tracing::warn!(
        "{} was removed from the cluster, and stops its daemons; let it join again with csnap cluster token",
        host.node
    );
    Applied::mark_all_obsolete(&host.layout)?;
    retire(host).await?;
    give_up_keys(host).await
}

pub(super) async fn check_has_no_clients(run: &Path) -> anyhow::Result<()> {
    match agents::status(&run.join("agent.sock")).await.ok().and_then(|mut status| status.clients.pop()) {
        Some(client) => fail!(Busy, "{} is attached there; stop or migrate its guest", client.target),
        None => Ok(()),
    }
}

async fn give_up_keys(host: &Daemon) -> anyhow::Result<()> {
    let key = |role| files::credential(&host.layout.config, role, &host.node, "key");
    ROLES.into_iter().try_for_each(|role| files::set_aside(&key(role), "retired"))?;
    host.manager.retire_own_daemon().await
}
