//! The reports that replicas exchange, the founding of the group, and changes of its members.
//!
//! The leader makes two changes without an operator. It replaces a node's old disk with the node's new one, and it makes a new replica a
//! voter once the replica has caught up.

use core::net::SocketAddr;
use std::collections::{BTreeMap, VecDeque};

use csnap_proto::Name;
use csnap_storage::replicated::protocol::REPLICAS_MAX;

use super::Consensus;
use super::gauge::Estimate;
use crate::core::turn::{Life, Turn};
use crate::core::{Output, REPORT_TICKS};
use crate::disk::Job;
use crate::message::{Body, Condition, Evidence, Replica, Report};
use crate::state::{Command, GroupChange, Member, Members, State};
use crate::{ReplicaId, encode, message};

/// A replica that is silent for this long is away.
const AWAY_TICKS: u64 = 4 * REPORT_TICKS;

/// A replica that lacks what was agreed this many reports ago does not keep up.
const LAG_REPORTS: usize = 12;

/// A replica that lacks no more entries than this has caught up.
pub(super) const CLOSE_ENTRIES: u64 = 4096;

pub(crate) struct Heard {
    pub(crate) id: ReplicaId,
    pub(super) group: u64,
    pub(crate) replica: Replica,
    pub(crate) is_behind: bool,
    /// The index and the term of the sender's last agreed entry, if the sender is of this group.
    pub(super) agreed: Option<(u64, u64)>,
    /// The report showed that the sender has this replica's group and history, so the sender's Raft messages count.
    pub(crate) is_trusted: bool,
    /// How long the sender's journal writes take.
    pub(super) write_ticks: u64,
    pub(super) space: Estimate,
    is_incomplete: bool,
    tick: u64,
}

#[derive(Default)]
pub(super) struct Group {
    /// The last report of each node.
    pub(super) heard: BTreeMap<Name, Heard>,
    /// The last agreed entry at each of the last reports, oldest first.
    agreed_before: VecDeque<u64>,

    /// Until this tick, both replicas of a pair may vote.
    pub(super) hands_over_until: u64,
}

impl Group {
    /// To be called every [`REPORT_TICKS`].
    pub(super) fn note_agreed(&mut self, index: u64) {
        self.agreed_before.push_back(index);
        self.agreed_before.drain(..self.agreed_before.len().saturating_sub(LAG_REPORTS));
    }

    /// A replica that lacks this entry does not keep up.
    pub(super) fn long_agreed(&self) -> u64 {
        self.agreed_before.front().copied().filter(|_| self.agreed_before.len() == LAG_REPORTS).unwrap_or(0)
    }
}

/// A replica to copy from, with the group and the last agreed entry that it has reported.
#[derive(Clone, Copy)]
pub(crate) struct Source {
    pub(crate) id: ReplicaId,
    pub(crate) group: u64,
    pub(crate) agreed: u64,
}

/// The figures of the applying and repair parts that go into this replica's report.
pub(crate) struct LocalStatus {
    pub(crate) synced: u64,
    /// The run that the last checkpoint has stored.
    pub(crate) saved_run: Option<u64>,
    pub(crate) resync: Option<message::Resync>,
    pub(crate) copied_bytes: u64,
    pub(crate) repaired_blocks: u64,
    pub(crate) lost_blocks: u64,
}

impl Consensus {
    pub(crate) fn heard_of(&self, id: ReplicaId) -> Option<&Heard> {
        self.group.heard.values().find(|heard| heard.id == id)
    }

    /// Whether a replica runs, has a working disk, and is not of another group.
    pub(crate) fn is_well(&self, turn: &Turn, id: ReplicaId) -> bool {
        let is_well = |heard: &Heard| {
            let is_foreign = turn.state().group != 0 && ![0, turn.state().group].contains(&heard.group);
            is_recent(turn, heard) && heard.replica.failure.is_none() && !is_foreign
        };
        if id == turn.id() { turn.failure().is_none() } else { self.heard_of(id).is_some_and(is_well) }
    }

    pub(super) fn address_of(&self, turn: &Turn, id: ReplicaId) -> Option<SocketAddr> {
        let heard = self.heard_of(id).map(|heard| heard.replica.address);
        heard.or_else(|| turn.state().members.with_id(id).map(|(_, member)| member.address))
    }

    /// The last entry that every member has synced. A member without a report counts as 0.
    pub(crate) fn synced_everywhere(&self, turn: &Turn) -> u64 {
        let others = turn.state().members.ids().filter(|(id, _)| *id != turn.id());
        others
            .map(|(id, _)| self.heard_of(id).map_or(0, |heard| heard.replica.synced))
            .fold(turn.state().index, u64::min)
    }

    pub(super) fn replica(&self, turn: &Turn, status: &LocalStatus) -> Replica {
        Replica {
            node: turn.settings().node.clone(),
            address: turn.settings().address,
            pid: turn.settings().pid,
            dir: turn.settings().dir.clone(),
            quorum: turn.settings().quorum,
            agreed: turn.state().index,
            synced: status.synced,
            free_bytes: self.reported_free_bytes(turn),
            failure: turn.failure().map(str::to_owned),
            resync: status.resync,
            copied_bytes: status.copied_bytes,
            repaired_blocks: status.repaired_blocks,
            lost_blocks: status.lost_blocks,
        }
    }

