//! Remembers the sessions that ended or were refused, and the processes that are dead.
//!
//! An `Identify` can arrive late, on a connection that its client has abandoned. It must not open a session then, because
//! nobody would release that session. Ids are never reused, so a remembered id is always refused. A late `Identify` reaches
//! only the server that it was sent to, so a successor needs no record.

use std::collections::{BTreeMap, VecDeque};

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::Identify;
use csnap_proto::{InstanceId, SessionId};

use crate::core::Outcome;

/// Enough for the whole handshake timeout, at 800 sessions a second.
const ENDED_MAX: usize = 8192;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Who {
    Session(SessionId),
    Process(InstanceId),
}

#[derive(Debug, Default)]
pub(super) struct Ended {
    answers: BTreeMap<Who, Refusal>,
    oldest_first: VecDeque<Who>,
}

impl Ended {
    /// A client that missed its refusal and asks again gets the same refusal.
    pub(super) fn refused(&mut self, session: SessionId, refusal: &Refusal) {
        self.remember(Who::Session(session), refusal.clone());
    }

    pub(super) fn ended(&mut self, session: SessionId) {
        self.remember(Who::Session(session), too_late());
    }

    pub(super) fn died(&mut self, process: InstanceId) {
        self.remember(Who::Process(process), too_late());
    }

    /// Refuses a session or process that is remembered.
    pub(super) fn check(&self, identify: &Identify) -> Outcome<()> {
        let names = [Who::Session(identify.session), Who::Process(identify.instance)];
        names.iter().find_map(|who| self.answers.get(who)).cloned().map_or(Ok(()), Err)
    }

    fn remember(&mut self, who: Who, answer: Refusal) {
        if self.answers.insert(who, answer).is_none() {
            self.oldest_first.push_back(who);
        }
        if self.oldest_first.len() > ENDED_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.answers.remove(&oldest);
        }
    }
}

/// The kind is not `NotFound`, which the client would take to mean that its volume does not exist.
fn too_late() -> Refusal {
    Refusal::new(RefusalKind::Busy, "the session was ended while it was being opened; try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_too_many_the_latest_are_remembered() {
        let session = |n: usize| SessionId((n as u128).to_be_bytes());
        let mut over = Ended::default();
        for n in 0..ENDED_MAX + 10 {
            over.ended(session(n));
            over.refused(session(n), &too_late());
        }
        assert!(over.answers.keys().copied().eq((10..ENDED_MAX + 10).map(|n| Who::Session(session(n)))));
    }
}
