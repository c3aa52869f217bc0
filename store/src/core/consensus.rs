//! Raft, by the `raft` library: elections, the order of entries, and what a majority has.

use std::collections::{BTreeSet, VecDeque};

use raft::eraftpb::{self, ConfChange, ConfChangeType, Message, MessageType};
use raft::{Config, INVALID_ID, RawNode, Ready, StateRole};

use super::group::Heard;
use super::log::Log;
use super::writer::Batch;
use super::{Canary, Life, Store};
use crate::ReplicaId;
use crate::canary::Flaw;
use crate::message::{Body, Entry, RaftMessage};
use crate::state::{Command, Leader, Members};

const HEARTBEAT_TICKS: usize = 2;

/// A follower that hears no leader for a time between these calls an election. A leader that hears no majority steps down.
pub(super) const ELECTION_TICKS: [usize; 2] = [10, 20];

/// A vote must be synced, which can outlast that time. So from the third vote without a leader on, it doubles, up to so many times.
const DOUBLINGS_MAX: u64 = 5;

/// A leader that stands back waits for up to 256 s: an election and a resync take some twenty syncs.
const STAND_BACK_DOUBLINGS_MAX: u64 = 7;

/// A leader whose own disk holds clients up for this long lets another one lead.
pub(super) const STUCK_TICKS: u64 = 80;

/// Another disk counts as faster if its writes take at most this fraction of the time. Equally slow disks must not pass the lead around.
const FASTER_TIMES: u64 = 4;

/// Of the appends on their way to one follower: the bytes of each, and their number.
const APPEND_BYTES: u64 = 256 << 10;
const APPENDS_MAX: usize = 24;

#[derive(Default)]
pub(super) struct Consensus {
    /// The term in which this replica serves clients.
    pub(super) led_term: Option<u64>,
    last_batch: u64,
    promised: (u64, ReplicaId),
    /// Messages that must wait until this batch is durable.
    held: VecDeque<(u64, Message)>,
    elections: u64,
    /// The last term that is counted, and the number of votes that this replica has cast since it knew a leader or started.
    fruitless: Option<(u64, u64)>,
    /// The entry that this leader's clients wait for in its data files, and since when.
    awaited: Option<(u64, u64)>,
    /// How often it has stood back for the blocks that it now withholds, and the tick before which it calls no election.
    stood_back: (u64, u64),
}

pub(super) fn start(id: ReplicaId, log: Log, applied: u64) -> RawNode<Log> {
    let config = Config {
        id,
        applied,
        heartbeat_tick: HEARTBEAT_TICKS,
        election_tick: ELECTION_TICKS[0],
        min_election_tick: ELECTION_TICKS[0],
        max_election_tick: (ELECTION_TICKS[1] << DOUBLINGS_MAX) + 1,
        max_size_per_msg: APPEND_BYTES,
        max_inflight_msgs: APPENDS_MAX,
        check_quorum: true,
        pre_vote: true,
        ..Config::default()
    };
    RawNode::new(&config, log, &slog::Logger::root(slog::Discard, slog::o!()))
        .expect("the settings and the log are sound")
}

impl Store {
    pub(super) fn is_raft_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    pub(super) fn last_index(&self) -> u64 {
        self.raft.raft.raft_log.last_index()
    }

    pub(super) fn tick_consensus(&mut self) {
        self.hand_over_if_stuck();
        if !self.would_hold_up_resync() {
            self.consensus.stood_back = (0, 0);
        }
        let raft = &mut self.raft.raft;
        // The library requires a new leader's log to be durable. A sole voter would win before it is.
        let may_stand = self.writer.batches().next().is_none() && self.ticks >= self.consensus.stood_back.1;
        if raft.state == StateRole::Leader || may_stand {
            raft.tick();
        } else {
            raft.election_elapsed = raft.randomized_election_timeout().min(raft.election_elapsed + 1);
        }
        self.consensus.elections += u64::from(raft.election_elapsed == 0);
        self.draw_election_timeout();
    }

    /// In place of the library's own draw, which no seed would repeat.
    pub(super) fn draw_election_timeout(&mut self) {
        let from = [self.settings.seed, self.id(), self.raft.raft.term, self.consensus.elections];
        let mixed = from
            .into_iter()
            .fold(0, |sum: u64, part| (sum ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31));
        let more = usize::from(mixed.to_le_bytes()[3]) % (ELECTION_TICKS[1] - ELECTION_TICKS[0] + 1);
        let raft = &mut self.raft.raft;
        // A term that it has only heard of does not count: a replica that cannot reach the leader must still stand in time.
        let (counted, votes) =
            self.consensus.fruitless.filter(|_| raft.leader_id == INVALID_ID).unwrap_or((raft.term, 0));
        let has_voted = raft.term > counted && raft.vote != INVALID_ID;
        let (counted, votes) = if has_voted { (raft.term, votes + 1) } else { (counted, votes) };
        self.consensus.fruitless = Some((counted, votes));
        let doublings = votes.saturating_sub(2).min(DOUBLINGS_MAX);
        raft.set_randomized_election_timeout((ELECTION_TICKS[0] + more) << doublings);
    }

