//! Lets a test break one safety rule, to show that the tests would notice. Each core lists its rules in an enum of its own.
//!
//! Only a build with the cargo feature `canary` can break a rule, and no release has that feature.

/// The one of the rules `C` that is broken, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Broken<C>(Option<C>);

impl<C> Default for Broken<C> {
    fn default() -> Self {
        Self(None)
    }
}

impl<C: Copy + PartialEq> Broken<C> {
    /// No rule is broken.
    pub const NONE: Self = Self(None);

    /// Breaks this rule.
    #[must_use]
    pub fn rule(rule: C) -> Self {
        Self(Some(rule))
    }

    /// Whether to break `rule`.
    #[must_use]
    pub fn breaks(self, rule: C) -> bool {
        cfg!(feature = "canary") && self.0 == Some(rule)
    }
}
