//! `csnap cluster prepare-reboot`

use std::path::Path;

use anyhow::Context;
use csnap::Cluster;
use csnap_admin::one_line;
use csnap_proto::Name;
use futures_util::future::join_all;
use serde::Serialize;

use super::local::Local;
use crate::core::reboot;
use crate::core::record::Record;
use crate::core::service::Service;
use crate::core::steps::Group;
use crate::groups;

/// The fields are the keys of the command's JSON.
#[derive(Serialize)]
pub struct Readiness {
    pub node: Name,
    /// What would stop the guests of the other hosts.
    pub hazards: Vec<String>,
    /// The volumes that are attached on the host. One of a further pool has the form POOL/VOLUME.
    pub guests: Vec<String>,
    /// What was moved to other hosts, in words.
    pub moved: Vec<String>,
}

/// Nothing is moved while there is a hazard.
pub async fn prepare(dir: &Path, node: Option<Name>) -> anyhow::Result<Readiness> {
    let local = Local::new(dir)?;
    let (record, node) = (local.record()?, node.unwrap_or(local.node.clone()));
    record.member(&node)?;
    if node != local.node {
        local.check_is_server()?;
    }
    let (groups, mut pools) =
        (groups::look_patiently(&local.tls, &record).await, Cluster::new(&local.layout.run).pools());
    // A pool that has waited for its mount since the boot has neither a server nor guests here.
    pools.retain(|pool| node != local.node || pool.dir().join("agent.sock").exists());
    let (mut hazards, mut guests, mut moved) =
        (reboot::hazards(&record, &groups, &node), Vec::new(), Vec::new());
    for (pool, status) in pools.iter().zip(join_all(pools.iter().map(|pool| Box::pin(pool.status()))).await) {
        let (name, status) = (pool.own_pool(), status?);
        let prefix = if name.is_first() { String::new() } else { format!("{name}/") };
        let listed = status
            .volumes
            .iter()
            .flatten()
            .filter(|it| it.attachments.iter().any(|by| by.node == node && by.is_present));
        // Without a server, only this host's agent knows.
        let local_clients = status
            .daemons
            .clients
            .iter()
            .filter(|(on, _)| *on == node)
            .map(|(_, client)| &client.target.volume);
        guests.extend(
            listed.map(|volume| &volume.name).chain(local_clients).map(|volume| format!("{prefix}{volume}")),
        );
        let has_others = status.nodes.iter().any(|other| other.name != node && other.agent.is_some());
        if has_others && status.server.node.as_ref() == Some(&node) && status.standbys().next().is_none() {
            hazards.push(format!("the pool {name} has no standby server"));
        }
    }
    guests.sort();
    guests.dedup();
    if hazards.is_empty() {
        // The server follows the leading replica, so that moves first.
        for (service, group) in groups.iter().rev().filter(|(_, group)| group.leader == node) {
            moved.extend(move_lead(&local, &record, *service, group).await.unwrap_or_else(|error| {
                hazards.push(one_line(&error));
                None
            }));
        }
        for pool in &pools {
            moved.extend(move_server(pool, &node).await?);
        }
    }
    Ok(Readiness { node, hazards, guests, moved })
}

async fn move_lead(
    local: &Local,
    record: &Record,
    service: Service,
    group: &Group,
) -> anyhow::Result<Option<String>> {
    let others = group.ready().filter(|other| **other != group.leader);
    let Some(to) = others.min_by_key(|other| record.is_witness(other)) else { return Ok(None) };
    groups::move_lead(&local.tls, record, service, to)
        .await
        .with_context(|| format!("cannot let the {service} of {to} lead"))?;
    Ok(Some(format!("the {service} of {to} leads")))
}

pub(super) async fn move_server(pool: &Cluster, from: &Name) -> anyhow::Result<Option<String>> {
    let status = Box::pin(pool.status()).await?;
    let leader = status.daemons.stores.as_ref().and_then(|stores| stores.leader()).map(|leader| &leader.node);
    let best = status.standbys().max_by_key(|standby| Some(*standby) == leader);
    let Some(to) = best.filter(|_| status.server.node.as_ref() == Some(from)) else { return Ok(None) };
    pool.move_server(to)
        .await
        .with_context(|| format!("cannot move the server of the pool {}", pool.pool_name()))?;
    Ok(Some(format!("{to} serves the pool {}", pool.pool_name())))
}
