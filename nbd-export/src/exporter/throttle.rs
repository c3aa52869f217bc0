//! Enforces a volume's limit over all its connections, with the generic cell rate algorithm.
//!
//! A request starts unless the earlier ones are more than [`BURST`] ahead of the rate, and is charged afterwards. So a request of any
//! size gets its turn.

use std::time::Duration;

use csnap_proto::message::policy::Limit;
use tokio::time::Instant;

/// An idle volume may do this much of a second's work at once.
const BURST: Duration = Duration::from_millis(100);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The limit, and until when the requests so far have used it up: by their number, and by their bytes.
    used: Option<(Limit, [Instant; 2])>,
}

impl Throttle {
    /// `Err` says how long to wait. A new limit forgives what was used under the old one.
    pub(super) fn admit(&mut self, now: Instant, limit: Limit, bytes: u64) -> Result<(), Duration> {
        self.used.take_if(|(old, _)| *old != limit);
        let (_, used_until) = self.used.get_or_insert((limit, [now; 2]));
        let wait = used_until[0].max(used_until[1]).saturating_duration_since(now + BURST);
        if !wait.is_zero() {
            return Err(wait);
        }
        for (until, (amount, rate)) in
            used_until.iter_mut().zip([(1, limit.iops), (bytes, limit.bytes_per_second)])
        {
            let nanos = amount.saturating_mul(1_000_000_000).checked_div(rate).unwrap_or(0);
            *until = now.max(*until) + Duration::from_nanos(nanos);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many requests of this size start in ten seconds.
    fn started(throttle: &mut Throttle, start: Instant, limit: Limit, bytes: u64) -> u32 {
        let (mut now, mut count) = (start, 0);
        while now < start + Duration::from_secs(10) {
            match throttle.admit(now, limit, bytes) {
                Ok(()) => count += 1,
                Err(wait) => now += wait,
            }
        }
        count
    }

    #[test]
    fn the_tighter_limit_holds_and_idle_time_buys_only_a_burst() {
        let (mut throttle, start) = (Throttle::default(), Instant::now());
        let limit = Limit { iops: 100, bytes_per_second: 1_000_000 };
        for (hour, bytes, expected) in [(0, 4096, 1010), (1, 100_000, 101), (2, 4_000_000, 3)] {
            assert_eq!(
                started(&mut throttle, start + Duration::from_secs(3600 * hour), limit, bytes),
                expected,
                "{bytes} bytes"
            );
        }
    }

    #[test]
    fn a_new_limit_applies_at_once() {
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        let tight = Limit { iops: 0, bytes_per_second: 1 };
        assert!(throttle.admit(now, tight, 1 << 26).is_ok() && throttle.admit(now, tight, 1).is_err());
        assert!(throttle.admit(now, Limit { bytes_per_second: 2, ..tight }, 1).is_ok());
    }
}
