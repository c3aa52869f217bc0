//! Makes this host's configuration and daemons agree with the record. A failure with one pool does not hold up the others.
//!
//! Invariant: a file changes only when the record's part in it has changed, so an operator's edit stays until then.

use std::convert::Infallible;
use std::path::Path;

use anyhow::{Context, ensure};
use csnap_admin::PoolName;
use csnap_admin::installed::Installed;

use super::state::{Daemon, TICK};
use super::{certificates, duties, leave, pools, recover};
use crate::core::changes::Change;
use crate::core::host::Host;
use crate::core::record::{Phase, Record};
use crate::core::service::{Service, daemon_of, split_daemon};
use crate::machine::applied::Applied;
use crate::machine::files::{self, Addresses, PUBLIC};
use crate::machine::units::OF_A_POOL;
use crate::machine::{address, config, replica_dir};
use crate::wire::Request;

pub(super) async fn run(host: &Daemon) -> Infallible {
    loop {
        let version = host.version();
        if let Some(record) = host.record().ok().filter(|_| version > host.applied.get()) {
            host.note(
                "apply the member record",
                Box::pin(apply(host, &record)).await.map(|()| host.applied.set(version)),
            );
        }
        host.note("record where its replica has moved", Box::pin(record_moves(host)).await);
        host.pause(version, TICK).await;
    }
}

/// `store.toml` says where a replica is, and the record follows it. A reinstalled host has only the record.
async fn record_moves(host: &Daemon) -> anyhow::Result<()> {
    let Ok(record) = host.record() else { return Ok(()) };
    let is_active = |service| record.members.get(&host.node).is_some_and(|own| own.runs(service));
    for service in
        files::services(&host.layout).into_iter().filter(|it| *it != Service::Lockd && is_active(*it))
    {
        let keys = files::keys(&host.layout, &service.daemon());
        let Some(dir) = keys.get("dir").and_then(toml::Value::as_str).map(Path::new) else { continue };
        if host.manager.dir_in(&record, &host.node, service).is_ok_and(|recorded| recorded != dir) {
            let dir = Path::new("/").join(dir.strip_prefix(host.layout.root()).unwrap_or(dir));
            let change = Change::MoveReplica(host.node.clone(), service.pool(), dir.display().to_string());
            host.ask::<()>(&record.host(&record.authority)?, &Request::Change(change)).await?;
        }
    }
    Ok(())
}

async fn apply(host: &Daemon, record: &Record) -> anyhow::Result<()> {
    if leave::was_removed(host, record) {
        return leave::late(host, record).await;
    }
    certificates::apply(host, record)?;
    let (layout, own) = (&host.layout, record.member(&host.node)?);
    remember_mounts(layout)?;
    let applied = &mut Applied::read(layout);
    if own.is_dismissed() {
        for service in record.services() {
            duties::apply(host, record, service, applied).await?;
        }
        return leave::in_order(host).await;
    } else if files::is_customised(layout) {
        return Ok(());
    } else if own.is_witness {
        return apply_as_witness(host, record, applied).await;
    }
    if !record.pools.is_empty() && host.manager.prepare_for_pools().await? {
        let further = files::further_pools(layout).into_iter();
        applied.restarts.extend(further.flat_map(|pool| OF_A_POOL.map(|kind| daemon_of(kind, pool))));
        applied.write(layout)?;
    }
    let mut results = vec![recover::begin_services(host, record, applied).await];
    for pool in [PoolName::FIRST].into_iter().chain(record.pools.keys().copied()) {
        let result = Box::pin(apply_pool(host, record, pool, applied)).await;
        results.push(if pool.is_first() { result } else { result.with_context(|| format!("pool {pool}")) });
    }
    results.push(follow_host_names(host, record, applied).await);
    applied.write(layout)?;
    results.push(restart(host, ["store", "lockd"], applied).await);
    results.push(recover::renew_agents(host, record, applied).await);
    results.push(restart(host, ["agent", "devices"], applied).await);
    results.into_iter().collect()
}

/// A witness has no part in any pool.
async fn apply_as_witness(host: &Daemon, record: &Record, applied: &mut Applied) -> anyhow::Result<()> {
    let wanted = Addresses::of(record, &host.node, PoolName::FIRST)?;
    files::write_witness_file(&host.layout, &wanted.own)?;
    duties::apply(host, record, Service::Lockd, applied).await?;
    if !applied.has(&wanted) {
        write_addresses(&host.layout, wanted, applied)?;
    }
    follow_host_names(host, record, applied).await?;
    applied.write(&host.layout)?;
    restart(host, ["store", "lockd"], applied).await
}

