//! The daemon: one thread that runs the core, its jobs and its connections.

mod config;
mod incoming;
mod latency;
mod lockd;
mod peers;
mod recover;

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, ensure};
use csnap_proto::Time;
use csnap_storage::Storage;
use csnap_storage::posix::{PosixFile, PosixOptions, PosixStorage};
use csnap_storage::replicated::SharedBoard;
use csnap_storage::replicated::board::Board;
use csnap_storage::replicated::protocol::{Answer, FILE_BYTES_MAX, Reply};
use csnap_transport::Tls;
use futures_util::StreamExt;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep_until};
use tracing::{error, info};

pub use self::config::{Quorum, StoreConfig};
use self::incoming::{Connection, Event};
use self::latency::Latency;
pub use self::lockd::LockdAddresses;
use self::peers::Peers;
pub use self::recover::Recovery;
use crate::core::{ConnId, Input, Output, Settings, Store, TICK, Ticker};
use crate::disk::{Disk, DiskError, Done, Job};
use crate::message::{Condition, Order, Response, Vitals};

/// After its disk has failed, a store tries it again this often.
const REOPEN_EVERY: Duration = Duration::from_secs(5);

/// Long enough that damage which only a running store finds does not make it spin.
const REOPEN_WITHDRAWN: Duration = Duration::from_millis(250);

/// A store that was killed keeps its lock until the kernel has finished its I/O.
const LOCK_WITHIN: Duration = Duration::from_secs(2);

/// A disk that failed for lack of space must have this much free again.
const REOPEN_FREE_BYTES: u64 = 64 << 20;

/// Events that wait for the core. Beyond them, connections are not read.
const EVENTS_MAX: usize = 1024;

type Opened = (Rc<Disk<PosixStorage>>, Store);
/// A reply with a permit, and the files that must precede it.
type Loan = (ConnId, Reply, Option<[PosixFile; 2]>);

/// Runs a store until `shutdown` ends. It fails if it cannot start; a disk that fails later does not end it.
///
/// The future is boxed so that it is compiled here, with this crate's optimisation, and not in the crate that awaits it.
#[must_use]
pub fn run(
    config: StoreConfig,
    lockds: LockdAddresses,
    shutdown: LocalBoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(run_until(config, lockds, shutdown))
}

async fn run_until(
    config: StoreConfig,
    lockds: LockdAddresses,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let tls = config.tls.as_ref().map(Tls::load).transpose().map_err(anyhow::Error::msg)?;
    if let Some(own) = tls.as_ref().map(|tls| tls.own().caller) {
        ensure!(
            own.role == csnap_proto::Role::Node && own.name == config.node,
            "[tls] must have the node certificate of {}",
            config.node
        );
    }
    let address = config.address();
    let listener = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
    let board = Rc::new(SharedBoard::new().context("cannot create shared memory")?);
    let serve = async {
        let until = Instant::now() + LOCK_WITHIN;
        let (disk, store) = loop {
            match open(&config, 0).await {
                Err(error) if error.downcast_ref() == Some(&DiskError::InUse) && Instant::now() < until => {
                    tokio::time::sleep(TICK).await;
                }
                opened => break opened?,
            }
        };
        info!("the store of {} listens on {address}, at entry {}", config.node, store.state().index);
        let (events, queue) = mpsc::channel(EVENTS_MAX);
        spawn_local(incoming::accept(listener, tls.clone(), Rc::clone(&board), events.clone()));
        let (to_lockd, requests) = watch::channel(None);
        spawn_local(lockd::carry(config.node.clone(), tls.clone(), lockds.clone(), requests, events.clone()));
        let (connections, jobs, peers) = (BTreeMap::new(), FuturesUnordered::new(), Peers::new(tls, events));
        let (board, lending) = (Arc::clone(&board.board), FuturesUnordered::new());
        disk.use_board(Arc::clone(&board));
        let daemon = Daemon {
            config,
            store,
            disk: Some(disk),
            jobs,
            connections,
            peers,
            announced: None,
            board,
            lending,
            lockds,
            to_lockd,
            latency: Latency::new(Instant::now()),
        };
        // As a task, it follows a connection's task at once. The runtime would first poll for I/O again.
        let (stop, stopped) = oneshot::channel::<()>();
        let mut serving = spawn_local(daemon.serve(queue, stopped.map(drop)));
        tokio::select! {
            ended = &mut serving => return Ok(ended?),
            () = shutdown => drop(stop),
        }
        Ok(serving.await?)
    };
    LocalSet::new().run_until(Box::pin(serve)).await
}

