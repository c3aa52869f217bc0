//! Deliberate breaks of safety rules, each of which the simulation must catch. Without the feature `canary` there are none.

use super::Store;

/// A rule to break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Canary {
    /// Answer a write when the leader alone has it.
    AnswerBeforeQuorum,
    /// Answer queries without asking a majority whether this replica still leads.
    ReadWhenDeposed,
    /// Read from the main store alone.
    SkipOverlay,
    /// Write a checkpoint, which frees journal space, for entries that the main store does not have yet.
    FreeBeforeSync,
    /// Let a new disk keep its predecessor's id, and so its vote. Whoever opens the disk breaks this, by what it draws.
    VoteWhenIncomplete,
}

impl Store {
    #[cfg(feature = "canary")]
    pub(super) fn breaks(&self, rule: Canary) -> bool {
        self.settings.canary == Some(rule)
    }

    #[cfg(not(feature = "canary"))]
    #[allow(clippy::unused_self, reason = "the same call with and without the feature")]
    pub(super) fn breaks(&self, _rule: Canary) -> bool {
        false
    }
}
