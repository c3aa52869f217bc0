//! The daemon around the core: `csnap server`.
//!
//! One thread, one runtime. It connects to its agent, follows the journal as a standby, and, once anointed, takes over
//! and serves. It moves events and decides nothing. It ends when its agent goes, when its gate is closed, when storage
//! fails it, or when it is told to; whatever the reason, what is durable is all that matters.

mod access;
mod answers;
mod breath;
mod cataloguer;
mod closings;
mod connection;
mod failure;
mod link;
mod power;
mod serve;
mod standby;
mod upkeep;

use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use csnap_control::node::NodeConfig;
pub use csnap_pool::{open_any_pool, open_pool_at};
use csnap_storage::pool::{Location, PoolStorage};
use csnap_storage::posix::Backend;
use csnap_transport::os::{now, wall};
use futures_util::future::LocalBoxFuture;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use self::link::{Link, Order};
pub use self::power::FenceAgent;
use crate::core::Config as CoreConfig;
use crate::migrate;
use crate::replay::StateReplay;
use crate::state::MapMemory;
use crate::term::{Corrupt, Pool, PoolError, TermError, open_pool};

/// Between attempts to probe a pool that is too full for it.
const PROBE_AGAIN: Duration = Duration::from_secs(2);

/// Runs until the server is drained, deposed or told to stop, or its agent is gone. It fails if the storage fails, the pool cannot be
/// used or has another id than `pool_id`, or the agent cannot be reached.
///
/// The future is boxed so that it is compiled here, with this crate's optimisation, and not in the crate that awaits it.
#[must_use]
pub fn run(
    config: NodeConfig,
    backend: Backend,
    pool_id: Option<String>,
    shutdown: LocalBoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(async move {
        let serve = async {
            tokio::select! {
                result = serve_node(&config, backend, pool_id) => result,
                () = shutdown => Ok(()),
            }
        };
        tokio::task::LocalSet::new().run_until(serve).await
    })
}

async fn serve_node(config: &NodeConfig, backend: Backend, pool_id: Option<String>) -> anyhow::Result<()> {
    let listener = csnap_transport::tcp::listen(config.server_listen);
    // The agent is told also of a failure to listen, so that `csnap status` shows it.
    let address = listener.as_ref().map_or(Ok(config.server_listen), TcpListener::local_addr)?;
    let (link, orders, reporter) = link::connect(&config.agent_sock, address).await?;
    let served = async {
        let listener = listener
            .with_context(|| format!("cannot listen on {}; change server_listen", config.server_listen))?;
        let pool = open_when_created(config, backend).await;
        let pool = pool.with_context(|| format!("cannot open the pool {}", config.pool.display()))?;
        // A standby keeps this directory open, even if the right file system is mounted over it later.
        anyhow::ensure!(
            pool_id.is_none_or(|id| id == pool.id().to_string()),
            "{} holds another pool than the cluster's; mount the right file system",
            config.pool.display()
        );
        let Err(error) = Box::pin(serve_pool(config, pool.clone(), listener, link, orders)).await else {
            return Ok(());
        };
        // The records of a feature that was enabled since the pool was opened look like corruption.
        let is_corrupt = matches!(error.downcast_ref(), Some(TermError::Corrupt(_))) || error.is::<Corrupt>();
        if is_corrupt && let Err(newer @ PoolError::Feature(_)) = open_pool(&pool.storage).await {
            return Err(newer.into());
        }
        Err(error)
    };
    served.await.inspect_err(|error| reporter.report(error))
}

async fn serve_pool(
    config: &NodeConfig,
    pool: Pool<PoolStorage>,
    listener: TcpListener,
    mut link: Link,
    orders: mpsc::UnboundedReceiver<Order>,
) -> anyhow::Result<()> {
    let credentials = access::credentials(config, &pool).await?;
    if let Err(error) = pool.storage.probe().await {
        tracing::warn!(%error, "cannot probe the pool's file system yet");
        let storage = pool.storage.clone();
        tokio::task::spawn_local(async move {
            while storage.probe().await.is_err() {
                tokio::time::sleep(PROBE_AGAIN).await;
            }
        });
    }
    let memory = MapMemory { cache_bytes: config.map_cache_bytes, ..MapMemory::default() };
    let replay = StateReplay::within(memory, pool.id());
    let anointed = Box::pin(standby::stand_by(&pool, replay, &listener, &mut link, orders)).await?;
    let Some((taken, orders)) = anointed else { return Ok(()) };
    migrate::at_takeover(&pool, taken.journal.term()).await.context("cannot upgrade the pool")?;
    let credentials = match credentials {
        Some(credentials) => credentials,
        None => access::create_secret(&pool, taken.journal.term()).await?,
    };
    let site = serve::Site {
        listener,
        credentials,
        path: config.pool.to_string_lossy().into_owned(),
        node: Rc::new(config.clone()),
    };
    let core = CoreConfig {
        client_lease: Duration::from_millis(config.client_lease_ms),
        on_full: config.on_full,
        low_bytes: config.full_below_bytes,
        #[cfg(feature = "canary")]
        broken: flaw_from_environment(),
        ..CoreConfig::of(config.node.clone())
    };
    serve::serve(core, pool, taken, site, link, orders).await
}

/// In a new replicated cluster the servers start first, and the pool is created as soon as the stores have met.
async fn open_when_created(config: &NodeConfig, backend: Backend) -> Result<Pool<PoolStorage>, PoolError> {
    const PAUSE: Duration = Duration::from_millis(200);
    const PAUSES: usize = 150;
    let pauses = if matches!(Location::of(&config.pool), Ok(Location::Replicated(_))) { PAUSES } else { 0 };
    for _ in 0..pauses {
        match open_any_pool(&config.pool, backend).await {
            Err(PoolError::NotAPool | PoolError::HalfMade) => tokio::time::sleep(PAUSE).await,
            opened => return opened,
        }
    }
    open_any_pool(&config.pool, backend).await
}

/// Lets the nemesis break a rule in a real server.
#[cfg(feature = "canary")]
fn flaw_from_environment() -> crate::core::canary::Broken {
    let flaw = |name| toml::Value::String(name).try_into().expect("CSNAP_FLAW names a flaw");
    std::env::var("CSNAP_FLAW").map(flaw).map(crate::core::canary::Broken::rule).unwrap_or_default()
}
