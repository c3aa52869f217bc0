//! Carries out a confirmed fence: ends the sessions, evicts the owners, and answers whoever asked.
//!
//! The end of a session concerns other parts, and a fence may end more sessions than one batch holds. So a fence is a queue of steps,
//! and the root routes the news of each step before it runs the next.

use std::collections::BTreeSet;

use csnap_proto::message::policy::Actor;
use csnap_proto::{InstanceId, Name, SessionId, Term, VolumeId};
use csnap_storage::Fate;

use super::Access;
use super::fencing::Cause;
use crate::core::{CloseReason, Outcome, Turn};
use crate::state::{Attached, Record, Session};

#[derive(Debug)]
pub(super) enum Step {
    /// The session stays, but its fence is recorded.
    Spare(SessionId),
    Expel(SessionId, Fate),
    Evict(VolumeId, Name),
    RememberDead(InstanceId),
    EndTerms(Vec<Term>),
    Conclude(Cause, Outcome),
}

impl Access {
    /// Runs the next step. `false` if there is none.
    pub(crate) fn continue_expulsion(&mut self, turn: &mut Turn) -> bool {
        let Some(step) = self.expulsion.pop_front() else { return false };
        match step {
            Step::Spare(session) => self.record_fence(turn, session),
            Step::Expel(session, fate) => self.expel(turn, session, fate),
            Step::Evict(volume, node) => self.evict_owners(turn, (volume, None), &node),
            Step::RememberDead(process) => self.ended.died(process),
            Step::EndTerms(terms) => self.end_terms(turn, terms),
            Step::Conclude(cause, result) => self.conclude(turn, cause, result),
        }
        true
    }

    pub(super) fn expel_all(
        &mut self,
        turn: &Turn,
        processes: &BTreeSet<InstanceId>,
        fate: Fate,
        causes: &[Cause],
    ) {
        for session in turn.state().sessions().filter(|session| processes.contains(&session.instance)) {
            let step = if self.is_spared(turn, session, causes) {
                Step::Spare(session.id)
            } else {
                Step::Expel(session.id, fate)
            };
            self.expulsion.push_back(step);
        }
    }

    /// Ends a session and its connection. The unflushed writes of a lost writer may be gone, so its guests lose the volume. An agent
    /// recovers the writes of a dead writer.
    fn expel(&mut self, turn: &mut Turn, session: SessionId, fate: Fate) {
        let lost = turn
            .state()
            .session(session)
            .filter(|_| fate == Fate::Lost)
            .map(|lost| (lost.attached, lost.node.clone()));
        if let Some((Attached::Writer(volume) | Attached::Multi(volume) | Attached::Lender(volume), node)) =
            lost
        {
            self.record_fence(turn, session);
            self.expulsion.push_front(Step::Evict(volume, node));
        }
        self.end_session(turn, session);
        assert!(turn.state().session(session).is_none(), "an expelled session has ended");
        if let Some(conn) = self.connection_of(session) {
            turn.disconnect(conn, Some(CloseReason::SessionEnded));
        }
    }

    /// A fence for one volume leaves the other guests of the process their sessions. If the node returns, its agent recovers their
    /// unflushed writes, as after a crash.
    fn is_spared(&self, turn: &Turn, session: &Session, causes: &[Cause]) -> bool {
        let Attached::Writer(volume) = session.attached else { return false };
        turn.capabilities().fence
            && self.has_owner_on(turn, (volume, None), &session.node)
            && causes.iter().all(|cause| matches!(cause, Cause::Lost(_, wanted) if !wanted.contains(&volume)))
    }

    pub(crate) fn end_terms(&self, turn: &mut Turn, terms: Vec<Term>) {
        for term in terms {
            if term < turn.term() && !turn.state().is_term_dead(term) {
                turn.record(Record::TermDead { term });
            }
        }
    }

    fn conclude(&mut self, turn: &mut Turn, cause: Cause, result: Outcome) {
        match (cause, result) {
            (Cause::Declared(key, node), Ok(done)) => {
                for disk in self.disks_owned_on(turn, &node) {
                    turn.split_batch();
                    self.evict_owners(turn, disk, &node);
                }
                turn.answer(key, Ok(done));
            }
            (Cause::Request(key) | Cause::Declared(key, _), result) => turn.answer(key, result),
            (Cause::EarlierServers, _) => self.lost_nodes.on_servers_tried(turn.now()),
            (Cause::Lost(node, _), Ok(_)) => {
                self.lost_nodes.end(&node, None, turn.now());
                turn.log(Actor::Fencing, "node fence", node.to_string());
            }
            (Cause::Lost(node, _), Err(refusal)) => {
                self.lost_nodes.end(&node, Some(refusal.reason), turn.now())
            }
        }
    }
}
