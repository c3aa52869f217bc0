//! A group of two replicas has one voter. With two, the loss of either would stop the pool, twice as often as with a single replica.
//!
//! The other replica is a *standby*. The leader waits for it while it keeps up, so a recovery from it normally loses nothing.
//! It votes only for the moment that it takes to hand the lead to it, and once a third replica is complete.

use super::{REPORT_TICKS, Store};
use crate::ReplicaId;
use crate::message::Role;
use crate::state::GroupChange;

/// The standby keeps its vote for so long after an operator has asked for it to lead.
const HAND_OVER_TICKS: u64 = 8 * REPORT_TICKS;

impl Store {
    /// With a `quorum` above a majority, the operator has chosen to wait for both.
    pub(super) fn is_pair(&self) -> bool {
        self.state.members.0.len() == 2 && self.settings.quorum == 1
    }

    /// A sole voter stays one until two others can vote, because a first copy can take hours.
    pub(super) fn wants_one_voter(&self) -> bool {
        let is_wanted = self.is_pair() || self.has_sole_voter() && self.ready_to_vote().count() < 2;
        is_wanted && self.ticks >= self.group.hands_over_until
    }

    pub(super) fn has_sole_voter(&self) -> bool {
        self.settings.quorum == 1 && self.state.members.voters().count() == 1
    }

    /// The replicas beside a sole voter, except those that are known to lack their first copy.
    pub(super) fn standbys(&self) -> impl Iterator<Item = ReplicaId> {
        let learners = self.state.members.ids().filter(|(_, is_voter)| !is_voter && self.has_sole_voter());
        learners.map(|(id, _)| id).filter(|id| self.heard_of(*id).is_none_or(|heard| heard.group != 0))
    }

    fn ready_to_vote(&self) -> impl Iterator<Item = ReplicaId> {
        self.standbys().filter(|id| self.keeps_up(*id))
    }

    /// The standby, if it keeps up. With a second one, both are about to vote.
    pub(super) fn following_standby(&self) -> Option<ReplicaId> {
        self.ready_to_vote().next()
    }

    /// Gives the standby a vote for a while, so that it can take the lead. Returns whether there is one that can.
    pub(super) fn let_standby_vote(&mut self) -> bool {
        let can_lead = self.following_standby().is_some();
        if can_lead {
            self.group.hands_over_until = self.ticks + HAND_OVER_TICKS;
        }
        can_lead
    }

    /// Takes the other replica's vote away. No change does that directly, so the group forgets the replica's disk, and then finds it
    /// again as a new one.
    pub(super) fn demotion(&self) -> Option<GroupChange> {
        let (node, other) = self.state.members.0.iter().find(|(node, _)| **node != self.settings.node)?;
        let is_due = self.wants_one_voter() && other.is_voter && self.role_of(other) == Role::Follower;
        is_due.then_some(GroupChange::Update { node: node.clone(), id: !other.id?, address: other.address })
    }
}
