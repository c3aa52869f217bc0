//! What replicas know of each other, from their reports; and how the group is founded and kept up.
//!
//! The leader makes every change of the members that needs no operator: it takes in a node's new disk in place of the old one, and makes
//! it a voter once it has caught up.

use core::net::SocketAddr;
use std::collections::{BTreeMap, VecDeque};

use csnap_proto::Name;
use csnap_storage::replicated::protocol::REPLICAS_MAX;

use super::gauge::Estimate;
use super::resync::Source;
use super::{ConnId, Life, Output, REPORT_TICKS, Store};
use crate::ReplicaId;
use crate::disk::Job;
use crate::message::{Body, Condition, Evidence, Replica, Report, Response};
use crate::state::{Command, GroupChange, Member, Members, State};

/// A replica that is silent for this long is away.
const AWAY_TICKS: u64 = 4 * REPORT_TICKS;

/// A replica that lacks what was agreed so many reports ago does not keep up.
const LAG_REPORTS: usize = 12;

/// A replica that lacks no more entries than this has caught up.
pub(super) const CLOSE_ENTRIES: u64 = 4096;

pub(super) struct Heard {
    pub(super) id: ReplicaId,
    pub(super) group: u64,
    pub(super) replica: Replica,
    pub(super) is_behind: bool,
    /// The index and the term of its last agreed entry. Stores of protocol version 1 do not say.
    pub(super) agreed: Option<(u64, u64)>,
    /// Its report showed it to be of this replica's group and history, so its Raft messages count.
    pub(super) is_trusted: bool,
    /// How long its journal writes take. Stores of protocol version 1 do not say, and count as fast.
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
    pub(super) copied_bytes: u64,
    /// Until this tick, both replicas of a pair may vote.
    pub(super) hands_over_until: u64,
    /// The operator who waits for the change that is under way.
    operator: Option<(ConnId, GroupChange)>,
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

impl Store {
    pub(super) fn heard_of(&self, id: ReplicaId) -> Option<&Heard> {
        self.group.heard.values().find(|heard| heard.id == id)
    }

    pub(super) fn is_recent(&self, heard: &Heard) -> bool {
        self.ticks < heard.tick + AWAY_TICKS
    }

    /// Whether a replica runs, has a working disk, and is not of another group.
    pub(super) fn is_well(&self, id: ReplicaId) -> bool {
        let is_well = |heard: &Heard| {
            let is_foreign = self.state.group != 0 && ![0, self.state.group].contains(&heard.group);
            self.is_recent(heard) && heard.replica.failure.is_none() && !is_foreign
        };
        if id == self.id() { self.failure.is_none() } else { self.heard_of(id).is_some_and(is_well) }
    }

    pub(super) fn address_of(&self, id: ReplicaId) -> Option<SocketAddr> {
        let heard = self.heard_of(id).map(|heard| heard.replica.address);
        heard.or_else(|| self.state.members.with_id(id).map(|(_, member)| member.address))
    }

    /// The last entry that every member has synced. What a silent member has is unknown, so it counts as nothing.
    pub(super) fn synced_everywhere(&self) -> u64 {
        let others = self.state.members.ids().filter(|(id, _)| *id != self.id());
        others
            .map(|(id, _)| self.heard_of(id).map_or(0, |heard| heard.replica.synced))
            .fold(self.state.index, u64::min)
    }

    pub(super) fn replica(&self) -> Replica {
        Replica {
            node: self.settings.node.clone(),
            address: self.settings.address,
            pid: self.settings.pid,
            dir: self.settings.dir.clone(),
            quorum: self.settings.quorum,
            agreed: self.state.index,
            synced: self
                .applier
                .synced
                .max(self.applier.saved.unfinished.as_ref().map_or(0, |resync| resync.index)),
            free_bytes: self.reported_free_bytes(),
            failure: self.failure.clone(),
            resync: self.resync.as_ref().map(super::resync::Resync::progress),
            copied_bytes: self.group.copied_bytes,
            repaired_blocks: self.mender.repaired_blocks,
            lost_blocks: self.mender.lost_blocks,
        }
    }

