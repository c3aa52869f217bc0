//! The serving loop: select one event, step, carry out the outputs in order.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use csnap_control::node::NodeConfig;
use csnap_proto::limits::CONNECTIONS_MAX;
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::{Descriptors, Name, Term, Time};
use csnap_storage::{Fate, Storage};
use csnap_transport::handshake::Credentials;
use futures_util::future::LocalBoxFuture;
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_local;
use tokio::time::{Duration, sleep};

use super::answers::Answers;
use super::breath::{BREATH_EVERY, Breath};
use super::cataloguer::Cataloguer;
use super::closings::Closings;
use super::connection::Connection;
use super::link::{Link, Order};
use super::upkeep::{
    PIECE_PAUSE, announce, collect_garbage, first_checkpoint_after, keep_segments, rest, write_checkpoint,
};
use super::{FenceAgent, access, now, power, wall};
use crate::copy::FILES_KEPT_OPEN_MAX;
use crate::core::{CloseReason, Config, ConnId, Exit, Input, Output, ServerCore, Task, TaskDone};
use crate::replay::StateReplay;
use crate::term::{Fatal, Pool, TakenOver};
use crate::work::{Done, Workbench};

/// Events of one turn: enough to gather a batch from every connection, few enough to answer in between.
const EVENTS_PER_TURN_MAX: usize = 256;

/// Events of connections that may wait for the loop.
const EVENTS_QUEUED_MAX: usize = 1024;

/// How often older terms' servers are looked for: space of theirs is held meanwhile.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Attempts at the lock on our own gate, 10 ms apart.
const LIFE_ATTEMPTS: u32 = 50;

/// Where a server runs, and whom it lets in.
pub(super) struct Site {
    pub(super) listener: TcpListener,
    pub(super) credentials: Credentials,
    /// The pool's path on this node.
    pub(super) path: String,
    pub(super) node: Rc<NodeConfig>,
}

/// Serves until deposed or drained.
pub(super) async fn serve<S: Storage>(
    config: Config,
    pool: Pool<S>,
    taken: TakenOver<S, StateReplay>,
    site: Site,
    link: Link,
    mut orders: mpsc::UnboundedReceiver<Order>,
) -> anyhow::Result<()> {
    let (journal, state) = (taken.journal, taken.replay.into_state());
    let term = journal.term();
    journal.look_for_pile().await?;
    let mut core = ServerCore::new(term, config, state, now(), wall());
    core.enable_merging();
    core.enable_sweeps();
    core.set_fence_agents(site.node.fence.keys().cloned().collect());
    let descriptors = Descriptors::new(getrlimit(Resource::Nofile).current);
    let kept_open = descriptors.kept_open(FILES_KEPT_OPEN_MAX);
    let pause = Rc::new(|| Box::pin(sleep(PIECE_PAUSE)) as LocalBoxFuture<'static, ()>);
    let bench =
        Workbench::new(&pool, journal.clone()).keeping_open(kept_open).pausing(pause, rest).at(&site.path);
    let connections_max = descriptors.connections(CONNECTIONS_MAX);
    let mut server = Server::new(core, &pool, bench, &site, connections_max, link.answers.clone());
    spawn_local(server.cataloguer.clone().run());
    // Only in a directory can an operator delete it.
    let has_ballast = csnap_storage::pool::is_directory(site.path.as_ref());
    let mut keeper =
        spawn_local(keep_segments(pool.storage.clone(), journal, link.answers.clone(), has_ballast));
    spawn_local(announce(pool.storage.clone(), server.has_news.clone()));
    spawn_local(collect_garbage(pool.storage.clone()));
    let _life = show_life(&server.bench).await?;
    link.tell(ToAgent::ServerServing { term });
    tracing::info!(%term, "serving");
    server.turn(Input::Tick).await?;
    let breath = Breath::new();
    loop {
        breath.take().await;
        let deadline = Duration::from_micros(server.core.borrow().next_deadline().0.saturating_sub(now().0));
        let input = tokio::select! {
            biased;
            order = orders.recv() => match order {
                Some(Order::Drain) => Input::Drain,
                Some(Order::Serve(_)) => continue,
                None => anyhow::bail!("lost the connection to the agent"),
            },
            Some(done) = server.done_in.recv() => server.digest(done?),
            Some(input) = server.events_in.recv() => input,
            accepted = site.listener.accept() => match accepted {
                Ok((stream, peer)) => match server.admit(stream, peer) {
                    Some(input) => input,
                    None => continue,
                },
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(Duration::from_millis(10)).await;
                    continue;
                }
            },
            kept = &mut keeper => {
                kept??;
                continue;
            }
            () = sleep(deadline) => Input::Tick,
        };
        if let Some(exit) = server.turn(input).await? {
            let damage = server.core.borrow().state().damage();
            if let Some(damage) = damage.filter(|_| exit == Exit::Damaged)
                && server.bench.journal().gate_open().await?
            {
                return Err(damage.into());
            }
            // A successor deletes what it needs no more: to whoever was deposed it looks damaged.
            tracing::info!(%term, ?exit, "ending");
            if exit == Exit::Drained {
                server.cataloguer.finish().await;
                link.tell(ToAgent::ServerDrained);
                tokio::task::yield_now().await;
            }
            return Ok(());
        }
    }
}

