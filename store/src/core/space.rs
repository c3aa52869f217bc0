//! The pool's free space is what every replica can hold, so it does not depend on which of them run.
//!
//! A disk that another program has filled completely is the exception. It counts as a failed disk, as long as the others make a quorum.

use super::Store;
use super::gauge::Estimate;
use crate::ReplicaId;
use crate::disk::ballast::COUNTS_AGAIN_SEGMENTS;
use crate::message::Replica;

/// Writes are refused when less than so many segments are free: ordinary ones, and urgent ones. What is on its way still fits.
pub(super) const RESERVE_SEGMENTS: [u64; 2] = [32, 8];

// Freeing a little space on an overfilled disk must not make the pool full.
const _: () = assert!(COUNTS_AGAIN_SEGMENTS > RESERVE_SEGMENTS[0]);

impl Store {
    /// Tells it [whether its disk is overfilled](crate::disk::Disk::is_overfilled): at the start, and before the result of each measurement.
    pub fn set_overfilled(&mut self, is_overfilled: bool) {
        self.gauge.set_overfilled(is_overfilled);
    }

    /// Tells it [what the pool's files take](crate::disk::Disk::used_bytes) on its disk.
    pub fn set_used_bytes(&mut self, used_bytes: u64) {
        self.gauge.used_bytes = used_bytes;
    }

    /// What ordinary writes may still use.
    pub(super) fn usable_bytes(&self) -> u64 {
        self.free_bytes_everywhere().saturating_sub(self.segments(RESERVE_SEGMENTS[0]))
    }

    /// Whether there is space for an ordinary write, and for an urgent one. A failover needs only a quorum.
    pub(super) fn has_space(&self) -> [bool; 2] {
        let [ordinary, urgent] = RESERVE_SEGMENTS.map(|count| self.segments(count));
        [self.free_bytes_everywhere() >= ordinary, self.quorum_free_bytes() >= urgent]
    }

    /// The free space to report. 0 tells the leader to go on without regard to this disk.
    pub(super) fn reported_free_bytes(&self) -> u64 {
        let has_room = |free: &u64| *free >= self.segments(RESERVE_SEGMENTS[0]);
        let is_dispensable = || self.free_bytes_of_other_voters().filter(has_room).count() >= self.quorum();
        if self.gauge.is_overfilled && is_dispensable() { 0 } else { self.gauge.free_bytes }
    }

    fn free_bytes_of_other_voters(&self) -> impl Iterator<Item = u64> {
        let well = self.state.members.voters().filter(|id| self.is_well(*id));
        well.filter_map(|id| self.heard_of(id)).map(|heard| heard.replica.free_bytes)
    }

    /// The space that a quorum of the running replicas has.
    fn quorum_free_bytes(&self) -> u64 {
        let mut free = Vec::from_iter(self.free_bytes_of_other_voters().chain([self.gauge.free_bytes]));
        free.sort_unstable_by(|a, b| b.cmp(a));
        free[self.quorum().min(free.len()) - 1]
    }

    /// A replica that is being filled for the first time does not count: it may turn out to be too small.
    fn free_bytes_everywhere(&self) -> u64 {
        let members = self.state.members.voters().chain(self.standbys());
        let others = members.filter_map(|id| self.free_bytes_of(id));
        let own = Some(self.reported_free_bytes()).filter(|free| *free > 0);
        others.chain(own).fold(self.quorum_free_bytes(), u64::min)
    }

    fn free_bytes_of(&self, id: ReplicaId) -> Option<u64> {
        let heard = self.heard_of(id).filter(|heard| heard.replica.failure.is_none())?;
        heard.space.free_bytes(self.is_well(id).then_some(heard.replica.free_bytes), &self.gauge)
    }

    /// To be called before the report replaces the last one.
    pub(super) fn estimate_after(&self, id: ReplicaId, report: &Replica) -> Estimate {
        let last = self.heard_of(id).filter(|last| last.group != 0);
        let has_returned = last.map_or(report.agreed < self.group.long_agreed(), |last| {
            !self.is_well(id) || last.replica.pid != report.pid
        });
        let is_behind = self.resync.is_some() || self.state.index < report.synced;
        let missed = (has_returned || report.resync.is_some() || is_behind).then_some(self.state.index);
        last.map(|last| last.space).unwrap_or_default().updated(report, missed, &self.gauge)
    }
}
