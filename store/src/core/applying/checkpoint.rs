//! Checkpoints: the state as of an applied entry, stored after the data files are synced. The journal before it can then be reused.

use super::Applying;
use crate::canary::Flaw;
use crate::core::consensus::{Consensus, WINDOW_SEGMENTS};
use crate::core::turn::{Life, Turn};
use crate::core::{ConnId, Output};
use crate::disk::{Encoded, Head, Job};
use crate::len_of;
use crate::state::{Local, State};

/// A replica with anything to sync writes a checkpoint at least this often.
const CHECKPOINT_TICKS: u64 = 80;

/// A journal may be only partly preallocated. With fewer free segments than this, the journal keeps no entries for an absent replica, so
/// that it does not grow into the reserve for urgent writes.
const JOURNAL_GROWS_ABOVE_SEGMENTS: u64 = 24;

pub(super) enum Checkpointing {
    No,
    /// The checkpoint is encoded, and waits until its entry is applied.
    Waiting(Prepared, Encoded),
    /// The write began at this tick.
    Writing(Prepared, u64),
}

pub(super) struct Prepared {
    head: Head,
    index: u64,
    local: Local,
    /// The operators whose scrub waits for this checkpoint.
    scrubs: Vec<ConnId>,
}

/// What a finished checkpoint means for the higher parts.
pub(crate) enum Checkpointed {
    /// The checkpoint holds the state of a resync, and the replica must restart from it.
    Resync(Box<(Head, Local)>),
    Own {
        /// The operators whose scrub has waited for the checkpoint.
        scrubs: Vec<ConnId>,
        /// The checkpoint is the first to store this run, so reports may now name the run.
        is_new_run: bool,
    },
}

impl Applying {
    pub(crate) fn is_checkpointing(&self) -> bool {
        !matches!(self.checkpointing, Checkpointing::No)
    }

    pub(crate) fn is_all_synced(&self, turn: &Turn, consensus: &Consensus) -> bool {
        self.is_idle()
            && !self.is_checkpointing()
            && consensus.is_journal_idle()
            && (self.synced, self.head.whole_from) == (turn.state().index, self.whole_from)
    }

    /// The oldest segment to keep: the first that some replica has not synced, as far as the journal's size allows, and at most `resume`.
    fn first_segment(&self, turn: &Turn, consensus: &Consensus, resume: u64) -> u64 {
        let (lagging, dropped) = (consensus.synced_everywhere(turn), consensus.log().shape().dropped.0);
        let wanted = if lagging < dropped { 0 } else { consensus.segment_after(lagging) };
        let may_grow = consensus.gauge().free_bytes >= turn.segments(JOURNAL_GROWS_ABOVE_SEGMENTS);
        let size = turn.settings().sizes.segments.min(if may_grow { u64::MAX } else { WINDOW_SEGMENTS + 2 });
        let allowed = (consensus.next_segment() + WINDOW_SEGMENTS + 1).saturating_sub(size);
        wanted.max(allowed).min(resume).max(self.head.first)
    }

    /// Whether the local record needs a checkpoint. Before its first copy begins, a replica needs none, and may still hold a damaged
    /// replica's files.
    pub(crate) fn has_unsaved_knowledge(&self, turn: &Turn) -> bool {
        (turn.state().group != 0 || turn.state().local.unfinished.is_some())
            && (turn.wants_checkpoint() || turn.state().local != self.saved)
    }

    pub(crate) fn prepare_checkpoint(&mut self, turn: &mut Turn, consensus: &Consensus) {
        assert!(!self.is_checkpointing(), "one checkpoint at a time is in progress");
        let index = turn.state().index;
        let (resume, whole_from) = (consensus.segment_after(index), self.whole_from);
        let (first, last) = (self.first_segment(turn, consensus, resume), &self.head);
        let is_needed = (index, first, resume, whole_from)
            != (self.synced, last.first, last.resume, last.whole_from)
            || self.has_unsaved_knowledge(turn);
        self.checkpointed_at = turn.ticks();
        turn.set_wants_checkpoint(false);
        if is_needed {
            assert!(first <= resume, "the journal keeps every entry after the checkpoint");
            let (synced, ranges_max) = (consensus.synced_everywhere(turn), len_of(0..turn.ranges_max()));
            turn.state_mut().changed.trim(synced, ranges_max);
            let mut shape = consensus.log().shape().up_to(index);
            shape.drop_before(first, index);
            let head = Head { id: turn.id(), hard: consensus.hard(turn), shape, first, resume, whole_from };
            let scrubs = self.scrubs.extract_if(.., |(_, segment)| *segment <= resume);
            let scrubs = Vec::from_iter(scrubs.map(|(conn, _)| conn));
            // A whole checkpoint also replaces one that was damaged on the disk.
            let bytes =
                self.encode_checkpoint(turn, &head, !scrubs.is_empty() || turn.life() == Life::Closing);
            self.checkpointing = Checkpointing::Waiting(
                Prepared { head, index, local: turn.state().local.clone(), scrubs },
                bytes,
            );
        }
    }

