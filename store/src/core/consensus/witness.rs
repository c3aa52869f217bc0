//! Two voters and a witness. An agreed entry is on both replicas, and a key in lockd decides which of them goes on without the other.
//!
//! The key holds a [`Claim`]. The leader keeps it equal to the voters. A voter that misses its partner swaps it to name only itself, then
//! counts the partner out, and takes the partner's vote with an ordinary entry. The partner returns as a learner. Clocks decide only when a
//! swap is tried, never whether it is safe.
//!
//! Invariants:
//! - Each replica that a valid claim names has every agreed entry, and no other replica can agree on one without it.
//! - The leader reads the key, has a mark agreed, and only then writes, expecting the version that it read. So a swap before the mark keeps
//!   the mark from being agreed, and a swap after it fails the write.
//! - From the moment that it sends a swap, a replica takes no Raft message, so it cannot acknowledge such a mark.
//! - A missing key permits nothing, and neither does a claim from before the present [era](crate::state::State::era).

use csnap_proto::message::lock::{Expect, KeyOp, KeyReply, KeyView};
use raft::eraftpb::{ConfChange, ConfChangeType};
use serde::{Deserialize, Serialize};

use super::Consensus;
use super::driver::time_of;
use super::exclusion::LISTEN_TICKS;
use crate::canary::Flaw;
use crate::core::turn::{Life, Turn};
use crate::core::{Output, REPORT_TICKS};
use crate::message::Tiebreak;
use crate::state::{Command, GroupChange};
use crate::{ReplicaId, encode};

/// A voter misses its partner after this long without a common leader. That outlasts an election.
const SILENT_TICKS: u64 = 24;

/// It also does once the partner has kept an entry from being agreed for this long. A busy disk must not cost the second copy.
const STALLED_TICKS: u64 = 200;

/// A request to lockd, or a mark, is given up after this long.
const ANSWER_TICKS: u64 = 80;

/// The leader reads the key this often, because lockd may have lost it.
const CHECK_TICKS: u64 = 80;

/// The leader moves a busy pool's claim forward this often. A directory that is restored from before the claim cannot take over.
const REFRESH_TICKS: u64 = 400;

/// The key's value: these voters have the entry at `index`, and everything that was agreed since.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Claim {
    index: u64,
    term: u64,
    voters: Vec<ReplicaId>,
}

#[derive(Default)]
enum Step {
    #[default]
    Idle,
    Reading,
    /// The leader waits until its mark is agreed.
    Marking(Claim, Expect),
    Writing(Claim),
    Swapping(ReplicaId),
    /// The swap has succeeded, and this partner's vote is not taken yet.
    Alone(ReplicaId),
}

#[derive(Default)]
pub(super) struct Witness {
    step: Step,
    /// The last request to lockd, and the tick at which the step began.
    asked: (u64, u64),
    /// What the key held last. `None` if lockd has not answered, and `Some(None)` if the key was missing.
    known: Option<Option<Claim>>,
    written_at: u64,
    /// The last tick at which the partner and this replica had a common leader.
    contact_at: u64,
    /// The last agreed entry, and the tick since which a later one has waited in this replica's journal.
    stalled: (u64, u64),
    /// Lockd or another replica has shown since the start that this directory is no older copy.
    is_cleared: bool,
}

/// Whether the group relies on the witness. With a `quorum` above a majority, the operator has chosen to wait for both replicas.
/// A directory may be from before the second replica joined, so the configuration counts too.
pub(super) fn is_witnessed(turn: &Turn) -> bool {
    let members = &turn.state().members;
    turn.settings().has_witness
        && turn.settings().quorum == 1
        && members.0.len().max(turn.settings().replicas.len()) > 1
        && members.voters().count() <= 2
}

/// The other of two voters, if this replica is one of them.
fn partner(turn: &Turn) -> Option<ReplicaId> {
    let mut voters = turn.state().members.voters();
    match (voters.next()?, voters.next()?, voters.next()) {
        (own, other, None) | (other, own, None) if own == turn.id() => Some(other),
        _ => None,
    }
}

