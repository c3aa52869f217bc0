//! `csnap cluster recover`

use std::collections::BTreeSet;
use std::path::Path;

use csnap::{Cluster, Consent, Loss};
use csnap_admin::process::notice;
use csnap_admin::{PoolName, fail};
use csnap_proto::Name;
use serde::Serialize;

use super::local::Local;
use super::{members, reach};
use crate::core::record::{Record, Recovery, State};
use crate::core::service::Service;
use crate::wire::Request;

/// The fields are the keys of the command's JSON.
#[derive(Serialize)]
pub struct Recovered {
    pub node: Name,
    pub lost: Vec<Name>,
    /// The pools that went on from one replica, with its host.
    pub pools: Vec<(PoolName, Name)>,
    /// The pools that have no replica left.
    pub abandoned: Vec<PoolName>,
}

/// `confirm` gets this host's name, the consequences in words, and the losses, unless the recovery has begun already.
pub async fn run(
    dir: &Path,
    consent: Consent,
    confirm: impl FnOnce(&Name, &[String], Vec<Loss>) -> anyhow::Result<()>,
) -> anyhow::Result<Recovered> {
    let local = Local::new(dir)?;
    let plan: Recovery =
        local.ask_own(&Request::Recover { confirmed: None, dir: local.record()?.authority_dir }).await?;
    let record = local.record()?;
    if record.recovery.as_ref().is_none_or(|begun| begun.id != plan.id) {
        confirm(&local.node, &consequences(&record, &plan), losses(&record, &plan))?;
        let request =
            Request::Recover { confirmed: Some(plan.clone()), dir: members::own_authority_dir(&local)? };
        local.ask_own::<Recovery>(&request).await?;
    } else {
        consent.check(Vec::new())?;
    }
    let is_pending = |record: &Record| {
        let is_leaving =
            |name: &Name| record.members.get(name).is_some_and(|member| member.state == State::Leaving);
        let is_shrinking =
            |service: &Service| record.members.values().any(|it| it.runs(*service) && !it.keeps(*service));
        // In the other pools, a guest's start fences the lost host by itself.
        let is_locked = |pool: &PoolName| record.live_pool(*pool).is_ok_and(|pool| pool.needs_fencing());
        record.recovery_in_progress().is_some()
            || record.unfenced.iter().any(|(pool, _)| is_locked(pool))
            || plan.lost.iter().any(is_leaving)
            || plan.from.keys().chain([&Service::Lockd]).any(is_shrinking)
    };
    local.wait_while(is_pending, None).await?;
    let stores = plan.from.iter().filter(|(service, _)| **service != Service::Lockd);
    let pools = Vec::from_iter(stores.map(|(service, host)| (service.pool(), host.clone())));
    for (pool, _) in &pools {
        notice(format_args!("run csnap{} store scrub to verify the surviving replica", pool.option()));
    }
    let mut down = Vec::new();
    for pool in
        Cluster::new(&local.layout.run).pools().iter().filter(|it| !plan.abandoned.contains(&it.own_pool()))
    {
        if !reach::wait_until_serving(pool).await {
            down.push(pool.own_pool().to_string());
        }
    }
    if !down.is_empty() {
        let down = down.join(", ");
        fail!(Unavailable, "the hosts are recovered, but these pools do not serve: {down}; see csnap health");
    }
    Ok(Recovered {
        node: local.node,
        lost: Vec::from_iter(plan.lost),
        pools,
        abandoned: Vec::from_iter(plan.abandoned),
    })
}

fn losses(record: &Record, plan: &Recovery) -> Vec<Loss> {
    let mut replicas = BTreeSet::new();
    for service in record.services().into_iter().filter(|service| *service != Service::Lockd) {
        let survivor = plan.from.get(&service);
        if survivor.is_some() || plan.abandoned.contains(&service.pool()) {
            replicas.extend(record.keepers(service).into_iter().filter(|node| Some(node) != survivor));
        }
    }
    let hosts = plan.lost.iter().map(|node| Loss::Host { node: node.clone() });
    let pools = plan.from.keys().filter(|service| **service != Service::Lockd);
    let guests = pools.map(|service| Loss::GuestsOfPool { pool: service.pool().to_string() });
    let locks = plan.from.contains_key(&Service::Lockd).then_some(Loss::Locks);
    hosts.chain(replicas.into_iter().map(|node| Loss::Replica { node })).chain(guests).chain(locks).collect()
}

fn consequences(record: &Record, plan: &Recovery) -> Vec<String> {
    let mut lines = Vec::new();
    if !plan.lost.is_empty() {
        let lost = Vec::from_iter(plan.lost.iter().map(Name::as_str)).join(", ");
        lines.push(format!(
            "These hosts do not answer, and are removed from the cluster: {lost}. They must be powered off."
        ));
    }
    for (service, host) in &plan.from {
        lines.push(match service {
            Service::Lockd => format!("lockd begins again on {host}. The locks and keys of csnap lock and csnap kv are LOST."),
            Service::Store(pool) => format!(
                "The pool {pool} goes on from the replica of {host} alone. Writes that did not reach it are LOST, even flushed ones. All guests of this pool must be restarted."
            ),
        });
    }
    for pool in &plan.abandoned {
        lines.push(format!("The pool {pool} has no running replica, and stays down, so stop its guests. If one of its hosts is still to come back, wait for it."));
    }
    for (name, _) in
        record.live_pools().iter().filter(|(_, pool)| pool.needs_fencing() && !plan.lost.is_empty())
    {
        lines.push(format!("The lost hosts' volumes in the pool {name} are released. A lost host that still writes to them would CORRUPT them."));
    }
    lines
}
