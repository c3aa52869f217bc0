//! Fences a host that has left the cluster, or that another machine replaces.
//!
//! Its agent will never report its exporter and its server dead. Until a fence does, their volumes stay held, and no layers are merged.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use csnap::{Cluster, Code, Owner, Reason, Volume};
use csnap_admin::{PoolName, code_of, fail, one_line};
use csnap_proto::Name;
use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout_at};

use super::state::Daemon;
use crate::core::record::{Phase, Pool, Record};

/// Longer than the client lease, for which a new server refuses a fence. A pool that hangs delays the caller by this much.
const WITHIN: Duration = Duration::from_secs(20);

const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) async fn in_pool(host: &Daemon, pool: PoolName, name: &Name) -> anyhow::Result<()> {
    let cluster = cluster_of(host, pool);
    let fence = async {
        // A fence ends only earlier servers.
        if cluster.node_status().await?.server.node.as_ref() == Some(name) {
            fail!(Busy, "{name} still runs the server");
        }
        unless_nothing_to_fence(cluster.confirm_node_fenced(name).await)
    };
    let fenced = by(Instant::now() + WITHIN, Box::pin(fence)).await;
    fenced.with_context(|| format!("cannot release the volumes of {name} in the pool {pool}"))
}

/// Must end before the new machine starts its agents, because a fence names both machines alike.
///
/// A pool whose storage enforces fences is left out if it fails, and its health then asks for the fence. On a shared file system, the
/// token for a member is the operator's word that its system is gone. That word ends the former server, but never releases a volume. So
/// the server fences only a node that holds nothing, and the join fails unless the server says so.
pub(super) async fn predecessor(host: &Daemon, record: &Record, name: &Name) -> anyhow::Result<()> {
    let until = Instant::now() + WITHIN;
    let enforced = record.pools_that_enforce_fences().into_iter().map(async |pool| {
        let fenced = by(until, retry_while_busy(until, || Box::pin(in_pool(host, pool, name)))).await;
        fenced.unwrap_or_else(|error| tracing::warn!("{}", one_line(&error)));
    });
    let shared = shared_pools(record.live_pools()).filter(|_| record.members.contains_key(name));
    let conditional = shared.map(async |pool| {
        let cluster = cluster_of(host, pool);
        let fence =
            || Box::pin(async { unless_nothing_to_fence(cluster.fence_node_without_volumes(name).await) });
        match by(until, retry_while_busy(until, fence)).await {
            Ok(()) => Ok(()),
            Err(error) if code_of(&error) == Code::Exists => Err(still_holds(&one_line(&error), pool, name)),
            Err(error) => Err(unknown_holdings(error, pool, name)),
        }
    });
    join(join_all(enforced), join_all(conditional)).await.1.into_iter().collect()
}

/// A host without its agent's state could not release its former volumes, nor be fenced once it runs.
pub(super) async fn check_holds_nothing(
    host: &Daemon,
    name: &Name,
    pools: BTreeMap<PoolName, Pool>,
) -> anyhow::Result<()> {
    let check = async |pool| match held_volume(host, pool, name).await {
        Ok(None) => Ok(()),
        Ok(Some(volume)) => Err(still_holds(&format!("{name} still holds {volume}"), pool, name)),
        Err(error) => Err(unknown_holdings(error, pool, name)),
    };
    join_all(shared_pools(pools).map(check)).await.into_iter().collect()
}

/// The pools on a shared file system. One that is being created or removed has no server to ask, and no volumes.
fn shared_pools(pools: BTreeMap<PoolName, Pool>) -> impl Iterator<Item = PoolName> {
    pools
        .into_iter()
        .filter(|(_, pool)| pool.needs_fencing() && pool.phase == Phase::Active)
        .map(|(name, _)| name)
}

fn cluster_of(host: &Daemon, pool: PoolName) -> Cluster {
    Cluster::new(host.layout.of_pool(pool).run)
}

fn still_holds(what: &str, pool: PoolName, name: &Name) -> anyhow::Error {
    let cure = format!(
        "make sure that its former system is off, and run csnap{} node fence {name} --fenced",
        pool.option()
    );
    csnap::Error::new(Code::Busy, format!("{what}; {cure}")).into()
}

fn unknown_holdings(error: anyhow::Error, pool: PoolName, name: &Name) -> anyhow::Error {
    let message = format!(
        "cannot make sure that {name} holds no volume in the pool {pool}: {}; see csnap{} health, and try again once the pool serves",
        one_line(&error),
        pool.option()
    );
    csnap::Error::new(Code::Unavailable, message).into()
}

/// One of the volumes that a node has attached, or that a guest there owns.
async fn held_volume(host: &Daemon, pool: PoolName, name: &Name) -> anyhow::Result<Option<Name>> {
    let cluster = cluster_of(host, pool);
    // Unlike the status, the list of volumes waits for a server that is failing over.
    let volumes = by(Instant::now() + WITHIN, Box::pin(async { Ok(cluster.volumes().await?) })).await?;
    let is_held = |volume: &Volume| {
        let attached = volume.attachments.iter().map(|by| &by.node);
        attached.chain(volume.owners.iter().map(Owner::node)).any(|node| node == name)
    };
    Ok(volumes.into_iter().find(is_held).map(|volume| volume.name))
}

fn unless_nothing_to_fence(fenced: csnap::Result<()>) -> anyhow::Result<()> {
    match fenced {
        Err(error) if error.reason() != Some(Reason::Absent) => Err(error.into()),
        _ => Ok(()),
    }
}

async fn retry_while_busy<F: Future<Output = anyhow::Result<()>>>(
    until: Instant,
    attempt: impl Fn() -> F,
) -> anyhow::Result<()> {
    loop {
        match attempt().await {
            Err(error) if code_of(&error) == Code::Busy && Instant::now() + 2 * RETRY_PAUSE < until => {
                sleep(RETRY_PAUSE).await
            }
            result => return result,
        }
    }
}

async fn by<T>(until: Instant, request: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    timeout_at(until, request).await.context("its server does not answer").flatten()
}
