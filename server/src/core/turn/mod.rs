//! The lowest part: the journaled state, the open batch, and the time of the current step. Every other part acts through it.
//!
//! Invariants:
//! - The state changes only by a record, which enters the open batch in the same call. Reservations of arena space are the exception;
//!   they are not durable.
//! - Messages and destructive outputs leave in order, after every earlier record is durable and the gate was then read as open.
//! - A batch is never split while an answer waits to be routed, so a change and its stored result are durable together.
//! - No news is left over when a batch starts.
//! - Time never runs backwards.

mod catalogue;
mod commit;
mod lists;
mod lookup;
mod paging;
mod refusals;
mod tasks;

use std::ops::Range;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::policy::{Actor, Event, OBJECT_BYTES_MAX};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{
    ChunkRange, Epoch, Frame, RequestId, Sequence, SessionId, StoreExtent, Term, Time, VolumeId, WallMillis,
};
use csnap_storage::Capabilities;

pub use self::catalogue::CatalogueChanges;
use self::commit::Pipeline;
pub(crate) use self::lists::{Page, REPLY_BYTES_MAX, page_of};
use self::paging::PageWaits;
pub(crate) use self::paging::Work;
pub(crate) use self::refusals::{check_not_reserved, no_volume, unfinished};
pub(crate) use self::tasks::Purpose;
pub use self::tasks::TASKS_AT_ONCE;
use self::tasks::Tasks;
use super::{BatchId, Canary, CloseReason, Config, ConnId, Exit, Outcome, Output};
use crate::state::{Attached, NeedSpace, PolicyRecord, Record, State};

/// Identifies an operator's request, also when it is sent again to another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestKey {
    pub(crate) session: SessionId,
    pub(crate) sequence: Sequence,
}

/// An event that concerns a higher part. The root routes it before the step ends.
#[derive(Debug)]
pub(super) enum News {
    /// A request has its result.
    Answer(RequestKey, Outcome),
    /// A connection is to be forgotten now, and closed after the messages that were sent on it.
    Disconnect(ConnId, Option<CloseReason>),
    /// A session has ended, and none of its I/O is in flight.
    SessionEnded(SessionId, Attached),
    /// An earlier server can no longer write, so its space can be reused.
    TermEnded,
    /// A writer has committed chunks to the layer of this epoch.
    CopiedUp(VolumeId, Epoch, Vec<ChunkRange>),
    /// No snapshot tells the layers of these epochs apart.
    Mergeable(VolumeId, Range<Epoch>),
    VolumeDeleted(VolumeId),
}

pub(super) struct Turn {
    term: Term,
    config: Config,
    capabilities: Capabilities,

    began: Time,
    now: Time,
    wall: WallMillis,
    state: State,
    pipeline: Pipeline,
    catalogue: CatalogueChanges,
    pages: PageWaits,
    tasks: Tasks,
    news: Vec<News>,
    checkpoint_due: bool,
    draining: bool,
    exiting: bool,
}

impl Turn {
    pub(super) fn new(term: Term, config: Config, state: State, now: Time, wall: WallMillis) -> Self {
        let node = config.node.clone();
        let mut turn = Self {
            term,
            config,
            capabilities: Capabilities::ALL,

            began: now,
            now,
            wall,
            state,
            pipeline: Pipeline::default(),
            catalogue: CatalogueChanges::default(),
            pages: PageWaits::default(),
            tasks: Tasks::default(),
            news: Vec::new(),
            checkpoint_due: false,
            draining: false,
            exiting: false,
        };
        turn.record(Record::TermBegin { term, node });
        turn
    }

    pub(super) fn term(&self) -> Term {
        self.term
    }

    pub(super) fn config(&self) -> &Config {
        &self.config
    }

    pub(super) fn breaks(&self, rule: Canary) -> bool {
        self.config.broken.breaks(rule)
    }

    pub(super) fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    pub(super) fn set_capabilities(&mut self, capabilities: Capabilities) {
        self.capabilities = capabilities;
    }

    /// When this server took over.
    pub(super) fn began(&self) -> Time {
        self.began
    }

    pub(super) fn now(&self) -> Time {
        self.now
    }

    pub(super) fn wall(&self) -> WallMillis {
        self.wall
    }

    pub(super) fn set_time(&mut self, now: Time, wall: WallMillis) {
        assert!(now >= self.now, "time never runs backwards");
        (self.now, self.wall) = (now, wall);
    }

    /// The state in memory, which is ahead of the journal by the batches in flight.
    pub(super) fn state(&self) -> &State {
        &self.state
    }

    /// Applies a record and adds it to the open batch. A record that does not fit the state is a bug, so the process dies before the
    /// journal has it.
    pub(super) fn record(&mut self, record: Record) {
        self.catalogue.note(&record, &self.state);
        if let Err(corrupt) = self.state.apply(&record) {
            // An unreadable page has the same symptom. The server exits for that at the end of the turn.
            assert!(self.state.damage().is_some(), "{corrupt}, while applying {record:?}");
        }
        self.pipeline.record(&record);
        match record {
            Record::SnapshotCreate { volume, epoch, .. } | Record::SnapshotDelete { volume, epoch } => {
                self.news
                    .extend(self.mergeable_group(volume, epoch).map(|group| News::Mergeable(volume, group)));
            }
            Record::Raised { volume, birth, ranges } => self.announce(News::CopiedUp(volume, birth, ranges)),
            Record::VolumeDelete { volume } => self.announce(News::VolumeDeleted(volume)),
            Record::TermDead { .. } => self.announce(News::TermEnded),
            _ => {}
        }
    }

