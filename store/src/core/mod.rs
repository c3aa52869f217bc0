//! The decisions of one replica. Inputs go in, outputs come out, and time is counted in ticks.
//!
//! An entry passes three marks: *agreed* ([`State::index`]), when a majority has it in its journal; *applied* to the main store; and
//! *synced* there, by a checkpoint.
//!
//! - `consensus`, `log`, `writer`: Raft, its log in memory, and that log's way to the disk;
//! - `clients`: changes and queries; `local_reads`: reads without the leader;
//! - `overlay`, `reads`: what is agreed and not applied, and reads through it; `walk`: reads that skip holes; `scrub`: the monthly one;
//! - `admission`: limits on unapplied entries; `apply`: the main store and checkpoints; `mend`, `resync`, `resume`: content from other replicas;
//! - `gauge`: each disk's free space; `space`: the pool's;
//! - `group`: reports, founding and membership; `doubt`: what excludes a replica; `orders`: the command line.

mod admission;
mod apply;
mod canary;
mod clients;
mod consensus;
mod doubt;
mod gauge;
mod group;
mod local_reads;
mod log;
mod mend;
mod orders;
mod overlay;
mod pair;
mod reads;
mod resume;
mod resync;
mod scrub;
mod space;
mod walk;
mod writer;

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::time::Duration;

use csnap_proto::Name;
use csnap_storage::replicated::protocol::{Reply, Request, SessionId};
use raft::RawNode;

pub use self::canary::Canary;
use crate::canary::Flaw;
use crate::disk::ballast::COUNTS_AGAIN_SEGMENTS;
use crate::disk::{DiskError, Done, Job, Recovered, Sizes};
use crate::message::{Body, Condition, Envelope, Order, Response};
use crate::state::State;

/// The time between two [`Input::Tick`]s. A store that has slept gets one, however long it slept, so it blames nobody for its own pause.
pub const TICK: Duration = Duration::from_millis(25);

/// Reports go out, and the disk is measured, this often.
const REPORT_TICKS: u64 = 10;

/// A disk that takes this long for one job has failed.
const HUNG_TICKS: u64 = 1200;

/// A connection of a client or an operator. Numbers are not reused.
pub type ConnId = u64;

/// What a store is told when it starts.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "as in the configuration file")]
pub struct Settings {
    pub node: Name,
    pub address: SocketAddr,
    pub replicas: BTreeMap<Name, SocketAddr>,
    /// Raised to a majority, and cut to the number of voters.
    pub quorum: usize,
    pub sizes: Sizes,
    /// For reports.
    pub pid: u32,
    pub dir: String,
    /// Everything that is left to chance is drawn from it.
    pub seed: u64,
    /// The rule to break.
    #[cfg(feature = "canary")]
    pub canary: Option<Canary>,
}

/// What happened.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Input {
    Tick,
    /// A client has said hello.
    Client {
        conn: ConnId,
        session: SessionId,
    },
    Request {
        conn: ConnId,
        request: Request,
    },
    Order {
        conn: ConnId,
        order: Order,
    },
    /// A client is gone.
    Closed {
        conn: ConnId,
    },
    Peer(Envelope),
    /// Messages to this address were lost.
    Unreachable(SocketAddr),
    Done(Done),
    /// Hands the lead over, and leaves the directory as an ordinary pool.
    Stop,
}

