//! The server's decisions: who is connected, what is granted, which snapshot reads are confirmed, when a snapshot is
//! made, in which order anything becomes visible.
//!
//! A pure step machine: [`ServerCore::step`] takes one event and appends what is to be done to a list of outputs, in
//! the order in which it must be done. It knows no socket, file, clock or runtime. The shell (and the simulated
//! world) carries outputs out and reports what came of them; [`ServerCore::end_turn`] is called when no further
//! event is at hand, and starts the next batch.
//!
//! The core routes inputs and owns the batch. Each part with state of its own is a type with private fields that knows nothing of the
//! core, such as `Scheduler`, `Leases`, `LostNodes`, `Reclaim`, `Claims` and `PageWaits`.
//!
//! *Architecture Invariant*: nothing is sent and nothing destructive is done except as an effect of a batch (see
//! [`commit`]): durable, then gate open, then act. Outputs outside of batches only read, reserve, or write what
//! nobody refers to yet.
//!
//! *Architecture Invariant*: a chunk is granted only when the state says that no live snapshot shares its head; marks
//! that overlap a chunk are broken in the step that makes it unique.

mod access;
mod background;
mod backups;
pub mod canary;
mod catalogue;
mod claims;
mod closing;
mod commit;
mod compact;
mod connection;
mod create;
mod deletes;
mod fencing;
mod flatten;
mod freeze;
mod full;
mod grant;
mod history;
mod holds;
mod holes;
mod in_turn;
mod io;
mod labels;
mod layers;
mod loans;
mod locks;
mod marks;
mod merge;
mod operate;
mod origins;
mod over;
mod owners;
mod paging;
mod patterns;
mod policies;
mod punch;
mod read;
mod reclaim;
mod restore;
mod retention;
mod rollback;
mod schedules;
mod session;
mod show;
mod staging;
mod sums;
mod throttle;
mod ticks;
mod timing;
mod trash;
mod usage;

use std::collections::BTreeMap;
use std::time::Duration;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Features, Frame, Name, RequestId, Term, Time, VolumeId, WallMillis};
use csnap_storage::Capabilities;

pub use self::catalogue::CatalogueChanges;
pub use self::closing::CloseReason;
pub use self::fencing::run_of;
pub use self::full::OnFull;
pub use self::grant::COPIES_IN_FLIGHT_MAX;
pub use self::io::{
    Adopt, BatchId, ConnId, CopyError, CopyId, CopyOut, Exit, Input, Output, TakenOrigin, Task, TaskDone,
    TaskId,
};
pub use self::operate::TASKS_AT_ONCE;
pub use self::patterns::TRANSIT_PREFIX;
pub(crate) use self::punch::GENTLE_PUNCH_BYTES;
pub use self::throttle::Piece;

use self::claims::Claims;
use self::commit::Pipeline;
use self::connection::Connections;
use self::create::Creates;
use self::grant::Grants;
use self::in_turn::InTurn;
use self::loans::Borrowed;
use self::locks::Locks;
use self::marks::Marks;
use self::operate::Operations;
use self::over::Over;
use self::paging::PageWaits;
use crate::state::{Record, State, Wanted};

/// Of free space there is little below this, unless somebody says otherwise, bytes.
const LOW_BYTES: u64 = 1 << 30;

/// What an operator may set.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where this server runs.
    pub node: Name,
    /// A client that is silent for so long is counted absent and its connection closed. Absent is not dead.
    pub client_lease: Duration,
    /// A snapshot create fails when the volume's writer has not drained by then.
    pub drain_patience: Duration,
    /// What happens where there is no space.
    pub on_full: OnFull,
    /// Free space of the pool below which people are told, and snapshots may go, bytes.
    pub low_bytes: u64,
    /// Versions of deleted snapshots that are worked off in one slice.
    pub reap_slice_versions: usize,
    /// How often the store is looked at for arenas that are worth emptying.
    pub compact_every: Duration,
    /// The rule that a test breaks.
    pub broken: canary::Broken,
}

impl Config {
    /// As it is on a node where nothing else is said.
    #[must_use]
    pub fn of(node: Name) -> Self {
        Self {
            node,
            client_lease: Duration::from_secs(15),
            drain_patience: Duration::from_secs(5),
            on_full: OnFull::default(),
            low_bytes: LOW_BYTES,
            reap_slice_versions: background::REAP_SLICE_VERSIONS,
            compact_every: Duration::from_secs(10),
            broken: canary::Broken::default(),
        }
    }
}