    pub(crate) fn report(&mut self, turn: &mut Turn, status: &LocalStatus) {
        if turn.failure().is_none() && turn.life() == Life::Running && self.gauge.measuring_since.is_none() {
            self.gauge.measuring_since = Some(turn.ticks());
            turn.output(Output::Start(Job::Measure));
        }
        // A node may have moved, so the report goes to every known address of the node.
        let members = turn.state().members.0.iter().map(|(node, member)| (member.address, node));
        let heard = self
            .group
            .heard
            .iter()
            .filter(|(_, heard)| is_recent(turn, heard))
            .map(|(node, heard)| (heard.replica.address, node));
        let all = members
            .chain(turn.settings().replicas.iter().map(|(node, address)| (*address, node)))
            .chain(heard);
        let others: BTreeMap<_, _> = all
            .filter(|(_, node)| **node != turn.settings().node)
            .map(|(address, node)| (address, node.clone()))
            .collect();
        let (raft, dropped) = (&self.raft.raft, self.raft.store().shape.dropped.0);
        let (replica, leads) =
            (self.replica(turn, status), self.is_raft_leader().then_some((raft.term, dropped)));
        let report = |(address, node): (SocketAddr, Name)| {
            let your_id = turn.state().members.0.get(&node).and_then(|member| member.id);
            let you_are_behind = leads.is_some()
                && your_id
                    .and_then(|id| raft.prs().get(id))
                    .is_some_and(|progress| progress.next_idx <= dropped);
            let report = Report { replica: replica.clone(), leads, your_id, you_are_behind };
            (address, Body::Status(report.into(), self.evidence_for(turn, &node, status.saved_run).into()))
        };
        for (address, body) in others.into_iter().map(report).collect::<Vec<_>>() {
            turn.send_to(address, body);
        }
    }

    /// Whether a report comes from a duplicate that must not displace a running member: a replaced host that has come back, or a copy of a
    /// member's empty directory that runs under another name.
    fn is_impostor(&self, turn: &Turn, id: ReplicaId, replica: &Replica) -> bool {
        if turn.state().members.with_id(id).is_some_and(|(owner, _)| *owner != replica.node) {
            return true;
        }
        let member = turn.state().members.0.get(&replica.node).and_then(|member| member.id);
        self.group.heard.get(&replica.node).is_some_and(|heard| {
            is_recent(turn, heard)
                && heard.replica.address != replica.address
                && (member == Some(heard.id) || member != Some(id))
        })
    }

    /// Records a report. Returns `None` if the report is ignored, and otherwise whether its sender needs this replica's report at once.
    pub(crate) fn on_report(
        &mut self,
        turn: &mut Turn,
        group: u64,
        from: ReplicaId,
        Report { replica, leads, .. }: &Report,
        evidence: &Evidence,
    ) -> Option<bool> {
        if replica.node == turn.settings().node || from == 0 || self.is_impostor(turn, from, replica) {
            return None;
        }
        let (is_well, is_ours, node) =
            (replica.failure.is_none(), group == turn.state().group, replica.node.clone());
        let is_behind = replica.resync.is_some() || group == 0;
        if self.group.heard.len() >= 4 * REPLICAS_MAX {
            self.group.heard.retain(|node, _| turn.state().members.0.contains_key(node));
        }

        let is_trusted = self.weigh(turn, (group, from), &node, leads.map(|(term, _)| term), evidence);
        let space = self.estimate_after(turn, from, replica);
        let heard = Heard {
            id: from,
            group,
            replica: replica.clone(),
            is_behind,
            agreed: is_ours.then_some(evidence.agreed),
            is_trusted,
            write_ticks: evidence.write_ticks,
            space,
            is_incomplete: evidence.is_incomplete,
            tick: turn.ticks(),
        };
        let was_usable =
            self.is_well(turn, from) && self.heard_of(from).is_some_and(|before| before.is_trusted);
        if is_well && is_trusted && !was_usable {
            self.stop_standing_back();
        }
        // An empty store keeps its id when its name is corrected.
        self.group.heard.retain(|name, other| other.id != from || *name == node);
        let before = self.group.heard.insert(node, heard);
        // A store that has just started hears no Raft message before it has a report.
        Some(
            before.is_none_or(|before| {
                (before.id, before.replica.pid, before.group) != (from, replica.pid, group)
            }),
        )
    }

    pub(crate) fn on_unreachable(&mut self, turn: &Turn, address: SocketAddr) {
        let ids: Vec<_> = turn
            .state()
            .members
            .ids()
            .map(|(id, _)| id)
            .filter(|id| self.address_of(turn, *id) == Some(address))
            .collect();
        ids.into_iter().for_each(|id| self.raft.report_unreachable(id));
    }