fn key(turn: &Turn) -> String {
    format!("csnap/replicas/{:016x}", turn.state().group)
}

impl Witness {
    /// A resync has replaced Raft, and with it whatever a swap had changed there.
    pub(super) fn restart(&mut self) {
        (self.step, self.known) = (Step::Idle, None);
    }
}

impl Claim {
    fn names(&self, turn: &Turn, id: ReplicaId) -> bool {
        self.voters.contains(&id) && turn.state().era.is_some_and(|era| self.index >= era)
    }

    fn names_all_voters(&self, turn: &Turn) -> bool {
        let voters = || turn.state().members.voters();
        voters().all(|id| self.names(turn, id))
            && (voters().count() == self.voters.len() || Flaw::ClaimBothEarly.is_on())
    }
}

impl Consensus {
    /// To be called at each tick while the replica takes part.
    pub(crate) fn look_after_witness(&mut self, turn: &mut Turn) {
        self.watch_partner(turn);
        let (now, asked_at) = (turn.ticks(), self.witness.asked.1);
        match std::mem::take(&mut self.witness.step) {
            Step::Alone(partner) => self.go_on_alone(turn, partner),
            _ if !is_witnessed(turn) || turn.life() != Life::Running => self.witness.known = None,
            Step::Idle if now >= asked_at + self.ticks_between_reads(turn) => {
                self.ask_lockd(turn, KeyOp::Get { key: key(turn) }, Step::Reading);
            }
            Step::Idle => {}
            Step::Marking(claim, _) if self.volatile.led_term != Some(claim.term) => {}
            Step::Marking(claim, expect) if turn.state().index >= claim.index => {
                self.put(turn, &claim.clone(), expect, Step::Writing(claim));
            }
            Step::Marking(..) if self.misses_partner(turn).is_some() => {}
            _ if now > asked_at + ANSWER_TICKS => self.witness.known = None,
            waiting => self.witness.step = waiting,
        }
    }

    fn watch_partner(&mut self, turn: &Turn) {
        let (now, agreed, witness) = (turn.ticks(), turn.state().index, &mut self.witness);
        if partner(turn).is_none() {
            witness.contact_at = now;
        }
        if witness.stalled.0 != agreed || self.raft.raft.raft_log.persisted <= agreed {
            witness.stalled = (agreed, now);
        }
        witness.is_cleared = witness.is_cleared
            || self.raft.raft.leader_id != raft::INVALID_ID
            || self.group.heard.values().any(|heard| heard.is_trusted);
    }

    /// To be called after a Raft message of this term has been taken in.
    pub(super) fn note_contact(&mut self, turn: &Turn, from: ReplicaId, term: u64) {
        let raft = &self.raft.raft;
        if Some(from) == partner(turn) && term == raft.term && raft.leader_id != raft::INVALID_ID {
            self.witness.contact_at = turn.ticks();
        }
    }

    /// The partner, and why it is missed. After a start, the partner first gets time to say that this replica is an older copy.
    fn misses_partner(&self, turn: &Turn) -> Option<(ReplicaId, &'static str)> {
        let partner = partner(turn).filter(|_| turn.ticks() >= LISTEN_TICKS && !turn.is_resyncing())?;
        if turn.ticks() >= self.witness.contact_at + SILENT_TICKS * self.timeout_factor(turn) {
            Some((partner, "it does not answer"))
        } else {
            (turn.ticks() >= self.witness.stalled.1 + STALLED_TICKS)
                .then_some((partner, "it has stored no write for 5 s"))
        }
    }

    /// A sole voter may be an older copy of a replica whose partner has gone on since. It does not lead before it knows.
    pub(crate) fn waits_for_clearance(&self, turn: &Turn) -> bool {
        is_witnessed(turn) && !self.witness.is_cleared && turn.state().members.voters().eq([turn.id()])
    }

    fn ticks_between_reads(&self, turn: &Turn) -> u64 {
        let is_urgent = self.misses_partner(turn).is_some()
            || self.waits_for_clearance(turn)
            || self.leads() && !self.is_claimed(turn);
        match (is_urgent, self.leads()) {
            (true, _) => REPORT_TICKS / 2,
            (false, true) => CHECK_TICKS,
            (false, false) => u64::MAX / 2,
        }
    }