    pub(super) fn report(&mut self) {
        if self.failure.is_none() && self.life == Life::Running && self.gauge.measuring_since.is_none() {
            self.gauge.measuring_since = Some(self.ticks);
            self.out.push(Output::Start(Job::Measure));
        }
        // A node may have moved, so every address is tried that it is known by.
        let members = self.state.members.0.iter().map(|(node, member)| (member.address, node));
        let heard = self
            .group
            .heard
            .iter()
            .filter(|(_, heard)| self.is_recent(heard))
            .map(|(node, heard)| (heard.replica.address, node));
        let all =
            members.chain(self.settings.replicas.iter().map(|(node, address)| (*address, node))).chain(heard);
        let others: BTreeMap<_, _> = all
            .filter(|(_, node)| **node != self.settings.node)
            .map(|(address, node)| (address, node.clone()))
            .collect();
        let (raft, dropped) = (&self.raft.raft, self.raft.store().shape.dropped.0);
        let (replica, leads) = (self.replica(), self.is_raft_leader().then_some((raft.term, dropped)));
        let report = |(address, node): (SocketAddr, Name)| {
            let your_id = self.state.members.0.get(&node).and_then(|member| member.id);
            let you_are_behind = leads.is_some()
                && your_id
                    .and_then(|id| raft.prs().get(id))
                    .is_some_and(|progress| progress.next_idx <= dropped);
            let report = Report { replica: replica.clone(), leads, your_id, you_are_behind };
            (address, Body::Status(report.into(), self.evidence_for(&node).into()))
        };
        for (address, status) in others.into_iter().map(report).collect::<Vec<_>>() {
            self.send_to(address, status);
        }
    }

    /// A second store under a member's name, such as a replaced host that has come back, must not take the place of one that runs.
    /// Nor must a copy of a member's empty directory that runs under another name.
    fn is_impostor(&self, id: ReplicaId, replica: &Replica) -> bool {
        if self.state.members.with_id(id).is_some_and(|(owner, _)| *owner != replica.node) {
            return true;
        }
        let member = self.state.members.0.get(&replica.node).and_then(|member| member.id);
        self.group.heard.get(&replica.node).is_some_and(|heard| {
            self.is_recent(heard)
                && heard.replica.address != replica.address
                && (member == Some(heard.id) || member != Some(id))
        })
    }

    pub(super) fn on_report(
        &mut self,
        group: u64,
        from: ReplicaId,
        Report { replica, leads, your_id, you_are_behind }: Report,
        evidence: Option<&Evidence>,
    ) {
        if replica.node == self.settings.node || from == 0 || self.is_impostor(from, &replica) {
            return;
        }
        let (is_well, is_ours, node) =
            (replica.failure.is_none(), group == self.state.group, replica.node.clone());
        let is_behind = replica.resync.is_some() || group == 0;
        if self.group.heard.len() >= 4 * REPLICAS_MAX {
            self.group.heard.retain(|node, _| self.state.members.0.contains_key(node));
        }
        let (source, pid) = (Source { id: from, group, agreed: replica.agreed }, replica.pid);
        let is_trusted = evidence.map_or(is_ours && group != 0, |evidence| {
            self.weigh((group, from), &node, leads.map(|(term, _)| term), evidence)
        });
        let space = self.estimate_after(from, &replica);
        let heard = Heard {
            id: from,
            group,
            replica,
            is_behind,
            agreed: evidence.filter(|_| is_ours).map(|evidence| evidence.agreed),
            is_trusted,
            write_ticks: evidence.map_or(0, |evidence| evidence.write_ticks),
            space,
            is_incomplete: evidence.is_some_and(|evidence| evidence.is_incomplete),
            tick: self.ticks,
        };
        let was_usable = self.is_well(from) && self.heard_of(from).is_some_and(|before| before.is_trusted);
        if is_well && is_trusted && !was_usable {
            self.stop_standing_back();
        }
        // An empty store keeps its id when its name is corrected.
        self.group.heard.retain(|name, other| other.id != from || *name == node);
        let before = self.group.heard.insert(node, heard);
        // A store that has just started hears no Raft message before it has a report.
        if before.is_none_or(|before| (before.id, before.replica.pid, before.group) != (from, pid, group)) {
            self.report();
        }
        if your_id != Some(self.id()) || !is_well || is_behind {
            return;
        }
        // Copying only the changes needs the leader's word that both have the same entries up to there.
        let is_checked =
            evidence.is_none_or(|evidence| evidence.your_entry == Some((self.state.index, false)));
        match leads {
            // Before the first election there is no leader to copy from.
            _ if self.state.group == 0 && (leads.is_some() || !self.has_good_source()) => {
                self.resync_from(source)
            }
            Some((term, dropped))
                if is_trusted
                    && you_are_behind
                    && is_checked
                    && self.takes_part()
                    && (term, from) == (self.raft.raft.term, self.raft.raft.leader_id) =>
            {
                if self.state.index >= dropped { self.claim_agreed() } else { self.resync_from(source) }
            }
            _ => {}
        }
    }