struct Server<S: Storage> {
    /// The cataloguer reads it too. Nobody holds it across an await.
    core: Rc<RefCell<ServerCore>>,
    cataloguer: Rc<Cataloguer<S>>,
    bench: Workbench<S>,
    credentials: Credentials,
    node: Rc<NodeConfig>,
    /// The journal has grown since standbys were last told.
    has_news: Rc<Notify>,
    /// What commits wait for.
    answers: Rc<RefCell<Answers>>,
    connections: BTreeMap<ConnId, Connection>,
    /// Sockets at once; as many as leave the files of the pool theirs.
    connections_max: usize,
    /// One clone for each socket that is open, whether its connection counts or not.
    open: Rc<()>,
    closings: Rc<Closings>,
    last_conn: u64,
    next_look: Time,
    /// When a checkpoint is due although the journal is short: the first one, which makes the files of earlier terms
    /// superfluous, and the one after one that found no space.
    checkpoint_due: Rc<Cell<Option<Time>>>,
    events: mpsc::Sender<Input>,
    events_in: mpsc::Receiver<Input>,
    done: mpsc::UnboundedSender<Result<Done, Fatal>>,
    done_in: mpsc::UnboundedReceiver<Result<Done, Fatal>>,
    /// A checkpoint is asked for or being written: one at a time.
    checkpointing: Rc<Cell<bool>>,
}

impl<S: Storage> Server<S> {
    fn new(
        core: ServerCore,
        pool: &Pool<S>,
        bench: Workbench<S>,
        site: &Site,
        connections_max: usize,
        answers: Rc<RefCell<Answers>>,
    ) -> Self {
        let (events, events_in) = mpsc::channel(EVENTS_QUEUED_MAX);
        let (done, done_in) = mpsc::unbounded_channel();
        let connections = BTreeMap::new();
        let first_after = first_checkpoint_after(bench.journal());
        let core = Rc::new(RefCell::new(core));
        Self {
            cataloguer: Rc::new(Cataloguer::new(
                pool.storage.clone(),
                &bench,
                core.clone(),
                site.path.clone(),
            )),
            core,
            bench,
            credentials: site.credentials.clone(),
            node: site.node.clone(),
            has_news: Rc::default(),
            answers,
            connections,
            connections_max,
            open: Rc::default(),
            closings: Rc::default(),
            last_conn: 0,
            next_look: Time(0),
            checkpoint_due: Rc::new(Cell::new(Some(now().after(first_after)))),
            events,
            events_in,
            done,
            done_in,
            checkpointing: Rc::default(),
        }
    }

    fn admit(&mut self, stream: TcpStream, peer: SocketAddr) -> Option<Input> {
        let open = Rc::strong_count(&self.open) - 1;
        if open >= self.connections_max {
            self.closings.note(now(), peer, CloseReason::TooMany);
            return None;
        }
        self.last_conn += 1;
        let conn = ConnId(self.last_conn);
        let (events, closings) = (self.events.clone(), self.closings.clone());
        match Connection::start(
            conn,
            stream,
            peer,
            self.credentials.clone(),
            events,
            closings,
            self.open.clone(),
        ) {
            Ok(connection) => {
                self.connections.insert(conn, connection);
                Some(Input::Accepted { conn })
            }
            Err(error) => {
                tracing::warn!(%error, "cannot set up a connection");
                None
            }
        }
    }

