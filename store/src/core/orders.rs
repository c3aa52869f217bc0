//! What the command line asks of a store.

use std::collections::BTreeMap;

use csnap_proto::Name;
use csnap_storage::replicated::protocol::{Change, FILES_MAX, FileId};

use super::group::CLOSE_ENTRIES;
use super::{ConnId, Output, Store};
use crate::ReplicaId;
use crate::message::{
    Entry, EntryState, JournalRow, MemberView, OF_ANOTHER_POOL, Order, Response, Role, Upkeep, View,
};
use crate::state::{Command, GroupChange, Member, Members, Named, SESSIONS_MAX};

impl Store {
    pub(super) fn on_order(&mut self, conn: ConnId, order: Order) {
        let response = match order {
            Order::Show => Response::View(self.view()),
            Order::Journal { count } => Response::Journal(self.journal(count as usize)),
            Order::Condition => Response::Condition(self.condition().clone(), self.state.pool()),
            Order::Upkeep => Response::Upkeep(Upkeep {
                files: (self.state.names.count(), FILES_MAX),
                sessions: (self.state.registered_sessions(), SESSIONS_MAX),
                scrubbed_at: self.state.local.scrub.ended_at,
                is_scrubbing: self.state.local.scrub.next.is_some(),
            }),
            Order::Files if self.takes_part() && self.resync.is_none() => {
                self.writer.end_segment();
                self.applier.wants_checkpoint = true;
                return self.applier.scrubs.push((conn, self.writer.next.segment));
            }
            // The shell counts the data, unless the disk has failed.
            Order::Files | Order::DataBytes => Response::Again,
            Order::Sums { file, bytes, at_least } => return self.read_for_scrub(conn, file, bytes, at_least),
            Order::Move { node } => self.move_lead(&node),
            _ if !self.can_change_group() => Response::Again,
            Order::Remove { node }
                if node == self.settings.node
                    && (self.state.members.voters().count() > 1 || self.let_standby_vote()) =>
            {
                self.hand_over();
                Response::Again
            }
            Order::Add { node, address } => {
                return self.order_change(conn, GroupChange::Add { node, address });
            }
            Order::Remove { node } => return self.order_change(conn, GroupChange::Remove { node }),
        };
        self.out.push(Output::Respond { conn, response });
    }

    pub(super) fn list_files(&mut self, conn: ConnId) {
        let paths = self.paths();
        let files = self.state.names.sizes().map(|(file, size)| (file, name_in(&paths, file), size));
        let response = Response::Files(files.collect());
        self.out.push(Output::Respond { conn, response });
    }

    fn order_change(&mut self, conn: ConnId, change: GroupChange) {
        let response = match self.state.members.changed(&change) {
            Ok(members) => self.objection_to(&members),
            Err(why) => Some(Response::Refused(why)),
        };
        match response {
            None => self.change_group(conn, change),
            Some(response) => self.out.push(Output::Respond { conn, response }),
        }
    }

    /// A majority of the new voters must keep up. One that needs a resync may lack the only good copy of a block.
    fn objection_to(&self, members: &Members) -> Option<Response> {
        let refusal =
            |advice| Response::Refused(format!("the remaining replicas would have no majority; {advice}"));
        let has_majority = |voters: &[ReplicaId]| 2 * voters.len() > members.voters().count();
        let mut voters = Vec::from_iter(members.voters().filter(|id| self.is_well(*id)));
        if !has_majority(&voters) {
            return Some(refusal("first remove one that is away"));
        }
        voters.retain(|id| self.heard_of(*id).is_none_or(|heard| !heard.is_behind));
        if !has_majority(&voters) {
            return Some(refusal("wait until the resync has ended"));
        }
        let needed = self.group.long_agreed().max(self.raft.store().shape.dropped.0);
        voters.retain(|id| *id == self.id() || self.matched(*id) >= needed);
        (!has_majority(&voters)).then_some(Response::Again)
    }

