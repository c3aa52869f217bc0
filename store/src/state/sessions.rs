//! Applies each change of a client once and in order, and none of a client that is fenced.

use std::collections::{BTreeMap, BTreeSet};

use csnap_storage::replicated::protocol::{Answer, Outcome, Refusal, SessionId, WINDOW};
use csnap_storage::{Fate, Run};
use serde::{Deserialize, Serialize};

use crate::tracked::Tracked;

/// Beyond so many, the session that was idle for longest is forgotten, those without a registered run first. A forgotten session can
/// change nothing, and one with a run cannot read once it has reconnected, so that is as safe as a fence.
pub(crate) const SESSIONS_MAX: usize = 4096;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Session {
    /// The number of its last change, and the index of that entry.
    number: u64,
    index: u64,
    /// Those that the client may lack, unless they are [`Answer::Done`].
    outcomes: BTreeMap<u64, Outcome>,
    runs: BTreeSet<Run>,
    is_fenced: bool,
}

pub(super) enum Turn {
    Now,
    /// It was applied before, or never will be.
    Settled(Outcome),
    /// A change before it is missing.
    Early,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sessions(pub(super) Tracked<SessionId, Session>);

impl Sessions {
    pub(super) fn is_fenced(&self, id: SessionId) -> bool {
        self.0.get(&id).is_some_and(|session| session.is_fenced)
    }

    pub(super) fn contains(&self, id: SessionId) -> bool {
        self.0.contains_key(&id)
    }

    pub(super) fn take_turn(&mut self, id: SessionId, number: u64, answered: u64, index: u64) -> Turn {
        if !self.0.contains_key(&id) {
            if answered > 0 {
                return Turn::Settled(Err(Refusal::SessionLost));
            }
            self.make_room();
        }
        let session = self.0.or_default(id);
        while session.outcomes.first_key_value().is_some_and(|(oldest, _)| *oldest <= answered) {
            session.outcomes.pop_first();
        }
        if number <= session.number {
            Turn::Settled(session.outcomes.get(&number).cloned().unwrap_or(Ok(Answer::Done)))
        } else if session.is_fenced {
            Turn::Settled(Err(Refusal::Fenced))
        } else if number - 1 > session.number {
            Turn::Early
        } else {
            (session.number, session.index) = (number, index);
            Turn::Now
        }
    }

    pub(super) fn remember(&mut self, id: SessionId, number: u64, outcome: &Outcome) {
        if let Some(session) = self.0.get_mut(&id).filter(|_| *outcome != Ok(Answer::Done)) {
            session.outcomes.insert(number, outcome.clone());
            if session.outcomes.len() > 2 * WINDOW.0 {
                session.outcomes.pop_first();
            }
        }
    }

    pub(super) fn register(&mut self, id: SessionId, run: Run) {
        self.0.get_mut(&id).into_iter().for_each(|session| _ = session.runs.insert(run));
    }

    /// A run that is not registered has never touched a volume, or was fenced before.
    pub(super) fn fence(&mut self, run: Run, fate: Fate) {
        let of_run = self.0.iter().filter(|(_, session)| session.runs.contains(&run));
        for id in Vec::from_iter(of_run.map(|(id, _)| *id)) {
            let session = self.0.or_default(id);
            session.is_fenced |= fate != Fate::Finished;
            if fate != Fate::Lost {
                session.runs.remove(&run);
            }
        }
    }

    pub(super) fn fence_all(&mut self) {
        for id in Vec::from_iter(self.0.keys().copied()) {
            self.0.or_default(id).is_fenced = true;
        }
    }

    /// The number of sessions that it would harm to forget.
    pub(super) fn registered(&self) -> usize {
        self.0.values().filter(|session| !session.is_fenced && !session.runs.is_empty()).count()
    }

    fn make_room(&mut self) {
        if self.0.len() >= SESSIONS_MAX {
            let idlest = self.0.iter().min_by_key(|(_, session)| (!session.runs.is_empty(), session.index));
            idlest.map(|(id, _)| *id).and_then(|id| self.0.remove(&id));
        }
    }
}
