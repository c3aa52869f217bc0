//! `csnap cluster upgrade`: restarts each daemon that does not run the installed binary, one at a time, and only in a whole cluster.
//!
//! It keeps no state. A second run finds the daemons that are left.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap::{Cluster, Status};
use csnap_admin::stores::{Survey, is_overfilled};
use csnap_admin::{PoolName, agents, fail, pool};
use csnap_proto::Name;
use csnap_store::message::Role;
use tokio::time::{Instant, sleep};

use super::local::{LOOK_EVERY, Local, patiently};
use crate::core::record::{Member, Phase, Record};
use crate::core::service::{Service, daemon_of};
use crate::groups;
use crate::wire::{Report, Request};

/// How long the cluster may take to be whole: at the start, and after a restart.
const WHOLE_AT_FIRST: Duration = Duration::from_secs(20);
const WHOLE_AGAIN: Duration = Duration::from_secs(120);

/// In the order of their restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Agent(PoolName),
    Exporter(PoolName),
    Of(Service),
}

/// Ordered so that the active server and the leaders come last of their kind.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Process {
    kind: Kind,
    leads: bool,
    node: Name,
    pid: u32,
}

impl Process {
    fn daemon(&self) -> String {
        match self.kind {
            Kind::Agent(pool) => daemon_of("agent", pool),
            Kind::Exporter(pool) => daemon_of("exporter", pool),
            Kind::Of(service) => service.daemon(),
        }
    }
}

type Statuses = BTreeMap<PoolName, Status>;

/// Calls `on_restart` with each node and daemon. Returns the release that all then run.
pub async fn run(
    dir: &Path,
    mut on_restart: impl FnMut(&Name, &str) -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    let (local, mut restarted) = (Local::new(dir)?, Vec::<Process>::new());
    local.check_is_server()?;
    // Retried as one, because an interrupted run may have begun a restart that ends a process in between.
    let look = async |restarted: Option<&Process>| {
        let mut statuses = Statuses::new();
        for pool in Cluster::new(dir).pools() {
            let (name, status) = (pool.own_pool(), whole(&pool, &local.record()?).await);
            statuses.insert(
                name,
                if name.is_first() { status? } else { status.with_context(|| format!("pool {name}"))? },
            );
        }
        let release = common_release(&local, &statuses[&PoolName::FIRST]).await?;
        anyhow::Ok((release, first_outdated(&local, &statuses, restarted).await?, statuses))
    };
    let (release, mut outdated, mut statuses) =
        within(WHOLE_AT_FIRST, async || look(None).await).await.context("nothing was restarted")?;
    for pool in Cluster::new(dir).pools() {
        let unready = || format!("nothing was restarted: pool {}", pool.own_pool());
        Box::pin(require_baseline(&pool)).await.with_context(unready)?;
    }
    while let Some(process) = outdated {
        let name = format!("the {} of {}", process.daemon(), process.node);
        ensure!(
            !restarted.iter().any(|done| (done.kind, &done.node) == (process.kind, &process.node)),
            "{name} runs another binary than the host daemon, even after a restart; check its unit"
        );
        restart(&local, &statuses, &process).await.with_context(|| format!("stopped at {name}"))?;
        let next = within(WHOLE_AGAIN, async || look(Some(&process)).await);
        (_, outdated, statuses) = next.await.with_context(|| format!("stopped after {name}"))?;
        on_restart(&process.node, &process.daemon())?;
        restarted.push(process);
    }
    Ok(release)
}

/// New servers would refuse the exporters of a release before 0.5, and their guests would wait.
async fn require_baseline(cluster: &Cluster) -> anyhow::Result<()> {
    let (agent, _) = agents::any(cluster.dir()).await?;
    let features = pool::open(&pool::path_of(&agent).await?).await?.toml.features;
    features.require_baseline().or_else(|why| fail!(Invalid, "{why}"))
}

async fn within<T>(time: Duration, attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let until = Instant::now() + time;
    loop {
        match Box::pin(attempt()).await {
            Err(_) if Instant::now() < until => sleep(LOOK_EVERY).await,
            result => return result,
        }
    }
}

/// The version that is installed on all hosts.
async fn common_release(local: &Local, status: &Status) -> anyhow::Result<String> {
    let (record, mut releases) = (local.record()?, BTreeMap::new());
    for node in status.nodes.iter().map(|node| &node.name).chain(&status.daemons.hosts.witnesses) {
        let report = local.client.ask::<Report>(&record.host(node)?, &Request::Report).await;
        let release = report.with_context(|| format!("install the new version on {node} too"))?.release;
        releases.insert(release.with_context(|| format!("the new binary on {node} does not start"))?, node);
    }
    if releases.len() > 1 {
        let all: Vec<_> = releases.iter().map(|(release, node)| format!("{node} has {release}")).collect();
        fail!(Invalid, "{}; install the same version on every host first", all.join(", "));
    }
    releases.into_keys().next().context("no node is up")
}

