//! Deliberate breaks of safety rules, each of which the simulation must catch. Without the feature `canary` there are none.

/// A rule to break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Canary {
    /// Answer a write when the leader alone has it.
    AnswerBeforeQuorum,
    /// Answer queries without asking a majority whether this replica still leads.
    ReadWhenDeposed,
    /// Read from the data files alone.
    SkipOverlay,
    /// Write a checkpoint, which frees journal space, for entries that the data files do not have yet.
    FreeBeforeSync,
    /// Let a new disk keep its predecessor's id, and so its vote. The simulation breaks this rule when it chooses the id.
    VoteWhenIncomplete,
}