    /// Takes `first` and what else is at hand, for a moment at most, then lets the core start what gathered.
    async fn turn(&mut self, first: Input) -> anyhow::Result<Option<Exit>> {
        let mut out = Vec::new();
        let until = now().after(BREATH_EVERY);
        self.core.borrow_mut().set_capabilities(self.bench.capabilities());
        self.take_in(first, &mut out);
        for _ in (0..EVENTS_PER_TURN_MAX).take_while(|_| now() < until) {
            let next = match self.done_in.try_recv() {
                Ok(done) => Some(self.digest(done?)),
                Err(_) => self.events_in.try_recv().ok(),
            };
            let Some(input) = next else { break };
            self.take_in(input, &mut out);
        }
        self.wish_for_checkpoint(&mut out);
        self.look_for_the_dead();
        self.closings.sum_up(now());
        self.core.borrow_mut().end_turn(&mut out);
        self.start_merge();
        self.cataloguer.notice_changes();
        Ok(self.perform(out))
    }

    fn start_merge(&self) {
        let Some(job) = self.core.borrow_mut().take_merge() else { return };
        let (bench, core, done) = (self.bench.clone(), self.core.clone(), self.done.clone());
        spawn_local(async move {
            let copied =
                bench.merge(job).await.inspect_err(|failure| tracing::warn!("{failure}; will try again"));
            core.borrow_mut().on_merge_copied(now(), copied);
            let _ = done.send(Ok(Done { input: Input::Tick, checkpoint: None }));
        });
    }

    fn take_in(&mut self, input: Input, out: &mut Vec<Output>) {
        match &input {
            Input::Closed { conn } => drop(self.connections.remove(conn)),
            Input::Frame { conn, frame }
                if self.connections.get(conn).is_some_and(|it| it.drops(&frame.message)) =>
            {
                return;
            }
            _ => {}
        }
        self.core.borrow_mut().step(now(), wall(), input, out);
    }

    /// Starts the checkpoint that an append carried; its input is the core's.
    fn digest(&mut self, done: Done) -> Input {
        warn_of(&done.input, &self.core.borrow());
        if matches!(done.input, Input::Appended { .. }) {
            self.has_news.notify_one();
        }
        if let Some((position, state)) = done.checkpoint {
            let (bench, done) = (self.bench.clone(), self.done.clone());
            let (over, due) = (self.checkpointing.clone(), self.checkpoint_due.clone());
            spawn_local(write_checkpoint(bench, position, state, over, due, done));
        }
        done.input
    }

    fn wish_for_checkpoint(&mut self, out: &mut Vec<Output>) {
        let first = self.checkpoint_due.get().is_some_and(|at| at <= now());
        let wanted =
            || self.bench.journal().wants_checkpoint() || self.core.borrow().state().wants_checkpoint();
        if !self.checkpointing.get() && (first || wanted()) {
            self.checkpoint_due.set(None);
            self.checkpointing.set(true);
            self.core.borrow_mut().step(now(), wall(), Input::CheckpointDue, out);
        }
    }

    /// Asks after older terms' servers, now and then, until all are known dead.
    fn look_for_the_dead(&mut self) {
        let terms: Vec<Term> = self.core.borrow().state().older_terms().collect();
        if terms.is_empty() || now() < self.next_look {
            return;
        }
        self.next_look = now().after(LOOK_EVERY);
        let (bench, events) = (self.bench.clone(), self.events.clone());
        spawn_local(async move {
            match bench.find_dead(terms).await {
                Ok(terms) if !terms.is_empty() => drop(events.send(Input::TermsDead { terms }).await),
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot check whether the servers of older terms have exited")
                }
            }
        });
    }

    /// Closes the connection of a peer that does not read what it asked for. Its session stays.
    fn cut_off(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.remove(&conn) else { return };
        self.closings.note(now(), connection.peer(), CloseReason::Unread);
        connection.cut();
        let events = self.events.clone();
        spawn_local(async move { drop(events.send(Input::Closed { conn }).await) });
    }

    /// Carries outputs out, in order. Those that take time report by themselves.
    fn perform(&mut self, out: Vec<Output>) -> Option<Exit> {
        for output in out {
            match output {
                Output::Send { conn, frame } => {
                    if self.connections.get(&conn).is_some_and(|connection| !connection.send(&frame)) {
                        self.cut_off(conn);
                    }
                }
                Output::Close { conn, reason } => {
                    if let Some(connection) = self.connections.remove(&conn)
                        && let Some(reason) = reason
                    {
                        self.closings.note(now(), connection.peer(), reason);
                    }
                }
                Output::Dropped { snapshot, priority } => {
                    tracing::warn!(%snapshot, priority, "the pool is full: deleted a snapshot to free space");
                }
                Output::Space { free_bytes, is_low: true } => {
                    tracing::warn!(free_bytes, "the pool is low on space; enlarge it, or delete snapshots");
                }
                Output::Space { free_bytes, .. } => tracing::info!(free_bytes, "the pool has space again"),
                Output::Exit { reason } => return Some(reason),
                output => {
                    let (bench, done) = (self.bench.clone(), self.done.clone());
                    let commits = matches!(output, Output::Append { .. } | Output::ReadGate { .. });
                    let answers = self.answers.clone();
                    if commits {
                        answers.borrow_mut().begin(now());
                    }
                    let (cataloguer, config) = (self.cataloguer.clone(), self.node.clone());
                    let marker =
                        matches!(output, Output::Append { .. }).then(|| cataloguer.marker_due()).flatten();
                    spawn_local(async move {
                        if let Some(generation) = marker {
                            cataloguer.mark(generation).await;
                        }
                        let result = carry_out(&bench, output, &config).await.transpose();
                        if commits {
                            answers.borrow_mut().end(now());
                        }

                        if let Some(result) = result {
                            let _ = done.send(result);
                        }
                    });
                }
            }
        }
        None
    }
}

