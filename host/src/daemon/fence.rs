//! Fences a host that has left the cluster, or that another machine replaces.
//!
//! Its agent will never report its exporter and its server dead. Until a fence does, their volumes stay held, and no layers are merged.

use std::time::Duration;

use anyhow::Context;
use csnap::internal::{PoolName, code_of, fail, one_line};
use csnap::{Cluster, Code};
use csnap_proto::Name;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::state::Daemon;
use crate::core::record::Record;

/// Longer than the client lease, for which a new server refuses a fence. A pool that hangs delays the caller by this much.
const WITHIN: Duration = Duration::from_secs(20);

const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) async fn in_pool(host: &Daemon, pool: PoolName, name: &Name) -> anyhow::Result<()> {
    fence_by(Instant::now() + WITHIN, host, pool, name).await
}

/// Must end before the new machine starts its agents, because a fence names both machines alike. So a pool that fails is left out,
/// and its health then asks for the fence.
pub(super) async fn predecessor(host: &Daemon, record: &Record, name: &Name) {
    let until = Instant::now() + WITHIN;
    let fence = async |pool| {
        while let Err(error) = fence_by(until, host, pool, name).await {
            if code_of(&error) != Code::Busy || Instant::now() + RETRY_PAUSE > until {
                return tracing::warn!("{}", one_line(&error));
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    let mut pools = record.pools_that_enforce_fences();
    // A token for a member is the operator's word that its system is gone. It was refused while that member held a volume.
    if record.members.contains_key(name) {
        pools.extend(
            record.live_pools().iter().filter(|(_, pool)| pool.needs_fencing()).map(|(pool, _)| pool),
        );
    }
    join_all(pools.into_iter().map(fence)).await;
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
