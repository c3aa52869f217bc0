//! The safety rules of the client that a test can break.

/// A safety rule to break.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Canary {
    /// Give a snapshot read's data to the caller after message 2.
    CompleteReadAtMessage2,
    /// Confirm a broken mark: take a Retry for an Ok.
    ConfirmBrokenMark,
    /// Send message 3 on whatever connection there is. Only a server that confirms elsewhere makes it harmful.
    FinishElsewhere,
    /// Go on reading where something of a snapshot lay before the server took the place back.
    KeepFreedPlaces,
    /// Tell a new server of no read that is under way.
    UploadNothing,
    /// Answer an Advice at once.
    AdviceWithoutDrain,
    /// Answer an Advice whose id is known at once.
    AdviceNotAnew,
    /// Stop and wait on an Advice, but skip the syncs.
    DrainWithoutSync,
    /// Go on with the unique bits of the old epoch.
    KeepUniqueOverAdvice,
    /// Let a flush share a sync that was under way when it came.
    FlushSharesEarlierSync,
    /// Raise a chunk of a thin volume without the rest of it.
    RaiseWithoutRest,
    /// Say that chunks were raised before that is durable.
    SayBeforeSync,
    /// Say so while a read may be at a chunk's old place.
    SayDuringReads,
    /// Go on with what was known of a volume that was rolled back.
    KeepPlacesOverRollback,
    /// Go on with what was known of a page before another writer had it.
    KeepPlacesOverRecall,
    /// Go on with the unique bits of a volume that got larger.
    KeepUniqueOverGrowth,
    /// Go on writing after the process was stopped for longer than its lease.
    IgnoreStall,
    /// Survey chunks whose copy-up the server has not recorded yet.
    SurveyOverUncommitted,
    /// Trust a survey without asking the server again.
    SurveyOnce,
    /// Answer a copy-up that has no note before the server has recorded it.
    AnswerWithoutNote,
    /// Drop a note before the server has recorded its chunks.
    DropNotesEarly,
    /// Zero chunks that only a note knows to be in the layer.
    ZeroOverNotes,
    /// Leave notes in a pool that does not list their feature.
    NoteInAnyPool,
}

/// The one rule that is broken: none, outside tests.
pub type Canaries = csnap_proto::canary::Broken<Canary>;