/// Has the workbench carry an output out, unless it is no matter of storage, or would adopt an origin that is not allowed.
async fn carry_out<S: Storage>(
    bench: &Workbench<S>,
    output: Output,
    config: &NodeConfig,
) -> Result<Option<Done>, Fatal> {
    let Output::Start { task, what } = &output else { return bench.carry_out(output).await };
    let done = match what {
        Task::Adopt(adopt) => access::check_origin(adopt.path.clone(), config.origin_dirs.clone())
            .await
            .err()
            .map(TaskDone::Failed),
        Task::PowerOff { node } => Some(power_off(bench, node, config).await?),
        // A deposed server takes the clients that have moved to its successor for lost.
        Task::Fence { fate: Fate::Lost, .. } if !bench.journal().gate_open().await? => {
            Some(TaskDone::Failed(Refusal::new(RefusalKind::Busy, "another server has taken over")))
        }
        Task::Fence { runs, fate: Fate::Lost, .. } => {
            tracing::warn!(
                processes = runs.len(),
                "fencing the processes of a lost node, or earlier servers"
            );
            None
        }
        _ => None,
    };
    match done {
        Some(done) => Ok(Some(Done { input: Input::TaskEnded { task: *task, done }, checkpoint: None })),
        None => bench.carry_out(output).await,
    }
}

/// Of two halves of a partition, only the server of the one with the quorum gets as far as the fence agent.
async fn power_off<S: Storage>(
    bench: &Workbench<S>,
    node: &Name,
    config: &NodeConfig,
) -> Result<TaskDone, Fatal> {
    let result = match power::confirm_quorum(&config.agent_sock).await {
        Ok(()) if bench.journal().gate_open().await? => {
            tracing::warn!(%node, "powering a lost node off");
            FenceAgent::of(&config.fence[node]).power_off().await
        }
        Ok(()) => Err(anyhow::anyhow!("another server has taken over")),
        Err(error) => Err(error),
    };
    let failure =
        result.inspect_err(|error| tracing::error!(%node, "cannot fence a lost node: {error:#}")).err();
    Ok(failure.map_or(TaskDone::Done, |error| {
        TaskDone::Failed(Refusal::new(RefusalKind::Busy, format!("{error:#}")))
    }))
}

/// Tells people of background work that failed, which nobody waits for.
fn warn_of(input: &Input, core: &ServerCore) {
    match input {
        Input::Summed { layer, failed: Some(reason) } if core.needs_checksums(*layer) => {
            tracing::warn!(
                layer = layer.path(),
                reason,
                "cannot compute the checksums of a layer; reads from it are not verified yet"
            );
        }
        Input::NotPunched { reason, .. } | Input::HeadNotRemoved { reason, .. } => {
            tracing::warn!(reason, "cannot free space; will try again");
        }
        Input::Moved { failed: Some(reason) } => tracing::warn!(reason, "cannot compact an arena"),
        _ => {}
    }
}

/// Takes the lock that says that we live, before anything is recorded under our term. Whoever looked whether we are dead
/// holds it for a moment.
async fn show_life<S: Storage>(bench: &Workbench<S>) -> anyhow::Result<S::File> {
    for _ in 0..LIFE_ATTEMPTS {
        if let Some(file) = bench.show_life().await? {
            return Ok(file);
        }
        sleep(Duration::from_millis(10)).await;
    }
    anyhow::bail!(
        "another process holds the lock of this server's term; do not run csnap check on a pool that is in \
         use"
    )
}
