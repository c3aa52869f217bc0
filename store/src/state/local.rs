//! What a replica knows of itself and of the others. It is stored with each checkpoint, and is not replicated.
//!
//! A directory that was put back from a copy is valid in itself. Only a replica that saw it further on can tell, so each remembers
//! how far the others have come.

use std::collections::BTreeMap;
use std::ops::Range;

use csnap_storage::replicated::protocol::FileId;
use serde::{Deserialize, Serialize};

use crate::ReplicaId;
use crate::message::Condition;

/// So many earlier runs are kept, and so many leaders.
const RUNS_MAX: usize = 32;

/// Beyond so many remembered replicas, those that are no members are forgotten.
const REMEMBERED_MAX: usize = 32;

/// How far a replica has come in one run of its store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// Counts the runs.
    pub(crate) run: u64,
    /// Random: a restored replica uses the numbers of its lost runs again.
    nonce: u64,
    /// The segment and the offset at which the last durable record ends.
    pub(crate) journal: (u64, u64),
}

/// The last runs of a replica, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Runs(Vec<Mark>);

impl Runs {
    /// Ends the last run where the journal ends, and begins another.
    pub(crate) fn begin(&mut self, journal: (u64, u64), nonce: u64) {
        let known = self.furthest();
        self.advance(journal);
        let run = self.0.last().map_or(0, |last| last.run) + 1;
        self.0.push(Mark { run, nonce, journal: known.max(self.furthest()) });
        self.0.drain(..self.0.len().saturating_sub(RUNS_MAX));
    }

    pub(crate) fn advance(&mut self, journal: (u64, u64)) {
        self.0.last_mut().into_iter().for_each(|last| last.journal = journal.max(last.journal));
    }

    /// The end of the last record that was durable. A mark at a segment's start may stem from a torn record, and does not count.
    pub(crate) fn furthest(&self) -> (u64, u64) {
        self.0.iter().map(|mark| mark.journal).filter(|(_, offset)| *offset > 0).max().unwrap_or_default()
    }

    /// Whether a replica with these runs has passed the mark.
    pub(crate) fn include(&self, mark: Mark) -> bool {
        match self.0.iter().find(|own| own.run == mark.run) {
            Some(own) => own.nonce == mark.nonce && own.journal >= mark.journal,
            // The run is forgotten. Further starts alone do not lengthen a restored replica's journal.
            None => {
                self.0.first().is_some_and(|oldest| mark.run < oldest.run && mark.journal <= oldest.journal)
            }
        }
    }

    pub(crate) fn present(&self) -> Option<u64> {
        self.0.last().map(|last| last.run)
    }
}

/// The last terms in which an entry was agreed.
pub(crate) type Leaders = BTreeMap<u64, Leader>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leader {
    /// Random: restored replicas can use a term a second time.
    pub(crate) nonce: u64,
    /// The first entry of its term.
    pub(crate) first_index: u64,
}

/// How a group came from the remains of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recovery {
    /// The pool's first group.
    pub(super) origin: u64,
    /// The survivor's group, and the last groups before that one. Unused places are 0.
    ancestors: [u64; 8],
    /// In seconds since 1970.
    time: u64,
    pub(crate) group: u64,
}

impl Recovery {
    /// `before` is the recovery that began the group `parent`.
    pub(crate) fn new(parent: u64, before: Option<Self>, group: u64, time: u64) -> Self {
        let mut ancestors = before.map(|before| before.ancestors).unwrap_or_default();
        ancestors.rotate_right(1);
        ancestors[0] = parent;
        Self { origin: before.map_or(parent, |before| before.origin), ancestors, time, group }
    }

    /// How it is related to the group `other`, which began with the recovery `its`.
    pub(crate) fn kinship(self, other: u64, its: Option<Self>) -> Kinship {
        match its {
            None if self.origin == other => Kinship::Descendant,
            Some(its) if its.origin == self.origin && !its.ancestors.contains(&self.group) => {
                if self.ancestors.contains(&other) {
                    Kinship::Descendant
                } else {
                    Kinship::Rival { is_later: (self.time, self.group) > (its.time, its.group) }
                }
            }
            _ => Kinship::AncestorOrStranger,
        }
    }
}

