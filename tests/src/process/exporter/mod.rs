//! An exporter process: attachments of volumes and snapshots, each a client core with its head and arenas on the simulated
//! disk, and the guests behind them, whose every request the model judges.
//!
//! - `link`: the agent, and connections to servers; `files`: heads and arenas; `head`: what a volume's holder does to its head;
//!   `judge`: what the model is told and asked; `owners`: the guests' handshakes.

mod files;
mod head;
mod judge;
mod link;
mod owners;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use csnap_client::core::{
    ClientCore, CoreConfig, Input, IoFailure, IoId, IoOp, Op, Output, Request, RequestError, RequestKey,
};
use csnap_client::files::{Caches, Files, Found, Job};
use csnap_proto::message::local::FromAgent;
use csnap_proto::message::volume::{Attach as Wanted, FromServer, Geometry};
use csnap_proto::{InstanceId, RequestId, RequestToken, Target, Term, Time};
use csnap_storage::Storage;
use csnap_storage::sim::executor;
use tokio::sync::watch;

use self::files::IoHost;
pub use self::head::HeadWork;
use crate::model::Stamp;
use crate::net::NetConn;
use crate::process::pool_link::SimPool;
use crate::sim::{Ask, Event, HostId, ProcId, Sim, agent_address, frames, node_name};
use crate::tasks::Tasks;

/// The connection that says who we are; attachments' questions have their own numbers above.
const HELLO: u64 = 0;

/// Timers.
const HELLO_AGAIN: u64 = 0;
const ASK_AGAIN: u64 = 1 << 32;
const LOCK_AGAIN: u64 = 1 << 33;

/// An agent that does not answer is asked again after this, microseconds.
const AGENT_PAUSE: u64 = 50_000;

/// What to attach.
#[derive(Clone, Debug)]
pub struct Attach {
    /// Number of the attachment, unique in the world.
    pub number: u64,
    /// Index of the volume in the model; of a copy, that of its source.
    pub volume: usize,
    /// Volume or snapshot, by its name.
    pub target: Target,
    /// Identity of the snapshot in the model.
    pub snapshot: Option<RequestToken>,
}

enum Ended {
    Opened { attachment: u64, result: Result<(), RequestError> },
    Io { attachment: u64, io: IoId, op: Box<IoOp>, host: IoHost, result: Result<Found, IoFailure> },
    Fast { attachment: u64, request: RequestKey, result: Result<(), IoFailure> },
    Head { attachment: u64, result: Result<(), IoFailure> },
}

/// A request of a guest under way.
struct Running {
    op: Op,
    offset: u64,
    len: u64,
    /// When, for the model, and in virtual time.
    asked: u64,
    since: u64,
    stamp: Stamp,
    buffer: Vec<u8>,
    /// Its I/O that changes the head is under way.
    writing: bool,
}

/// How an attachment is, for the world's guests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Not attached yet.
    Attaching,
    /// Takes requests.
    Open,
    /// Failed or refused: only a release makes sense.
    Failed,
    /// Gone.
    Released,
}

/// One attachment.
pub struct Attachment {
    what: Attach,
    core: ClientCore,
    /// For the world's guests.
    pub stage: Stage,
    /// Why it failed.
    pub error: Option<RequestError>,
    geometry: Option<Geometry>,
    files: Rc<Files<SimPool>>,
    /// Ticks while the head is being opened. Dropping it ends the attempts at the head's lock.
    lock_timer: Option<watch::Sender<()>>,
    started: Vec<(IoId, Job<SimPool>, IoHost)>,
    requests: BTreeMap<RequestKey, Running>,
    last_key: u64,
    fast: Option<bool>,
    fast_running: BTreeSet<RequestKey>,
    stop_fast: Option<IoId>,
    /// A server is needed; not this one.
    wanted: Option<Term>,
    /// The connection to the agent that asks for one.
    question: Option<NetConn>,
    asking: bool,
    /// The last request that succeeded.
    last_done: Option<(Op, u64, u64)>,
    /// What that one read.
    pub last_read: Vec<u8>,
    /// It writes a copy, which the model judges when it is whole.
    is_copy: bool,
    /// It is one of several writers.
    is_multi: bool,
    /// Since when the storage refuses its process. The model is told nothing more, so any later write that lands is foreign data.
    fenced_at: Option<u64>,
    /// Works on its head that were done.
    head_works: u64,
    /// A request failed, or such a work.
    has_failed: bool,
    conn: Option<NetConn>,
    term: Term,
    /// Requests that the present connection has not answered.
    unanswered: BTreeMap<RequestId, &'static str>,
    lost_grant: bool,
    lost_read: bool,
    advised: Option<(RequestToken, Term)>,
    released: Option<RequestKey>,
}

