//! Sets this host's lockd and stores up, and retires them.
//!
//! Invariant: a lockd or a store is stopped only when its group's leader confirms that it is no member. Its data is deleted only to
//! make room for a new one. A replica that may have writes which its group lacks is set aside instead.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_admin::{PoolName, fail};
use csnap_proto::Role;
use csnap_transport::certificate::{new_key, public_key};

use super::last_copy;
use super::state::Daemon;
use crate::core::record::{Duty, Record};
use crate::core::service::Service;
use crate::groups;
use crate::machine::applied::Applied;
use crate::machine::files::{self, Addresses, DAEMONS, Template};
use crate::machine::replica_dir;

const POOL_ANSWERS_WITHIN: Duration = Duration::from_secs(5);

pub(super) async fn apply(
    host: &Daemon,
    record: &Record,
    service: Service,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    let (layout, daemon) = (&host.layout, service.daemon());
    let has_file = files::config(layout, &daemon).exists();
    // Otherwise the operator has set it up again by hand.
    let was_running = applied.addresses_of(service.pool()).is_none_or(|before| before.runs(service));
    match record.member(&host.node)?.duty(service) {
        Some(Duty::Adding) if !has_file => take_on(host, record, service, applied).await?,
        Some(Duty::Retired) if has_file && was_running => {
            check_is_no_member(host, record, service).await?;
            applied.obsolete.insert(service);
            applied.restarts.insert(daemon.clone());
            applied.write(layout)?;
            host.manager.retire(&daemon).await?;
        }
        Some(Duty::Active) if has_file => drop(applied.obsolete.remove(&service)),
        _ => {}
    }
    Ok(())
}

pub(super) async fn check_is_no_member(
    host: &Daemon,
    record: &Record,
    service: Service,
) -> anyhow::Result<()> {
    let group = groups::look_at(&host.tls, record, service).await;
    ensure!(
        group.is_some_and(|group| !group.seats.contains_key(&host.node)),
        "no leader confirms that its old {service} is no longer needed"
    );
    Ok(())
}

/// Checks that this host can take on a service. For lockd, returns the public key that needs a certificate.
pub(super) async fn prepare(host: &Daemon, service: Service) -> anyhow::Result<Option<Vec<u8>>> {
    let (record, file) = (host.record()?, files::config(&host.layout, &service.daemon()));
    ensure!(record.services().contains(&service), "the pool is not replicated");
    ensure!(!files::is_customised(&host.layout), "its agent.toml has other ports than the standard ones");
    if file.exists() {
        fail!(Exists, "it has {}; stop that daemon, and remove the file", file.display());
    }
    let dir = host.manager.dir_in(&record, &host.node, service)?;
    if replica_dir::entries(&dir).next().is_some()
        && !Applied::read(&host.layout).obsolete.contains(&service)
        && !is_replica_from_before_removal(host, &record, service, &dir).await
    {
        fail!(Exists, "{} is not empty; remove everything in it, hidden files too", dir.display());
    }
    check_has_no_other_pool(&record, service, &dir).await?;
    if service == Service::Lockd {
        return lockd_key(host).map(Some);
    }
    replica_dir::check_prepared(&file, &dir)?;
    let has_room = async || replica_dir::check_has_room(&dir, data_bytes(host, service).await.unwrap_or(0));
    if !replica_dir::has_replica(&dir) {
        has_room().await?;
    } else if must_be_kept(&record, service, &dir).await? {
        has_room().await.with_context(|| {
            format!(
                "the former replica may have writes that the pool lacks, so it is not deleted; move it out of {}, or delete it",
                dir.display()
            )
        })?;
    }
    Ok(None)
}

/// What the pool would have free on this host, once a new replica here is complete.
pub(super) async fn room_for_replica(host: &Daemon, pool: PoolName) -> anyhow::Result<u64> {
    let dir = host.manager.dir_in(&*host.record()?, &host.node, Service::Store(pool))?;
    ensure!(!replica_dir::has_replica(&dir), "the former replica takes an unknown part of the disk");
    replica_dir::room_bytes(&dir, data_bytes(host, Service::Store(pool)).await.unwrap_or(0))
}

/// Whether `dir` has a replica that may hold the only copy of some writes.
async fn must_be_kept(record: &Record, service: Service, dir: &Path) -> anyhow::Result<bool> {
    if service == Service::Lockd || !replica_dir::has_replica(dir) {
        return Ok(false);
    }
    let survey = groups::stores(record, service.pool()).await.survey().await;
    let view = survey.0.as_ref().ok().filter(|view| view.leader.is_some());
    Ok(!replica_dir::shares_history(dir, view.context("the stores have no leader")?.term).await)
}

