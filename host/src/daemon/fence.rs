//! Fences a host that has left the cluster, or that another machine replaces.
//!
//! Its agent will never report its exporter and its server dead. Until a fence does, their volumes stay held, and no layers are merged.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use csnap::internal::{PoolName, code_of, fail, one_line};
use csnap::{Cluster, Code, Owner, Volume};
use csnap_proto::Name;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::state::Daemon;
use crate::core::record::{Pool, Record};

/// Longer than the client lease, for which a new server refuses a fence. A pool that hangs delays the caller by this much.
const WITHIN: Duration = Duration::from_secs(20);

const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) async fn in_pool(host: &Daemon, pool: PoolName, name: &Name) -> anyhow::Result<()> {
    fence_by(Instant::now() + WITHIN, host, pool, name).await
}

/// Must end before the new machine starts its agents, because a fence names both machines alike. So a pool that fails is left out,
/// and its health then asks for the fence.
///
/// A token for a member is the operator's word that its system is gone. On a shared file system that word ends the former server, but
/// never releases a volume.
pub(super) async fn predecessor(host: &Daemon, record: &Record, name: &Name) -> anyhow::Result<()> {
    let (until, enforcing) = (Instant::now() + WITHIN, record.pools_that_enforce_fences());
    let mut shared = record.live_pools();
    shared.retain(|_, pool| pool.needs_fencing() && record.members.contains_key(name));
    check_holds_nothing(host, name, shared.clone()).await?;
    let attempt = async |pool| {
        if shared.contains_key(&pool) && !matches!(held_volume(host, pool, name).await, Ok(None)) {
            fail!(Busy, "{name} is not fenced in the pool {pool}, because it may hold a volume there");
        }
        fence_by(until, host, pool, name).await
    };
    let fence = async |pool| {
        while let Err(error) = attempt(pool).await {
            if code_of(&error) != Code::Busy || Instant::now() + RETRY_PAUSE > until {
                return tracing::warn!("{}", one_line(&error));
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    join_all(enforcing.into_iter().chain(shared.keys().copied()).map(fence)).await;
    // A server that was failing over has not answered the first check.
    check_holds_nothing(host, name, shared).await
}

/// A host without its agent's state could not release its former volumes, nor be fenced once it runs.
pub(super) async fn check_holds_nothing(
    host: &Daemon,
    name: &Name,
    pools: BTreeMap<PoolName, Pool>,
) -> anyhow::Result<()> {
    let shared = pools.into_iter().filter(|(_, pool)| pool.needs_fencing());
    for (pool, held) in
        join_all(shared.map(async |(pool, _)| (pool, held_volume(host, pool, name).await))).await
    {
        if let Ok(Some(volume)) = held {
            fail!(
                Busy,
                "{name} still holds {volume}; make sure that its former system is off, and run csnap{} node fence {name} --fenced",
                pool.option()
            );
        }
    }
    Ok(())
}

/// One of the volumes that a node has attached, or that a guest there owns.
async fn held_volume(host: &Daemon, pool: PoolName, name: &Name) -> anyhow::Result<Option<Name>> {
    let status = Box::pin(Cluster::new(host.layout.of_pool(pool).run).status()).await?;
    let is_held = |volume: &Volume| {
        let attached = volume.attachments.iter().map(|by| &by.node);
        attached.chain(volume.owners.iter().map(Owner::node)).any(|node| node == name)
    };
    let volumes = status.volumes.context("its server does not answer")?;
    Ok(volumes.into_iter().find(is_held).map(|volume| volume.name))
}

async fn fence_by(until: Instant, host: &Daemon, pool: PoolName, name: &Name) -> anyhow::Result<()> {
    let cluster = Cluster::new(host.layout.of_pool(pool).run);
    let fence = async {
        // A fence ends only earlier servers.
        if cluster.node_status().await?.server.node.as_ref() == Some(name) {
            fail!(Busy, "{name} still runs the server");
        }
        match cluster.confirm_node_fenced(name).await {
            Err(error) if error.code() != Code::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    };
    let fenced = timeout_at(until, Box::pin(fence)).await.context("its server does not answer").flatten();
    fenced.with_context(|| format!("cannot release the volumes of {name} in the pool {pool}"))
}
