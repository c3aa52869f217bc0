//! Goes on after a majority is lost. One host puts the [`Recovery`] into the record, as the new authority, and then each does its part.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_admin::{PoolName, binary, fail};
use csnap_proto::Role;
use futures_util::future::join_all;
use tokio::process::Command;

use super::state::Daemon;
use super::{authority, duties, gossip};
use crate::authority::Directory;
use crate::core::record::{Record, Recovery};
use crate::core::recovery;
use crate::core::service::{Service, daemon_of};
use crate::groups;
use crate::machine::applied::Applied;
use crate::machine::files::{self, Addresses, PUBLIC, Template};
use crate::machine::{address, config, units};

/// How long a host waits for the services that begin again, before it reports them.
const LEADS_WITHIN: Duration = Duration::from_secs(20);

/// Returns the plan, and begins it if it is the `confirmed` one.
pub(super) async fn plan_or_begin(
    host: &Daemon,
    confirmed: Option<Recovery>,
    dir: &Path,
) -> anyhow::Result<Recovery> {
    if files::is_customised(&host.layout) {
        fail!(
            Invalid,
            "this cluster does not use the default ports, or uses etcd; see csnap store recover --help"
        );
    }
    gossip::exchange_patiently(host, &host.record()?.hosts(|_| true)).await;
    host.check_is_not_superseded()?;
    let before = host.record()?;
    ensure!(!before.member(&host.node)?.is_dismissed(), "this host was removed from the cluster");
    let groups = groups::look_patiently(&host.tls, &before).await;
    let survivors = groups::survivors(&host.tls, &before, &groups).await?;
    let plan = recovery::plan(&before, &host.node, &host.seen(groups), &survivors)?;
    if before.recovery.as_ref() == Some(&plan) {
        return Ok(plan);
    }
    host.check_all_keep(before.version.format.max(1))?;
    check_are_off(&before, &plan).await?;
    match confirmed {
        None => return Ok(plan),
        Some(confirmed) if confirmed == plan && host.version() == before.version => {}
        Some(_) => {
            fail!(Busy, "the cluster has changed meanwhile, and nothing was recovered; repeat the command")
        }
    }
    let (directory, mut record) = (Directory::open(dir)?, Record::clone(&before));
    recovery::begin(&mut record, &plan);
    directory.take_over(&mut record, &host.node)?;
    let lost = record.members.iter().filter(|(name, _)| plan.lost.contains(*name));
    record.ca = directory
        .ca_with(&record, &Vec::from_iter(lost.flat_map(|(_, member)| member.certificates.clone())))?;
    if plan.from.get(&Service::Lockd) == Some(&host.node) && !before.member(&host.node)?.runs(Service::Lockd)
    {
        directory.certify(&mut record, &host.node, Role::Lockd, &duties::lockd_key(host)?)?;
    }
    drop(directory);
    host.adopt(record)?;
    tracing::warn!("began a recovery without {:?}", plan.lost);
    authority::keep_up(host).map(|()| plan)
}

/// A host on which only the host daemon is down would go on with its guests.
async fn check_are_off(record: &Record, plan: &Recovery) -> anyhow::Result<()> {
    let (lost, ports) = (
        record.hosts(|_| true).into_iter().filter(|host| plan.lost.contains(&host.name)),
        files::ports_of(record),
    );
    let probes = lost.flat_map(|host| ports.iter().map(move |port| (host.clone(), *port)));
    let open =
        join_all(probes.map(|(host, port)| async move {
            address::listens(&host, port).await.then_some((host.name, port))
        }));
    match open.await.into_iter().flatten().next() {
        Some((name, port)) => fail!(
            Busy,
            "the host daemon of {name} does not answer, but its port {port} does; start csnap-host there, or power that host off"
        ),
        None => Ok(()),
    }
}

