//! The exporter: `csnap export`, a node's NBD server in front of its volumes and snapshots.
//!
//! - [`mod@volumes`]: what can be attached, by name, and who shares an attachment;
//! - [`volume`]: one attachment as an [`crate::Export`];
//! - `tenancy`: one that is given away under its connections, for a rollback or in turn with other exporters;
//! - `reactors`: the threads that attachments run on;
//! - `bitmaps`: what changed in a snapshot since older ones; `name`, `lookup`: what a name asks for, and what it means now;
//! - `single`: one volume for a child process;
//! - `visitor`: what somebody sees who came over a network;
//! - `agent`: what the node's agent is told.
//!
//! It is started by the agent and outlives it: NBD connections last over the end of any agent, server or lockd, and
//! requests wait meanwhile. It decides nothing about snapshots; that is the server's part.

mod agent;
mod bitmaps;
mod lookup;
mod name;
mod reactors;
mod scratch;
mod single;
mod tenancy;
mod visitor;
pub mod volume;
pub mod volumes;

use std::collections::BTreeMap;
use std::fs::File;
use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use csnap_client::{ClientConfig, INLINE_WRITES_MAX, Operator, ServerSource};
use csnap_proto::access::Grant;
use csnap_proto::{InstanceId, Name};
use csnap_storage::posix::Backend;
use csnap_transport::{Tls, TlsConfig};
use tracing::info;

pub use self::single::serve_volume;
use self::visitor::Visitor;
use self::volumes::Volumes;
use crate::shell::serve::serve_users;
use crate::shell::{Guard, Listener, Stop};

/// Threads of the main runtime: one more than writes into the page cache can hold up.
const WORKERS: usize = INLINE_WRITES_MAX + 1;

/// What an exporter is started with.
#[derive(Clone, Debug)]
pub struct ExportConfig {
    /// Its node, for people.
    pub node: Name,
    /// The pool's directory on this node.
    pub pool: PathBuf,
    /// Other hosts use the pool too: I/O goes past the page cache.
    pub pool_shared: bool,
    /// The agent's unix socket.
    pub agent_sock: PathBuf,
    /// Unix socket to listen on.
    pub nbd_unix: PathBuf,
    /// TCP address to listen on, if any; port 0 takes a free one.
    pub nbd_tcp: Option<SocketAddr>,
    /// With what TCP has TLS.
    pub nbd_tls: Option<TlsConfig>,
    /// Who may attach what over TLS, by the name in the certificate.
    pub nbd_access: BTreeMap<Name, Vec<Grant>>,
    /// Bound of the cache of known-unique chunks, bytes a volume.
    pub unique_cache_bytes: usize,
    /// See [`ClientConfig::writeback_bytes`].
    pub writeback_bytes: u64,
    /// See [`ClientConfig::locks_reads`].
    pub locks_reads: bool,
}

/// Which users of this host may connect.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LocalAccess {
    /// The group that the unix socket is given.
    pub unix_group: Option<u32>,
    /// If set, only these users, root and our own user may use loopback TCP without TLS.
    pub tcp_users: Option<Vec<u32>>,
}

/// The runtime that [`run`] is made for.
///
/// # Errors
/// When the kernel refuses threads or descriptors.
pub fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(WORKERS).enable_all().build()
}

/// Serves until `shutdown`; then finishes what clients were promised, gives the volumes back, and returns. To be run on
/// [`runtime`].
///
/// # Errors
/// When a socket cannot be had: another exporter runs, or the path or address is taken.
pub async fn run(config: ExportConfig, shutdown: impl Future<Output = Stop>) -> anyhow::Result<()> {
    run_with(config, LocalAccess::default(), Backend::Auto, shutdown).await
}

/// As [`run`], with limits on local users, and a choice of how I/O reaches the kernel.
///
/// # Errors
/// Those of [`run`], and a group that the socket cannot be given.
pub async fn run_with(
    config: ExportConfig,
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
    let _alone = if lent.is_empty() { None } else { Some(lock(&config.nbd_unix.with_extension("lock"))?) };
    let mut listeners = listen(&config, lent, has_tcp)?;
    if tls.is_none() && !listeners.iter().all(Listener::is_local) {
        tracing::error!(
            "not serving a socket passed in LISTEN_FDS: other hosts can reach it, and there is no [nbd_tls]"
        );
        listeners.retain(Listener::is_local);
    }
    for listener in &listeners {
        if let (Listener::Unix(_, path), Some(group)) = (listener, local.unix_group) {
            std::os::unix::fs::chown(path, None, Some(group)).with_context(|| {
                format!(
                    "cannot give {} to nbd_unix_group; run as root, or as a member of that group",
                    path.display()
                )
            })?;
        }
    }
    let uri = |listener: &Listener| {
        let is_secret = tls.is_some() && !listener.is_local();
        listener.uri().map(|uri| if is_secret { uri.replacen("nbd:", "nbds:", 1) } else { uri })
    };
    let uris = listeners.iter().map(uri).collect::<Result<Vec<_>, _>>()?;
    info!(?uris, "listening");

    let instance = draw_instance()?;
    let volumes = Arc::new(volumes(&config, instance, backend)?);
    let probed = Arc::clone(&volumes);
    tokio::spawn(async move { probed.punches().await });
    let (behind, access) = (Arc::clone(&volumes), config.nbd_access);
    let guard = tls.map(|tls| {
        Guard::new(tls, move |caller| Arc::new(Visitor::new(Arc::clone(&behind), caller, &access)))
    });
    let told = tokio::spawn(agent::converse(config.agent_sock, instance, uris, Arc::clone(&volumes)));
    serve_users(listeners, volumes, guard, local.tcp_users, shutdown).await;
    told.abort();
    Ok(())
}

/// Held for as long as the process lives.
fn lock(path: &Path) -> anyhow::Result<File> {
    let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    file.try_lock().with_context(|| format!("another exporter is running and holds {}", path.display()))?;
    Ok(file)
}

/// Where the configuration says, but for what was `lent`: that stands in its place.
fn listen(config: &ExportConfig, lent: Vec<Listener>, has_tcp: bool) -> anyhow::Result<Vec<Listener>> {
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

fn volumes(config: &ExportConfig, instance: InstanceId, backend: Backend) -> anyhow::Result<Volumes> {
    let source = ServerSource::Agents(vec![config.agent_sock.clone()]);
    let operator = Operator::new(source.clone(), config.node.clone(), instance)?;
    let mut client = ClientConfig::new(source, config.pool.clone(), config.node.clone(), instance);
    client.shared = config.pool_shared;
    client.unique_cache_bytes = config.unique_cache_bytes;
    client.writeback_bytes = config.writeback_bytes;
    client.locks_reads = config.locks_reads;
    Ok(Volumes::with_backend(client, operator, backend))
}

fn draw_instance() -> anyhow::Result<InstanceId> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| anyhow::anyhow!("cannot get random bytes: {error}"))?;
    Ok(InstanceId(bytes))
}
