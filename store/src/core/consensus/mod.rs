//! Raft, its journal, and the group of replicas. This is the only part that names the `raft` library.
//!
//! Invariants:
//! - An agreed entry is never replaced, and the journal drops only agreed entries.
//! - A message that promises an entry or a vote leaves only after the journal has made the promise durable.
//! - The replica serves clients only while Raft makes it the leader, in the term whose first entry it has seen agreed.
//! - One voter joins or leaves at a time.

mod driver;
mod exclusion;
mod gauge;
mod group;
mod log;
mod pair;
mod space;
mod view;
mod wire;
mod witness;
mod work;
mod writer;

use raft::RawNode;

pub(super) use self::driver::{Decisions, STUCK_TICKS};
use self::driver::{Volatile, start};
pub(super) use self::exclusion::is_listening_first;
use self::gauge::Gauge;
use self::group::Group;
pub(super) use self::group::{LocalStatus, Source, is_recent};
use self::log::Log;
pub(super) use self::log::cost;
pub(super) use self::space::{RESERVE_SEGMENTS, space_of};
pub(super) use self::view::describe_group_change;
pub use self::wire::RaftMessage;
use self::witness::Witness;
pub(super) use self::work::work_of;
pub(super) use self::writer::WINDOW_SEGMENTS;
use self::writer::Writer;
use super::Turn;
use crate::disk::Head;
use crate::disk::ballast::COUNTS_AGAIN_SEGMENTS;
use crate::disk::journal::{Position as JournalPosition, Scanned};

pub(super) struct Consensus {
    raft: RawNode<Log>,
    volatile: Volatile,
    writer: Writer,
    group: Group,
    witness: Witness,
    gauge: Gauge,
    /// The replica has lost the lead, and its clients have not been redirected yet.
    is_deposed: bool,
}

impl Consensus {
    pub(super) fn new(turn: &Turn, head: &Head, journal: Scanned, free_bytes: u64) -> Self {
        let (raft, writer) = start(head, turn.state(), journal);
        let gauge = Gauge::new(free_bytes, turn.segments(COUNTS_AGAIN_SEGMENTS));
        Self {
            raft,
            volatile: Volatile::default(),
            writer,
            group: Group::default(),
            witness: Witness::default(),
            gauge,
            is_deposed: false,
        }
    }

    /// Starts Raft again with an empty journal, after a resync has replaced the state.
    pub(super) fn restart(&mut self, turn: &Turn, head: &Head) {
        assert!(self.writer.is_idle(), "the old journal has no write in flight");
        let next = JournalPosition { segment: head.resume, ..JournalPosition::default() };
        let journal = Scanned { hard: head.hard, next, ..Scanned::default() };
        (self.raft, self.writer) = start(head, turn.state(), journal);
        self.volatile = Volatile::default();
        self.witness.restart();
        self.draw_election_timeout(turn);
    }

    pub(super) fn check_invariants(&self, turn: &Turn) {
        let (raft, log) = (&self.raft.raft, self.raft.store());
        assert!(turn.state().index <= raft.raft_log.committed, "the state has only agreed entries");
        assert!(log.shape.dropped.0 <= turn.state().index, "the journal drops only agreed entries");
        assert!(!self.leads() || self.is_raft_leader(), "only Raft's leader serves clients");
        assert!(self.volatile.led_term.is_none_or(|term| term == raft.term), "a lead ends with its term");
        assert!(
            self.volatile.held.is_empty() || self.writer.last_batch().is_some(),
            "a held message waits for a write"
        );
        assert!(!self.is_deposed, "a deposed leader redirects its clients in the same turn");
    }

    /// Returns true once after the replica has lost the lead.
    pub(super) fn take_deposed(&mut self) -> bool {
        std::mem::take(&mut self.is_deposed)
    }

    /// The tick at which the oldest of this part's disk jobs began.
    pub(super) fn busy_since(&self) -> Option<u64> {
        [self.writer.busy_since(), self.writer.loading_since(), self.gauge.measuring_since]
            .into_iter()
            .flatten()
            .min()
    }

    pub(super) fn log(&self) -> &Log {
        self.raft.store()
    }

    pub(super) fn trim_log(&mut self, applied: u64, bytes_max: u64) {
        self.raft.mut_store().trim(applied, bytes_max);
    }

    pub(super) fn gauge(&self) -> &Gauge {
        &self.gauge
    }

    pub(super) fn gauge_mut(&mut self) -> &mut Gauge {
        &mut self.gauge
    }

    /// Whether it serves clients: it leads, and has every entry of earlier leaders.
    pub(super) fn leads(&self) -> bool {
        self.volatile.led_term.is_some()
    }
}