    fn move_lead(&mut self, node: &Name) -> Response {
        let Some(member) = self.state.members.0.get(node) else {
            return Response::Refused(format!("{node} has no replica; see csnap store show"));
        };
        match (self.role_of(member), member.id) {
            _ if !self.leads() => Response::Again,
            // The former leader may be stopped next, so it must have lost its vote.
            (Role::Leader, _) if self.is_pair() && self.quorum() > 1 => Response::Again,
            (Role::Leader, _) => Response::Done,
            // The pool would be left with two voters, and stop with either.
            (Role::Follower, _) if self.has_sole_voter() && !self.is_pair() => Response::Refused(format!(
                "{node} cannot lead until three replicas are complete; wait for that, or remove the one that is away"
            )),
            (Role::Follower, _) if !member.is_voter => {
                self.let_standby_vote();
                Response::Again
            }
            (Role::Follower, Some(id)) => {
                self.raft.transfer_leader(id);
                Response::Again
            }
            (Role::Resyncing, _) => {
                Response::Refused(format!("the replica of {node} is resyncing, and cannot lead yet"))
            }
            _ => Response::Refused(format!("the replica of {node} is away")),
        }
    }

    /// One path of each file that has any.
    fn paths(&self) -> BTreeMap<FileId, &str> {
        self.state
            .names
            .paths()
            .filter_map(|(path, named)| if let Named::File(file) = named { Some((file, path)) } else { None })
            .collect()
    }

    pub(super) fn name_of(&self, file: FileId) -> String {
        let found = self.state.names.paths().find(|(_, named)| *named == Named::File(file));
        found.map_or_else(|| format!("file {file}"), |(path, _)| path.to_owned())
    }

    fn lag_of(&self, id: crate::ReplicaId) -> u64 {
        let reported = self.heard_of(id).map_or(0, |heard| heard.replica.agreed);
        let has = if id == self.id() {
            self.state.index
        } else if reported < self.group.long_agreed() {
            reported
        } else {
            reported.max(if self.leads() { self.matched(id) } else { 0 })
        };
        self.state.index.saturating_sub(has)
    }

    pub(super) fn role_of(&self, member: &Member) -> Role {
        match member.id.filter(|id| self.is_well(*id)) {
            None => Role::Away,
            Some(id) if id == self.raft.raft.leader_id => Role::Leader,
            Some(id) if member.is_voter && self.keeps_up(id) => Role::Follower,
            id if id == self.following_standby() => Role::Follower,
            Some(_) => Role::Resyncing,
        }
    }

    pub(super) fn keeps_up(&self, id: ReplicaId) -> bool {
        let is_behind = if id == self.id() {
            self.resync.is_some()
        } else {
            self.heard_of(id).is_some_and(|heard| heard.is_behind)
        };
        // Only the leader knows the lag of this very moment.
        let lags = self.leads()
            && self.lag_of(id) > CLOSE_ENTRIES.min(self.state.index - self.raft.store().shape.dropped.0);
        // By its own word: the leader's figure would not show a replica that has lost what it acknowledged.
        let is_stuck = self.heard_of(id).is_some_and(|heard| heard.replica.agreed < self.group.long_agreed());
        self.is_well(id) && !(is_behind || lags || is_stuck)
    }

    /// The group as this replica sees it. Before it has a copy, it knows only its configuration.
    #[must_use]
    pub fn view(&self) -> View {
        let reported = |node: &Name| {
            let heard = self.group.heard.get(node).map(|heard| (heard.id, heard.replica.clone()));
            if *node == self.settings.node { Some((self.id(), self.replica())) } else { heard }
        };
        let configured =
            self.settings.replicas.iter().filter(|_| self.state.group == 0).map(|(node, address)| {
                (
                    node.clone(),
                    Member { address: *address, id: reported(node).map(|(id, _)| id), is_voter: false },
                )
            });
        let view = |(node, member): (Name, Member)| {
            let mut replica = reported(&node).map(|(_, replica)| replica);
            if self.state.group != 0
                && self
                    .group
                    .heard
                    .get(&node)
                    .is_some_and(|heard| ![0, self.state.group].contains(&heard.group))
            {
                replica.iter_mut().for_each(|replica| {
                    replica.failure.get_or_insert_with(|| OF_ANOTHER_POOL.to_owned());
                });
            }
            let lag_entries = member.id.map_or(self.state.index, |id| self.lag_of(id));
            MemberView { role: self.role_of(&member), node, address: member.address, lag_entries, replica }
        };
        let members: Vec<_> = self.state.members.0.clone().into_iter().chain(configured).map(view).collect();
        let leader =
            members.iter().find(|member| member.role == Role::Leader).map(|member| member.node.clone());
        let quorum = if self.state.group == 0 { members.len() } else { self.quorum() };
        View {
            seen_by: self.settings.node.clone(),
            leader,
            term: self.raft.raft.term,
            quorum,
            members,
            clients: self.clients.count(),
        }
    }