fn remember_mounts(layout: &Installed) -> anyhow::Result<()> {
    for daemon in files::services(layout).into_iter().map(Service::daemon) {
        let keys = files::keys(layout, &daemon);
        if let Some(dir) = keys
            .get("dir")
            .and_then(toml::Value::as_str)
            .map(Path::new)
            .filter(|dir| replica_dir::has_replica(dir))
        {
            replica_dir::remember_mount(&files::config(layout, &daemon), dir)?;
        }
    }
    Ok(())
}

async fn apply_pool(
    host: &Daemon,
    record: &Record,
    pool: PoolName,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    let phase = record.pools.get(&pool).map(|further| further.phase);
    match phase {
        Some(Phase::Removing) => return pools::forget(host, pool, applied).await,
        Some(_) => pools::create_directory(host, pool)?,
        None => pools::forget_lost_first(host, record, applied).await?,
    }
    for service in record.services().into_iter().filter(|service| service.pool() == pool) {
        duties::apply(host, record, service, applied).await?;
    }
    let wanted = Addresses::of(record, &host.node, pool)?;
    // Without any replica, the pool has no address.
    let has_location = !wanted.replicas.is_empty() || record.live_pool(pool)?.replica_dir.is_none();
    if phase == Some(Phase::Active) && has_location {
        pools::set_up_agent(host, record, pool, applied).await?;
    }
    if !applied.has(&wanted) {
        write_addresses(&host.layout, wanted, applied)?;
    }
    Ok(())
}

/// One daemon that fails does not keep the others at an old address.
async fn restart(host: &Daemon, kinds: [&str; 2], applied: &mut Applied) -> anyhow::Result<()> {
    let mut result = Ok(());
    for kind in kinds {
        for daemon in applied.restarts.clone().into_iter().filter(|daemon| split_daemon(daemon).0 == kind) {
            tracing::info!("restarting the {daemon}");
            let restarted = host.manager.restart(&daemon).await;
            applied.restarts.retain(|other| *other != daemon || restarted.is_err());
            result = result.and(restarted).and(applied.write(&host.layout));
        }
    }
    result
}

/// A running lockd or store learns its peers from its group, and restarts only for an address of its own.
fn write_addresses(layout: &Installed, wanted: Addresses, applied: &mut Applied) -> anyhow::Result<()> {
    let agent = daemon_of("agent", wanted.pool);
    let listen =
        files::keys(layout, &agent).get("server_listen").and_then(toml::Value::as_str).map(str::to_owned);
    let in_file =
        listen.and_then(|listen| format!("{}={}", wanted.own.name, listen.rsplit_once(':')?.0).parse().ok());
    // Without a baseline, the file's address counts as the former one only if the host no longer has it.
    let lost = || in_file.filter(|host: &Host| !host.is_this_machine());
    let former = applied
        .addresses_of(wanted.pool)
        .map(|before| before.own.clone())
        .or_else(lost)
        .unwrap_or(wanted.own.clone());
    for daemon in wanted.services().map(Service::daemon).chain([agent.clone()]) {
        let file = files::config(layout, &daemon);
        if !file.exists() {
            continue;
        }
        let old = config::read(&file)?;
        let new = wanted.put_into(&old, &daemon, &former).with_context(|| file.display().to_string())?;
        if new != old && (daemon == agent || former != wanted.own) {
            applied.restarts.insert(daemon);
            applied.write(layout)?;
        }
        files::write(&file, &new, PUBLIC, None)?;
    }
    applied.set_addresses(wanted);
    Ok(())
}

async fn follow_host_names(host: &Daemon, record: &Record, applied: &mut Applied) -> anyhow::Result<()> {
    for (name, member) in &record.members {
        let Some(ip) = member.resolved.filter(|ip| applied.resolved.get(name) != Some(ip)) else { continue };
        if let Ok(here) = address::resolve(&record.host(name)?, 0).await {
            ensure!(
                here.ip() == ip,
                "{} resolves to {} there, not to {ip}; correct the name, or repeat csnap cluster set-address",
                member.address,
                here.ip()
            );
        }
        applied.restarts.extend(member.services().filter(|_| *name == host.node).map(Service::daemon));
        applied.restarts.extend(host.layout.pools().iter().map(|it| daemon_of("agent", it.pool)));
        applied.resolved.insert(name.clone(), ip);
    }
    Ok(())
}
