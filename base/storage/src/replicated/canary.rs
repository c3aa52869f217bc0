//! Deliberate breaks of the safety rules of the store and its driver, each of which the simulation must catch. Without the feature
//! `canary` there are none. They reach into the disk's procedures too, so they are set for a thread and not in a core's settings.

/// A rule to break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// Answer a write when the leader alone has it.
    AnswerBeforeQuorum,
    /// Answer queries without asking a majority whether this replica still leads.
    ReadWhenDeposed,
    /// Read from the data files alone.
    SkipOverlay,
    /// Write a checkpoint, which frees journal space, for entries that the data files do not have yet.
    FreeBeforeSync,
    /// Store the applied index as the commit index.
    StaleCommit,
    /// Take a zeroed sector of checksums for that of a hole.
    TrustZeroedChecksums,
    /// Let the file system alone say where a file has data.
    TrustHoles,
    /// Take a journal that ends too early for one that was torn.
    TrustShortJournal,
    /// Ignore what other replicas remember of this one.
    TrustRestored,
    /// Go on with a resync whose state no replica can serve.
    WaitForSource,
    /// Leave a directory as a pool although its journal may have answered writes that the pool lacks.
    ShowUndecided,
    /// In a replay, give a partly written block the checksum of whatever it holds.
    TrustReplayedBlock,
    /// Accept an older copy of a file of the main store.
    TrustOlderFile,
    /// Take the answer to a fetch of an earlier run for that of a present one.
    TrustLateAnswer,
    /// In a replay, take a checksum from data that is not durable.
    ReplayOverUnsynced,
    /// Let a resync copy a damaged block that another replica could repair.
    SpreadDamage,
    /// Answer a local read without waiting for its entry.
    ReadBeforeIndex,
    /// Change part of a block while a restart would still take its checksum from an outdated list.
    KeepOutdatedList,
    /// Resume a resync without the changes since its interruption.
    ResumeWithoutChanges,
    /// Resume a resync without the ranges that older entries have overwritten since.
    ResumeOverOlderData,
    /// Go on from a delta of the checkpoint that may not be durable.
    TrustUnsyncedDelta,
    /// Let the leader answer a query before it has every entry that was agreed when the query came.
    ReadBehindFollowers,
    /// Read the replica's files before they have the changes of other processes.
    ReadBelowFloor,
    /// Read the replica's files before they have this process's own changes.
    ReadBeforeOwnChange,
    /// Go on with a permit that the store has revoked.
    IgnoreRevocation,
    /// Read files that another run of the store has changed, or an older copy of them.
    IgnoreStamp,
    /// Read the replica's files without their checksums.
    SkipChecksums,
    /// Go on without the other replica although lockd's key does not name this one.
    SwapWhenStale,
    /// The same although lockd has no key.
    SwapWithoutKey,
    /// Name both replicas in lockd's key before the one that was away votes again.
    ClaimBothEarly,
}

thread_local! {
    /// The rule that the stores of this thread break.
    pub static FLAW: std::cell::Cell<Option<Flaw>> = const { std::cell::Cell::new(None) };
}

impl Flaw {
    /// Whether this thread breaks the rule.
    #[must_use]
    pub fn is_on(self) -> bool {
        cfg!(feature = "canary") && FLAW.get() == Some(self)
    }
}