    /// Returns the first state if this replica must found the group. Only the first configured replica does, and only if all replicas are
    /// empty. Otherwise a wiped or damaged replica could found a second group.
    pub(crate) fn found_group(&self, turn: &Turn) -> Option<State> {
        let (settings, heard) = (turn.settings(), &self.group.heard);
        if turn.state().group != 0
            || turn.is_resyncing()
            || *turn.condition() != Condition::Complete
            || turn.ticks() < 2 * REPORT_TICKS
            || settings.replicas.keys().next() != Some(&settings.node)
            || heard.values().any(|heard| (heard.group != 0 || heard.is_incomplete) && is_recent(turn, heard))
        {
            return None;
        }
        let member = |(node, address): (&Name, &SocketAddr)| {
            let id = if *node == settings.node {
                turn.id()
            } else {
                heard.get(node).filter(|heard| is_recent(turn, heard))?.id
            };
            Some((node.clone(), Member { address: *address, id: Some(id), is_voter: true }))
        };
        let members = Members(settings.replicas.iter().map(member).collect::<Option<_>>()?);
        members.are_valid().then(|| State::founded(settings.seed.max(1), members))
    }

    pub(crate) fn can_change_group(&self, turn: &Turn) -> bool {
        self.can_propose(turn) && !self.raft.raft.has_pending_conf() && !self.is_swapping()
    }

    pub(crate) fn look_after_members(&mut self, turn: &Turn) {
        if !self.can_change_group(turn) {
            return;
        }
        let needed = |(node, member): (&Name, &Member)| {
            let (id, address) = if *node == turn.settings().node {
                (turn.id(), turn.settings().address)
            } else {
                let heard = self.group.heard.get(node).filter(|heard| {
                    self.is_well(turn, heard.id) && [0, turn.state().group].contains(&heard.group)
                })?;
                (heard.id, heard.replica.address)
            };
            if (member.id, member.address) != (Some(id), address) {
                return Some(GroupChange::Update { node: node.clone(), id, address });
            }
            let has_caught_up =
                self.matched(id) > 0 && self.matched(id) + CLOSE_ENTRIES >= turn.state().index;
            (!member.is_voter && has_caught_up && self.may_promote(turn, id))
                .then_some(GroupChange::Promote { id })
        };
        let mut changes = turn.state().members.0.iter().filter_map(needed).chain(self.demotion(turn));
        if let Some(change) = changes.find(|change| turn.state().members.changed(change).is_ok()) {
            self.propose(turn, vec![Command::Group(change)]);
        }
    }

    pub(crate) fn send(&self, turn: &mut Turn, to: crate::ReplicaId, body: Body) {
        if let Some(address) = self.address_of(turn, to) {
            turn.send_to(address, body);
        }
    }

    pub(crate) fn on_ask_state(&mut self, turn: &mut Turn, from: ReplicaId) {
        if turn.takes_part() && turn.state().members.with_id(from).is_some() {
            // The asker's fetches may arrive before its next report says that it resyncs.
            let asker = self.group.heard.values_mut().filter(|heard| heard.id == from);
            asker.for_each(|heard| heard.is_behind = true);
            let state = turn.state();
            let body = match state.encode_extension() {
                Some(extension) => Body::NotedState([encode(state), extension].concat().into()),
                None => Body::State(encode(state)),
            };
            self.send(turn, from, body);
        }
    }

    /// Returns the sender of a recorded report if this replica must resync from it.
    pub(crate) fn resync_source(
        &mut self,
        turn: &mut Turn,
        from: ReplicaId,
        report: &Report,
        evidence: &Evidence,
        has_good_source: bool,
    ) -> Option<Source> {
        let Report { ref replica, leads, your_id, you_are_behind } = *report;
        let Heard { group, is_behind, is_trusted, .. } =
            *self.heard_of(from).expect("the report is recorded");
        let source = Source { id: from, group, agreed: replica.agreed };
        if your_id != Some(turn.id()) || replica.failure.is_some() || is_behind {
            return None;
        }
        // An incremental resync needs the leader's confirmation that both replicas have the same entries up to this replica's index.
        let is_checked = evidence.your_entry == Some((turn.state().index, false));
        match leads {
            // Before the first election there is no leader to copy from.
            _ if turn.state().group == 0 && (leads.is_some() || !has_good_source) => Some(source),
            Some((term, dropped))
                if is_trusted
                    && you_are_behind
                    && is_checked
                    && turn.takes_part()
                    && (term, from) == (self.raft.raft.term, self.raft.raft.leader_id) =>
            {
                if turn.state().index < dropped {
                    return Some(source);
                }
                self.claim_agreed(turn);
                None
            }
            _ => None,
        }
    }

    pub(crate) fn note_agreed(&mut self, turn: &Turn) {
        self.group.note_agreed(turn.state().index);
    }

    /// The last report of a node, unless the node is away.
    pub(crate) fn recent_report(&self, turn: &Turn, node: &Name) -> Option<&Heard> {
        self.group.heard.get(node).filter(|heard| is_recent(turn, heard))
    }
}

pub(crate) fn is_recent(turn: &Turn, heard: &Heard) -> bool {
    turn.ticks() < heard.tick + AWAY_TICKS
}
