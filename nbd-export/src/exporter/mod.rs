//! The exporter: `csnap export`, a node's NBD server in front of its volumes and snapshots.
//!
//! - [`mod@volumes`]: what can be attached, by name, and who shares an attachment;
//! - [`volume`]: one attachment as an [`csnap_nbd::Export`];
//! - `tenancy`: one that is given away under its connections, for a rollback or in turn with other exporters;
//! - `reactors`: the threads that attachments run on;
//! - `bitmaps`: what changed in a snapshot since older ones; `name`, `lookup`: what a name asks for, and what it means now;
//! - `guests`, `bindings`: the I/O around [`crate::guests`], which decides which client gets and writes which disk;
//! - `vhost`: the same exports as vhost-user-blk devices;
//! - `visitor`: what somebody sees who came over a network;
//! - `agent`: what the node's agent is told; `control`: the socket for commands and successors;
//! - `stats`: counters; `throttle`: limits;
//! - `handover`, `inherit`: how a successor takes over without a disconnect.
//!
//! It is started by the agent and outlives it: NBD connections last over the end of any agent, server or lockd, and
//! requests wait meanwhile. It decides nothing about snapshots; that is the server's part.

mod agent;
mod bindings;
mod bitmaps;
mod control;
mod guests;
mod handover;
mod inherit;
mod lookup;
mod name;
mod reactors;
mod scratch;
mod stats;
mod tenancy;
mod throttle;
mod vhost;
mod visitor;
pub mod volume;
pub mod volumes;

use std::fs::File;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use csnap_client::{ClientConfig, Operator, ServerSource};
use csnap_control::node::{NodeConfig, SnapshotReads};
use csnap_nbd::shell::serve::Server;
use csnap_nbd::shell::{Guard, Listener, Stop};
use csnap_proto::InstanceId;
use csnap_storage::posix::Backend;
use csnap_transport::Tls;
use csnap_transport::os::draw;
use futures_util::future::LocalBoxFuture;
use tokio::net::UnixListener;
use tracing::{info, warn};

use self::guests::Guests;
use self::handover::{Offer, Sockets};
use self::stats::ExportId;
pub use self::vhost::serial_number;
use self::vhost::{DeviceSockets, Devices};
use self::visitor::Visitor;
use self::volumes::Volumes;
pub use csnap_proto::requests::Stall;

/// Threads of the main runtime, which has the handshakes, and the snapshots of a single-host pool.
const WORKERS: usize = 3;

/// A successor that has no server by then gives up, before it has disturbed any guest.
const SERVER_WITHIN: Duration = Duration::from_secs(10);

/// What an exporter needs to know of its host, besides the node's configuration.
#[derive(Clone, Debug, Default)]
pub struct LocalAccess {
    /// Other hosts use the pool too, so I/O goes past the page cache.
    pub is_pool_shared: bool,
    /// The group that the unix socket is given.
    pub unix_group: Option<u32>,
    /// If set, only these users, root and our own user may use loopback TCP without TLS.
    pub tcp_users: Option<Vec<u32>>,
    /// The directory that records which exports have a vhost-user socket. Without it, none has.
    pub vhost_records: Option<PathBuf>,
    /// The directory for the bindings of guests that can outlive a reboot of this host. By default they are lost with it.
    pub guest_records: Option<PathBuf>,
    /// The process kills itself when it is fenced, so that its agent replaces it.
    pub exits_when_fenced: bool,
}

/// The runtime that [`run`] is made for.
///
/// # Errors
/// When the kernel refuses threads or descriptors.
pub fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(WORKERS).enable_all().build()
}

