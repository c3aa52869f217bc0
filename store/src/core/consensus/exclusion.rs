//! Learns from the other replicas that this replica must leave the group: its directory is an older copy, it has entries that the group has
//! lost, or a recovery has replaced its group.
//!
//! A replica listens to a peer's Raft messages only after the peer's report. So a replica never votes for, and is never elected by, a peer
//! that knows it to be an older copy.

use csnap_proto::Name;

use super::Consensus;
use crate::ReplicaId;
use crate::canary::Flaw;
use crate::core::turn::{Life, Turn};
use crate::message::{Condition, Evidence};
use crate::state::{Kinship, State};

/// Enough for every store that runs to connect and report.
pub(super) const LISTEN_TICKS: u64 = 80;

impl Consensus {
    /// The evidence that accompanies the report to a node.
    pub(super) fn evidence_for(&self, turn: &Turn, node: &Name, saved_run: Option<u64>) -> Evidence {
        let local = &turn.state().local;
        let theirs = self.group.heard.get(node).filter(|_| self.is_raft_leader());
        // A leader without an agreed entry of its own may be outdated, so it cannot declare an entry lost.
        let check = |(index, term): (u64, u64)| {
            let is_lost = index > self.last_index()
                || self.raft.store().known_term(index).is_some_and(|own| own != term);
            (!is_lost || self.leads()).then_some((index, is_lost))
        };
        Evidence {
            write_ticks: self.writer.write_ticks(turn.ticks()),
            // Others must not remember a run that a crash could still undo.
            runs: Some(local.runs.clone()).filter(|runs| runs.present() == saved_run).unwrap_or_default(),
            remembered: local.remembered.clone(),
            agreed: (turn.state().index, turn.state().term),
            your_entry: theirs.and_then(|heard| heard.agreed).and_then(check),
            leaders: local.leaders.clone(),
            is_incomplete: matches!(local.condition, Condition::Incomplete(_)),
            recovery: local
                .recovery_of(turn.state().group)
                .filter(|_| local.condition == Condition::Complete),
        }
    }

    /// Acts on the evidence of a report, and returns whether its sender may be listened to. `leads` is the term in which the
    /// sender leads.
    pub(super) fn weigh(
        &mut self,
        turn: &mut Turn,
        (group, from): (u64, ReplicaId),
        node: &Name,
        leads: Option<u64>,
        evidence: &Evidence,
    ) -> bool {
        if !matches!(turn.life(), Life::Running | Life::Parting { .. }) {
            return false;
        }
        self.weigh_recovery(turn, group, node, leads.is_some(), evidence);
        if group == 0 || group != turn.state().group {
            return false;
        }
        let (own, state) = (turn.id(), turn.state_mut());
        if state.local.remember(from, &evidence.runs, |id| state.members.with_id(id).is_some()) {
            turn.set_wants_checkpoint(true);
        }
        if evidence.remembered.get(&own).is_some_and(|mark| !turn.state().local.runs.include(*mark)) {
            self.on_older_copy(turn, &format!("{node} has seen it further on"));
        }
        // The sender's history counts only once the sender has shown that it is no older copy.
        let mark = turn.state().local.remembered.get(&from).filter(|_| !Flaw::TrustRestored.is_on());
        mark.is_none_or(|mark| evidence.runs.include(*mark))
            && self.weigh_history(turn, node, leads, evidence)
    }

    fn weigh_recovery(&mut self, turn: &mut Turn, group: u64, node: &Name, leads: bool, evidence: &Evidence) {
        let Some(recovery) = evidence.recovery.filter(|recovery| recovery.group == group) else { return };
        let own_group = turn.state().group;
        if own_group == 0 || own_group == group {
            turn.state_mut().local.recovery =
                Some(recovery).filter(|_| leads || own_group != 0).or(turn.state().local.recovery);
            return;
        }
        // Of two rival recoveries, the later one wins. But a clock may have been wrong, so a starting sole voter never replaces a serving
        // group.
        let is_replaced = match recovery.kinship(own_group, turn.state().local.recovery_of(own_group)) {
            Kinship::Descendant => true,
            Kinship::Rival { is_later: true } => leads || self.raft.raft.leader_id == raft::INVALID_ID,
            Kinship::Rival { is_later: false } => leads && is_listening_first(turn),
            Kinship::AncestorOrStranger => false,
        };
        if is_replaced {
            self.withdraw(
                turn,
                Condition::Excluded(format!("the pool was recovered without it, and now runs on {node}")),
            );
        }
    }

    /// Returns whether both replicas have agreed on the same entries, as far as the evidence shows.
    fn weigh_history(
        &mut self,
        turn: &mut Turn,
        node: &Name,
        leads: Option<u64>,
        evidence: &Evidence,
    ) -> bool {
        let State { index, term, local, .. } = turn.state();
        let mut later = evidence.leaders.range(*term + 1..);
        let is_overwritten = later.any(|(_, leader)| leader.first_index <= *index);
        let has_other_leader = local.has_other_leader(&evidence.leaders, *term);
        // Only a leader of this replica's term or a later one must have all entries that this replica knows to be agreed.
        let is_leader = leads >= Some(self.raft.raft.term);
        let is_lost = evidence.your_entry.is_some_and(|(_, is_lost)| is_lost);
        if is_overwritten || is_leader && (is_lost || has_other_leader) {
            self.withdraw(turn, Condition::Excluded(format!(
                "it has answered writes that {node} lacks, because other replicas were restored from older copies"
            )));
        } else if is_leader {
            turn.state_mut().local.learn_leaders(&evidence.leaders);
        }
        !is_overwritten && !has_other_leader
    }

    pub(super) fn on_older_copy(&mut self, turn: &mut Turn, proof: &str) {
        if !Flaw::TrustRestored.is_on() {
            self.withdraw(turn, Condition::Incomplete(format!("its directory is an older copy: {proof}")));
        }
    }

    /// Leaves the group at once. The next checkpoint makes the condition durable, and then the store reopens its disk.
    fn withdraw(&mut self, turn: &mut Turn, condition: Condition) {
        if *turn.condition() == Condition::Complete && turn.failure().is_none() {
            turn.state_mut().local.condition = condition;
            turn.set_wants_checkpoint(true);
            self.step_down(turn, "it is outdated");
        }
    }
}

/// A sole voter needs no vote but its own. So after a start, it gives the other stores time to report that it is outdated.
pub(crate) fn is_listening_first(turn: &Turn) -> bool {
    let members = &turn.state().members;
    turn.ticks() < LISTEN_TICKS
        && members.voters().count() == 1
        && members.0.len().max(turn.settings().replicas.len()) > 1
}
