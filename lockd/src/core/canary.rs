//! Deliberate breaks of the table's rules, each of which the proof of the table must catch. They exist only under the
//! cargo feature `canary`, which no release build has; without it every question is `false`.

/// A rule to break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::VariantArray)]
pub enum Canary {
    /// Grant a new lock although conversions wait.
    PassTheConvertQueue,
    /// Grant nothing after a cancel.
    NoWakeupAfterCancel,
    /// Leave the value block valid when a writer's session ends.
    KeepValidityAtDeath,
    /// Forget the highest term with the last lock on a resource.
    ReuseTermAfterDelete,
    /// Adopt without looking at the secret.
    AdoptWithoutSecret,
    /// Adopt under the old term.
    AdoptWithoutNewTerm,
    /// Let go of persistent locks with the session.
    DropOrphans,
    /// Never look for circles of waits over several resources.
    IgnoreCircles,
    /// Take a resent operation for a new one.
    ApplyTwice,
    /// Begin a key that is made anew at version 1.
    ReuseVersionAfterDelete,
    /// Keep ephemeral keys when their session ends.
    KeepEphemerals,
}

/// The one rule that this table breaks: none, outside tests.
pub type Broken = csnap_proto::canary::Broken<Canary>;
