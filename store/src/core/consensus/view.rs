//! The members' roles as this replica sees them, and the checks on an operator's changes to the group.

use csnap_proto::Name;

use super::Consensus;
use super::driver::quorum;
use super::group::{CLOSE_ENTRIES, LocalStatus};
use super::pair::{has_sole_voter, is_pair};
use super::witness::is_witnessed;
use crate::ReplicaId;
use crate::core::Turn;
use crate::message::{MemberView, OF_ANOTHER_POOL, Response, Role, View};
use crate::state::{GroupChange, Member, Members};

impl Consensus {
    /// Why the group cannot change to `members` now. A majority of the new voters must keep up, because a voter that needs a resync may
    /// lack the only good copy of a block.
    pub(crate) fn objection_to(&self, turn: &Turn, members: &Members) -> Option<Response> {
        let refusal =
            |advice| Response::Refused(format!("the remaining replicas would have no majority; {advice}"));
        let has_majority = |voters: &[ReplicaId]| 2 * voters.len() > members.voters().count();
        let mut voters = Vec::from_iter(members.voters().filter(|id| self.is_well(turn, *id)));
        if !has_majority(&voters) {
            return Some(refusal("first remove one that is away"));
        }
        voters.retain(|id| self.heard_of(*id).is_none_or(|heard| !heard.is_behind));
        if !has_majority(&voters) {
            return Some(refusal("wait until the resync has ended"));
        }
        let needed = self.group.long_agreed().max(self.raft.store().shape.dropped.0);
        voters.retain(|id| *id == turn.id() || self.matched(*id) >= needed);
        (!has_majority(&voters)).then_some(Response::Again)
    }

    pub(crate) fn move_lead(&mut self, turn: &Turn, node: &Name) -> Response {
        let Some(member) = turn.state().members.0.get(node) else {
            return Response::Refused(format!("{node} has no replica; see csnap store show"));
        };
        match (self.role_of(turn, member), member.id) {
            _ if !self.leads() => Response::Again,
            // The former leader may be stopped next, so it must have lost its vote.
            (Role::Leader, _) if is_pair(turn) && quorum(turn) > 1 && !is_witnessed(turn) => Response::Again,
            (Role::Leader, _) => Response::Done,
            // It gets its vote by itself.
            (Role::Follower, _) if is_witnessed(turn) && !member.is_voter => Response::Again,
            // The pool would be left with two voters, and stop with either.
            (Role::Follower, _) if has_sole_voter(turn) && !is_pair(turn) => Response::Refused(format!(
                "{node} cannot lead until three replicas are complete; wait for that, or remove the one that is away"
            )),
            (Role::Follower, _) if !member.is_voter => {
                self.let_standby_vote(turn);
                Response::Again
            }
            (Role::Follower, Some(id)) => {
                self.hand_over_to(vec![id], "an operator or the authority has moved the lead");
                Response::Again
            }
            (Role::Resyncing, _) => {
                Response::Refused(format!("the replica of {node} is resyncing, and cannot lead yet"))
            }
            _ => Response::Refused(format!("the replica of {node} is away")),
        }
    }

    fn lag_of(&self, turn: &Turn, id: crate::ReplicaId) -> u64 {
        let reported = self.heard_of(id).map_or(0, |heard| heard.replica.agreed);
        let has = if id == turn.id() {
            turn.state().index
        } else if reported < self.group.long_agreed() {
            reported
        } else {
            reported.max(if self.leads() { self.matched(id) } else { 0 })
        };
        turn.state().index.saturating_sub(has)
    }

    pub(super) fn role_of(&self, turn: &Turn, member: &Member) -> Role {
        match member.id.filter(|id| self.is_well(turn, *id)) {
            None => Role::Away,
            Some(id) if id == self.raft.raft.leader_id => Role::Leader,
            Some(id) if member.is_voter && self.keeps_up(turn, id) => Role::Follower,
            id if id == self.following_standby(turn) => Role::Follower,
            Some(_) => Role::Resyncing,
        }
    }

    pub(super) fn keeps_up(&self, turn: &Turn, id: ReplicaId) -> bool {
        let is_behind = if id == turn.id() {
            turn.is_resyncing()
        } else {
            self.heard_of(id).is_some_and(|heard| heard.is_behind)
        };
        // Only the leader knows the lag of this very moment.
        let lags = self.leads()
            && self.lag_of(turn, id)
                > CLOSE_ENTRIES.min(turn.state().index - self.raft.store().shape.dropped.0);
        // The replica's own report decides, because the leader's figure would not show a replica that has lost acknowledged entries.
        let is_stuck = self.heard_of(id).is_some_and(|heard| heard.replica.agreed < self.group.long_agreed());
        self.is_well(turn, id) && !(is_behind || lags || is_stuck)
    }

    pub(crate) fn view(&self, turn: &Turn, status: &LocalStatus, clients: usize) -> View {
        let reported = |node: &Name| {
            let heard = self.group.heard.get(node).map(|heard| (heard.id, heard.replica.clone()));
            if *node == turn.settings().node { Some((turn.id(), self.replica(turn, status))) } else { heard }
        };
        let configured =
            turn.settings().replicas.iter().filter(|_| turn.state().group == 0).map(|(node, address)| {
                (
                    node.clone(),
                    Member { address: *address, id: reported(node).map(|(id, _)| id), is_voter: false },
                )
            });
        let view = |(node, member): (Name, Member)| {
            let mut replica = reported(&node).map(|(_, replica)| replica);
            if turn.state().group != 0
                && self
                    .group
                    .heard
                    .get(&node)
                    .is_some_and(|heard| ![0, turn.state().group].contains(&heard.group))
            {
                replica.iter_mut().for_each(|replica| {
                    replica.failure.get_or_insert_with(|| OF_ANOTHER_POOL.to_owned());
                });
            }
            let lag_entries = member.id.map_or(turn.state().index, |id| self.lag_of(turn, id));
            MemberView {
                role: self.role_of(turn, &member),
                node,
                address: member.address,
                lag_entries,
                replica,
            }
        };
        let members: Vec<_> =
            turn.state().members.0.clone().into_iter().chain(configured).map(view).collect();
        let leader =
            members.iter().find(|member| member.role == Role::Leader).map(|member| member.node.clone());
        let quorum = if turn.state().group == 0 { members.len() } else { quorum(turn) };
        View {
            seen_by: turn.settings().node.clone(),
            leader,
            term: self.raft.raft.term,
            quorum,
            members,
            clients,
        }
    }
}

pub(crate) fn describe_group_change(change: &GroupChange, members: &Members) -> String {
    let node_of = |id| members.with_id(id).map_or("a former node", |(node, _)| node.as_str());
    match change {
        GroupChange::Add { node, address } => format!("add a replica on {node} at {address}"),
        GroupChange::Update { node, id, address } => {
            format!("take disk {id:016x} at {address} as the replica of {node}")
        }
        GroupChange::Promote { id } => format!("let the replica of {} vote", node_of(*id)),
        GroupChange::Demote { id } => format!("take the vote of the replica of {}", node_of(*id)),
        GroupChange::Remove { node } => format!("remove the replica of {node}"),
    }
}