    fn has_good_source(&self) -> bool {
        self.resync.as_ref().is_some_and(|resync| self.is_well(resync.source()))
    }

    pub(super) fn on_unreachable(&mut self, address: SocketAddr) {
        let ids: Vec<_> = self
            .state
            .members
            .ids()
            .map(|(id, _)| id)
            .filter(|id| self.address_of(*id) == Some(address))
            .collect();
        ids.into_iter().for_each(|id| self.raft.report_unreachable(id));
    }

    /// The first of the configured replicas founds the group, and only if all of them are empty: one that was wiped or damaged
    /// must not.
    pub(super) fn found_group(&mut self) {
        let (settings, heard) = (&self.settings, &self.group.heard);
        if self.state.group != 0
            || self.resync.is_some()
            || *self.condition() != Condition::Complete
            || self.ticks < 2 * REPORT_TICKS
            || settings.replicas.keys().next() != Some(&settings.node)
            || heard.values().any(|heard| (heard.group != 0 || heard.is_incomplete) && self.is_recent(heard))
        {
            return;
        }
        let member = |(node, address): (&Name, &SocketAddr)| {
            let id = if *node == settings.node {
                self.id()
            } else {
                heard.get(node).filter(|heard| self.is_recent(heard))?.id
            };
            Some((node.clone(), Member { address: *address, id: Some(id), is_voter: true }))
        };
        if let Some(members) = settings
            .replicas
            .iter()
            .map(member)
            .collect::<Option<_>>()
            .map(Members)
            .filter(Members::are_valid)
        {
            self.install(State::founded(settings.seed.max(1), members));
        }
    }

    pub(super) fn can_change_group(&self) -> bool {
        self.can_propose() && !self.raft.raft.has_pending_conf()
    }

    pub(super) fn look_after_members(&mut self) {
        if !self.can_change_group() {
            return;
        }
        let needed = |(node, member): (&Name, &Member)| {
            let (id, address) = if *node == self.settings.node {
                (self.id(), self.settings.address)
            } else {
                let heard =
                    self.group.heard.get(node).filter(|heard| {
                        self.is_well(heard.id) && [0, self.state.group].contains(&heard.group)
                    })?;
                (heard.id, heard.replica.address)
            };
            if (member.id, member.address) != (Some(id), address) {
                return Some(GroupChange::Update { node: node.clone(), id, address });
            }
            let has_caught_up = self.matched(id) > 0 && self.matched(id) + CLOSE_ENTRIES >= self.state.index;
            (!member.is_voter && has_caught_up && !self.wants_one_voter())
                .then_some(GroupChange::Promote { id })
        };
        let mut changes = self.state.members.0.iter().filter_map(needed).chain(self.demotion());
        if let Some(change) = changes.find(|change| self.state.members.changed(change).is_ok()) {
            self.propose(vec![Command::Group(change)]);
        }
    }

    pub(super) fn change_group(&mut self, conn: ConnId, change: GroupChange) {
        self.propose(vec![Command::Group(change.clone())]);
        self.group.operator = Some((conn, change));
    }

    pub(super) fn on_group_changed(&mut self, change: &GroupChange, outcome: Result<(), String>) {
        if outcome.is_ok() && self.leads() {
            self.note(super::orders::describe_group_change(change, &self.state.members));
            self.report();
        }
        if let Some((conn, _)) = self.group.operator.take_if(|(_, wanted)| wanted == change) {
            self.out.push(Output::Respond {
                conn,
                response: outcome.map_or_else(Response::Refused, |()| Response::Done),
            });
        }
    }

    pub(super) fn on_group_change_abandoned(&mut self) {
        self.out.extend(
            self.group.operator.take().map(|(conn, _)| Output::Respond { conn, response: Response::Again }),
        );
    }
}