impl Attachment {
    /// Requests of guests under way.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.requests.len()
    }

    /// The volume in the model.
    #[must_use]
    pub fn volume(&self) -> usize {
        self.what.volume
    }

    /// The snapshot in the model, if it reads one.
    #[must_use]
    pub fn snapshot(&self) -> Option<RequestToken> {
        self.what.snapshot
    }

    /// Whether a request that changes these bytes would meet one that is under way.
    #[must_use]
    pub fn meets(&self, offset: u64, len: u64) -> bool {
        self.requests.values().any(|r| r.offset < offset + len && offset < r.offset + r.len)
    }

    /// Why requests wait.
    #[must_use]
    pub fn waiting(&self) -> Option<String> {
        self.core.waiting()
    }

    /// Messages by name.
    #[must_use]
    pub fn messages(&self) -> &BTreeMap<&'static str, u64> {
        self.core.messages()
    }

    /// The last request that succeeded: what, its offset and its length, bytes.
    #[must_use]
    pub fn last_done(&self) -> Option<(Op, u64, u64)> {
        self.last_done
    }

    /// How often its head was worked on.
    #[must_use]
    pub fn head_works(&self) -> u64 {
        self.head_works
    }

    /// Whether a request ever failed, or a work on its head.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Bytes of it, once attached.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.core.geometry().map_or(0, |geometry| geometry.size_bytes)
    }

    fn is_writer(&self) -> bool {
        self.what.snapshot.is_none()
    }
}

/// See the module.
pub struct ExporterProc {
    id: ProcId,
    host: HostId,
    instance: InstanceId,
    storage: SimPool,
    tasks: Tasks<Ended>,
    agent: Option<NetConn>,
    /// If the pool records owners.
    owners: Option<owners::Owners>,
    /// By number.
    pub attachments: BTreeMap<u64, Attachment>,
}

impl ExporterProc {
    pub(super) fn start(sim: &mut Sim, id: ProcId, host: HostId) -> Self {
        let (instance, storage) = (sim.draw_instance(), sim.pool(id, host));
        match sim.links.get_mut(&id) {
            Some(link) => link.register(instance.0),
            None => executor::run(storage.register(instance.0)).expect("it takes no time, and does not fail"),
        }
        Self {
            id,
            host,
            instance,
            storage,
            tasks: Tasks::new(id, sim.ready.clone()),
            agent: None,
            owners: sim.plan.has_owners.then(|| owners::Owners::start(sim, id, host, instance)),
            attachments: BTreeMap::new(),
        }
    }

    /// This run of the process.
    #[must_use]
    pub fn instance(&self) -> InstanceId {
        self.instance
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.attachments.values().filter_map(|a| a.core.next_deadline()).min()
    }

