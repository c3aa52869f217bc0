//! The authority checks a change with the hosts that it affects, and admits it into the record.

use std::time::Duration;

use anyhow::Context;
use csnap::Cluster;
use csnap_admin::{PoolName, code_of, fail, one_line};
use csnap_proto::{Name, Role};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::state::Daemon;
use super::{authority, fence, gossip};
use crate::authority::Directory;
use crate::core::changes::Change;
use crate::core::host::Host;
use crate::core::record::{Duty, Phase, Record, State};
use crate::core::service::Service;
use crate::core::sizing::FREE_PERCENT_KEPT_MIN;
use crate::core::steps::Groups;
use crate::machine::files;
use crate::wire::{Request, Shrinkage, Silence};
use crate::{ca, groups};

/// How long a pool's server gets to list its volumes.
const LISTS_WITHIN: Duration = Duration::from_secs(10);

/// How long a daemon can take to notice a new certificate.
const RELOADS_WITHIN: Duration = Duration::from_millis(1500);

/// Tries a change, and finds the new replicas that are much smaller than their pool.
pub(super) async fn preview(host: &Daemon, change: &Change) -> anyhow::Result<Vec<Shrinkage>> {
    let (before, after) = (host.own_record()?, admit(host, change, true).await?);
    let mut found = Vec::new();
    for service in before.services().into_iter().filter(|service| *service != Service::Lockd) {
        let pool = service.pool();
        for node in after.keepers(service).into_iter().filter(|node| !before.keepers(service).contains(node))
        {
            let status = Box::pin(Cluster::new(host.layout.of_pool(pool).run).status()).await;
            // A pool that is down may need this very replica.
            if let Some(free_bytes) = status.ok().and_then(|status| status.pool?.free_bytes)
                && let Ok(room) = host.ask::<u64>(&after.host(&node)?, &Request::Room(pool)).await
                && room < free_bytes / 100 * FREE_PERCENT_KEPT_MIN
            {
                found.push(Shrinkage { pool, node, free_bytes: [free_bytes, room] });
            }
        }
    }
    Ok(found)
}

/// Returns the record as the change leaves it.
pub(super) async fn admit(host: &Daemon, change: &Change, is_trial: bool) -> anyhow::Result<Record> {
    host.own_record()?;
    host.has_asked_all().await;
    if files::is_customised(&host.layout) {
        fail!(
            Invalid,
            "this cluster does not use the default ports, or uses etcd, so its members are changed with csnap lockd and csnap store"
        );
    }
    let known = host.own_record()?;
    let groups = match change {
        Change::Invite { host: new, .. } if !known.members.contains_key(&new.name) => Groups::new(),
        Change::MoveReplica(..) => Groups::new(),
        _ => {
            tokio::join!(groups::look_patiently(&host.tls, &known), async {
                gossip::exchange_patiently(host, &known.hosts(|it| it.state != State::Absent)).await
            })
            .0
        }
    };
    authority::keep_up(host)?;
    let (before, seen) = (host.own_record()?, host.seen(groups));
    let mut after = Record::clone(&before);
    change.apply(&mut after, &seen, ca::seconds())?;
    if after.needed_format() > before.version.format {
        host.check_all_keep(after.needed_format())?;
    }
    match change {
        Change::Invite { host: new, .. } if before.members.contains_key(&new.name) => {
            check_is_down(host, &new.name).await?;
            fence::check_holds_nothing(host, &new.name, before.live_pools()).await?
        }
        // A removed host keeps only the state of the first pool's agent.
        Change::Invite { host: new, .. } if before.removed.contains(&new.name) => {
            fence::check_holds_nothing(host, &new.name, before.pools.clone()).await?
        }
        Change::AddPool { name, .. } if before.live_pool(*name).is_err() => {
            check_new_pool(host, &after, *name).await?
        }
        Change::RemovePool { name, is_forced }
            if before.pools.get(name).is_some_and(|it| it.phase == Phase::Active) =>
        {
            Box::pin(check_is_empty(host, *name, *is_forced)).await?;
        }
        _ => {}
    }
    let lockd_keys = check_hosts(host, &before, &after).await?;
    if is_trial {
        return Ok(after);
    }
    let directory = Directory::open(&before.authority_dir)?;
    host.change(|record| {
        let is_like = |other: &Record| {
            let duties = [&*record, other].map(|it| it.members.values().map(|member| &member.duties));
            let [own, others] = duties;
            own.eq(others) && record.pools == other.pools
        };
        if after != *before && !is_like(&before) && !is_like(&after) {
            fail!(Busy, "the members have just changed; try again");
        }
        change.apply(record, &seen, ca::seconds())?;
        lockd_keys.iter().try_for_each(|(name, key)| directory.certify(record, name, Role::Lockd, key))
    })?;
    Ok(after)
}

