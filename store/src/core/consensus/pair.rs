//! Without a [witness](super::witness), a group of two replicas has one voter. With two, the loss of either would stop the pool, twice as often as with a single replica.
//!
//! The other replica is a *standby*. The leader waits for a standby that keeps up, so a recovery from the standby normally loses nothing. A
//! standby votes only during a handover of the lead, and once a third replica is complete.

use super::Consensus;
use super::witness::is_witnessed;
use crate::ReplicaId;
use crate::core::{REPORT_TICKS, Turn};
use crate::message::Role;
use crate::state::GroupChange;

/// The standby keeps its vote for so long after an operator has asked for it to lead.
const HAND_OVER_TICKS: u64 = 8 * REPORT_TICKS;

impl Consensus {
    /// A sole voter stays the only one until two other replicas can vote, because a first copy can take hours.
    fn wants_one_voter(&self, turn: &Turn) -> bool {
        let is_wanted = is_pair(turn) || has_sole_voter(turn) && self.ready_to_vote(turn).count() < 2;
        is_wanted && turn.ticks() >= self.group.hands_over_until
    }

    /// With a witness, the key must name the sole voter first, so that this one can go on if the new voter fails at once.
    pub(super) fn may_promote(&self, turn: &Turn, id: ReplicaId) -> bool {
        let has_claim = is_witnessed(turn) && self.is_claimed(turn);
        !self.wants_one_voter(turn) || has_claim && self.ready_to_vote(turn).any(|ready| ready == id)
    }

    /// The replicas beside a sole voter, except those that are known to lack their first copy.
    pub(crate) fn standbys(&self, turn: &Turn) -> impl Iterator<Item = ReplicaId> {
        let learners = turn.state().members.ids().filter(|(_, is_voter)| !is_voter && has_sole_voter(turn));
        learners.map(|(id, _)| id).filter(|id| self.heard_of(*id).is_none_or(|heard| heard.group != 0))
    }

    /// A replica whose vote was taken may still report, so it counts only once it has stored that entry.
    fn ready_to_vote(&self, turn: &Turn) -> impl Iterator<Item = ReplicaId> {
        let needed = turn.state().era.filter(|_| self.leads()).unwrap_or(0);
        self.standbys(turn).filter(move |id| self.keeps_up(turn, *id) && self.matched(*id) >= needed)
    }

    /// The standby, if it keeps up. If there are two standbys, both are about to become voters.
    pub(super) fn following_standby(&self, turn: &Turn) -> Option<ReplicaId> {
        self.ready_to_vote(turn).next()
    }

    /// Gives the standby a vote for 2 s, so that the standby can take the lead. Returns false if no standby keeps up.
    pub(crate) fn let_standby_vote(&mut self, turn: &Turn) -> bool {
        let can_lead = self.following_standby(turn).is_some();
        if can_lead {
            self.group.hands_over_until = turn.ticks() + HAND_OVER_TICKS;
        }
        can_lead
    }

    /// Takes the other replica's vote away. No change does that directly, so the group forgets the replica's disk, and then finds it
    /// again as a new one.
    pub(super) fn demotion(&self, turn: &Turn) -> Option<GroupChange> {
        let (node, other) = turn.state().members.0.iter().find(|(node, _)| **node != turn.settings().node)?;
        let is_due = self.wants_one_voter(turn)
            && !is_witnessed(turn)
            && other.is_voter
            && self.role_of(turn, other) == Role::Follower;
        is_due.then_some(GroupChange::Update { node: node.clone(), id: !other.id?, address: other.address })
    }
}

/// With a `quorum` above a majority, the operator has chosen to wait for both.
pub(super) fn is_pair(turn: &Turn) -> bool {
    turn.state().members.0.len() == 2 && turn.settings().quorum == 1
}

pub(super) fn has_sole_voter(turn: &Turn) -> bool {
    turn.settings().quorum == 1 && turn.state().members.voters().count() == 1
}
