//! Lengthens a timeout while its remedy does not help.
//!
//! A timeout ends in a remedy, such as a kill or an election. The remedy cures a dead process, but a slow one only gets more work from it.
//! So the owner of a timeout counts a *strike* for each remedy. The first few strikes change nothing, which keeps the failover of a healthy
//! cluster quick. Each further strike doubles the timeout, until there has been no sign of slowness for [`CALM_AFTER`].

use std::time::Duration;

use crate::Time;

/// The strikes are forgotten after this long without a sign of slowness.
pub const CALM_AFTER: Duration = Duration::from_secs(30);

/// The first `FREE` strikes leave the timeout as it is, and the timeout grows to at most `FACTOR_MAX` times its length.
#[derive(Clone, Copy, Debug, Default)]
pub struct Escalation<const FREE: u32, const FACTOR_MAX: u32> {
    strikes: u32,
    calm_at: Time,
}

impl<const FREE: u32, const FACTOR_MAX: u32> Escalation<FREE, FACTOR_MAX> {
    /// Counts a remedy.
    pub fn strike(&mut self, now: Time) {
        *self = Self { strikes: self.strikes(now).saturating_add(1), calm_at: now.after(CALM_AFTER) };
    }

    /// The peer is still slow, although the longer timeout has spared it. The timeout keeps its length.
    pub fn hold(&mut self, now: Time) {
        *self = Self { strikes: self.strikes(now), calm_at: now.after(CALM_AFTER) };
    }

    /// The number by which the timeout is multiplied.
    #[must_use]
    pub fn factor(&self, now: Time) -> u32 {
        2u32.saturating_pow(self.strikes(now).saturating_sub(FREE)).min(FACTOR_MAX)
    }

    /// The strikes since the last calm.
    #[must_use]
    pub fn strikes(&self, now: Time) -> u32 {
        if now < self.calm_at { self.strikes } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_doubles_after_the_free_strikes_and_returns_when_all_is_calm() {
        let (mut escalation, at) = (Escalation::<2, 8>::default(), |seconds: u64| Time(seconds * 1_000_000));
        let factors = [1, 2, 3, 4, 5, 6].map(|second| {
            escalation.strike(at(second));
            escalation.factor(at(second))
        });
        assert_eq!(factors, [1, 1, 2, 4, 8, 8]);
        escalation.hold(at(35));
        assert_eq!([64, 65].map(|second| escalation.factor(at(second))), [8, 1]);
        escalation.hold(at(66));
        escalation.strike(at(67));
        assert_eq!(escalation.strikes(at(67)), 1);
    }
}