async fn open(config: &StoreConfig, free_bytes_min: u64) -> anyhow::Result<Opened> {
    let opened = async {
        match std::fs::DirBuilder::new().mode(0o700).create(&config.dir) {
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
                return Err(error).context("cannot create it");
            }
            _ => {}
        }
        let storage = PosixStorage::open(&config.dir, PosixOptions::default())?;
        let (disk, recovered) = Disk::open(
            storage.clone(),
            &config.node,
            getrandom::u64()?.max(1),
            crate::shell::config::sizes(config),
        )
        .await?;
        ensure!(
            recovered.free_bytes >= free_bytes_min,
            "the disk is full; the replica returns once {} MiB are free",
            free_bytes_min >> 20
        );
        // A disk that is too full for the tests has passed them before.
        if storage.probe().await.is_ok() {
            let file = storage
                .open(&format!("{}/lock", crate::state::PRIVATE), csnap_storage::Access::ReadWrite)
                .await?;
            let holds_large_files = storage.set_len(&file, FILE_BYTES_MAX).await.is_ok();
            storage.set_len(&file, 0).await?;
            ensure!(
                storage.capabilities().punch && holds_large_files,
                "a replica needs hole punching and files of 16 TiB; use ext4 or XFS"
            );
        }
        let settings = Settings {
            node: config.node.clone(),
            address: config.address(),
            replicas: config.replicas.clone(),
            quorum: config.quorum(),
            has_witness: !config.lockd.is_empty(),
            sizes: crate::shell::config::sizes(config),
            pid: std::process::id(),
            dir: config.dir.display().to_string(),
            seed: getrandom::u64()?,
        };
        let mut store = Store::new(settings, recovered);
        tell_space(&disk, &mut store);
        Ok((Rc::new(disk), store))
    };
    Box::pin(opened).await.with_context(|| config.dir.display().to_string())
}

/// These figures change only while the disk opens or does a job.
fn tell_space(disk: &Disk<PosixStorage>, store: &mut Store) {
    store.set_overfilled(disk.is_overfilled());
    store.set_used_bytes(disk.used_bytes());
}

struct Daemon {
    config: StoreConfig,
    store: Store,
    /// `None` after it has failed.
    disk: Option<Rc<Disk<PosixStorage>>>,
    jobs: FuturesUnordered<LocalBoxFuture<'static, Done>>,
    connections: BTreeMap<ConnId, Connection>,
    peers: Peers,
    /// What the clients were last told of the pool and its members.
    announced: Option<Reply>,
    board: Arc<Board>,
    /// The replies with permits, while their files are being opened.
    lending: FuturesUnordered<LocalBoxFuture<'static, Loan>>,
    lockds: LockdAddresses,
    to_lockd: watch::Sender<lockd::Request>,
    latency: Latency,
}

impl Daemon {
    async fn serve(mut self, mut queue: mpsc::Receiver<Event>, shutdown: impl Future<Output = ()>) {
        let (start, mut ticker) = (Instant::now(), Ticker::new(Time(0)));
        let mut timer = std::pin::pin!(sleep_until(start));
        let (mut shutdown, mut events) = (std::pin::pin!(shutdown.fuse()), Vec::new());
        let mut reopening: Option<LocalBoxFuture<'static, Opened>> = None;
        loop {
            // The jobs of the old disk must end first.
            if self.disk.is_none() && self.jobs.is_empty() {
                // The disk of a replica that has withdrawn works.
                let wait = if *self.store.condition() == Condition::Complete {
                    REOPEN_EVERY
                } else {
                    REOPEN_WITHDRAWN
                };
                reopening.get_or_insert_with(|| reopen(self.config.clone(), wait).boxed_local());
            }
            tokio::select! {
                () = &mut shutdown => self.store.take_in(Input::Stop),
                () = &mut timer => {}
                Some(done) = self.jobs.next() => self.on_done(done),
                Some((conn, reply, files)) = self.lending.next() => {
                    self.connections.entry(conn).and_modify(|connection| connection.lend(reply, files));
                }
                _ = queue.recv_many(&mut events, EVENTS_MAX) => {}
                Some((disk, store)) = async { Some(reopening.as_mut()?.await) } => {
                    info!("the replica is open again");
                    disk.use_board(Arc::clone(&self.board));
                    (self.disk, self.store, reopening) = (Some(disk), store, None);
                    self.connections.clear();
                }
            }
            (0..ticker.take_due(Time(0).after(start.elapsed()))).for_each(|_| self.tick());
            // Everything that is ready goes into one batch.
            while let Some(Some(done)) = self.jobs.next().now_or_never() {
                self.on_done(done);
            }
            events.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            events.drain(..).for_each(|event| self.take_in(event));
            if !self.settle() {
                return;
            }
            ticker.sleep_for(self.store.ticks_to_sleep());
            let deadline = start + ticker.deadline().since(Time(0));
            if deadline != timer.deadline() {
                timer.as_mut().reset(deadline);
            }
            // The connections are tasks of this thread.
            tokio::task::coop::consume_budget().await;
        }
    }