    pub(super) fn on_event(&mut self, sim: &mut Sim, event: Event) {
        let Some(event) = self.offer_to_owners(sim, event) else { return };
        match event {
            Event::Start => {
                // Like the real one, it binds the node's NBD socket before it says hello.
                let socket = format!("nbd{}", self.host.0);
                if sim.net.is_taken(&socket) {
                    return sim.exit(self.id, "another exporter has the socket");
                }
                sim.net.listen(&socket, self.id, self.host);
                self.on_event(sim, Event::Timer(HELLO_AGAIN));
            }
            Event::Timer(HELLO_AGAIN) => sim.connect(self.id, self.host, &agent_address(self.host), HELLO),
            Event::Connected { tag: HELLO, conn } => self.on_hello(sim, conn),
            Event::Connected { tag, conn } => self.on_question(sim, tag, conn),
            Event::Closed { conn } => self.on_closed(sim, conn),
            Event::Received { conn, payload } => {
                if self.attachments.values().any(|a| a.conn == Some(conn)) {
                    for frame in frames::<FromServer>(&payload.bytes) {
                        self.on_server(sim, conn, frame);
                    }
                } else if Some(conn) == self.agent
                    || self.attachments.values().any(|a| a.question == Some(conn))
                {
                    for frame in frames::<FromAgent>(&payload.bytes) {
                        self.on_agent(sim, conn, frame.message, payload.socket);
                    }
                }
            }
            Event::Task(task) => {
                if let Some(ended) = self.tasks.poll(task) {
                    self.on_ended(sim, ended);
                }
            }
            Event::Timer(timer) if timer >= LOCK_AGAIN => self.lock_again(sim, timer - LOCK_AGAIN),
            Event::Timer(timer) => self.seek(sim, timer - ASK_AGAIN),
            Event::Tick => {
                let now = sim.clock(self.host);
                let due = |a: &Attachment| a.core.next_deadline().is_some_and(|at| at <= now);
                let due: Vec<u64> =
                    self.attachments.iter().filter(|(_, a)| due(a)).map(|(n, _)| *n).collect();
                due.into_iter().for_each(|number| self.step(sim, number, Input::Tick));
            }
            Event::Ask(Ask::Attach(what)) => self.attach(sim, what),
            Event::Ask(Ask::Io { attachment, op, offset, len, fast }) => {
                self.request(sim, attachment, op, offset, len, fast);
            }
            Event::Ask(Ask::Put { attachment, offset, content }) => {
                self.put(sim, attachment, offset, content)
            }
            Event::Ask(Ask::Head { attachment, work }) => self.work_on_head(sim, attachment, work),
            Event::Accepted(_) | Event::Ended(_) | Event::Ask(_) | Event::Said(_) => {}
        }
        self.part_with_guests(sim);
    }

    fn attach(&mut self, sim: &mut Sim, what: Attach) {
        let (session, secret) = sim.draw_session();
        let is_copy = what.target.volume != sim.model.volumes[what.volume].name;
        let is_multi = !is_copy && what.snapshot.is_none() && sim.plan.work.multi.contains(&what.volume);
        let attach = match what.snapshot {
            None if is_multi => Wanted::Multi(what.target.volume.clone()),
            None => {
                let for_guest = self.owners.as_ref().and_then(|owners| owners.attach_request(what.number));
                for_guest.unwrap_or_else(|| Wanted::Writer(what.target.volume.clone()))
            }
            Some(_) if what.number.checked_rem(sim.plan.work.locking) == Some(0) => {
                Wanted::LockingSnapshot(what.target.clone())
            }
            Some(_) => Wanted::Snapshot(what.target.clone()),
        };
        let config = CoreConfig {
            session,
            secret,
            instance: self.instance,
            node: node_name(self.host),
            pid: self.id.0,
            attach,
            unique_cache_bytes: sim.plan.unique_cache_bytes,
            writeback_bytes: sim.plan.writeback_bytes,
            keeps_notes: sim.plan.are_writes_durable(),
            canaries: sim.plan.canaries.client,
        };
        let (number, mut core) = (what.number, ClientCore::new(config));
        core.on_pool_features(sim.plan.listed_features);
        let attachment = Attachment {
            what,
            core,
            stage: Stage::Attaching,
            error: None,
            geometry: None,
            files: self.new_files(sim),
            lock_timer: None,
            started: Vec::new(),
            requests: BTreeMap::new(),
            last_key: 0,
            fast: None,
            fast_running: BTreeSet::new(),
            stop_fast: None,
            wanted: None,
            question: None,
            asking: false,
            last_done: None,
            last_read: Vec::new(),
            is_copy,
            is_multi,
            fenced_at: sim.stores.fenced.contains(&self.id).then_some(0),
            head_works: 0,
            has_failed: sim.stores.fenced.contains(&self.id),
            conn: None,
            term: Term(0),
            unanswered: BTreeMap::new(),
            lost_grant: false,
            lost_read: false,
            advised: None,
            released: None,
        };
        self.attachments.insert(number, attachment);
        self.step(sim, number, Input::Tick);
    }