/// Leaves the services that begin again on this host ready for their restart.
pub(super) async fn begin_services(
    host: &Daemon,
    record: &Record,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    let Some(recovery) = record.recovery_in_progress() else { return Ok(()) };
    for (&service, _) in recovery.from.iter().filter(|(_, name)| **name == host.node) {
        let (daemon, file) = (service.daemon(), files::config(&host.layout, &service.daemon()));
        if applied.recovered.get(&service) != Some(&recovery.id) {
            if service == Service::Lockd {
                host.manager.retire(&daemon).await?;
                files::set_aside(
                    &host.manager.dir_in(record, &host.node, service)?,
                    &format!("before-recovery-{}", recovery.id),
                )?;
            } else {
                host.manager.stop(&daemon).await?;
                let mut recover = Command::new(binary::path()?);
                recover
                    .arg("--dir")
                    .arg(&host.layout.run)
                    .args(["store", "recover", "--yes", "--config"])
                    .arg(&file);
                units::must_run(recover.args(["--", host.node.as_str()])).await?;
            }
            applied.recovered.insert(service, recovery.id);
            applied.restarts.insert(daemon);
            applied.write(&host.layout)?;
        }
        if service == Service::Lockd {
            let addresses = &Addresses::of(record, &host.node, PoolName::FIRST)?;
            let template = Template { layout: &host.layout, addresses, settings: &record.settings };
            host.manager
                .set_up(service, &host.manager.dir_in(record, &host.node, service)?, &template)
                .await?;
        }
    }
    Ok(())
}

/// Once the services lead again, stops the agents that knew the former ones, and leaves them ready for their restart.
pub(super) async fn renew_agents(
    host: &Daemon,
    record: &Record,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    let Some(recovery) = record.recovery_in_progress() else { return Ok(()) };
    let mut result = Ok(());
    for pool in host.layout.pools().into_iter().map(|it| it.pool) {
        if applied.followed_recovery.get(&pool) != Some(&recovery.id) {
            result = result.and(renew_agent(host, record, recovery, pool, applied).await);
        }
    }
    result
}

async fn renew_agent(
    host: &Daemon,
    record: &Record,
    recovery: &Recovery,
    pool: PoolName,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    // With the former addresses it could meet a lockd of the former group first, and keep to that.
    let wanted = Addresses::of(record, &host.node, pool)?;
    ensure!(applied.has(&wanted), "the agent of the pool {pool} does not have the new addresses yet");
    let begun = Vec::from_iter(
        recovery.from.iter().filter(|(it, _)| [Service::Lockd, Service::Store(pool)].contains(it)),
    );
    for (service, name) in &begun {
        let leads = groups::wait_for_leader(&host.tls, record, **service, LEADS_WITHIN).await.is_some();
        ensure!(leads, "the {service} of {name} does not lead yet");
    }
    for (service, _) in begun.into_iter().rev() {
        applied.restarts.insert(daemon_of("agent", pool));
        applied.write(&host.layout)?;
        match service {
            Service::Store(_) => host.manager.kill_node(pool).await?,
            Service::Lockd => forget_lockd_group(host, pool).await?,
        }
    }
    applied.followed_recovery.insert(pool, recovery.id);
    applied.write(&host.layout)
}

/// An agent refuses every group of lockds but the one that it has met first, or that its file names.
async fn forget_lockd_group(host: &Daemon, pool: PoolName) -> anyhow::Result<()> {
    let daemon = daemon_of("agent", pool);
    host.manager.stop(&daemon).await?;
    let file = files::config(&host.layout, &daemon);
    let mut keys: toml_edit::DocumentMut = config::read(&file)?.parse()?;
    keys.remove("cluster");
    files::write(&file, &keys.to_string(), PUBLIC, None)?;
    let state = keys
        .get("state")
        .and_then(toml_edit::Item::as_str)
        .with_context(|| format!("{} has no `state`", file.display()))?;
    files::set_aside(&file.with_file_name("").join(state).join("cluster"), "former")
}
