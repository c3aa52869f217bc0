//! The pool's free space is the least of all replicas, so the figure does not depend on which replicas run.
//!
//! A disk that another program has filled completely is the exception. It counts as a failed disk, as long as the others make a quorum.

use super::Consensus;
use super::driver::quorum;
use super::gauge::Estimate;
use crate::core::Turn;
use crate::disk::ballast::COUNTS_AGAIN_SEGMENTS;
use crate::message::Replica;
use crate::{BLOCK, ReplicaId};

/// The free segments below which ordinary and urgent writes are refused. The writes in flight still fit in the reserve.
pub(crate) const RESERVE_SEGMENTS: [u64; 2] = [32, 8];

// Freeing a little space on an overfilled disk must not make the pool full.
const _: () = assert!(COUNTS_AGAIN_SEGMENTS > RESERVE_SEGMENTS[0]);

/// The leader's figure of free space is up to two reports old. So between two measurements, the leader admits only this fraction of it.
const SPACE_SHARES: u64 = 4;

/// The space that `count` writes may take: their data, and for each the rest of a block and a page of checksums.
pub(crate) fn space_of(data: &[u8], count: usize) -> u64 {
    data.len() as u64 + 2 * BLOCK * count as u64
}

impl Consensus {
    /// The space that ordinary writes may still use.
    pub(crate) fn usable_bytes(&self, turn: &Turn) -> u64 {
        self.free_bytes_everywhere(turn).saturating_sub(turn.segments(RESERVE_SEGMENTS[0]))
    }

    /// Whether there is space for an ordinary write, and for an urgent one. A failover needs only a quorum.
    pub(crate) fn has_space(&self, turn: &Turn) -> [bool; 2] {
        let [ordinary, urgent] = RESERVE_SEGMENTS.map(|count| turn.segments(count));
        [self.free_bytes_everywhere(turn) >= ordinary, self.quorum_free_bytes(turn) >= urgent]
    }

    /// The free space to report. 0 tells the leader to go on without regard to this disk.
    pub(super) fn reported_free_bytes(&self, turn: &Turn) -> u64 {
        let has_room = |free: &u64| *free >= turn.segments(RESERVE_SEGMENTS[0]);
        let is_dispensable =
            || self.free_bytes_of_other_voters(turn).filter(has_room).count() >= quorum(turn);
        if self.gauge.is_overfilled && is_dispensable() { 0 } else { self.gauge.free_bytes }
    }

    fn free_bytes_of_other_voters(&self, turn: &Turn) -> impl Iterator<Item = u64> {
        let well = turn.state().members.voters().filter(|id| self.is_well(turn, *id));
        well.filter_map(|id| self.heard_of(id)).map(|heard| heard.replica.free_bytes)
    }

    /// The space that a quorum of the running replicas has.
    fn quorum_free_bytes(&self, turn: &Turn) -> u64 {
        let mut free = Vec::from_iter(self.free_bytes_of_other_voters(turn).chain([self.gauge.free_bytes]));
        free.sort_unstable_by(|a, b| b.cmp(a));
        free[quorum(turn).min(free.len()) - 1]
    }

    /// A replica that receives its first copy does not count, because its disk may turn out to be too small.
    fn free_bytes_everywhere(&self, turn: &Turn) -> u64 {
        let members = turn.state().members.voters().chain(self.standbys(turn));
        let others = members.filter_map(|id| self.free_bytes_of(turn, id));
        let own = Some(self.reported_free_bytes(turn)).filter(|free| *free > 0);
        others.chain(own).fold(self.quorum_free_bytes(turn), u64::min)
    }

    fn free_bytes_of(&self, turn: &Turn, id: ReplicaId) -> Option<u64> {
        let heard = self.heard_of(id).filter(|heard| heard.replica.failure.is_none())?;
        heard.space.free_bytes(self.is_well(turn, id).then_some(heard.replica.free_bytes), &self.gauge)
    }

    /// To be called before the report replaces the last one.
    pub(super) fn estimate_after(&self, turn: &Turn, id: ReplicaId, report: &Replica) -> Estimate {
        let last = self.heard_of(id).filter(|last| last.group != 0);
        let has_returned = last.map_or(report.agreed < self.group.long_agreed(), |last| {
            !self.is_well(turn, id) || last.replica.pid != report.pid
        });
        let is_behind = turn.is_resyncing() || turn.state().index < report.synced;
        let missed = (has_returned || report.resync.is_some() || is_behind).then_some(turn.state().index);
        last.map(|last| last.space).unwrap_or_default().updated(report, missed, &self.gauge)
    }

    /// The space that further writes may take before the disk is measured again.
    pub(crate) fn space_left(&self, turn: &Turn) -> u64 {
        (self.usable_bytes(turn) / SPACE_SHARES)
            .max(turn.segments(2))
            .saturating_sub(self.gauge.admitted_bytes)
    }
}