    /// Sets aside arena space for `chunks` chunks of `blocks` blocks each.
    pub(super) fn reserve(&mut self, chunks: u64, blocks: u32) -> Result<Vec<StoreExtent>, NeedSpace> {
        self.state.reserve(chunks, blocks)
    }

    pub(super) fn unreserve(&mut self, extent: StoreExtent) {
        self.state.unreserve(extent);
    }

    /// Reserves free arena space that is about to be punched. Storage that cannot punch holes frees only arenas that are being removed.
    pub(super) fn take_next_punch(&mut self, extents: usize, blocks: u64) -> Option<Vec<StoreExtent>> {
        match self.capabilities.punch {
            true => self.state.next_punch(extents, blocks),
            false => self.state.next_punch_of_emptied(extents, blocks),
        }
    }

    /// Chooses arenas for compaction, and reserves nothing in them until [`Self::end_emptying`]. `false` if none is worth it.
    pub(super) fn begin_emptying(&mut self, may_move: bool) -> bool {
        self.state.begin_emptying(may_move)
    }

    pub(super) fn end_emptying(&mut self) {
        self.state.end_emptying();
    }

    pub(super) fn tidy_state(&mut self) {
        self.state.tidy();
    }

    /// Releases an output once every earlier record is durable, and the gate was then read as open.
    pub(super) fn after_commit(&mut self, effect: Output) {
        self.pipeline.then(effect);
    }

    pub(super) fn send(&mut self, conn: ConnId, id: RequestId, message: FromServer) {
        let frame = Frame { id, term: self.term, message };
        self.after_commit(Output::Send { conn, frame });
    }

    pub(super) fn refuse(
        &mut self,
        conn: ConnId,
        id: RequestId,
        kind: RefusalKind,
        reason: impl Into<String>,
    ) {
        self.send(conn, id, FromServer::Refused(Refusal::new(kind, reason)));
    }

    pub(super) fn announce(&mut self, news: News) {
        self.news.push(news);
    }

    pub(super) fn answer(&mut self, key: RequestKey, result: Outcome) {
        self.announce(News::Answer(key, result));
    }

    pub(super) fn disconnect(&mut self, conn: ConnId, reason: Option<CloseReason>) {
        self.announce(News::Disconnect(conn, reason));
    }

    pub(super) fn take_news(&mut self) -> Vec<News> {
        std::mem::take(&mut self.news)
    }

    /// Allows later records to go into another batch. Call it between steps, and between independent changes of one step that together
    /// may exceed a batch.
    pub(super) fn split_batch(&mut self) {
        assert!(
            !self.news.iter().any(|news| matches!(news, News::Answer(..))),
            "a change and its result share a batch"
        );
        self.pipeline.part();
    }

    /// The open batch. Once it [is settled](Self::is_settled), so is every record made before this call.
    pub(super) fn mark_batch(&mut self) -> BatchId {
        self.pipeline.mark()
    }

    pub(super) fn newest_batch(&self) -> BatchId {
        self.pipeline.newest()
    }

    /// Whether a batch is durable, and the gate was then read as open.
    pub(super) fn is_settled(&self, batch: BatchId) -> bool {
        self.pipeline.is_settled(batch)
    }

    /// Whether every batch is settled.
    pub(super) fn is_committed(&self) -> bool {
        self.pipeline.is_idle()
    }

    pub(super) fn on_appended(&mut self, batch: BatchId, out: &mut Vec<Output>) {
        self.pipeline.appended(batch, out);
    }

    pub(super) fn on_gate_open(&mut self, batch: BatchId, out: &mut Vec<Output>) {
        self.pipeline.gate_open(batch, out);
    }

    pub(super) fn on_checkpoint_due(&mut self) {
        self.checkpoint_due = true;
    }

    /// Starts the next batch if the journal is free. A checkpoint that is due goes with the first batch that leaves no record behind.
    pub(super) fn start_batch(&mut self, out: &mut Vec<Output>) {
        assert!(self.news.is_empty(), "all news is routed before a batch starts");
        if self.checkpoint_due && self.pipeline.is_idle() {
            self.pipeline.mark();
        }
        let is_exact = self.pipeline.start(self.checkpoint_due, out);
        if is_exact
            && self.checkpoint_due
            && let Some(Output::Append { checkpoint, .. }) = out.last_mut()
        {
            *checkpoint = Some(Box::new(self.state.clone()));
            self.checkpoint_due = false;
        }
    }

    pub(super) fn begin_draining(&mut self) {
        self.draining = true;
    }

    /// Whether the server is about to hand over. It then begins nothing new.
    pub(super) fn is_draining(&self) -> bool {
        self.draining
    }

    pub(super) fn exit(&mut self, reason: Exit, out: &mut Vec<Output>) {
        self.exiting = true;
        out.push(Output::Exit { reason });
    }

    pub(super) fn is_exiting(&self) -> bool {
        self.exiting
    }

    /// Adds an entry to the pool's history.
    pub(super) fn log(&mut self, actor: Actor, action: &str, object: String) {
        debug_assert!(object.len() <= OBJECT_BYTES_MAX, "an entry has at most three names");
        let number = self.state.policies().last_event() + 1;
        let event = Event { number, at: self.wall, actor, action: action.to_owned(), object };
        self.record(Record::Policy(PolicyRecord::Event(event)));
    }
}