    pub(super) fn on_raft(&mut self, from: ReplicaId, message: RaftMessage) {
        if !self.takes_part()
            || message.to != self.id()
            || !self.heard_of(from).is_some_and(|heard| heard.is_trusted)
        {
            return;
        }
        if message.acknowledged().is_some_and(|index| index > self.last_index()) {
            return self.on_older_copy("it lacks entries that it has acknowledged to the leader");
        }
        let Some(mut message) = message.checked(from, self.last_index()) else { return };
        // The leader sends the entries again. Waiting makes room only while something is left to write or to sync.
        let is_full =
            self.room_bytes() == 0 && (self.state.index > self.applier.synced || !self.writer.is_idle());
        let is_early = message.msg_type == MessageType::MsgTimeoutNow
            && (!self.writer.is_idle() || self.life != Life::Running);
        if is_early || !message.entries.is_empty() && (is_full || self.waits_for_applier()) {
            return;
        }
        let taken = self.entries_to_take(&message.entries);
        message.entries.truncate(taken);
        // A replica that is stopping takes no more changes, so that it learns the fate of all that it has.
        if self.life != Life::Running {
            let harmless = message.entries.iter().take_while(|entry| entry.data.is_empty()).count();
            message.entries.truncate(harmless);
        }
        // An error means that the sender is no member.
        let _ = self.raft.step(message);
        self.draw_election_timeout();
        self.note_role();
    }

    /// Appends commands to the leader's journal. Returns the index of the first, or `None` while the lead is being handed over.
    pub(super) fn propose(&mut self, commands: Vec<Command>) -> Option<u64> {
        let entry = |command: Command| {
            let changes_group = matches!(command, Command::Group(_));
            eraftpb::Entry::from(&Entry { index: 0, term: 0, changes_group, command: command.encode() })
        };
        let (first, entries) = (self.last_index() + 1, commands.into_iter().map(entry).collect());
        let message =
            Message { msg_type: MessageType::MsgPropose, from: self.id(), entries, ..Message::default() };
        self.raft.raft.step(message).ok().map(|()| first)
    }

    pub(super) fn can_propose(&self) -> bool {
        self.leads() && self.raft.raft.lead_transferee.is_none() && self.life == Life::Running
    }

    /// A handover costs an election, and helps only if the faster voters are a majority by themselves.
    fn hand_over_if_stuck(&mut self) {
        let now = self.ticks;
        let stuck_ticks = self.writer.busy_since().map_or(0, |since| now - since);
        let awaited = self.entry_awaited_by_clients().filter(|_| self.is_raft_leader());
        let since = self
            .consensus
            .awaited
            .filter(|(index, _)| Some(*index) == awaited)
            .map_or(now, |(_, since)| since);
        self.consensus.awaited = awaited.map(|index| (index, since));
        if !self.is_raft_leader() || stuck_ticks.max(now - since) <= STUCK_TICKS {
            return;
        }
        let is_faster = |heard: &Heard| {
            heard.write_ticks <= stuck_ticks.max(STUCK_TICKS) / FASTER_TIMES
                && (stuck_ticks > STUCK_TICKS || !heard.is_behind && Some(heard.replica.synced) >= awaited)
        };
        let faster: Vec<_> =
            self.other_well_voters().filter(|id| self.heard_of(*id).is_some_and(is_faster)).collect();
        if 2 * faster.len() > self.state.members.voters().count() {
            if self.raft.raft.lead_transferee.is_none() {
                let what = if stuck_ticks > STUCK_TICKS { "a journal write" } else { "applying the journal" };
                self.note(format!(
                    "this replica hands the lead over, because {what} has held clients up for 2 s"
                ));
            }
            self.hand_over_to(faster);
        }
    }

    /// The entry that must reach the data files before a waiting client can go on: to make room for writes, or for a read.
    fn entry_awaited_by_clients(&self) -> Option<u64> {
        if self.room_bytes() == 0 {
            Some(self.applier.synced + 1)
        } else if self.waits_for_applier() {
            Some(self.applier.applied + 1)
        } else {
            self.entry_awaited_by_reads()
        }
    }

    fn other_well_voters(&self) -> impl Iterator<Item = ReplicaId> {
        self.state.members.voters().filter(|id| *id != self.id() && self.is_well(*id))
    }

    pub(super) fn hand_over(&mut self) {
        self.hand_over_to(self.other_well_voters().collect());
    }