async fn start(
    config: NodeConfig,
    local: LocalAccess,
    backend: Backend,
    shutdown: impl Future<Output = Stop>,
) -> anyhow::Result<()> {
    let lent = Listener::inherited().context("cannot use the sockets passed in LISTEN_FDS")?;
    let (tls, has_tcp) = match config.nbd_tls.as_ref().map(Tls::load).transpose() {
        Ok(tls) => (tls, true),
        Err(error) => {
            // Guests of this machine need none.
            tracing::error!("NBD over TCP is disabled: {error}");
            (None, false)
        }
    };
    // Others must not begin to serve beside us: only a socket of our own would keep them away.
    let lock = if lent.is_empty() { None } else { Some(lock(&config.nbd_unix.with_extension("lock"))?) };
    let listeners = listen(&config, lent, has_tcp)?;
    for listener in &listeners {
        if let (Listener::Unix(_, path), Some(group)) = (listener, local.unix_group) {
            csnap_transport::unix::open_to_group(path, group).with_context(|| {
                format!(
                    "cannot give {} to nbd_unix_group; run as root, or as a member of that group",
                    path.display()
                )
            })?;
        }
    }
    let control = csnap_transport::unix::bind(&control::path(&config.agent_sock));
    let control = control
        .inspect_err(|error| warn!("no control socket, so no metrics and no restart-exporter: {error}"))
        .ok();
    let volumes = Arc::new(volumes(&config, local.is_pool_shared, backend)?);
    let probed = Arc::clone(&volumes);
    tokio::spawn(async move { probed.punches().await });
    let mut running =
        Running::new(&config, local, tls, volumes, Sockets { listeners, control, lock, vhost: Vec::new() })?;
    running.accept();
    running.serve(config.agent_sock, shutdown).await;
    Ok(())
}

/// Serves until `shutdown`, then finishes the requests in flight and releases the volumes. It must run on [`runtime`]. It fails if a
/// socket is taken, or if it `takes_over` and cannot; the running exporter then serves on.
///
/// The future is boxed so that it is compiled here, with this crate's optimisation, and not in the crate that awaits it.
#[must_use]
pub fn run(
    config: NodeConfig,
    local: LocalAccess,
    backend: Backend,
    takes_over: bool,
    shutdown: LocalBoxFuture<'static, Stop>,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    if takes_over {
        Box::pin(take_over(config, local, backend, shutdown))
    } else {
        Box::pin(start(config, local, backend, shutdown))
    }
}

/// Takes the sockets, connections and volumes of the node's running exporter.
async fn take_over(
    config: NodeConfig,
    local: LocalAccess,
    backend: Backend,
    shutdown: impl Future<Output = Stop>,
) -> anyhow::Result<()> {
    let tls = config.nbd_tls.as_ref().map(Tls::load).transpose().map_err(anyhow::Error::msg)?;
    let volumes = Arc::new(volumes(&config, local.is_pool_shared, backend)?);
    agent::register(&config.agent_sock, volumes.client.instance).await.context("cannot reach the agent")?;
    let warm_up = async { tokio::join!(volumes.volumes(), volumes.punches()).0 };
    tokio::time::timeout(SERVER_WITHIN, warm_up)
        .await
        .ok()
        .context("no server is available; see csnap status")??;
    guests::Pool::read(&volumes.client).await?.features().require_baseline().map_err(anyhow::Error::msg)?;
    let (offer, sockets) = Offer::receive(&config.agent_sock).await?;
    let mut running = Running::new(&config, local, tls, volumes, sockets)?;
    offer.accept(&mut running).await?;
    running.serve(config.agent_sock, shutdown).await;
    Ok(())
}

/// An exporter that has its sockets.
struct Running {
    server: Server<Guests, Visitor<Guests>>,
    guests: Arc<Guests>,
    vhost: DeviceSockets,
    volumes: Arc<Volumes>,
    uris: Vec<String>,
    control: Option<UnixListener>,
    lock: Option<File>,
}

impl Running {
    fn new(
        config: &NodeConfig,
        local: LocalAccess,
        tls: Option<Tls>,
        volumes: Arc<Volumes>,
        sockets: Sockets,
    ) -> anyhow::Result<Self> {
        let Sockets { mut listeners, control, lock, vhost } = sockets;
        if tls.is_none() && !listeners.iter().all(Listener::is_local) {
            tracing::error!(
                "not serving a socket passed in LISTEN_FDS or by the last exporter: other hosts can reach it, and there is no [nbd_tls]"
            );
            listeners.retain(Listener::is_local);
        }
        let uri = |listener: &Listener| {
            listener.uri().map(|uri| if listener.is_local() { uri } else { uri.replacen("nbd:", "nbds:", 1) })
        };
        let uris = listeners.iter().map(uri).collect::<Result<Vec<_>, _>>()?;
        volumes.bindings.load(bindings::Files::new(&config.agent_sock, local.guest_records));
        let guests = Guests::new(Arc::clone(&volumes), local.exits_when_fenced);
        let (behind, access) = (Arc::clone(&guests), config.nbd_access.clone());
        let guard = tls.map(|tls| {
            Guard::new(tls, move |caller| Arc::new(Visitor::new(Arc::clone(&behind), caller, &access)))
        });
        let server = Server::new(listeners, Arc::clone(&guests), guard, local.tcp_users);
        let (devices, beside) =
            (Devices::new(Arc::clone(&guests)), (std::path::absolute(&config.nbd_unix)?, local.unix_group));
        let vhost = DeviceSockets::new(devices, beside, local.vhost_records, vhost);
        Ok(Self { server, guests, vhost, volumes, uris, control, lock })
    }