/// The server. See the module's documentation.
pub struct ServerCore {
    term: Term,
    config: Config,
    capabilities: Capabilities,
    features: Features,
    catalogue: CatalogueChanges,
    began: Time,
    now: Time,
    wall: WallMillis,
    state: State,
    pipeline: Pipeline,
    connections: Connections,
    over: Over,
    pages: PageWaits,
    in_turn: InTurn,
    contests: owners::Contests,
    borrowed: Borrowed,
    staging: staging::Staging,
    grants: Grants,
    marks: Marks<ConnId>,
    locks: Locks,
    claims: Claims,
    creates: Creates,
    operations: Operations,
    ticks: ticks::Ticks,
    reclaim: reclaim::Reclaim,
    summing: sums::Summing,
    merging: merge::Merging,
    holes: holes::HoleSearch,
    compaction: compact::Compaction,
    watch: full::Watch,
    usage: usage::Usage,
    scheduler: schedules::Scheduler,
    freezes: freeze::Freezes,
    leases: fencing::Leases,
    lost_nodes: fencing::LostNodes,
    checkpoint_due: bool,
    draining: bool,
    exiting: bool,
}

/// What an event meets on its way through the core: shared by every handler.
type Out<'a> = &'a mut Vec<Output>;

impl ServerCore {
    /// A server of `term` over the state that it took over. Nothing has been sent or recorded yet.
    #[must_use]
    pub fn new(term: Term, config: Config, state: State, now: Time, wall: WallMillis) -> Self {
        let locks = if config.broken.breaks(canary::Canary::SkipUpload) {
            Locks::default()
        } else {
            Locks::of_successor(&state)
        };
        let scheduler = schedules::Scheduler::new(state.policies().clock(), now, wall);
        let leases = fencing::Leases::new(config.client_lease, now);
        let mut core = Self {
            term,
            config,
            capabilities: Capabilities::ALL,
            features: Features::NONE,
            catalogue: CatalogueChanges::default(),
            began: now,
            now,
            wall,
            state,
            pipeline: Pipeline::default(),
            connections: Connections::default(),
            over: Over::default(),
            pages: PageWaits::default(),
            in_turn: InTurn::default(),
            contests: owners::Contests::default(),
            borrowed: Borrowed::default(),
            staging: staging::Staging::default(),
            grants: Grants::default(),
            marks: Marks::default(),
            locks,
            claims: Claims::default(),
            creates: Creates::default(),
            operations: Operations::default(),
            ticks: ticks::Ticks::new(now),
            reclaim: reclaim::Reclaim::default(),
            summing: sums::Summing::default(),
            merging: merge::Merging::default(),
            holes: holes::HoleSearch::default(),
            compaction: compact::Compaction::default(),
            watch: full::Watch::default(),
            usage: usage::Usage::default(),
            scheduler,
            freezes: freeze::Freezes::default(),
            leases,
            lost_nodes: fencing::LostNodes::default(),
            checkpoint_due: false,
            draining: false,
            exiting: false,
        };
        let node = core.config.node.clone();
        core.record(Record::TermBegin { term, node });
        core
    }

    /// Tells the core what the pool's storage can do. Until then it assumes everything.
    pub fn set_capabilities(&mut self, capabilities: Capabilities) {
        self.capabilities = capabilities;
    }

    /// Takes one event. `wall` is shown to people, and tells when schedules run.
    pub fn step(&mut self, now: Time, wall: WallMillis, input: Input, out: Out) {
        self.watch_for_stall(now);
        self.now = now;
        self.wall = wall;
        if let Input::Frame { conn, .. } = &input
            && let Some(connection) = self.connections.get_mut(*conn).filter(|_| !self.draining)
        {
            connection.heard = now;
        }
        let _no_blocking = self.state.forbid_blocking();
        self.take_in(input, Wanted::default(), out);
    }

