//! Admission limits of a replica. The journal's window bounds the bytes of entries. A small entry can take far longer to apply than to
//! journal, so the unapplied work has a limit of its own.

use super::Applying;
use crate::core::Turn;
use crate::core::consensus::{Consensus, WINDOW_SEGMENTS};

impl Applying {
    /// Whether the replica takes no entries until it has applied some.
    pub(crate) fn waits_for_applier(&self, turn: &Turn, consensus: &Consensus) -> bool {
        self.applied < turn.state().index && consensus.work_left(turn, self.applied) == 0
    }

    /// The bytes of the journal after the checkpoint, including the entries that are still queued.
    pub(super) fn backlog_bytes(&self, turn: &Turn, consensus: &Consensus) -> u64 {
        consensus.journal_bytes_from(turn, self.head.resume)
    }

    /// The bytes of entries that still fit in the journal's window.
    pub(crate) fn window_bytes_left(&self, turn: &Turn, consensus: &Consensus) -> u64 {
        turn.segments(WINDOW_SEGMENTS).saturating_sub(self.backlog_bytes(turn, consensus))
    }

    /// Whether a follower must drop appends for now. A full window counts only while a write or a checkpoint can still free space.
    pub(crate) fn refuses_entries(&self, turn: &Turn, consensus: &Consensus) -> bool {
        let will_free = turn.state().index > self.synced || !consensus.is_journal_idle();
        self.window_bytes_left(turn, consensus) == 0 && will_free || self.waits_for_applier(turn, consensus)
    }
}