/// Asks the hosts that a change affects. Returns the public key of each new lockd.
async fn check_hosts(host: &Daemon, before: &Record, after: &Record) -> anyhow::Result<Vec<(Name, Vec<u8>)>> {
    let mut lockd_keys = Vec::new();
    for (name, new) in &after.members {
        let (old, at) = (before.member(name)?, after.host(name)?);
        if (&new.address, new.resolved) != (&old.address, old.resolved) {
            check_address(host, &at)
                .await
                .with_context(|| format!("{name} must have its new address first"))?;
        }
        if new.state == State::Leaving && old.state != State::Leaving {
            check_has_no_guests(host, name).await?;
        }
        let is_new = |service: &Service| new.duty(*service) == Some(Duty::Adding) && !old.runs(*service);
        for service in before.services().into_iter().filter(is_new) {
            gossip::exchange(host, &at).await;
            let key: Option<_> = host
                .ask(&at, &Request::Prepare(service))
                .await
                .with_context(|| format!("{name} cannot take a {service}"))?;
            lockd_keys.extend(key.map(|key| (name.clone(), key)));
        }
    }
    Ok(lockd_keys)
}

async fn check_address(host: &Daemon, at: &Host) -> anyhow::Result<()> {
    let request = Request::CheckAddress(at.clone());
    match host.ask(at, &request).await {
        Err(error) if Silence::of(&error) == Some(Silence::Refused) => {
            gossip::offer_certificates(host, at).await.map_err(|_| error)?;
            sleep(RELOADS_WITHIN).await;
            host.ask(at, &request).await
        }
        checked => checked,
    }
}

/// Without a server nothing is known, and the host itself checks before it stops.
pub(super) async fn check_has_no_guests(host: &Daemon, name: &Name) -> anyhow::Result<()> {
    let pools = Cluster::new(&host.layout.run).pools();
    let statuses = join_all(pools.iter().map(|pool| Box::pin(pool.status()))).await;
    let mut volumes = statuses.into_iter().flatten().flat_map(|status| status.volumes).flatten();
    match volumes.find(|volume| volume.attachments.iter().any(|by| by.node == *name && by.is_present)) {
        Some(volume) => {
            fail!(Busy, "{} is attached on {name}; stop or migrate the guests there first", volume.name)
        }
        None => Ok(()),
    }
}

/// A member whose host daemon alone is down must not lose its certificates to another machine.
async fn check_is_down(host: &Daemon, name: &Name) -> anyhow::Result<()> {
    let status = Box::pin(Cluster::new(&host.layout.run).node_status()).await;
    if status.is_ok_and(|status| status.nodes.iter().any(|node| node.name == *name && node.agent.is_some())) {
        fail!(Exists, "{name} is a member, and its agent is running; a new host needs a name of its own");
    }
    Ok(())
}

async fn check_new_pool(host: &Daemon, record: &Record, name: PoolName) -> anyhow::Result<()> {
    let check = async |node: &Name| {
        let has_replica = record.member(node)?.runs(Service::Store(name));
        let request = Request::CheckPool { name, pool: record.live_pool(name)?, has_replica };
        host.ask::<()>(&record.host(node)?, &request)
            .await
            .with_context(|| format!("{node} cannot use the pool"))
    };
    let results = join_all(
        record.members.keys().filter(|node| host.answers(node) && !record.is_witness(node)).map(check),
    )
    .await;
    let refusals = Vec::from_iter(results.into_iter().filter_map(Result::err));
    match refusals.first() {
        Some(first) => {
            Err(csnap::Error::new(code_of(first), Vec::from_iter(refusals.iter().map(one_line)).join("; "))
                .into())
        }
        None => Ok(()),
    }
}

async fn check_is_empty(host: &Daemon, name: PoolName, is_forced: bool) -> anyhow::Result<()> {
    let pool = Cluster::new(host.layout.of_pool(name).run);
    let listed =
        timeout(LISTS_WITHIN, async { anyhow::Ok((pool.volumes().await?, pool.trash().await?)) }).await;
    match listed.context("its server does not answer").flatten() {
        Ok((volumes, _)) if !volumes.is_empty() => {
            let others =
                if volumes.len() > 1 { format!(" and {} more", volumes.len() - 1) } else { String::new() };
            fail!(
                Busy,
                "the pool {name} has the volume {}{others}; move or delete its volumes first",
                volumes[0].name
            )
        }
        Ok((_, trash)) if !trash.is_empty() => {
            fail!(
                Busy,
                "the pool {name} has volumes in its trash; see csnap{} trash list, and empty it first",
                name.option()
            )
        }
        Err(error) if !is_forced => {
            fail!(NeedsConsent, "cannot tell whether the pool {name} has volumes: {}", one_line(&error))
        }
        _ => Ok(()),
    }
}
