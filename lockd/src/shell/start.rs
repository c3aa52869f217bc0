//! How the daemon begins: it opens its log, then its sockets, and says where they are.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::rc::Rc;
use std::time::SystemTime;

use anyhow::Context;
use csnap_proto::Descriptors;
use csnap_storage::posix::{PosixOptions, PosixStorage};
use csnap_transport::os::{draw, now};
use csnap_transport::whole;
use csnap_transport::{Stream, Tls, unix};
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::calls::Calls;
use super::config::LockdConfig;
use super::connection::Sockets;
use super::door::{Door, Listener};
use super::hello::{Hello, founders_checksum};
use super::introduction::Introduction;
use super::lateness::Lateness;
use super::peers::{Peers, Seats};
use super::{Daemon, EVENTS_MAX, Event, greeting};
use crate::canary::Broken;
use crate::core::LOCKD_CONNECTIONS_MAX;
use crate::replica::{Base, ClusterId, Forming, Heard, ReplicaConfig, ReplicaLog, Timing};
use crate::replicated::Replicated;
use crate::store::{self, LOG_BYTES, StoreOptions};

/// File that says where the daemon listens, a line an address.
pub(super) const ADDRESS_FILE: &str = "address";

const _: () = assert!(LOG_BYTES >= store::LOG_BYTES_MIN);

impl Daemon {
    pub(super) async fn start(config: &LockdConfig) -> anyhow::Result<Self> {
        let mut daemon = Self::open(config).await?;
        if config.peers.is_empty() {
            daemon.elect().await?;
        }
        let listeners = listen(config)?;
        let listens: Vec<_> = listeners.iter().map(TcpListener::local_addr).collect::<Result<_, _>>()?;
        daemon.introduce(&listens);
        if !config.peers.is_empty() {
            daemon.meet_peers()?;
        }
        let mut addresses = String::new();
        for (listener, address) in listeners.into_iter().zip(listens) {
            info!(
                "lockd of {} listens on {address}, term {}",
                config.node,
                daemon.core.lockd().table().term()
            );
            addresses += &format!("{address}\n");
            daemon.let_in(Listener::Tcp(listener));
        }
        if let Some(path) = &config.listen_unix {
            let listener = unix::listen(path).with_context(|| {
                format!(
                    "cannot listen on {}; change `listen_unix`, or stop the process that uses the socket",
                    path.display()
                )
            })?;
            daemon.let_in(Listener::Unix(listener));
        }
        publish(&config.dir, &addresses)?;
        Ok(daemon)
    }

    /// Clients come in here, from now on.
    fn let_in(&self, listener: Listener) {
        let (own, events) = (Rc::clone(&self.own), self.events.clone());
        let greet = async move |stream: &mut Stream, _: &_| {
            greeting::greet_client(stream, own.hello.get().heard.cluster).await
        };
        let take_in = async move |guest, ()| {
            // The daemon ends when nobody receives.
            let _ = events.send(Event::Accepted(guest)).await;
        };
        tokio::task::spawn_local(self.door.clone().open(listener, greet, take_in));
    }