    fn tick(&mut self) {
        self.announce_members();
        self.store.set_witness(!self.lockds.borrow().is_empty());
        self.store.set_time(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        self.store.take_in(Input::Tick);
    }

    fn on_done(&mut self, done: Done) {
        if matches!(done, Done::Appended) {
            self.latency.end(Instant::now());
        }
        if let Some(disk) = &self.disk {
            tell_space(disk, &mut self.store);
        }
        self.store.take_in(Input::Done(done));
    }

    fn take_in(&mut self, event: Event) {
        match event {
            Event::Opened(conn, connection) => drop(self.connections.insert(conn, connection)),
            Event::Input(Input::Closed { conn }, _) => {
                self.connections.remove(&conn);
                self.store.take_in(Input::Closed { conn });
            }
            Event::Input(Input::Client { conn, session }, _) => {
                // A replica without a copy does not know its pool yet, and could lead by the time that the client asks.
                let Some(pool) = self.pool() else {
                    return drop(self.connections.remove(&conn));
                };
                self.connections.entry(conn).and_modify(|connection| connection.tell_pool(&pool));
                self.store.take_in(Input::Client { conn, session });
            }
            Event::Input(Input::Order { conn, order: Order::DataBytes }, _)
                if let Some(disk) = &self.disk =>
            {
                let response = Response::DataBytes(disk.data_bytes());
                self.connections.entry(conn).and_modify(|connection| connection.push(None, &response));
            }
            Event::Input(Input::Order { conn, order: Order::Vitals }, _) => {
                let vitals =
                    Vitals { tiebreak: self.store.tiebreak(), disk: self.latency.read(Instant::now()) };
                self.connections.entry(conn).and_modify(|it| it.push(None, &Response::Vitals(vitals)));
            }
            Event::Input(Input::Peer(envelope), _) => {
                self.peers.on_message(&envelope);
                self.store.take_in(Input::Peer(envelope));
            }
            Event::Input(input, memory) => {
                if let Input::Request { conn, request } = &input
                    && let Some(connection) = self.connections.get_mut(conn)
                {
                    connection.hold(request.id, memory);
                }
                self.store.take_in(input);
            }
        }
    }

    fn pool(&self) -> Option<Reply> {
        let state = self.store.state();
        Some(Reply::Pool(state.pool()?, state.members.0.values().map(|member| member.address).collect()))
    }

    fn announce_members(&mut self) {
        let pool = self.pool();
        if let Some(pool) = pool.as_ref().filter(|pool| Some(*pool) != self.announced.as_ref()) {
            self.connections.values_mut().for_each(|connection| connection.tell_pool(pool));
        }
        self.announced = pool;
    }

    /// Returns whether the store goes on.
    fn settle(&mut self) -> bool {
        for output in self.store.settle() {
            match output {
                Output::Reply {
                    conn,
                    reply: ref reply @ Reply::OutcomeAt(_, Ok(Answer::Permit(ref permit)), _),
                } => {
                    let Some(disk) = self.disk.clone() else { continue };
                    let (file, reply) = (permit.file, reply.clone());
                    self.lending
                        .push(async move { (conn, reply, disk.open_to_lend(file).await) }.boxed_local());
                }
                Output::Reply { conn, reply } => {
                    let id = if let Reply::Outcome(id, _) | Reply::OutcomeAt(id, ..) = reply {
                        Some(id)
                    } else {
                        None
                    };
                    self.connections.entry(conn).and_modify(|connection| connection.push(id, &reply));
                    // It closes once the redirect is sent.
                    if matches!(reply, Reply::Redirect(_)) {
                        self.connections
                            .remove(&conn)
                            .into_iter()
                            .for_each(|mut connection| connection.flush());
                    }
                }
                Output::Respond { conn, response } => {
                    _ = self.connections.entry(conn).and_modify(|connection| connection.push(None, &response))
                }
                Output::Send { to, envelope } => self.peers.push(to, envelope),
                Output::Lockd { id, op } => drop(self.to_lockd.send_replace(Some((id, op)))),
                Output::Start(job) => {
                    let Some(disk) = self.disk.clone() else { continue };
                    if matches!(job, Job::Append { .. }) {
                        self.latency.begin(Instant::now());
                    }
                    let cached = self.store.file_to_evict(&job);
                    let perform = async move {
                        if let Some(file) = cached {
                            disk.evict(file).await;
                        }
                        disk.perform(job).await
                    };
                    self.jobs.push(perform.boxed_local());
                }
                Output::Revoke => self.board.revoke_all(),
                Output::Note(text) => info!("{text}"),
                Output::Failed(why) => {
                    error!("this replica leaves the quorum, and opens its directory again: {why}");
                    self.disk = None;
                    self.latency.abandon();
                }
                Output::Stopped => return false,
                #[cfg(feature = "canary")]
                Output::Agreed { .. } => {}
            }
        }
        self.board.set_applied(self.store.applied());
        // Followers hear that a write is agreed no later than its client does.
        self.peers.flush();
        self.connections.values_mut().for_each(Connection::flush);
        true
    }
}

async fn reopen(config: StoreConfig, mut wait: Duration) -> Opened {
    let mut said = String::new();
    loop {
        tokio::time::sleep(std::mem::replace(&mut wait, REOPEN_EVERY)).await;
        match open(&config, REOPEN_FREE_BYTES).await.map_err(|error| format!("{error:#}")) {
            Ok(opened) => return opened,
            Err(why) if why != said => {
                error!("{why}");
                said = why;
            }
            Err(_) => {}
        }
    }
}
