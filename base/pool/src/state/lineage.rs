//! Where a thin volume was rolled back to a snapshot, and went on from there.
//!
//! Nothing is copied or moved for that. What was written in between is *left*: it stays for the snapshots that were made in
//! between, and whoever comes later does not see it. So the epochs of such a volume are no line, but a tree: from each one sees
//! the epochs on the way back to the first. At a *rollback* that way goes on with the snapshot that the volume was rolled back
//! to.
//!
//! Invariant: that snapshot lives, doomed perhaps, for as long as the rollback is there. The rollback goes when nothing is left
//! that was written in between: it would hide nothing. So a volume that was rolled back is one like any other again once the
//! snapshots from in between are deleted.

use std::ops::Range;

use csnap_proto::ids::{Epoch, SessionId};
use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::operate::BirthCursor;
use csnap_proto::units::Chunk;
use serde::{Deserialize, Serialize};

/// A volume is rolled back so often at most while snapshots from in between are there: each look-up may go through all of it.
pub(super) const ROLLBACKS_MAX: usize = 256;

/// In epoch `at` a volume went on from its snapshot `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rollback {
    pub(super) to: Epoch,
    pub(super) at: Epoch,
}

impl Rollback {
    /// Whether that epoch lies in between.
    fn leaves(self, epoch: Epoch) -> bool {
        self.to < epoch && epoch < self.at
    }
}

/// A rollback that nobody passes any more. Who reads how much is still counted as if it were there, of what is not looked through yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fading {
    pub(super) rollback: Rollback,
    /// Up to here it was looked through.
    pub(super) next: BirthCursor,
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub(super) struct Lineage {
    /// By `at`.
    rollbacks: Vec<Rollback>,
    pub(super) fading: Option<Fading>,
    /// Who had the volume when it was rolled back last, if anybody did.
    pub(super) under: Option<SessionId>,
}