    /// The last entries, and those that were last replaced.
    fn journal(&self, count: usize) -> Vec<JournalRow> {
        let (log, applier, paths) = (self.raft.store(), &self.applier, self.paths());
        let state_of = |index| match index {
            _ if index <= applier.synced => EntryState::Committed,
            _ if index <= applier.applied => EntryState::WaitingForSync,
            _ if index <= applier.begun() => EntryState::InProgress,
            _ => EntryState::Uncommitted,
        };
        let valid = log.recent().rev().take(count).map(|entry| (Entry::from(entry), state_of(entry.index)));
        let row = |(entry, state): (Entry, _)| {
            let operation = describe(Command::decode(&entry.command), &paths, &self.state.members);
            JournalRow { index: entry.index, term: entry.term, state, operation }
        };
        let mut rows: Vec<_> = valid
            .chain(log.invalid.iter().map(|entry| (entry.clone(), EntryState::Invalid)))
            .map(row)
            .collect();
        rows.sort_by_key(|row| (row.index, row.term));
        rows.split_off(rows.len().saturating_sub(count))
    }
}

fn name_in(paths: &BTreeMap<FileId, &str>, file: FileId) -> String {
    paths.get(&file).map_or_else(|| format!("file {file}"), |path| (*path).to_owned())
}

fn describe(command: Option<Command>, paths: &BTreeMap<FileId, &str>, members: &Members) -> String {
    let name = |file| name_in(paths, file);
    match command {
        None => "begin a term".to_owned(),
        Some(Command::Group(change)) => describe_group_change(&change, members),
        Some(Command::Change { change: None, .. }) => "refuse a write for lack of space".to_owned(),
        Some(Command::Change { change: Some(change), .. }) => match change {
            Change::Create { path } => format!("create {path}"),
            Change::CreateDir { path } => format!("mkdir {path}"),
            Change::Unlink { path } => format!("unlink {path}"),
            Change::RemoveDir { path } => format!("rmdir {path}"),
            Change::Link { from, to } => format!("link {from} to {to}"),
            Change::Rename { from, to } => format!("rename {from} to {to}"),
            Change::Free { file } => format!("free {}", name(file)),
            Change::Write { file, offset, data, .. } => {
                format!("write {} bytes at {offset} of {}", data.len(), name(file))
            }
            Change::Punch { file, bytes } => {
                format!("punch {}..{} of {}", bytes.start, bytes.end, name(file))
            }
            Change::SetLen { file, len } => format!("resize {} to {len}", name(file)),
            Change::Extend { file, len } => format!("extend {} to {len}", name(file)),
            Change::Register { .. } => "register a process".to_owned(),
            Change::Fence { fate, .. } => {
                format!("fence a process that is {}", format!("{fate:?}").to_lowercase())
            }
        },
    }
}

pub(super) fn describe_group_change(change: &GroupChange, members: &Members) -> String {
    match change {
        GroupChange::Add { node, address } => format!("add a replica on {node} at {address}"),
        GroupChange::Update { node, id, address } => {
            format!("take disk {id:016x} at {address} as the replica of {node}")
        }
        GroupChange::Promote { id } => {
            format!(
                "let the replica of {} vote",
                members.with_id(*id).map_or("a former node", |(node, _)| node.as_str())
            )
        }
        GroupChange::Remove { node } => format!("remove the replica of {node}"),
    }
}