    async fn open(config: &LockdConfig) -> anyhow::Result<Self> {
        config.check_exposed().map_err(anyhow::Error::msg)?;
        let tls = config.tls.as_ref().map(Tls::load).transpose().map_err(anyhow::Error::msg)?;
        let dir = config.dir.display();
        if let Some(absolute) = std::path::absolute(&config.dir).ok().filter(|_| config.dir.is_relative()) {
            warn!(
                "dir = \"{dir}\" is relative to the working directory, and now means {}; make it absolute, or a start \
                 from elsewhere creates an empty lockd",
                absolute.display()
            );
        }
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&config.dir)
            .with_context(|| format!("cannot create {dir}"))?;
        let storage = PosixStorage::open(&config.dir, PosixOptions::default())
            .with_context(|| format!("cannot open {dir}"))?;
        let (fresh_id, seed, cluster) = (draw(), u64::from_le_bytes(draw()), draw());
        let options = StoreOptions { fresh_id, log_bytes: LOG_BYTES, broken: Broken::default() };
        let first = |id| match config.peers.is_empty() {
            true => Base::alone(ClusterId(cluster), id, String::new(), Replicated::first_state()),
            false => Base::empty(),
        };
        let (log, saved) =
            ReplicaLog::open(storage, options, first).await.with_context(|| format!("lockd in {dir}"))?;
        let timing = if config.fast_elections { Timing::FAST } else { Timing::DEFAULT };
        let replica_config = ReplicaConfig { timing, seed, broken: Broken::default() };
        let forming = config.peer_listen.filter(|_| saved.is_empty());
        let forming = forming.map(|own| (Forming::new(own, saved.id, &config.peers), saved.clone()));
        let heard = Heard { id: saved.id, cluster: saved.base.cluster };
        let core = Replicated::new(now(), replica_config, config.node.clone(), std::process::id(), saved)
            .with_context(|| format!("lockd in {dir}"))?
            .with_witness(config.witness);
        let hello = Hello { heard, founders: founders_checksum(&config.peers) };
        let presence = RefCell::new(core.presence().clone());
        let own = Rc::new(Introduction { hello: Cell::new(hello), presence });
        let (events, inbox) = mpsc::channel(EVENTS_MAX);
        let peers = Peers::new(Rc::clone(&own), tls.clone(), events.clone());
        let calls = Calls::new(tls.clone(), events.clone());
        let descriptors = Descriptors::new(getrlimit(Resource::Nofile).current);
        Ok(Self {
            config: config.clone(),
            replica_config,
            core,
            log: Some(log),
            waiting: Vec::new(),
            forming,
            own,
            door: Door::new(tls.clone()),
            tls,
            peers,
            announced: BTreeMap::new(),
            seats: Seats::default(),
            calls,
            lateness: Lateness::default(),
            connections: BTreeMap::new(),
            sockets: Sockets::default(),
            connections_max: descriptors.connections(2 * LOCKD_CONNECTIONS_MAX),
            last_connection: 0,
            events,
            inbox,
        })
    }
}

/// Binds every address. Port 0 means a free one, and the same as the last time if it still is: agents know it.
fn listen(config: &LockdConfig) -> anyhow::Result<Vec<TcpListener>> {
    let last = whole::text(config.dir.join(ADDRESS_FILE)).unwrap_or_default();
    let mut last: Vec<SocketAddr> = last.lines().filter_map(|line| line.parse().ok()).collect();
    let mut listeners = Vec::new();
    for address in &config.listen {
        let known = last.iter().position(|known| known.ip() == address.ip());
        let known = known.map(|at| last.remove(at)).filter(|_| address.port() == 0);
        let again = known.and_then(|known| csnap_transport::tcp::listen(known).ok());
        let listener = match again {
            Some(listener) => listener,
            None => csnap_transport::tcp::listen(*address).with_context(|| {
                format!(
                    "cannot listen on {address}; change `listen`, or stop the process that uses the address"
                )
            })?,
        };
        listeners.push(listener);
    }
    Ok(listeners)
}

/// Says where the daemon listens, whole or not at all, and by the file's time that it does.
/// A full disk must not keep lockd from starting: as a rule the addresses are those of before.
fn publish(dir: &Path, addresses: &str) -> anyhow::Result<()> {
    let path = dir.join(ADDRESS_FILE);
    let written = match csnap_transport::file::replace(&path, addresses) {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            if whole::text(&path).is_ok_and(|known| known == addresses) {
                touch(&path)
            } else {
                warn!("cannot write {}, continuing without it: {error}", path.display());
                Ok(())
            }
        }
        written => written,
    };
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// The content of the file is what would be written now.
#[expect(clippy::disallowed_methods, reason = "files are dated by the wall clock")]
fn touch(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.set_modified(SystemTime::now())
}