    /// A guest's request.
    fn request(&mut self, sim: &mut Sim, number: u64, op: Op, offset: u64, len: u64, fast: bool) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        // What came while this process was stopped may be more than a guest has under way, and overlap.
        let crowded =
            attachment.requests.len() > sim.plan.work.depth || (len > 0 && attachment.meets(offset, len));
        if attachment.released.is_some() || (op != Op::Release && crowded) {
            return;
        }
        attachment.last_key += 1;
        let key = RequestKey(attachment.last_key);
        let zeros = !matches!(op, Op::Write { .. });
        let changes = !matches!(op, Op::Read | Op::Status | Op::Flush | Op::Release);
        if changes && attachment.is_multi && !attachment.reserve(sim, offset, len) {
            return;
        }
        let stamp = if changes { sim.model.stamp(zeros) } else { Stamp::NEW };
        let content = match op {
            Op::Write { .. } => sim.model.volumes[attachment.what.volume].content(offset, len, stamp),
            Op::Read => vec![0xee; index(len)],
            _ => Vec::new(),
        };
        let allowed = match attachment.fast {
            Some(true) => true,
            Some(false) => attachment.core.known_unique(offset, len),
            None => false,
        };
        let fast =
            fast && allowed && attachment.files.written().is_some() && matches!(op, Op::Write { fua: false });
        if op == Op::Release {
            attachment.released = Some(key);
        }
        let (asked, since) = (sim.instant(), sim.now());
        let running = Running { op, offset, len, asked, since, stamp, buffer: content, writing: false };
        attachment.requests.insert(key, running);
        if fast {
            self.write_fast(sim, number, key);
        } else {
            self.step(sim, number, Input::Request(Request { key, op, offset, len }));
        }
    }

    fn step(&mut self, sim: &mut Sim, number: u64, input: Input) {
        let now = sim.clock(self.host);
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        let mut out = Vec::new();
        attachment.core.step(now, input, &mut out);
        let merged = attachment.core.take_merged_layers();
        if !merged.is_empty() {
            sim.tally.reached("layers were merged under a client");
        }
        attachment.files.on_merged(&merged);
        for output in out {
            self.carry_out(sim, number, output);
        }
        self.perform_started(number);
    }

    fn carry_out(&mut self, sim: &mut Sim, number: u64, output: Output) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        match output {
            // Nobody has volumes in turn here.
            Output::Wanted | Output::Limit(_) => {}
            Output::PlacesForgotten => attachment.files.close_unwritten(),
            Output::Grown { size_bytes } => {
                sim.tally.reached("a volume grew under its guest");
                attachment.files.set_size(size_bytes);
            }
            Output::NeedServer { suspect } => {
                attachment.wanted = Some(suspect);
                self.seek(sim, number);
            }
            Output::Send { conn, frame } => {
                attachment.note_request(sim, &frame);
                sim.send(self.id, NetConn(conn.0), &frame);
            }
            Output::Disconnect { conn, .. } => {
                let conn = NetConn(conn.0);
                if attachment.conn.take_if(|mine| *mine == conn).is_some() {
                    attachment.on_conn_lost();
                }
                sim.close(self.id, conn);
            }
            Output::Attached { geometry, epoch } => {
                if let Some(layer) = geometry.layer(epoch).filter(|_| attachment.is_writer()) {
                    attachment.files.set_layer(layer);
                }
                self.open_head(sim, number, geometry);
            }
            Output::NewLayer { layer } => attachment.files.set_layer(layer),
            Output::Ended(error) => {
                sim.note(|| format!("attachment {number} ended: {error}"));
                if attachment.stage != Stage::Released {
                    attachment.stage = Stage::Failed;
                }
                attachment.lock_timer = None;
                attachment.note_end(sim, &error);
                attachment.error = Some(error);
            }
            Output::OpenFast { all_unique } => attachment.fast = Some(all_unique),
            Output::StartIo { io, op: IoOp::StopFast } => {
                attachment.fast = None;
                if !attachment.fast_running.is_empty() {
                    sim.tally.reached("a fast write was waited for by a drain");
                }
                attachment.stop_fast = Some(io);
                self.check_stopped(sim, number);
            }
            Output::StartIo { io, op } => self.start_io(sim, number, io, op),
            Output::Complete { request, result } => self.complete(sim, number, request, result),
        }
    }

    fn check_stopped(&mut self, sim: &mut Sim, number: u64) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        if attachment.fast_running.is_empty()
            && let Some(io) = attachment.stop_fast.take()
        {
            self.step(sim, number, Input::IoDone { io, result: Ok(()) });
        }
    }

    /// A guest gets its answer: the model judges it.
    fn complete(&mut self, sim: &mut Sim, number: u64, key: RequestKey, result: Result<(), RequestError>) {
        let attachment = self.attachments.get_mut(&number).expect("the caller looked it up");
        if attachment.requests[&key].writing {
            attachment.write_ends(sim, key, result.is_ok());
        }
        let running = attachment.requests.remove(&key).expect("a request completes once");
        attachment.unreserve(sim, &running);
        sim.mix(sim.now() ^ number.rotate_left(40) ^ key.0.rotate_left(20));
        sim.tally.did("requests", 1);
        sim.longest_wait = sim.longest_wait.max(sim.now() - running.since);
        match result {
            Ok(())
                if attachment.fenced_at.is_some_and(|at| at < running.asked)
                    && matches!(running.op, Op::Write { .. }) =>
            {
                sim.violation(format!("a fenced process wrote to {}", attachment.what.target));
            }
            _ if attachment.fenced_at.is_some() => sim.tally.reached("a fenced process went on"),
            Ok(()) => {
                attachment.last_done = Some((running.op, running.offset, running.len));
                if !attachment.is_copy {
                    attachment.on_success(sim, &running);
                }
                attachment.last_read = running.buffer;
            }
            Err(error) => {
                attachment.has_failed = true;
                attachment.on_failure(sim, &running, &error);
            }
        }
        if attachment.released == Some(key) {
            attachment.stage = Stage::Released;
            if attachment.is_copy {
                // No guest takes it away, and its lock with it.
                attachment.files = Rc::new(Files::new(self.storage.clone(), Caches::none()));
            }
        }
    }

    /// The process is dead: what its writes did is not known.
    pub fn on_killed(&mut self, sim: &mut Sim) {
        let now = sim.instant();
        for attachment in self.attachments.values().filter(|attachment| attachment.fenced_at.is_none()) {
            attachment.requests.values().for_each(|running| attachment.unreserve(sim, running));
            for running in attachment.requests.values().filter(|running| running.writing) {
                let volume = &mut sim.model.volumes[attachment.what.volume];
                volume.write_ends(now, running.offset, running.len, running.stamp, false);
            }
        }
    }

    /// For the model it is dead, but it goes on with the requests that it has and gets.
    pub(crate) fn on_fenced(&mut self, sim: &mut Sim) {
        self.on_killed(sim);
        let now = sim.instant();
        self.attachments
            .values_mut()
            .for_each(|attachment| (attachment.fenced_at, attachment.has_failed) = (Some(now), true));
    }

    /// Writes under way.
    #[must_use]
    pub fn writes_under_way(&self) -> usize {
        self.attachments.values().flat_map(|a| a.requests.values()).filter(|r| r.writing).count()
    }
}

fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("requests are small")
}