/// What is to be done.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Output {
    Reply {
        conn: ConnId,
        reply: Reply,
    },
    Respond {
        conn: ConnId,
        response: Response,
    },
    Send {
        to: SocketAddr,
        envelope: Envelope,
    },
    /// Jobs run at the same time, and each ends in an [`Input::Done`].
    Start(Job),
    /// For the log.
    Note(String),
    /// The disk is of no use. From now on the store only says so, until it is replaced by one that has opened the disk again.
    Failed(String),
    Stopped,
    /// For a judge: an entry is agreed, and whether it took effect.
    #[cfg(feature = "canary")]
    Agreed {
        entry: crate::message::Entry,
        is_effective: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Life {
    Running,
    /// Until this tick, the others can still learn what was agreed.
    Parting {
        until: u64,
    },
    /// It applies and syncs what it has.
    Closing,
    Showing,
}

/// See the module.
pub struct Store {
    settings: Settings,
    raft: RawNode<log::Log>,
    state: State,
    ticks: u64,
    life: Life,
    /// Set when it closes.
    has_undecided_changes: bool,
    failure: Option<String>,
    out: Vec<Output>,
    consensus: consensus::Consensus,
    writer: writer::Writer,
    clients: clients::Clients,
    overlay: overlay::Overlay,
    reads: reads::Reads,
    early_reads: Vec<local_reads::Early>,
    applier: apply::Applier,
    mender: mend::Mender,
    resync: Option<resync::Resync>,
    scrubber: scrub::Scrubber,
    group: group::Group,
    gauge: gauge::Gauge,
}

impl Store {
    /// Goes on from what the disk holds.
    #[must_use]
    pub fn new(settings: Settings, recovered: Recovered) -> Self {
        let Recovered { mut checkpoint, journal, free_bytes } = recovered;
        let saved = checkpoint.state.local.clone();
        checkpoint.state.local.runs.begin((journal.next.segment, journal.next.offset), settings.seed);
        let last = checkpoint.state.index + journal.entries.len() as u64;
        let writer = writer::Writer::new(&journal, last);
        let log = log::Log::new(&checkpoint.head, &checkpoint.state, journal);
        let mut store = Self {
            raft: consensus::start(checkpoint.head.id, log, checkpoint.state.index),
            applier: apply::Applier::new(checkpoint.head, checkpoint.state.index, last, saved),
            state: checkpoint.state,
            ticks: 0,
            life: Life::Running,
            has_undecided_changes: false,
            failure: None,
            out: Vec::new(),
            consensus: consensus::Consensus::default(),
            writer,
            clients: clients::Clients::default(),
            overlay: overlay::Overlay::default(),
            reads: reads::Reads::default(),
            early_reads: Vec::new(),
            mender: mend::Mender::new(settings.seed),
            resync: None,
            scrubber: scrub::Scrubber::default(),
            group: group::Group::default(),
            gauge: gauge::Gauge::new(free_bytes, COUNTS_AGAIN_SEGMENTS * settings.sizes.segment_bytes),
            settings,
        };
        store.draw_election_timeout();
        store.copy_journal_again();
        match store.condition().clone() {
            Condition::Complete => {}
            Condition::Incomplete(why) => {
                store.note(format!("this replica is incomplete, and waits for a full copy: {why}"))
            }
            Condition::Excluded(why) => {
                store.note(format!("this replica takes no part: {why}"));
                store.failure = Some(why);
            }
        }
        store
    }

    /// Takes in one event. Any number can be taken in before they are [settled](Self::settle) together, in one write and one message.
    pub fn take_in(&mut self, input: Input) {
        match input {
            Input::Tick => self.on_tick(),
            Input::Client { conn, session } => self.clients.add(conn, session),
            Input::Request { conn, request } => self.on_request(conn, request),
            Input::Order { conn, order } => self.on_order(conn, order),
            Input::Closed { conn } => self.clients.remove(conn),
            Input::Peer(envelope) => self.on_peer(envelope),
            Input::Unreachable(address) => self.on_unreachable(address),
            Input::Done(_) if self.failure.is_some() => {}
            Input::Done(done) => self.on_done(done),
            Input::Stop => self.on_stop(),
        }
    }

    /// Decides what follows from the inputs so far.
    pub fn settle(&mut self) -> Vec<Output> {
        if self.failure.is_none() {
            self.learn_from_local_reads();
            self.run_consensus();
        }
        self.begin_local_reads();
        if self.failure.is_none() {
            self.answer_changes();
            self.write_journal();
            self.go_on_scrubbing();
            self.go_on_reading();
            self.go_on_resyncing();
            self.go_on_mending();
            self.apply();
            self.checkpoint();
            self.go_on_closing();
        }
        std::mem::take(&mut self.out)
    }

    /// The state as of the last agreed entry.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Whether it serves clients: it leads, and has every entry of earlier leaders.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.consensus.led_term.is_some()
    }

    fn id(&self) -> crate::ReplicaId {
        self.raft.raft.id
    }

    /// Whether it listens to Raft. A replica without a copy does not, so it neither votes nor counts for a quorum.
    fn takes_part(&self) -> bool {
        self.state.group != 0
            && self.failure.is_none()
            && *self.condition() == Condition::Complete
            && matches!(self.life, Life::Running | Life::Parting { .. })
            && !self.is_installing()
    }

    fn on_tick(&mut self) {
        if self.ticks.is_multiple_of(REPORT_TICKS) {
            self.group.note_agreed(self.state.index);
            self.report();
            self.reassure_clients();
        }
        self.ticks += 1;
        let jobs = [
            self.writer.busy_since(),
            self.writer.loading_since(),
            self.applier.busy_since(),
            self.reads.busy_since(),
            self.gauge.measuring_since,
        ];
        if jobs.into_iter().flatten().any(|since| self.ticks > since + HUNG_TICKS) {
            self.fail(format!(
                "the disk has not answered for {} s",
                TICK.as_millis() * u128::from(HUNG_TICKS) / 1000
            ));
        }
        if self.takes_part() && !self.is_listening_first() {
            self.tick_consensus();
            self.look_after_members();
        }
        self.found_group();
        if matches!(self.life, Life::Parting { until } if self.ticks >= until) {
            self.life = Life::Closing;
            self.has_undecided_changes = self.may_have_answered_more();
            self.step_down();
        }
    }

    fn on_peer(&mut self, Envelope { group, from, body }: Envelope) {
        let is_ours = group == self.state.group || self.state.group == 0;
        match body {
            Body::Report(report) => self.on_report(group, from, *report, None),
            Body::Status(report, evidence) => self.on_report(group, from, *report, Some(&evidence)),
            _ if from == self.id() || from == 0 || self.failure.is_some() => {}
            // A new replica asks before it knows the group.
            Body::AskState => self.on_ask_state(from),
            Body::Fetch { id, file, bytes, at_least } => self.on_fetch(from, id, file, bytes, at_least),
            _ if !is_ours => {}
            Body::Raft(message) => self.on_raft(from, message),
            Body::State(bytes) => self.on_state(from, &bytes),
            Body::Fetched { id, piece, .. } if self.resync.is_none() => self.on_mend_fetched(from, id, piece),
            Body::Fetched { id, piece, is_busy } => self.on_resync_fetched(group, id, piece, is_busy),
        }
    }

    fn on_done(&mut self, done: Done) {
        match done {
            Done::Appended => self.on_appended(),
            Done::Loaded { segment, entries } => self.on_loaded(segment, &entries),
            Done::Applied(damaged) => self.on_applied(damaged),
            Done::Read { id, blocks } => self.on_read(id, blocks.expect("every file can be read")),
            Done::Examined { id, answer } => {
                self.on_examined(id, answer.expect("every file can be examined"))
            }
            Done::Checkpointed => self.on_checkpointed(),
            Done::Shown => self.out.push(Output::Stopped),
            Done::Measured(free_bytes) => self.gauge.on_measured(free_bytes),
            Done::Failed(error) => {
                // Opening the disk again finds the same damage.
                if matches!(error, DiskError::Damaged(_)) {
                    self.state.local.condition = Condition::Incomplete(error.to_string());
                }
                self.fail(error.to_string());
            }
        }
    }

    fn on_stop(&mut self) {
        if self.failure.is_some() {
            self.out.push(Output::Stopped);
        } else if self.life == Life::Running {
            self.life = Life::Parting { until: self.ticks + REPORT_TICKS };
            self.hand_over();
        }
    }

    /// Whether the journal has changes of clients that a leader may have answered without this replica's knowledge.
    fn may_have_answered_more(&self) -> bool {
        let undecided = self.raft.store().recent().rev().take_while(|entry| entry.index > self.state.index);
        let mut changes = undecided.filter(|entry| !entry.data.is_empty());
        !self.leads() && changes.next().is_some()
    }

    fn go_on_closing(&mut self) {
        if self.life != Life::Closing || !self.is_all_synced() || self.has_unsaved_knowledge() {
            return;
        }
        self.life = Life::Showing;
        if self.state.group == 0 || self.state.index < self.applier.whole_from {
            self.note("the replica is incomplete, so its directory is not left as a pool");
        } else if self.has_undecided_changes && !Flaw::ShowUndecided.is_on() {
            self.note("no leader has confirmed the journal's last writes, so the directory is not left as a pool; if the other replicas are lost, run csnap store recover");
        } else {
            return self.out.push(Output::Start(Job::Show(self.state.names.clone())));
        }
        self.out.push(Output::Stopped);
    }

    fn fail(&mut self, why: String) {
        if self.failure.is_none() {
            self.failure = Some(why.clone());
            self.resync = None;
            self.step_down();
            self.out.push(Output::Failed(why));
            self.out.extend((self.life != Life::Running).then_some(Output::Stopped));
            self.report();
        }
    }

    fn note(&mut self, text: impl Into<String>) {
        self.out.push(Output::Note(text.into()));
    }

    fn send_to(&mut self, to: SocketAddr, body: Body) {
        self.out
            .push(Output::Send { to, envelope: Envelope { group: self.state.group, from: self.id(), body } });
    }

    fn send(&mut self, to: crate::ReplicaId, body: Body) {
        if let Some(address) = self.address_of(to) {
            self.send_to(address, body);
        }
    }

    /// So many bytes make a multiple of the segment size.
    fn segments(&self, count: u64) -> u64 {
        count * self.settings.sizes.segment_bytes
    }
}
