//! Deliberate breaks of safety rules, by name, so that the tests can show that they would notice. Without the feature
//! `canary` the set is empty by construction and every question is a constant `false`.

#[cfg(feature = "canary")]
use std::collections::BTreeSet;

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
}

impl Canary {
    /// Every one, with the name that a command line knows it by.
    #[cfg(feature = "canary")]
    pub const ALL: [(&'static str, Self); 19] = [
        ("complete-read-at-message-2", Self::CompleteReadAtMessage2),
        ("confirm-broken-mark", Self::ConfirmBrokenMark),
        ("finish-elsewhere", Self::FinishElsewhere),
        ("keep-freed-places", Self::KeepFreedPlaces),
        ("keep-unique-over-growth", Self::KeepUniqueOverGrowth),
        ("ignore-stall", Self::IgnoreStall),
        ("survey-over-uncommitted", Self::SurveyOverUncommitted),
        ("survey-once", Self::SurveyOnce),
        ("upload-nothing", Self::UploadNothing),
        ("advice-without-drain", Self::AdviceWithoutDrain),
        ("advice-not-anew", Self::AdviceNotAnew),
        ("drain-without-sync", Self::DrainWithoutSync),
        ("keep-unique-over-advice", Self::KeepUniqueOverAdvice),
        ("flush-shares-earlier-sync", Self::FlushSharesEarlierSync),
        ("raise-without-rest", Self::RaiseWithoutRest),
        ("say-before-sync", Self::SayBeforeSync),
        ("say-during-reads", Self::SayDuringReads),
        ("keep-places-over-rollback", Self::KeepPlacesOverRollback),
        ("keep-places-over-recall", Self::KeepPlacesOverRecall),
    ];
}

/// The breaks that are on.
#[derive(Clone, Default, Debug)]
pub struct Canaries {
    #[cfg(feature = "canary")]
    on: BTreeSet<Canary>,
}

impl Canaries {
    /// A set of breaks.
    #[cfg(feature = "canary")]
    #[must_use]
    pub fn of(canaries: &[Canary]) -> Self {
        Self { on: canaries.iter().copied().collect() }
    }

    #[cfg(feature = "canary")]
    pub(crate) fn has(&self, canary: Canary) -> bool {
        self.on.contains(&canary)
    }

    #[cfg(not(feature = "canary"))]
    #[expect(clippy::unused_self, reason = "same call with and without the feature")]
    pub(crate) const fn has(&self, _: Canary) -> bool {
        false
    }
}
