//! Deliberate breaks of the rules of the core, and of the procedures that carry its outputs out, each of which the
//! simulated world or the crash exploration of operations must catch. They exist only under the cargo feature `canary`,
//! which no release build has; without it every question is `false`.

/// A rule to break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "canary", derive(serde::Deserialize))]
pub enum Canary {
    /// Take a writer that comes back during a create for drained.
    NotDrainedAnew,
    /// Make a snapshot without asking the writer to drain.
    SkipDrain,
    /// Grant shared chunks at once, and copy them out afterwards.
    GrantBeforeCopy,
    /// Believe a copy-out although the snapshot is deleted that kept its chunks from being overwritten.
    BelieveOldCopy,
    /// Confirm a snapshot read whose mark a grant broke.
    ConfirmBrokenMark,
    /// Confirm a snapshot read that was begun on another connection.
    ConfirmElsewhere,
    /// Grant chunks that a reader has locked.
    GrantLocked,
    /// Grant chunks before readers have uploaded what they locked with the server before.
    SkipUpload,
    /// Give a claim that another writer has.
    ClaimWithoutRecall,
    /// Give claims before every writer has said what it got from the server before.
    SkipReclaim,
    /// Make a snapshot with only one of several writers asked to drain.
    DrainOneOfSeveral,
    /// Make a snapshot that was put off without asking those again who went on meanwhile.
    ResumedCountsAsDrained,
    /// Give a volume another size although it was rolled back since what is cut off was zeroed.
    ResizeOverRollback,
    /// Make a clone flat, and let its writer go on reading the parent.
    FlattenUntold,
    /// Carry a resent request out again.
    ApplyTwice,
    /// Take freed space for reusable although clients may still read it.
    ReuseHeldSpace,
    /// Give freed space back before the record that freed it is durable.
    FreeBeforeRecord,
    /// Remove the head of a deleted volume before the record of the delete is durable.
    RemoveBeforeRecord,
    /// Give dead places of a layer back before the record by which they died is durable.
    BuryBeforeRecord,
    /// Record places of a layer as given back whose holes are not durable.
    LeavePunchUnsynced,
    /// Sum a layer before the record that closed it is durable.
    SumBeforeRecord,
    /// Record a volume whose head has no durable size.
    LeaveHeadUnsynced,
    /// Record a volume whose head has no durable name.
    LeaveHeadUnnamed,
    /// Record a head as removed whose name may come back.
    LeaveRemovalUnsynced,
    /// Record space in an arena that has no durable name.
    LeaveArenaUnnamed,
    /// Record a copy-out whose data is not durable.
    LeaveCopyUnsynced,
    /// Unlink an arena that the journal still knows.
    UnlinkArenaUnrecorded,
    /// Make a snapshot of a head that nobody synced.
    SkipHeadSync,
    /// Take a schedule's snapshots without recording that it has run.
    ForgetRun,
    /// Prune a snapshot as soon as enough newer ones exist, however little time has passed.
    PruneByCountAlone,
    /// Prune a snapshot that is open or held.
    PruneOpenOrHeld,
    /// End the sessions of a process before the storage has confirmed its fence.
    FreeBeforeFence,
    /// Let a lease expire while this server cannot answer.
    ExpireDuringStall,
    /// Bring back a volume whose snapshots are being purged.
    UndeleteWhilePurging,
    /// Move a volume to the trash of a pool that is so low that the trash is emptied at once.
    TrashInLowPool,
    /// Call a snapshot consistent although a guest may have been thawed before it.
    TrustOldFreeze,
    /// A `+shared` volume that no node holds at the moment is taken to have no guest.
    FreezeBetweenNodes,
    /// A label is changed although its condition does not hold, so one node can end another's reservation.
    IgnoreLabelCondition,
    /// A former owner returns although its generation is over.
    AdmitStaleGuest,
    /// A guest becomes an owner beside one that excludes it.
    AdmitSecondGuest,
    /// Another node writes a volume whose owner has no exporter at the moment.
    AttachBehindOwner,
    /// A volume is deleted or rolled back while its owner has no exporter.
    ChangeBehindOwner,
    /// An exporter attaches a volume for a guest that was evicted.
    AttachForFormerOwner,
    /// A new guest takes a volume without raising its generation.
    KeepGenerationForNewGuest,
    /// A tool writes a volume without an owner, and the generation stays.
    KeepGenerationForTool,
    /// A rollback leaves the generation as it is.
    KeepGenerationOverRollback,
    /// One movable owner is evicted, another stays, and so does the generation.
    KeepGenerationOverEviction,
    /// A schedule fences the node of a lost writer.
    FenceForSchedule,
    /// A movable owner on another node begins to write, and the generation stays.
    KeepGenerationForCoOwner,
    /// A new movable guest joins one that has no connection.
    JoinAbsentGuest,
    /// A tool of a fenced exporter returns to a volume that has changed.
    AdmitFencedTool,
    /// Layers are merged while an earlier server can still punch or copy.
    MergeBesideOlderServer,
    /// A merged layer is punched or removed while clients may still read it.
    RemoveBeforeRecall,
    /// The map names the copies of a merge before they are durable.
    SwitchBeforeSync,
    /// A tool of a fenced exporter returns to a volume that an owner on another node has written.
    AdmitToolAfterOwnersWrite,
    /// A tool that has not written fences a lost node.
    FenceForReadingTool,
    /// A tool takes a movable volume from the node of its guest.
    HandOverToTool,
    /// The source of a migration stays an owner after the destination has written.
    KeepMigrationSource,
    /// The first write of a migration's source evicts a destination that was started before it.
    EvictWaitingGuest,
    /// A delete or a receive takes a volume from the guest of a lost node.
    EvictForDelete,
    /// A rollback changes a guest's disk without consent.
    RollBackWithoutConsent,
    /// A snapshot fences the node of a guest without consent.
    FenceForSnapshot,
    /// A receive reserves a volume that was written since its base, so an undo discards those writes.
    StageOverWrites,
    /// An interrupted receive frees its volume with part of the stream in it.
    FreeWithoutUndo,
    /// End the session of a fenced writer without adopting its notes.
    IgnoreNotes,
    /// A promoted copy keeps what had arrived of an unfinished run.
    PromoteHalfRun,
    /// A demoted volume or a copy admits a guest.
    WriteWhileDemoted,
    /// A volume becomes a copy although no snapshot has its last writes.
    FollowOverWrites,
    /// A transfer continues in the data that another has left.
    StageOverLeftovers,
    /// A new server trusts the figures of held space that it takes over.
    SkipSweep,
}

/// The one rule that is broken: none, outside tests.
pub type Broken = csnap_proto::canary::Broken<Canary>;