    /// Has the one with the longest journal take the lead.
    fn hand_over_to(&mut self, voters: Vec<ReplicaId>) {
        if let Some(best) =
            voters.into_iter().max_by_key(|id| self.matched(*id)).filter(|_| self.is_raft_leader())
        {
            self.raft.raft.ping();
            self.raft.transfer_leader(best);
        }
    }

    pub(super) fn step_down(&mut self) {
        let term = self.raft.raft.term;
        self.raft.raft.become_follower(term, INVALID_ID);
        self.draw_election_timeout();
        self.note_role();
    }

    /// Gives the others time to elect a leader that this one may not reach. The time doubles, until it outlasts their slowest election.
    pub(super) fn stand_back(&mut self) {
        let (times, _) = self.consensus.stood_back;
        self.consensus.stood_back =
            (times + 1, self.ticks + (STUCK_TICKS << times.min(STAND_BACK_DOUBLINGS_MAX)));
        self.step_down();
    }

    /// A replica that returns may have the good copy, but need entries that only this one can lead with.
    pub(super) fn stop_standing_back(&mut self) {
        self.consensus.stood_back.1 = 0;
    }

    /// The last entry that the leader knows a replica to have in its journal.
    pub(super) fn matched(&self, id: ReplicaId) -> u64 {
        self.raft.raft.prs().get(id).map_or(0, |progress| progress.matched)
    }

    pub(super) fn resume_appends(&mut self) {
        let behind: Vec<_> = self
            .state
            .members
            .ids()
            .map(|(id, _)| id)
            .filter(|id| *id != self.id() && self.matched(*id) < self.last_index())
            .collect();
        if self.is_raft_leader() {
            behind.into_iter().for_each(|id| self.raft.raft.send_append(id));
        }
    }

    /// Tells the leader what this replica has, although no append has asked. Every leader has all agreed entries.
    pub(super) fn claim_agreed(&mut self) {
        let (raft, index) = (&self.raft.raft, self.state.index);
        let claim = Message {
            msg_type: MessageType::MsgAppendResponse,
            to: raft.leader_id,
            term: raft.term,
            index,
            commit: index,
            ..Message::default()
        };
        self.send_after(vec![claim], self.writer.last_batch());
    }

    pub(super) fn run_consensus(&mut self) {
        // Followers learn what is agreed with the next append or heartbeat. Where any one of them is meant to be enough to restore
        // the pool from, they learn it at once.
        let is_majority = self.quorum() <= self.state.members.voters().count() / 2 + 1;
        self.raft.skip_bcast_commit(is_majority || Flaw::ShowUndecided.is_on());
        loop {
            self.note_role();
            self.propose_changes();
            self.begin_confirming();
            if !self.raft.has_ready() || self.failure.is_some() {
                return;
            }
            let ready = self.raft.ready();
            self.carry_out(ready);
        }
    }

    fn note_role(&mut self) {
        if self.consensus.led_term.is_some_and(|term| !self.is_raft_leader() || term != self.raft.raft.term) {
            self.consensus.led_term = None;
            self.note("this replica no longer leads");
            self.redirect_clients();
        }
    }

    fn carry_out(&mut self, mut ready: Ready) {
        let (batch, promised) = (ready.number(), (self.raft.raft.term, self.raft.raft.vote));
        if ready.must_sync() {
            let is_promise = std::mem::replace(&mut self.consensus.promised, promised) != promised;
            self.writer.push(ready.entries().iter().map(Entry::from), batch, is_promise);
        }
        if let Some(first) = ready.entries().first() {
            assert!(first.index > self.state.index, "an agreed entry is never replaced");
            self.applier.on_new_entry(first.index);
        }
        ready.take_entries().into_iter().for_each(|entry| self.raft.mut_store().append(entry));
        let (agreed, confirmed) = (ready.take_committed_entries(), ready.take_read_states());
        let (at_once, after) = (ready.take_messages(), ready.take_persisted_messages());
        self.raft.advance_append_async(ready);
        self.consensus.last_batch = batch;
        self.on_durable();

        // A leader sends entries while it writes them itself, and a follower answers heartbeats while its disk is busy.
        let (heartbeats, after): (Vec<_>, Vec<_>) =
            after.into_iter().partition(|message| message.msg_type == MessageType::MsgHeartbeatResponse);
        if !at_once.is_empty() || !heartbeats.is_empty() {
            let last_promise = self.writer.batches().rfind(|(_, is_promise)| *is_promise);
            self.send_after(at_once, last_promise);
            self.send_after(heartbeats, last_promise);
        }
        self.send_after(after, self.writer.last_batch());
        for entry in &agreed {
            if self.failure.is_none() {
                self.on_agreed(entry.into());
                self.raft.advance_apply_to(entry.index);
            }
        }
        confirmed.into_iter().for_each(|round| self.on_confirmed(round));
        self.answer_queries();
    }

