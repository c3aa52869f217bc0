//! Raft, by the `raft` library: elections, the order of entries, and what a majority has.

use core::net::SocketAddr;
use std::collections::{BTreeSet, VecDeque};

use csnap_proto::{Escalation, Time};
use raft::eraftpb::{ConfChange, ConfChangeType, Message, MessageType};
use raft::{Config, INVALID_ID, RawNode, ReadState, StateRole, eraftpb};

use super::Consensus;
use super::group::Heard;
use super::log::Log;
use super::work::entries_to_take;
use super::writer::{Batch, Writer};
use crate::ReplicaId;
use crate::canary::Flaw;
use crate::core::TICK;
use crate::core::turn::{Life, Turn};
use crate::disk::Head;
use crate::disk::journal::Scanned;
use crate::message::{Body, Entry, RaftMessage};
use crate::state::{Command, Leader, Members, State};

const HEARTBEAT_TICKS: usize = 2;

/// An idle leader sleeps through this many ticks, and so sends its heartbeats that far apart.
const IDLE_LEADER_TICKS: u32 = 4;

/// The range of the election timeout. A follower without a leader then calls an election, and a leader without a majority steps down.
pub(super) const ELECTION_TICKS: [usize; 2] = [10, 20];

/// Syncing a vote can outlast the election timeout. So from the third vote without a leader on, the timeout doubles, up to this often.
const DOUBLINGS_MAX: u64 = 5;

/// While one leader follows another, the timeouts that end in an election grow to at most this multiple.
const FACTOR_MAX: u32 = 8;

/// A leader that stands back calls no election for up to 256 s, because an election and a resync take about twenty syncs.
const STAND_BACK_DOUBLINGS_MAX: u64 = 7;

/// A leader whose own disk holds clients up for this long lets another one lead.
pub(crate) const STUCK_TICKS: u64 = 80;

/// Another disk counts as faster if its writes take at most this fraction of the time. Equally slow disks must not pass the lead around.
const FASTER_TIMES: u64 = 4;

/// The maximum size and number of the appends in flight to one follower.
const APPEND_BYTES: u64 = 256 << 10;
const APPENDS_MAX: usize = 24;

/// The state around Raft that a restart or a resync resets.
#[derive(Default)]
pub(super) struct Volatile {
    /// The term in which this replica serves clients.
    pub(super) led_term: Option<u64>,
    last_batch: u64,
    promised: (u64, ReplicaId),
    /// Messages that must wait until this batch is durable.
    pub(super) held: VecDeque<(u64, Message)>,
    elections: u64,
    /// The last term that is counted, and the number of votes that this replica has cast since it knew a leader or started.
    fruitless: Option<(u64, u64)>,
    /// The entry that this leader's clients wait for in the data files, and the tick at which the wait began.
    awaited: Option<(u64, u64)>,
    /// How often the replica has stood back because of its damaged blocks, and the tick before which it calls no election.
    stood_back: (u64, u64),
    /// For the log: why this replica has begun a handover, and the term in which another has handed over to it.
    hands_over_because: Option<&'static str>,
    handed_term: u64,
    /// A strike is a leader that was elected, or a partner that was counted out.
    pub(super) churn: Escalation<3, FACTOR_MAX>,
    /// The last term whose leader was counted, and the ticks since the leader was last heard.
    counted_term: u64,
    silent_ticks: usize,
}

/// The time since the store's start, as far as the store has been awake.
pub(super) fn time_of(turn: &Turn) -> Time {
    Time(turn.ticks() * Time(0).after(TICK).0)
}