    fn accept(&mut self) {
        self.server.accept();
        self.vhost.accept();
    }

    /// Until `shutdown`, or until a successor has taken over.
    async fn serve(mut self, agent_sock: PathBuf, shutdown: impl Future<Output = Stop>) {
        info!(uris = ?self.uris, "listening");
        let told = tokio::spawn(agent::converse(
            agent_sock,
            self.volumes.client.instance,
            self.uris.clone(),
            Arc::clone(&self.volumes),
        ));
        let mut shutdown = pin!(shutdown);
        loop {
            let mut upkeep = self.guests.start_upkeep();
            let successor = tokio::select! {
                how = &mut shutdown => Err(how),
                successor = control::next_successor(self.control.as_ref(), &self.volumes, &mut self.vhost) => Ok(successor),
            };
            upkeep.shutdown().await;
            let successor = match successor {
                Ok(successor) => successor,
                Err(how) => {
                    tokio::join!(self.server.stop(how), self.vhost.stop());
                    break;
                }
            };
            match Box::pin(handover::give(successor, &mut self)).await {
                Ok(()) => break,
                Err(error) => warn!("serving on, because the handover failed: {error:#}"),
            }
        }
        // The disks of absent guests are released in the background.
        let released = async {
            while !self.volumes.exports().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_millis(500), released).await;
        told.abort();
    }
}

/// Held for as long as the process lives.
fn lock(path: &Path) -> anyhow::Result<File> {
    let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    file.try_lock().with_context(|| format!("another exporter is running and holds {}", path.display()))?;
    Ok(file)
}

/// Where the configuration says, but for what was `lent`: that stands in its place.
fn listen(config: &NodeConfig, lent: Vec<Listener>, has_tcp: bool) -> anyhow::Result<Vec<Listener>> {
    let is_tcp = |listener: &Listener| matches!(listener, Listener::Tcp(_));
    let (is_tcp_lent, is_unix_lent) = (lent.iter().any(is_tcp), !lent.iter().all(is_tcp));
    let mut listeners = lent;
    listeners.retain(|listener| has_tcp || !is_tcp(listener));
    if !is_unix_lent {
        let listener = Listener::unix(&config.nbd_unix)
            .with_context(|| format!("cannot listen on {}", config.nbd_unix.display()))?;
        listeners.push(listener);
    }
    if let Some(address) = config.nbd_tcp.filter(|_| has_tcp && !is_tcp_lent) {
        let listener = Listener::tcp(address).with_context(|| {
            format!("cannot listen on {address}; change nbd_tcp, or stop the process that uses the address")
        })?;
        listeners.push(listener);
    }
    Ok(listeners)
}

fn volumes(config: &NodeConfig, is_pool_shared: bool, backend: Backend) -> anyhow::Result<Volumes> {
    let instance = InstanceId(draw());
    let source = ServerSource::Agents(vec![config.agent_sock.clone()]);
    let operator = Operator::new(source.clone(), config.node.clone(), instance)?;
    let mut client = ClientConfig::new(source, config.pool.clone(), config.node.clone(), instance);
    client.shared = is_pool_shared;
    client.unique_cache_bytes = config.unique_cache_bytes.try_into()?;
    client.writeback_bytes = config.writeback_bytes;
    client.locks_reads = config.snapshot_reads == SnapshotReads::ThreeMessage;
    Ok(Volumes::new(client, operator, backend))
}
