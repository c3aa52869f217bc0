//! Who is over: sessions that ended or were refused, and processes that are dead.
//!
//! An Identify can be late, on a connection that its client gave up or that outlived it. It must not open a session then, for
//! nobody would ever give that back. Ids are drawn anew for each session and each run of a process, so whoever was over once
//! is refused from then on. A late Identify comes to the server that it was sent to or to none: no successor needs to know.

use std::collections::{BTreeMap, VecDeque};

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::Identify;
use csnap_proto::{InstanceId, SessionId};

/// So many are remembered, the latest: all of the time that a connection has to introduce itself, at 800 a second.
const OVER_MAX: usize = 8192;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Who {
    Session(SessionId),
    Process(InstanceId),
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Over {
    answers: BTreeMap<Who, Refusal>,
    oldest_first: VecDeque<Who>,
}

impl Over {
    /// A session was not let in. A client that did not hear of it and asks again is told the same.
    pub(super) fn refused(&mut self, session: SessionId, refusal: &Refusal) {
        self.remember(Who::Session(session), refusal.clone());
    }

    /// A session was given back, or ended for its client.
    pub(super) fn ended(&mut self, session: SessionId) {
        self.remember(Who::Session(session), too_late());
    }

    /// An agent saw a process dead.
    pub(super) fn died(&mut self, process: InstanceId) {
        self.remember(Who::Process(process), too_late());
    }

    /// Refuses whoever is over.
    pub(super) fn check(&self, identify: &Identify) -> Result<(), Refusal> {
        let names = [Who::Session(identify.session), Who::Process(identify.instance)];
        names.iter().find_map(|who| self.answers.get(who)).cloned().map_or(Ok(()), Err)
    }

    fn remember(&mut self, who: Who, answer: Refusal) {
        if self.answers.insert(who, answer).is_none() {
            self.oldest_first.push_back(who);
        }
        if self.oldest_first.len() > OVER_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.answers.remove(&oldest);
        }
    }
}

/// Only a client that has heard no IdentifyOk gets this. It would take NotFound for a word on what it wants to attach.
fn too_late() -> Refusal {
    Refusal::new(RefusalKind::Busy, "the session was ended while it was being opened; try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_too_many_the_latest_are_remembered() {
        let session = |n: usize| SessionId((n as u128).to_be_bytes());
        let mut over = Over::default();
        for n in 0..OVER_MAX + 10 {
            over.ended(session(n));
            over.refused(session(n), &too_late());
        }
        assert!(over.answers.keys().copied().eq((10..OVER_MAX + 10).map(|n| Who::Session(session(n)))));
    }
}
