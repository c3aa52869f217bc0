//! The safety rules of terms that a test can break. The crash exploration must catch each.

/// A rule to break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::VariantArray)]
pub enum Canary {
    /// Answer before the journal is synced.
    AcknowledgeBeforeSync,
    /// Answer without a look at the gate.
    ActWithoutGate,
    /// Look at the gate, then make the record durable.
    GateBeforeSync,
    /// Look for a term's Seal, then close its gate.
    SealBeforeGate,
    /// Replace a `successor` that is there.
    TwoSuccessors,
    /// Begin the walk at the term below one's own, sealed or not.
    StartAnywhere,
    /// Walk on past a later term.
    PassHigherTerm,
    /// Cut off damage wherever it lies.
    CorruptAsTorn,
    /// Take the last frame of the base for durable because it can be read.
    TrustTheCache,
    /// Open the directory only to sync it, and hear of nobody else's failed sync.
    OpenDirectoryLate,
    /// Set no rooms aside.
    LeaveNoRoom,
    /// Write records beyond what their segment says of its reach.
    PassTheReach,
    /// Give back the space of a file that may have another name, piece by piece.
    ShrinkWhatIsLinked,
    /// Go on with pages of a checkpoint that is not the newest.
    KeepOldPages,
    /// Take a successor that exists, but is not found, for one's own.
    TrustTheLookup,
    /// Take a failed read for the end of the base's journal.
    FailedReadAsEnd,
}

/// The one rule that is broken: none, outside tests.
pub type Canaries = csnap_proto::canary::Broken<Canary>;