    /// A whole checkpoint is due once the deltas are as large as the last whole one, and as a segment.
    fn encode_checkpoint(&mut self, turn: &mut Turn, head: &Head, must_be_whole: bool) -> Encoded {
        let (delta, room) = (turn.state_mut().take_delta(&self.saved), self.delta_bytes_left);
        let has_notes = turn.state().notes.is_some();
        let changes_format = std::mem::replace(&mut self.stores_notes, has_notes) != has_notes;
        let is_whole = must_be_whole || room == 0 || changes_format;
        let bytes =
            if is_whole { head.encode(turn.state()) } else { head.encode_delta(&delta, turn.state()) };
        let len = (bytes.len() as u64).next_multiple_of(crate::BLOCK);
        self.delta_bytes_left = if is_whole { len.max(turn.segments(1)) } else { room.saturating_sub(len) };
        bytes
    }

    /// Stores the state of a resync, once the data files match that state.
    pub(crate) fn write_checkpoint(
        &mut self,
        turn: &mut Turn,
        consensus: &Consensus,
        head: Head,
        state: &State,
    ) {
        assert!(self.is_all_synced(turn, consensus,), "nothing else is on its way to the disk");
        turn.output(Output::Start(Job::Checkpoint(head.encode(state))));
        let prepared = Prepared { head, index: state.index, local: state.local.clone(), scrubs: Vec::new() };
        self.checkpointing = Checkpointing::Writing(prepared, turn.ticks());
    }

    pub(crate) fn on_checkpointed(&mut self, turn: &Turn, consensus: &mut Consensus) -> Checkpointed {
        let Checkpointing::Writing(Prepared { head, index, local, scrubs }, _) =
            std::mem::replace(&mut self.checkpointing, Checkpointing::No)
        else {
            unreachable!("it was asked for");
        };
        assert!(index >= self.synced, "checkpoints never go back");
        if turn.is_installing() {
            return Checkpointed::Resync(Box::new((head, local)));
        }
        consensus.drop_segments_before(turn, head.first, index);
        let is_new_run = local.runs.present() != self.saved.runs.present();
        (self.head, self.synced, self.saved) = (head, index, local);
        Checkpointed::Own { scrubs, is_new_run }
    }

    pub(crate) fn is_checkpoint_due(&self, turn: &Turn, consensus: &Consensus) -> bool {
        let is_due = turn.life() == Life::Closing
            || turn.wants_checkpoint()
            || self.backlog_bytes(turn, consensus) >= turn.segments(WINDOW_SEGMENTS / 2)
            || turn.ticks() >= self.checkpointed_at + CHECKPOINT_TICKS;
        let holds_up_resync = turn.is_resyncing()
            && (self.synced, self.head.whole_from) != (turn.state().index, self.whole_from);
        !self.is_checkpointing() && turn.life() != Life::Showing && (is_due || holds_up_resync)
    }

    /// Writes the prepared checkpoint once its entry is applied.
    pub(crate) fn start_checkpoint(&mut self, turn: &mut Turn) {
        let applied = if Flaw::FreeBeforeSync.is_on() { turn.state().index } else { self.applied };
        self.checkpointing = match std::mem::replace(&mut self.checkpointing, Checkpointing::No) {
            Checkpointing::Waiting(prepared, bytes) if prepared.index <= applied => {
                turn.output(Output::Start(Job::Checkpoint(bytes)));
                Checkpointing::Writing(prepared, turn.ticks())
            }
            other => other,
        };
    }

    /// Makes the next checkpoint a whole one in a new segment. A scrub replaces the checkpoint and the journal instead of verifying them.
    pub(crate) fn renew_checkpoint(&mut self, consensus: &mut Consensus) {
        consensus.end_segment();
        self.delta_bytes_left = 0;
    }

    /// Makes an operator's scrub wait for a whole checkpoint that needs none of the journal's present records.
    pub(crate) fn checkpoint_for_scrub(&mut self, turn: &mut Turn, consensus: &mut Consensus, conn: ConnId) {
        consensus.end_segment();
        turn.set_wants_checkpoint(true);
        self.scrubs.push((conn, consensus.next_segment()));
    }
}
