//! Gets content from other replicas: `resync` for a replica that the journal cannot bring up to date, and `blocks` for damaged
//! blocks. `scrub` finds the damage.
//!
//! Invariants:
//! - Copied content is never older than the data files around it.
//! - A resync and a block repair never fetch at the same time, and a failed store does not resync.
//! - A resync only moves the replica forward, and installs its state through a checkpoint.
//! - Memory is bounded: at most 4,096 known damaged blocks, and 256 fetches in flight.

mod blocks;
mod piece;
mod resume;
mod resync;
mod scrub;

use self::blocks::Repairer;
pub(super) use self::piece::runs_of;
pub(super) use self::resume::{copy_again, copy_journal_again, drop_overtaken_resync};
use self::resync::Resync;
use self::scrub::Scrubber;
use super::Turn;
use super::applying::{Applying, Pin};
use super::consensus::LocalStatus;

pub(super) struct Repair {
    resync: Option<Resync>,
    /// The data that resyncs have fetched in this run.
    copied_bytes: u64,
    repairer: Repairer,
    scrubber: Scrubber,
}

impl Repair {
    pub(super) fn new(seed: u64) -> Self {
        Self { resync: None, copied_bytes: 0, repairer: Repairer::new(seed), scrubber: Scrubber::default() }
    }

    pub(super) fn local_status(&self, applying: &Applying) -> LocalStatus {
        let saved = applying.saved();
        LocalStatus {
            synced: applying.synced().max(saved.unfinished.as_ref().map_or(0, |resync| resync.index)),
            saved_run: saved.runs.present(),
            resync: self.resync.as_ref().map(Resync::progress),
            copied_bytes: self.copied_bytes,
            repaired_blocks: self.repairer.repaired_blocks,
            lost_blocks: self.repairer.lost_blocks,
        }
    }

    pub(super) fn check_invariants(&self, turn: &Turn, applying: &Applying) {
        assert_eq!(turn.resync_stage(), self.stage(), "the lower parts know the stage of the resync");
        assert!(
            self.resync.is_none() || self.repairer.pin().is_none(),
            "no block repair runs beside a resync"
        );
        assert!(self.resync.is_none() || turn.failure().is_none(), "a failed store does not resync");
        assert!(!turn.is_installing() || applying.is_checkpointing(), "a checkpoint installs the state");
    }

    /// The pin of the block repair in progress.
    pub(super) fn pin(&self) -> Option<Pin> {
        self.repairer.pin()
    }
}