    /// Tells Raft what has become durable, and sends what waited for that.
    pub(super) fn on_durable(&mut self) {
        let durable = self.writer.batches().next().map_or(self.consensus.last_batch, |(batch, _)| batch - 1);
        self.raft.on_persist_ready(durable);
        let (due, held) =
            std::mem::take(&mut self.consensus.held).into_iter().partition(|(batch, _)| *batch <= durable);
        self.consensus.held = held;
        self.send_after(Vec::from_iter(VecDeque::into_iter(due).map(|(_, message)| message)), None);
    }

    fn send_after(&mut self, messages: Vec<Message>, batch: Option<Batch>) {
        for message in messages {
            match (batch, RaftMessage::of(&message)) {
                (Some((batch, _)), _) => self.consensus.held.push_back((batch, message)),
                (None, Some(raft)) => self.send(message.to, Body::Raft(raft)),
                (None, None) => {}
            }
        }
    }

    fn on_agreed(&mut self, entry: Entry) {
        let command = Command::decode(&entry.command);
        assert_eq!(entry.index, self.state.index + 1, "entries are agreed in order");
        assert!(entry.term >= self.state.term, "terms never decrease");
        if command.is_none() && !entry.command.is_empty() {
            return self.fail(format!("entry {} is from a newer csnap; upgrade this one", entry.index));
        }
        (self.state.index, self.state.term) = (entry.index, entry.term);
        self.drop_overtaken_resync();
        if self.is_raft_leader() && entry.term == self.raft.raft.term && !self.leads() {
            self.consensus.led_term = Some(entry.term);
            let leader = Leader { nonce: self.settings.seed, first_index: entry.index };
            self.state.local.learn_leaders(&[(entry.term, leader)].into());
            self.note(format!("this replica leads in term {}", entry.term));
            self.report();
        }
        let mut is_effective = false;
        match command {
            Some(Command::Change { session, number, answered, change }) => {
                let applied = self.state.apply(session, number, answered, change);
                is_effective = applied.is_new && matches!(applied.outcome, Some(Ok(_)));
                if let Some((file, effect)) = applied.effect {
                    self.copy_again(file, &effect.bytes());
                    self.applier.on_agreed(&effect);
                    self.overlay.push(entry.index, file, effect);
                }
                self.clients.on_outcome(entry.index, applied.outcome);
            }
            Some(Command::Group(change)) => {
                let outcome = self.state.members.changed(&change).map(|members| self.set_members(members));
                self.on_group_changed(&change, outcome);
            }
            None => {}
        }
        #[cfg(feature = "canary")]
        self.out.push(super::Output::Agreed { entry, is_effective });
        let _ = is_effective;
    }

    fn set_members(&mut self, members: Members) {
        assert!(members.are_valid());
        let voters = |members: &Members| BTreeSet::from_iter(members.voters());
        assert!(
            voters(&members).symmetric_difference(&voters(&self.state.members)).count() <= 1,
            "one voter changes at a time"
        );
        // Until the change is stored as agreed, a restart would need the former members for an election.
        self.applier.wants_checkpoint = true;
        let before = std::mem::replace(&mut self.state.members, members);
        let after = &self.state.members;
        let removed = before
            .ids()
            .filter(|(id, _)| after.with_id(*id).is_none())
            .map(|(id, _)| (id, ConfChangeType::RemoveNode));
        let kind = |is_voter| if is_voter { ConfChangeType::AddNode } else { ConfChangeType::AddLearnerNode };
        let added = after
            .ids()
            .filter(|member| before.ids().all(|old| old != *member))
            .map(|(id, is_voter)| (id, kind(is_voter)));
        for (node_id, change_type) in removed.chain(added) {
            let change = ConfChange { change_type, node_id, ..ConfChange::default() };
            self.raft.apply_conf_change(&change).expect("the members are valid");
        }
        if self.is_raft_leader() && self.state.members.with_id(self.id()).is_none() {
            self.step_down();
        }
    }

    /// The last entry that as many replicas have as the quorum asks for.
    pub(super) fn quorum_index(&self) -> u64 {
        if self.breaks(Canary::AnswerBeforeQuorum) {
            return self.last_index();
        }
        let mut matched: Vec<u64> = self.state.members.voters().map(|id| self.matched(id)).collect();
        matched.sort_unstable_by(|a, b| b.cmp(a));
        let on_standby = self.following_standby().map_or(u64::MAX, |id| self.matched(id));
        matched.get(self.quorum() - 1).map_or(0, |index| self.state.index.min(*index).min(on_standby))
    }

    /// Only voters count, so that nobody waits for a new replica's first copy.
    pub(super) fn quorum(&self) -> usize {
        let voters = self.state.members.voters().count();
        self.settings.quorum.min(voters).max(voters / 2 + 1)
    }
}