/// What one group is to another.
pub(crate) enum Kinship {
    Descendant,
    /// It was recovered from another survivor of the same pool.
    Rival {
        is_later: bool,
    },
    AncestorOrStranger,
}

/// How far the replica's own scrubs have come. Times are in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScrubProgress {
    pub(crate) due_at: Option<u64>,
    pub(crate) ended_at: Option<u64>,
    /// The file and the offset at which the present scrub goes on.
    pub(crate) next: Option<(FileId, u64)>,
}

/// How far a resync has come: outside `left`, the main store is as of entry `index` of `group`, or newer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unfinished {
    pub(crate) group: u64,
    pub(crate) index: u64,
    /// Whole blocks, in any order.
    pub(crate) left: Vec<(FileId, Range<u64>)>,
    /// The newest entry that the copied data may include.
    pub(crate) newest: u64,
    /// For reports.
    pub(crate) is_full: bool,
    pub(crate) done_bytes: u64,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Local {
    pub(crate) condition: Condition,
    pub(crate) runs: Runs,
    /// The furthest that each other replica was seen.
    pub(crate) remembered: BTreeMap<ReplicaId, Mark>,
    pub(crate) leaders: Leaders,
    /// A replica without a copy may have it from another group than the one that it then joins.
    pub(crate) recovery: Option<Recovery>,
    /// Format 2 lacks these two, so a checkpoint stores them after the rest.
    #[serde(skip)]
    pub(crate) scrub: ScrubProgress,
    #[serde(skip)]
    pub(crate) unfinished: Option<Unfinished>,
}

impl Local {
    /// The recovery that began this group, if any.
    pub(crate) fn recovery_of(&self, group: u64) -> Option<Recovery> {
        self.recovery.filter(|recovery| recovery.group == group)
    }

    /// Whether a term up to this replica's last agreed one had another leader there.
    pub(crate) fn has_other_leader(&self, theirs: &Leaders, agreed_term: u64) -> bool {
        let differs = |(term, own)| theirs.get(term).is_some_and(|their| their != own);
        self.leaders.range(..=agreed_term).any(differs)
    }

    pub(crate) fn learn_leaders(&mut self, theirs: &Leaders) {
        self.leaders.extend(theirs);
        while self.leaders.len() > RUNS_MAX {
            self.leaders.pop_first();
        }
    }

    /// Notes how far another replica has come, unless it has lost what is remembered. Returns whether it has begun a run.
    pub(crate) fn remember(
        &mut self,
        id: ReplicaId,
        runs: &Runs,
        is_member: impl Fn(ReplicaId) -> bool,
    ) -> bool {
        let known = self.remembered.get(&id).copied();
        let Some(mark) = runs.0.last().filter(|_| known.is_none_or(|known| runs.include(known))) else {
            return false;
        };
        if known.is_none() && self.remembered.len() >= REMEMBERED_MAX {
            self.remembered.retain(|id, _| is_member(*id));
        }
        self.remembered.insert(id, *mark);
        known.is_none_or(|known| known.run != mark.run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_number_of_starts_makes_up_for_lost_records() {
        let (mut runs, mut witness) = (Runs::default(), Local::default());
        runs.begin((0, 4096), 1);
        let mut copy = runs.clone();
        runs.begin((0, 8192), 2);
        witness.remember(7, &runs, |_| true);
        for nonce in 3..100 {
            copy.begin((0, 4096), nonce);
            runs.begin((0, 8192), nonce);
            assert!(!copy.include(witness.remembered[&7]) && runs.include(witness.remembered[&7]));
        }
    }

    #[test]
    fn a_copy_never_passes_for_what_came_after_it() {
        let (mut runs, mut witness) = (Runs::default(), Local::default());
        runs.begin((0, 0), 1);
        runs.advance((0, 4096));
        let mut copy = runs.clone();
        runs.begin((0, 4096), 2);
        assert!(witness.remember(7, &runs, |_| true));
        let seen = witness.remembered[&7];
        for nonce in 3..10 {
            assert!(!copy.include(seen) && runs.include(seen));
            assert!(!witness.remember(7, &copy, |_| true) && witness.remembered[&7] == seen);
            copy.begin((5, 0), nonce);
            runs.begin((5, 0), nonce);
        }
    }
}