/// Empties the directory of an obsolete lockd or replica.
async fn make_room(host: &Daemon, record: &Record, service: Service, dir: &Path) -> anyhow::Result<()> {
    let (old, shown) = (dir.to_owned(), dir.display());
    if must_be_kept(record, service, dir).await? {
        let kept = tokio::task::spawn_blocking(move || replica_dir::set_aside(&old)).await?;
        let kept = kept.with_context(|| format!("cannot set the former replica in {shown} aside"))?;
        tracing::warn!(
            "the former replica may have writes that the pool lacks; it is kept in {}",
            kept.display()
        );
        return Ok(());
    }
    if replica_dir::has_replica(dir) {
        let otherwise =
            format!("move everything out of {shown} to keep it, or delete the damaged volume with --now");
        last_copy::check(host, record, service.pool(), &host.node, &otherwise).await?;
    }
    let emptied = tokio::task::spawn_blocking(move || replica_dir::empty(&old)).await?;
    emptied.with_context(|| format!("cannot empty {shown}"))
}

/// `None` if no server tells. The pool may be down for lack of this very replica.
async fn data_bytes(host: &Daemon, service: Service) -> Option<u64> {
    let pool = csnap::Cluster::new(host.layout.of_pool(service.pool()).run).on_event(|_| {});
    let status = tokio::time::timeout(POOL_ANSWERS_WITHIN, Box::pin(pool.status())).await;
    Some(status.ok()?.ok()?.pool?.used_bytes)
}

/// The public key. The private one is made if need be.
pub(super) fn lockd_key(host: &Daemon) -> anyhow::Result<Vec<u8>> {
    let file = files::credential(&host.layout.config, Role::Lockd, &host.node, "key");
    let (key, group) = (new_key().map_err(anyhow::Error::msg)?, host.manager.account()?.map(|(_, gid)| gid));
    files::write_unless_present(&file, &key, DAEMONS, group)?;
    public_key(&files::text(&file)).map_err(anyhow::Error::msg)
}

/// A host that was removed and then reinstalled still has its disk, but no note of what is on it.
async fn is_replica_from_before_removal(
    host: &Daemon,
    record: &Record,
    service: Service,
    dir: &Path,
) -> bool {
    record.removed.contains(&host.node)
        && replica_dir::has_replica(dir)
        && replica_dir::pool_in(dir).await.is_ok_and(|pool| pool.is_some())
        && check_has_no_other_pool(record, service, dir).await.is_ok()
        && check_is_no_member(host, record, service).await.is_ok()
}

/// Another pool may have used the directory since this one's replica was retired, or this pool may have begun again empty.
async fn check_has_no_other_pool(record: &Record, service: Service, dir: &Path) -> anyhow::Result<()> {
    let Service::Store(pool) = service else { return Ok(()) };
    replica_dir::check_is_own(dir)?;
    let whose = || format!("cannot tell whose replica is in {}", dir.display());
    let Some(found) = replica_dir::pool_in(dir).await.with_context(whose)? else { return Ok(()) };
    if found != groups::pool_of_stores(record, pool).await.with_context(whose)? {
        fail!(
            Exists,
            "{} has a replica of another pool; move everything out of it, hidden files too",
            dir.display()
        );
    }
    Ok(())
}

async fn take_on(
    host: &Daemon,
    record: &Record,
    service: Service,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    let (layout, dir) = (&host.layout, host.manager.dir_in(record, &host.node, service)?);
    if is_replica_from_before_removal(host, record, service, &dir).await {
        applied.obsolete.insert(service);
        applied.write(layout)?;
    }
    if applied.obsolete.contains(&service) && replica_dir::entries(&dir).next().is_some() {
        check_is_no_member(host, record, service).await?;
        check_has_no_other_pool(record, service, &dir).await?;
        make_room(host, record, service, &dir).await?;
    }
    applied.obsolete.remove(&service);
    applied.restarts.insert(service.daemon());
    applied.outdated.insert(service.pool());
    // If the change is given up before this round ends, the next round must retire the daemon.
    if let Some(before) = applied.addresses_of(service.pool()) {
        let hosts = if service == Service::Lockd { &mut before.lockds } else { &mut before.replicas };
        *hosts = vec![before.own.clone()];
    }
    applied.write(layout)?;
    let addresses = &Addresses::of(record, &host.node, service.pool())?;
    host.manager.set_up(service, &dir, &Template { layout, addresses, settings: &record.settings }).await
}