pub(super) fn start(head: &Head, state: &State, journal: Scanned) -> (RawNode<Log>, Writer) {
    let writer = Writer::new(&journal, state.index + journal.entries.len() as u64);
    let config = Config {
        id: head.id,
        applied: state.index,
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
    let (log, logger) = (Log::new(head, state, journal), slog::Logger::root(slog::Discard, slog::o!()));
    (RawNode::new(&config, log, &logger).expect("the settings and the log are sound"), writer)
}

/// What Raft has decided in one step, for the root to pass to the other parts.
pub(crate) struct Decisions {
    /// The index of the first entry that was appended to the log.
    pub(crate) first_appended: Option<u64>,
    pub(crate) agreed: Vec<Entry>,
    /// Each round of queries for which a majority has confirmed the leader, with the entry that the answers must include.
    pub(crate) confirmed: Vec<(u64, u64)>,
}

impl Consensus {
    pub(crate) fn is_raft_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    pub(super) fn last_index(&self) -> u64 {
        self.raft.raft.raft_log.last_index()
    }

    /// `awaited` is the entry that clients wait for in the data files.
    pub(crate) fn tick(&mut self, turn: &mut Turn, awaited: Option<u64>, would_hold_up_resync: bool) {
        self.hand_over_if_stuck(turn, awaited);
        if !would_hold_up_resync {
            self.volatile.stood_back = (0, 0);
        }
        self.watch_churn(turn);
        let is_missed = !turn.ticks().is_multiple_of(self.timeout_factor(turn));
        let raft = &mut self.raft.raft;
        // The library's timeouts are fixed, so a longer one misses ticks.
        raft.election_elapsed = raft.election_elapsed.saturating_sub(is_missed.into());
        self.volatile.hands_over_because.take_if(|_| raft.lead_transferee.is_none());
        // The library requires a new leader's log to be durable. A sole voter would win before it is.
        let may_stand = self.writer.batches().next().is_none() && turn.ticks() >= self.volatile.stood_back.1;
        if raft.state == StateRole::Leader || may_stand {
            raft.tick();
        } else {
            raft.election_elapsed = raft.randomized_election_timeout().min(raft.election_elapsed + 1);
        }
        self.volatile.elections += u64::from(raft.election_elapsed == 0);
        self.draw_election_timeout(turn);
    }

    /// A silence that only the longer timeout has tolerated shows that the group is still slow.
    fn watch_churn(&mut self, turn: &Turn) {
        let (raft, volatile) = (&self.raft.raft, &mut self.volatile);
        volatile.silent_ticks = if raft.state == StateRole::Leader { 0 } else { volatile.silent_ticks + 1 };
        if raft.leader_id != INVALID_ID
            && std::mem::replace(&mut volatile.counted_term, raft.term) < raft.term
        {
            volatile.churn.strike(time_of(turn));
        } else if volatile.silent_ticks == ELECTION_TICKS[0] {
            volatile.churn.hold(time_of(turn));
        }
    }

    pub(super) fn timeout_factor(&self, turn: &Turn) -> u64 {
        self.volatile.churn.factor(time_of(turn)).into()
    }

    /// The leader's heartbeats wake an idle follower. Once one is late, the follower takes each tick on time, so that it calls its election
    /// as early as a busy one, and not at the same moment as another follower.
    pub(crate) fn ticks_to_sleep(&self) -> u32 {
        let raft = &self.raft.raft;
        match raft.state {
            StateRole::Leader => IDLE_LEADER_TICKS,
            StateRole::Follower if raft.leader_id != INVALID_ID => {
                let silent = u32::try_from(raft.election_elapsed).unwrap_or(u32::MAX);
                (IDLE_LEADER_TICKS + 2).saturating_sub(silent).max(1)
            }
            _ => 1,
        }
    }

    /// Draws the election timeout from the seed. The library's own random draw would make a simulation unrepeatable.
    pub(crate) fn draw_election_timeout(&mut self, turn: &Turn) {
        let from = [turn.settings().seed, turn.id(), self.raft.raft.term, self.volatile.elections];
        let mixed = from
            .into_iter()
            .fold(0, |sum: u64, part| (sum ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31));
        let more = usize::from(mixed.to_le_bytes()[3]) % (ELECTION_TICKS[1] - ELECTION_TICKS[0] + 1);
        let raft = &mut self.raft.raft;
        // A term without a vote of this replica does not count: a replica that cannot reach the leader must still call an election in time.
        let (counted, votes) =
            self.volatile.fruitless.filter(|_| raft.leader_id == INVALID_ID).unwrap_or((raft.term, 0));
        let has_voted = raft.term > counted && raft.vote != INVALID_ID;
        let (counted, votes) = if has_voted { (raft.term, votes + 1) } else { (counted, votes) };
        self.volatile.fruitless = Some((counted, votes));
        let doublings = votes.saturating_sub(2).min(DOUBLINGS_MAX);
        raft.set_randomized_election_timeout((ELECTION_TICKS[0] + more) << doublings);
    }

    /// If the replica `is_full`, it drops an append, and the leader sends the entries again.
    pub(crate) fn on_raft(&mut self, turn: &mut Turn, from: ReplicaId, message: RaftMessage, is_full: bool) {
        if !turn.takes_part()
            || self.is_swapping()
            || message.to != turn.id()
            || !self.heard_of(from).is_some_and(|heard| heard.is_trusted)
        {
            return;
        }
        if message.acknowledged().is_some_and(|index| index > self.last_index()) {
            return self.on_older_copy(turn, "it lacks entries that it has acknowledged to the leader");
        }
        let Some(mut message) = message.checked(from, self.last_index()) else { return };

        let is_early = message.msg_type == MessageType::MsgTimeoutNow
            && (!self.writer.is_idle() || turn.life() != Life::Running);
        if is_early || !message.entries.is_empty() && is_full {
            return;
        }
        let taken = entries_to_take(turn, &message.entries);
        message.entries.truncate(taken);
        // A stopping replica takes no more changes, so that it can learn the outcome of every change in its journal.
        if turn.life() != Life::Running {
            let harmless = message.entries.iter().take_while(|entry| entry.data.is_empty()).count();
            message.entries.truncate(harmless);
        }
        let term = message.term;
        if message.msg_type == MessageType::MsgTimeoutNow {
            self.volatile.handed_term = term + 1;
        }
        // An error means that the sender is no member.
        let _ = self.raft.step(message);
        if from == self.raft.raft.leader_id {
            self.volatile.silent_ticks = 0;
        }
        self.note_contact(turn, from, term);
        self.draw_election_timeout(turn);
        self.note_role(turn);
    }

    /// Appends commands to the leader's journal. Returns the index of the first, or `None` while the lead is being handed over.
    pub(crate) fn propose(&mut self, turn: &Turn, commands: Vec<Command>) -> Option<u64> {
        assert!(self.leads(), "only the leader proposes");
        let entry = |command: Command| {
            let changes_group = matches!(command, Command::Group(_));
            eraftpb::Entry::from(&Entry { index: 0, term: 0, changes_group, command: command.encode() })
        };
        let (first, entries) = (self.last_index() + 1, commands.into_iter().map(entry).collect());
        let message =
            Message { msg_type: MessageType::MsgPropose, from: turn.id(), entries, ..Message::default() };
        self.raft.raft.step(message).ok().map(|()| first)
    }

    pub(crate) fn can_propose(&self, turn: &Turn) -> bool {
        self.leads() && self.raft.raft.lead_transferee.is_none() && turn.life() == Life::Running
    }

    /// A handover costs an election, and helps only if the faster voters are a majority by themselves.
    fn hand_over_if_stuck(&mut self, turn: &Turn, awaited: Option<u64>) {
        let now = turn.ticks();
        let stuck_ticks = self.writer.busy_since().map_or(0, |since| now - since);
        let awaited = awaited.filter(|_| self.is_raft_leader());
        let since = self
            .volatile
            .awaited
            .filter(|(index, _)| Some(*index) == awaited)
            .map_or(now, |(_, since)| since);
        self.volatile.awaited = awaited.map(|index| (index, since));
        if !self.is_raft_leader() || stuck_ticks.max(now - since) <= STUCK_TICKS {
            return;
        }
        let is_faster = |heard: &Heard| {
            heard.write_ticks <= stuck_ticks.max(STUCK_TICKS) / FASTER_TIMES
                && (stuck_ticks > STUCK_TICKS || !heard.is_behind && Some(heard.replica.synced) >= awaited)
        };
        let faster: Vec<_> =
            self.other_well_voters(turn).filter(|id| self.heard_of(*id).is_some_and(is_faster)).collect();
        if 2 * faster.len() > turn.state().members.voters().count() {
            let why = if stuck_ticks > STUCK_TICKS {
                "a journal write has held clients up for 2 s"
            } else {
                "applying the journal has held clients up for 2 s"
            };
            self.hand_over_to(faster, why);
        }
    }

    fn other_well_voters(&self, turn: &Turn) -> impl Iterator<Item = ReplicaId> {
        turn.state().members.voters().filter(|id| *id != turn.id() && self.is_well(turn, *id))
    }

    pub(crate) fn hand_over(&mut self, turn: &Turn, why: &'static str) {
        self.hand_over_to(self.other_well_voters(turn).collect(), why);
    }

    /// Hands the lead to the voter with the longest journal.
    pub(super) fn hand_over_to(&mut self, voters: Vec<ReplicaId>, why: &'static str) {
        if let Some(best) =
            voters.into_iter().max_by_key(|id| self.matched(*id)).filter(|_| self.is_raft_leader())
        {
            self.volatile.hands_over_because = Some(why);
            self.raft.raft.ping();
            self.raft.transfer_leader(best);
        }
    }

    pub(crate) fn step_down(&mut self, turn: &mut Turn, why: &'static str) {
        self.volatile.hands_over_because = Some(why).filter(|_| self.leads());
        let term = self.raft.raft.term;
        self.raft.raft.become_follower(term, INVALID_ID);
        self.draw_election_timeout(turn);
        self.note_role(turn);
    }

    /// Steps down, and gives the other replicas time to elect a leader that this replica may not reach. The time doubles at each call.
    pub(crate) fn stand_back(&mut self, turn: &mut Turn) {
        let (times, _) = self.volatile.stood_back;
        self.volatile.stood_back =
            (times + 1, turn.ticks() + (STUCK_TICKS << times.min(STAND_BACK_DOUBLINGS_MAX)));
        // The elections that follow are no sign of slowness.
        self.volatile.churn = Escalation::default();
        self.step_down(turn, "its damaged blocks hold a resync up");
    }

    /// Allows elections again. A returning replica may have the good copy of a block, but need entries that only this replica has.
    pub(super) fn stop_standing_back(&mut self) {
        self.volatile.stood_back.1 = 0;
    }

    /// The last entry that the leader knows a replica to have in its journal.
    pub(super) fn matched(&self, id: ReplicaId) -> u64 {
        self.raft.raft.prs().get(id).map_or(0, |progress| progress.matched)
    }

    pub(super) fn resume_appends(&mut self, turn: &Turn) {
        let behind: Vec<_> = turn
            .state()
            .members
            .ids()
            .map(|(id, _)| id)
            .filter(|id| *id != turn.id() && self.matched(*id) < self.last_index())
            .collect();
        if self.is_raft_leader() {
            behind.into_iter().for_each(|id| self.raft.raft.send_append(id));
        }
    }

    /// Acknowledges the agreed entries to the leader without an append. That is safe, because every leader has all agreed entries.
    pub(super) fn claim_agreed(&mut self, turn: &mut Turn) {
        let (raft, index) = (&self.raft.raft, turn.state().index);
        let claim = Message {
            msg_type: MessageType::MsgAppendResponse,
            to: raft.leader_id,
            term: raft.term,
            index,
            commit: index,
            ..Message::default()
        };
        self.send_after(turn, vec![claim], self.writer.last_batch());
    }

    pub(crate) fn note_role(&mut self, turn: &mut Turn) {
        if self.volatile.led_term.is_some_and(|term| !self.is_raft_leader() || term != self.raft.raft.term) {
            self.volatile.led_term = None;
            let why =
                self.volatile.hands_over_because.take().unwrap_or("it has lost contact with a majority");
            turn.note(format!("this replica no longer leads, because {why}"));
            self.is_deposed = true;
        }
    }

    /// Carries out Raft's next batch of writes and messages, if there is one.
    pub(crate) fn step(&mut self, turn: &mut Turn) -> Option<Decisions> {
        if !self.raft.has_ready() || turn.failure().is_some() {
            return None;
        }
        let mut ready = self.raft.ready();
        let (batch, promised) = (ready.number(), (self.raft.raft.term, self.raft.raft.vote));
        if ready.must_sync() {
            let is_promise = std::mem::replace(&mut self.volatile.promised, promised) != promised;
            self.writer.push(ready.entries().iter().map(Entry::from), batch, is_promise);
        }
        let first_appended = ready.entries().first().map(|entry| entry.index);
        assert!(
            first_appended.is_none_or(|index| index > turn.state().index),
            "an agreed entry is never replaced"
        );
        ready.take_entries().into_iter().for_each(|entry| self.raft.mut_store().append(entry));
        let (agreed, confirmed) = (ready.take_committed_entries(), ready.take_read_states());
        let (at_once, after) = (ready.take_messages(), ready.take_persisted_messages());
        self.raft.advance_append_async(ready);
        self.volatile.last_batch = batch;
        self.on_durable(turn);

        // A leader sends entries while it writes them itself, and a follower answers heartbeats while its disk is busy.
        let (heartbeats, after): (Vec<_>, Vec<_>) =
            after.into_iter().partition(|message| message.msg_type == MessageType::MsgHeartbeatResponse);
        if !at_once.is_empty() || !heartbeats.is_empty() {
            let last_promise = self.writer.batches().rfind(|(_, is_promise)| *is_promise);
            self.send_after(turn, at_once, last_promise);
            self.send_after(turn, heartbeats, last_promise);
        }
        self.send_after(turn, after, self.writer.last_batch());
        let round =
            |read: ReadState| Some((u64::from_le_bytes(read.request_ctx.try_into().ok()?), read.index));
        let confirmed = confirmed.into_iter().filter_map(round).collect();
        Some(Decisions { first_appended, agreed: agreed.iter().map(Entry::from).collect(), confirmed })
    }

    /// Tells Raft which batches have become durable, and sends the messages that waited for them.
    pub(super) fn on_durable(&mut self, turn: &mut Turn) {
        let durable = self.writer.batches().next().map_or(self.volatile.last_batch, |(batch, _)| batch - 1);
        self.raft.on_persist_ready(durable);
        let (due, held) =
            std::mem::take(&mut self.volatile.held).into_iter().partition(|(batch, _)| *batch <= durable);
        self.volatile.held = held;
        self.send_after(turn, Vec::from_iter(VecDeque::into_iter(due).map(|(_, message)| message)), None);
    }

    fn send_after(&mut self, turn: &mut Turn, messages: Vec<Message>, batch: Option<Batch>) {
        for message in messages {
            match (batch, RaftMessage::of(&message)) {
                (Some((batch, _)), _) => self.volatile.held.push_back((batch, message)),
                (None, Some(raft)) => self.send(turn, message.to, Body::Raft(raft)),
                (None, None) => {}
            }
        }
    }

    pub(crate) fn set_members(&mut self, turn: &mut Turn, members: Members) {
        assert!(members.are_valid(), "an agreed change leaves a valid group");
        let voters = |members: &Members| BTreeSet::from_iter(members.voters());
        assert!(
            voters(&members).symmetric_difference(&voters(&turn.state().members)).count() <= 1,
            "one voter changes at a time"
        );
        // Until the change is stored as agreed, a restart would need the former members for an election.
        turn.set_wants_checkpoint(true);
        let before = turn.state_mut().set_members(members);
        let after = &turn.state().members;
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
        self.end_swap(turn);
        if self.is_raft_leader() && turn.state().members.voters().all(|id| id != turn.id()) {
            self.step_down(turn, "it has no vote any more");
        }
    }

    /// The last entry that a quorum of replicas has.
    pub(crate) fn quorum_index(&self, turn: &Turn) -> u64 {
        if Flaw::AnswerBeforeQuorum.is_on() {
            return self.last_index();
        }
        let mut matched: Vec<u64> = turn.state().members.voters().map(|id| self.matched(id)).collect();
        matched.sort_unstable_by(|a, b| b.cmp(a));
        let on_standby = self.following_standby(turn).map_or(u64::MAX, |id| self.matched(id));
        matched.get(quorum(turn) - 1).map_or(0, |index| turn.state().index.min(*index).min(on_standby))
    }

    /// Whether the journal has changes of clients that a leader may have answered without this replica's knowledge.
    pub(crate) fn may_have_answered_more(&self, turn: &Turn) -> bool {
        let undecided = self.raft.store().recent().rev().take_while(|entry| entry.index > turn.state().index);
        let mut changes = undecided.filter(|entry| !entry.command.is_empty());
        !self.leads() && changes.next().is_some()
    }

    /// Followers normally learn what is agreed with the next append or heartbeat. With a quorum above a majority, any one follower
    /// must be enough to restore the pool, so the leader tells them at once.
    pub(crate) fn choose_commit_broadcast(&mut self, turn: &Turn) {
        let is_majority = quorum(turn) <= turn.state().members.voters().count() / 2 + 1;
        self.raft.skip_bcast_commit(is_majority || Flaw::ShowUndecided.is_on());
    }

    /// Begins to serve clients if `entry` is the first agreed entry of this leader's term, and returns whether it is.
    pub(crate) fn begin_leading(&mut self, turn: &mut Turn, entry: &Entry) -> bool {
        let begins = self.is_raft_leader() && entry.term == self.raft.raft.term && !self.leads();
        if begins {
            self.volatile.led_term = Some(entry.term);
            let leader = Leader { nonce: turn.settings().seed, first_index: entry.index };
            turn.state_mut().local.learn_leaders(&[(entry.term, leader)].into());
            let why = match entry.term == self.volatile.handed_term {
                true => "the former leader has handed over",
                false => "no leader answered",
            };
            turn.note(format!("this replica leads in term {}, because {why}", entry.term));
        }
        begins
    }

    /// Tells Raft that the state includes this entry.
    pub(crate) fn advance_apply_to(&mut self, index: u64) {
        self.raft.advance_apply_to(index);
    }

    /// Asks a majority to confirm that this replica still leads.
    pub(crate) fn confirm_lead(&mut self, round: u64) {
        self.raft.read_index(round.to_le_bytes().to_vec());
    }

    /// Takes outside word that an entry is agreed. Returns whether the log has the entry; otherwise nothing changes.
    pub(crate) fn learn_agreed(&mut self, index: u64, term: u64) -> bool {
        self.raft.raft.raft_log.maybe_commit(index, term);
        self.raft.raft.raft_log.match_term(index, term)
    }

    pub(crate) fn is_follower(&self) -> bool {
        self.raft.raft.state == StateRole::Follower
    }

    pub(crate) fn leader_address(&self, turn: &Turn) -> Option<SocketAddr> {
        self.address_of(turn, self.raft.raft.leader_id)
    }
}

/// The number of replicas that must have a change. Only voters count, so that no client waits for a new replica's first copy.
pub(super) fn quorum(turn: &Turn) -> usize {
    let voters = turn.state().members.voters().count();
    turn.settings().quorum.min(voters).max(voters / 2 + 1)
}