    fn ask_lockd(&mut self, turn: &mut Turn, op: KeyOp, step: Step) {
        // An answer to an earlier run of this store may still arrive.
        let id = self.witness.asked.0.max(turn.settings().seed >> 4) + 1;
        (self.witness.step, self.witness.asked) = (step, (id, turn.ticks()));
        turn.output(Output::Lockd { id, op });
    }

    fn put(&mut self, turn: &mut Turn, claim: &Claim, expect: Expect, step: Step) {
        let op = KeyOp::Put { key: key(turn), value: encode(claim).into(), expect, ephemeral: false };
        self.ask_lockd(turn, op, step);
    }

    /// `reply` is `None` if lockd did not answer. A write may then have happened or not.
    pub(crate) fn on_lockd(&mut self, turn: &mut Turn, id: u64, reply: Option<KeyReply>) {
        let is_awaited = matches!(self.witness.step, Step::Reading | Step::Writing(_) | Step::Swapping(_));
        if id != self.witness.asked.0 || !is_awaited {
            return;
        }
        match (std::mem::take(&mut self.witness.step), reply) {
            _ if !turn.takes_part() => {}
            (Step::Reading, Some(KeyReply::Found(found))) => self.on_read(turn, found),
            (Step::Writing(claim), Some(KeyReply::Done { .. })) => {
                if !self.is_claimed(turn) && claim.voters.len() == 2 {
                    turn.note("lockd knows both replicas to be complete, so either can go on alone");
                }
                (self.witness.known, self.witness.written_at) = (Some(Some(claim)), turn.ticks());
            }
            (Step::Swapping(partner), Some(KeyReply::Done { .. })) => self.count_out(turn, partner),
            _ => self.witness.known = None,
        }
    }

    fn on_read(&mut self, turn: &mut Turn, found: Option<KeyView>) {
        let expect = found.as_ref().map_or(Expect::Absent, |found| Expect::Version(found.version));
        let claim = found.and_then(|found| postcard::from_bytes::<Claim>(&found.value).ok());
        // The leader wrote the claim after its entry was agreed.
        let has_entry =
            |claim: &Claim| claim.index <= turn.state().index || self.learn_agreed(claim.index, claim.term);
        self.witness.is_cleared |= claim.as_ref().is_none_or(has_entry);
        self.witness.known = Some(claim.clone());
        if let Some((partner, why)) = self.misses_partner(turn) {
            let is_permitted = match &claim {
                Some(claim) => self.may_swap(turn, claim) || Flaw::SwapWhenStale.is_on(),
                None => Flaw::SwapWithoutKey.is_on(),
            };
            if is_permitted {
                turn.note(format!("this replica asks lockd to go on without {}: {why}", name(turn, partner)));
                let (index, term) = (turn.state().index, turn.state().term);
                self.put(
                    turn,
                    &Claim { index, term, voters: vec![turn.id()] },
                    expect,
                    Step::Swapping(partner),
                );
            }
        } else if self.can_change_group(turn) && !self.is_fresh(turn, claim.as_ref()) {
            self.mark(turn, claim, expect);
        }
    }

    /// A change of the members in the journal may have been agreed. That does no harm if no other replica can vote without this one.
    fn may_swap(&self, turn: &Turn, claim: &Claim) -> bool {
        let state = turn.state();
        let undecided = self.log().recent().filter(|entry| entry.index > state.index && entry.changes_group);
        let keeps_vote = |members: crate::state::Members, entry: crate::message::Entry| {
            let Command::Group(change) = Command::decode(&entry.command)? else { return None };
            let after = members.changed(&change).unwrap_or(members);
            let is_present_voter = |id| state.members.voters().any(|voter| voter == id);
            let is_harmless =
                after.voters().all(is_present_voter) && after.voters().any(|id| id == turn.id());
            is_harmless.then_some(after)
        };
        claim.names(turn, turn.id())
            && claim.index <= state.index
            && self.raft.raft.raft_log.unstable_entries().is_empty()
            && undecided.into_iter().try_fold(state.members.clone(), keeps_vote).is_some()
    }