impl Lineage {
    pub(super) fn rollbacks(&self) -> impl Iterator<Item = Rollback> + '_ {
        self.rollbacks.iter().copied()
    }

    /// Adds the youngest rollback; false if it cannot be.
    pub(super) fn add(&mut self, rollback: Rollback) -> bool {
        let is_last = self.rollbacks.last().is_none_or(|last| last.at < rollback.at);
        let fits = rollback.to < rollback.at && self.rollbacks.len() < ROLLBACKS_MAX && is_last;
        if fits {
            self.rollbacks.push(rollback);
        }
        fits
    }

    /// Nobody ever goes on from that snapshot again.
    pub(super) fn forget(&mut self, snapshot: Epoch) {
        self.rollbacks.retain(|rollback| rollback.to != snapshot);
    }

    /// Drops the rollbacks without which everybody sees the same. `is_free` says whether there is no snapshot in some epochs, and
    /// `is_empty` whether nothing was written there either.
    pub(super) fn straighten(
        &mut self,
        is_free: impl Fn(Range<Epoch>) -> bool,
        is_empty: impl Fn(Range<Epoch>) -> bool,
    ) {
        // Those that nobody passes: nothing that was made before the next rollback is left.
        let mut nth = 0;
        while let Some([rollback, next]) =
            self.rollbacks.get(nth..nth + 2).and_then(|pair| <[Rollback; 2]>::try_from(pair).ok())
        {
            let is_passed = !is_free(rollback.at..next.at);
            // What it left is seen again from a later rollback on, and by more snapshots than were counted.
            let comes_back = self.rollbacks[nth + 1..].iter().any(|later| rollback.leaves(later.to));
            if is_passed || (comes_back && self.fading.is_some()) {
                nth += 1;
                continue;
            }
            self.rollbacks.remove(nth);
            if comes_back {
                self.fading =
                    Some(Fading { rollback, next: BirthCursor { epoch: rollback.to.next(), page: 0 } });
            }
        }
        // Those between whose ends there is nothing, no other rollback either.
        for rollback in std::mem::take(&mut self.rollbacks) {
            let has_rollback = self.rollbacks.iter().any(|other| rollback.leaves(other.at));
            if has_rollback || !is_empty(rollback.to.next()..rollback.at) {
                self.rollbacks.push(rollback);
            }
        }
    }

    /// The youngest epoch up to `epoch` that one sees from `from`.
    pub(super) fn seen_up_to(&self, epoch: Epoch, from: Epoch) -> Epoch {
        let mut seen = from;
        loop {
            let rollbacks = self.rollbacks.partition_point(|rollback| rollback.at <= seen);
            match rollbacks.checked_sub(1).map(|last| self.rollbacks[last]) {
                Some(rollback) if epoch < rollback.at => seen = rollback.to,
                _ => return epoch.min(seen),
            }
        }
    }

    /// Whether one sees from `from` what was written in `epoch`.
    pub(super) fn sees(&self, from: Epoch, epoch: Epoch) -> bool {
        self.seen_up_to(epoch, from) == epoch
    }

    /// The youngest epoch that one sees from both.
    pub(super) fn fork(&self, a: Epoch, b: Epoch) -> Epoch {
        let mut fork = a.min(b);
        loop {
            let seen = self.seen_up_to(self.seen_up_to(fork, a), b);
            if seen == fork {
                return fork;
            }
            fork = seen;
        }
    }

    /// The epoch in which what was written in `epoch` was left, if it was: snapshots from then on see it only through one before
    /// that to which the volume was rolled back again, and which lives for that.
    pub(super) fn left_in(&self, epoch: Epoch) -> Option<Epoch> {
        let later = self.rollbacks.partition_point(|rollback| rollback.at <= epoch);
        self.rollbacks[later..].iter().find(|rollback| rollback.leaves(epoch)).map(|rollback| rollback.at)
    }

    /// The same of a chunk, for counting who reads it.
    pub(super) fn counted_left_in(&self, epoch: Epoch, chunk: Chunk) -> Option<Epoch> {
        let at = BirthCursor { epoch, page: chunk.0 / CHUNKS_PER_PAGE };
        let fading = self.fading.filter(|fading| fading.rollback.leaves(epoch) && fading.next <= at);
        [self.left_in(epoch), fading.map(|fading| fading.rollback.at)].into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rollback(to: u64, at: u64) -> Rollback {
        Rollback { to: Epoch(to), at: Epoch(at) }
    }

    /// Back to 3 from 6, back to 5 from 8, back to 7 from 9.
    fn lineage() -> Lineage {
        let mut lineage = Lineage::default();
        assert!(
            [rollback(3, 6), rollback(5, 8), rollback(7, 9)]
                .into_iter()
                .all(|rollback| lineage.add(rollback))
        );
        assert!(!lineage.add(rollback(1, 9)) && !lineage.add(rollback(12, 12)));
        lineage
    }

    #[test]
    fn one_sees_the_epochs_on_the_way_back() {
        let lineage = lineage();
        let seen =
            |from: u64| (0..=10).filter(|epoch| lineage.sees(Epoch(from), Epoch(*epoch))).collect::<Vec<_>>();
        assert_eq!(seen(5), [0, 1, 2, 3, 4, 5]);
        assert_eq!(seen(7), [0, 1, 2, 3, 6, 7]);
        assert_eq!(seen(8), [0, 1, 2, 3, 4, 5, 8]);
        assert_eq!(seen(10), [0, 1, 2, 3, 6, 7, 9, 10]);
        assert_eq!(lineage.seen_up_to(Epoch(8), Epoch(10)), Epoch(7));
        assert_eq!(lineage.seen_up_to(Epoch(5), Epoch(10)), Epoch(3));
    }

    #[test]
    fn a_turn_goes_when_it_hides_nothing_and_not_before_those_that_it_passes() {
        let mut lineage = lineage();
        let (none, free) = (|_: Range<Epoch>| false, |range: Range<Epoch>| range.start == Epoch(6));
        lineage.straighten(none, |between| between.start == Epoch(6));
        assert_eq!(lineage.rollbacks().count(), 3, "the one that goes on from 5 passes the first");
        lineage.straighten(free, none);
        assert_eq!(
            lineage.rollbacks().collect::<Vec<_>>(),
            [rollback(5, 8), rollback(7, 9)],
            "nobody is left in 6 and 7"
        );
        assert_eq!(
            lineage.fading.map(|fading| fading.rollback),
            Some(rollback(3, 6)),
            "5 is seen again from 8 on"
        );
        lineage.straighten(none, |between| between.start == Epoch(6));
        assert_eq!(lineage.rollbacks().collect::<Vec<_>>(), [rollback(7, 9)]);
        lineage.forget(Epoch(7));
        assert_eq!(lineage.rollbacks().count(), 0);
    }

    #[test]
    fn two_ways_part_where_they_part() {
        let lineage = lineage();
        let fork = |a, b| lineage.fork(Epoch(a), Epoch(b)).0;
        assert_eq!([fork(4, 5), fork(5, 7), fork(8, 10), fork(6, 9), fork(2, 10)], [4, 3, 3, 6, 2]);
        assert_eq!([fork(5, 4), fork(7, 5), fork(10, 8), fork(9, 6)], [4, 3, 3, 6]);
    }

    #[test]
    fn what_is_left_is_left_at_the_first_turn_behind_it() {
        let lineage = lineage();
        let left = |epoch| lineage.left_in(Epoch(epoch)).map(|at| at.0);
        assert_eq!(
            [left(3), left(4), left(5), left(6), left(7), left(8), left(9)],
            [None, Some(6), Some(6), Some(8), Some(8), Some(9), None]
        );
    }
}