    fn handle(&mut self, input: Input, out: Out) {
        match input {
            _ if self.exiting => {}
            Input::PageRead => self.pages.on_page_read(),
            Input::Accepted { conn } => self.on_accepted(conn, true, out),
            Input::AcceptedUnauthenticated { conn } => self.on_accepted(conn, false, out),
            Input::Authenticated { conn } => self.on_authenticated(conn),
            Input::Closed { conn } => self.on_closed(conn),
            Input::Frame { conn, frame } => self.on_frame(conn, frame, out),
            Input::Appended { batch } => self.pipeline.appended(batch, out),
            Input::Gate { batch, open: true } => {
                self.pipeline.gate_open(batch, out);
                self.leases.on_progress(self.now);
                self.creates.timing.settle(batch, self.now);
            }
            Input::Gate { open: false, .. } => self.exit(Exit::Deposed, out),
            Input::CopiedOut { copy, result } => self.on_copied_out(copy, result),
            Input::Moved { failed } => self.on_moved(failed),
            Input::ArenaGrown { extent, grown } => self.on_arena_grown(extent, grown),
            Input::TaskEnded { task, done } => self.on_task_ended(task, done),
            Input::Punched { extents } => self.on_punched(extents),
            Input::HeadRemoved { volume } => self.on_head_removed(volume),
            Input::NotPunched { extents, reason } => self.on_not_punched(&extents, &reason),
            Input::HeadNotRemoved { volume, reason } => {
                self.reclaim.on_removal_failed(volume, &reason, self.now)
            }
            Input::Buried { burial, failed } => self.on_buried(burial, failed),
            Input::Summed { layer, failed } => self.on_summed(layer, failed),
            Input::TermsDead { terms } => self.end_terms(terms),
            Input::CheckpointDue => self.checkpoint_due = true,
            Input::Drain => {
                self.draining = true;
                self.stop_merging();
            }
            Input::Tick => self.on_tick(out),
        }
    }

    /// No further event is at hand: starts what gathered meanwhile.
    pub fn end_turn(&mut self, out: Out) {
        if self.exiting {
            return;
        }
        let _no_blocking = self.state.forbid_blocking();
        self.resume_suspended(out);
        self.state.tidy();
        self.start_what_gathered(out);
        if self.state.damage().is_some() {
            // Whatever was decided since may follow from what could not be read.
            out.clear();
            self.exit(Exit::Damaged, out);
        }
    }

    fn start_what_gathered(&mut self, out: Out) {
        if self.now >= self.ticks.next() {
            // Where something always happens nobody waits long enough to say that time passed.
            self.pipeline.part();
            self.on_tick(out);
        }
        self.start_copies(out);
        self.compact(out);
        self.work_in_background(out);
        self.start_tasks(out);
        self.pages.end_turn(out);
        if self.draining && self.is_quiet() {
            self.exit(Exit::Drained, out);
            return;
        }
        if self.checkpoint_due && self.pipeline.is_idle() {
            self.pipeline.mark();
        }
        let exact = self.pipeline.start(self.checkpoint_due, out);
        if exact
            && self.checkpoint_due
            && let Some(Output::Append { checkpoint, .. }) = out.last_mut()
        {
            *checkpoint = Some(Box::new(self.state.clone()));
            self.checkpoint_due = false;
        }
    }

    /// When [`Input::Tick`] is wanted next.
    #[must_use]
    pub fn next_deadline(&self) -> Time {
        let soonest = [self.connections.next_deadline(&self.config), self.creates.next_deadline()];
        soonest.into_iter().flatten().fold(self.ticks.next(), Time::min)
    }

    /// The state in memory; ahead of the journal by what is in flight.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The term that it serves under.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// Whether reading connections should pause: the server drains, or is behind.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.draining
    }

    /// Whether nothing is half done. Grants are not waited for: space may not come back, a copy-out may hang, and nobody refers
    /// to what it wrote.
    fn is_quiet(&self) -> bool {
        self.pipeline.is_idle() && self.operations.is_idle()
    }

    fn exit(&mut self, reason: Exit, out: Out) {
        self.exiting = true;
        out.push(Output::Exit { reason });
    }

    /// Applies a record and puts it into the open batch. A record that does not fit is a bug: the process dies with
    /// the state that is in the journal.
    fn record(&mut self, record: Record) {
        self.catalogue.note(&record, &self.state);
        if let Err(corrupt) = self.state.apply(&record) {
            // What cannot be read does not fit either: the turn ends with that.
            assert!(self.state.damage().is_some(), "{corrupt}, while applying {record:?}");
        }
        self.pipeline.record(&record);
        self.note_for_merging(&record);
    }

    /// Sends once everything recorded so far is durable and the gate was seen open.
    fn send(&mut self, conn: ConnId, id: RequestId, message: FromServer) {
        let frame = Frame { id, term: self.term, message };
        self.pipeline.then(Output::Send { conn, frame });
    }

    fn refuse(&mut self, conn: ConnId, id: RequestId, kind: RefusalKind, reason: impl Into<String>) {
        self.send(conn, id, FromServer::Refused(Refusal::new(kind, reason)));
    }
}

/// A map from volumes to something small.
type ByVolume<T> = BTreeMap<VolumeId, T>;