    fn is_fresh(&self, turn: &Turn, claim: Option<&Claim>) -> bool {
        let is_recent = turn.ticks() < self.witness.written_at + REFRESH_TICKS;
        claim.is_some_and(|claim| {
            claim.names_all_voters(turn)
                && (claim.index == turn.state().index || is_recent && claim.index < turn.state().index)
        })
    }

    fn mark(&mut self, turn: &mut Turn, former: Option<Claim>, expect: Expect) {
        let members = &turn.state().members;
        let Some(index) = self.propose(turn, vec![Command::Mark]) else { return };
        let claim = Claim { index, term: self.raft.raft.term, voters: members.voters().collect() };
        self.witness.asked.1 = turn.ticks();
        self.witness.step = Step::Marking(claim, expect);
        if let Some(former) = former.filter(|_| Flaw::ClaimBothEarly.is_on() && partner(turn).is_none()) {
            let both = Claim { voters: members.ids().map(|(id, _)| id).collect(), ..former };
            self.put(turn, &both, expect, Step::Writing(both.clone()));
        }
    }

    /// Raft needs no entry for this step, because every quorum of the two voters includes this one.
    fn count_out(&mut self, turn: &mut Turn, partner: ReplicaId) {
        if self::partner(turn) != Some(partner) {
            return;
        }
        turn.note(format!("this replica goes on without {}", name(turn, partner)));
        let change = ConfChange {
            change_type: ConfChangeType::AddLearnerNode,
            node_id: partner,
            ..ConfChange::default()
        };
        self.raft.apply_conf_change(&change).expect("this replica stays a voter");
        if !self.is_raft_leader() {
            self.raft.raft.election_elapsed = self.raft.raft.randomized_election_timeout();
        }
        self.stop_standing_back();
        self.volatile.churn.strike(time_of(turn));
        (self.witness.step, self.witness.known) = (Step::Alone(partner), None);
    }

    fn go_on_alone(&mut self, turn: &Turn, partner: ReplicaId) {
        self.witness.step = Step::Alone(partner);
        if self.can_propose(turn) && !self.raft.raft.has_pending_conf() {
            self.propose(turn, vec![Command::Group(GroupChange::Demote { id: partner })]);
        }
    }

    /// To be called after each change of the members.
    pub(super) fn end_swap(&mut self, turn: &Turn) {
        if matches!(self.witness.step, Step::Alone(other) if partner(turn) != Some(other)) {
            self.witness.step = Step::Idle;
        }
    }

    /// Whether a swap is in flight, or has not reached the members yet.
    pub(super) fn is_swapping(&self) -> bool {
        matches!(self.witness.step, Step::Swapping(_) | Step::Alone(_))
    }

    /// Whether the key names exactly the voters, as far as the leader knows.
    pub(super) fn is_claimed(&self, turn: &Turn) -> bool {
        matches!(&self.witness.known, Some(Some(claim)) if claim.names_all_voters(turn))
    }

    pub(crate) fn tiebreak(&self, turn: &Turn) -> Tiebreak {
        let is_voter = turn.state().members.voters().any(|id| id == turn.id());
        let is_waiting = self.misses_partner(turn).is_some() || self.waits_for_clearance(turn);
        match &self.witness.known {
            _ if !is_witnessed(turn) => Tiebreak::Off,
            _ if !is_voter => Tiebreak::Behind,
            None if is_waiting => Tiebreak::NoLockd,
            Some(Some(claim))
                if is_waiting && (claim.index > turn.state().index || !claim.voters.contains(&turn.id())) =>
            {
                Tiebreak::Behind
            }
            Some(_) if is_waiting => Tiebreak::NoClaim,
            _ if self.leads() && partner(turn).is_some() && self.is_claimed(turn) => Tiebreak::Ready,
            _ => Tiebreak::NotReady,
        }
    }
}

fn name(turn: &Turn, id: ReplicaId) -> &str {
    turn.state().members.with_id(id).map_or("its partner", |(node, _)| node.as_str())
}