/// The status, unless a daemon is missing or behind.
async fn whole(cluster: &Cluster, record: &Record) -> anyhow::Result<Status> {
    let status = cluster.status().await?;
    let has_exporter = |name: &Name| {
        status.nodes.iter().any(|node| {
            node.name == *name && node.agent.as_ref().is_some_and(|agent| !agent.nbd_uris.is_empty())
        })
    };
    let (lockds, stores) = (&status.daemons.lockds, &status.daemons.stores);
    let problem = if let Some(host) = record.hosts(Member::is_changing).pop() {
        format!("a change of {} is in progress", host.name)
    } else if let Some(host) = record.hosts(Member::is_server).iter().find(|host| !has_exporter(&host.name)) {
        format!("{} is down, or has no exporter", host.name)
    } else if let Some(lockds) = lockds.as_ref().filter(|lockds| {
        lockds.leader().is_none()
            || lockds.replicas().iter().any(|one| one.voter && !(one.reached && one.caught_up != Some(false)))
    }) {
        format!("a lockd is down or behind: {}", lockds.summary())
    } else if let Some(stores) = stores.as_ref().filter(|stores| {
        stores.outage().is_some()
            || stores.members().iter().any(|one| matches!(one.role, Role::Away | Role::Resyncing))
    }) {
        format!("a replica is down or behind: {}", csnap_admin::stores::summary(stores))
    } else if let Some(full) = stores.iter().flat_map(Survey::members).find(|one| is_overfilled(one)) {
        format!("the disk of {}'s replica is full, so no other replica can restart", full.node)
    } else if stores.as_ref().is_some_and(Survey::lacks_failover) {
        "lockd does not know both replicas to be complete yet".to_owned()
    } else if status.pool.is_none() {
        "no server answers".to_owned()
    } else {
        return Ok(status);
    };
    fail!(Unavailable, "{problem}; see csnap health, and repeat the command")
}

fn processes(pool: PoolName, status: &Status) -> Vec<Process> {
    let mut all = Vec::new();
    let mut add = |kind, leads, node: &Name, pid: Option<u32>| {
        all.extend(pid.map(|pid| Process { kind, leads, node: node.clone(), pid }))
    };
    for (node, agent) in status.nodes.iter().filter_map(|node| Some((&node.name, node.agent.as_ref()?))) {
        add(Kind::Agent(pool), status.server.node.as_ref() == Some(node), node, Some(agent.pid));
        add(Kind::Exporter(pool), false, node, agent.exporter_pid);
    }
    if let Some(lockds) = status.daemons.lockds.as_ref().filter(|_| pool.is_first()) {
        for lockd in lockds.replicas() {
            lockd.node.iter().for_each(|node| {
                add(Kind::Of(Service::Lockd), lockds.state(&lockd) == "leads", node, lockd.pid)
            });
        }
    }
    all.extend(status.daemons.stores.iter().flat_map(|survey| stores(pool, survey)));
    all
}

fn stores(pool: PoolName, survey: &Survey) -> impl Iterator<Item = Process> {
    survey.members().iter().filter_map(move |store| {
        let (kind, leads) = (Kind::Of(Service::Store(pool)), store.role == Role::Leader);
        Some(Process { kind, leads, node: store.node.clone(), pid: store.replica.as_ref()?.pid })
    })
}

async fn first_outdated(
    local: &Local,
    statuses: &Statuses,
    restarted: Option<&Process>,
) -> anyhow::Result<Option<Process>> {
    let (record, nodes) = (local.record()?, &statuses[&PoolName::FIRST].nodes);
    let mut all = Vec::from_iter(statuses.iter().flat_map(|(pool, status)| processes(*pool, status)));
    // A pool that is being added has only stores, and cannot be created until they are all upgraded. It has no guest to wait for.
    for (&pool, _) in
        record.pools.iter().filter(|(_, it)| it.replica_dir.is_some() && it.phase == Phase::Adding)
    {
        all.extend(stores(pool, &groups::stores(&record, pool).await.survey().await));
    }
    if let Some(old) = restarted
        .filter(|old| all.iter().any(|it| (it.kind, &it.node, it.pid) == (old.kind, &old.node, old.pid)))
    {
        fail!(Unavailable, "process {} still runs; see csnap health, and repeat the command", old.pid);
    }
    all.sort();
    // A lockd that was set up by hand, on a machine without an agent, is the operator's to restart.
    let is_managed = |name: &Name| record.is_witness(name) || nodes.iter().any(|node| node.name == *name);
    for process in all.into_iter().filter(|process| is_managed(&process.node)) {
        let (host, request) = (record.host(&process.node)?, Request::IsCurrent { pid: process.pid });
        if !patiently(async || local.client.ask::<bool>(&host, &request).await).await? {
            return Ok(Some(process));
        }
    }
    Ok(None)
}

/// A move beforehand only shortens the pause, so it may fail. A store hands its lead over by itself.
async fn restart(local: &Local, statuses: &Statuses, process: &Process) -> anyhow::Result<()> {
    let (record, cluster) = (local.record()?, |pool| Cluster::new(local.layout.of_pool(pool).run));
    let request = match process.kind {
        Kind::Exporter(pool) => return Ok(cluster(pool).restart_exporter(&process.node).await?),
        Kind::Agent(pool) => {
            if let Some(standby) = statuses[&pool].standbys().next().filter(|_| process.leads) {
                let _ = cluster(pool).move_server(standby).await;
            }
            if pool.is_first() { Request::Restart(None) } else { Request::RestartAgent(pool) }
        }
        Kind::Of(Service::Lockd) if process.leads => {
            let is_heir = |other: &&Name| **other != process.node && !record.is_witness(other);
            if let Some(other) = record.keepers(Service::Lockd).iter().find(is_heir) {
                let _ = groups::move_lead(&local.tls, &record, Service::Lockd, other).await;
            }
            Request::Restart(Some(Service::Lockd))
        }
        Kind::Of(service) => Request::Restart(Some(service)),
    };
    local.client.ask(&record.host(&process.node)?, &request).await
}
