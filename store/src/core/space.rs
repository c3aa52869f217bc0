//! The pool's free space is what every replica can hold, so it does not depend on which of them run.
//!
//! A disk that another program has filled completely is the exception. It counts as a failed disk, as long as the others make a quorum.

use super::Store;
use super::group::Heard;
use crate::ReplicaId;

/// Writes are refused when less than so many segments are free: ordinary ones, and urgent ones. What is on its way still fits.
pub(super) const RESERVE_SEGMENTS: [u64; 2] = [32, 8];

impl Store {
    /// Tells it [whether its disk has the ballast](crate::disk::Disk::has_ballast). The pool's own writes stop before that is given up.
    pub fn set_has_ballast(&mut self, has_ballast: bool) {
        self.group.has_ballast = has_ballast;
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
        if !self.group.has_ballast && is_dispensable() { 0 } else { self.group.free_bytes }
    }

    fn free_bytes_of_other_voters(&self) -> impl Iterator<Item = u64> {
        let well = self.state.members.voters().filter(|id| self.is_well(*id));
        well.filter_map(|id| self.heard_of(id)).map(|heard| heard.replica.free_bytes)
    }

    /// The space that a quorum of the running replicas has.
    fn quorum_free_bytes(&self) -> u64 {
        let mut free = Vec::from_iter(self.free_bytes_of_other_voters().chain([self.group.free_bytes]));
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

    /// A replica that is away will have to take what this one has taken since, and will free what this one has freed.
    fn free_bytes_of(&self, id: ReplicaId) -> Option<u64> {
        let heard @ Heard { replica, own_free_bytes, .. } = self.heard_of(id)?;
        if replica.free_bytes == 0 || replica.failure.is_some() {
            None
        } else if self.is_well(heard.id) {
            Some(replica.free_bytes)
        } else {
            let free =
                replica.free_bytes.saturating_add(self.group.free_bytes).saturating_sub(*own_free_bytes);
            self.group.has_ballast.then_some(free)
        }
    }
}
