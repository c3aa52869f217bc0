//! Turns a clock into ticks. An idle store sleeps through several, and takes them late, before whatever wakes it. So its timeouts last as
//! long as those of a busy store, and it needs no agreement with the other replicas.

use std::time::Duration;

use csnap_proto::Time;

/// The time between two [`Input::Tick`](super::Input::Tick)s.
pub const TICK: Duration = Duration::from_millis(25);

/// See the module.
#[derive(Debug)]
pub struct Ticker {
    last: Time,
    slept_max: u32,
}

impl Ticker {
    /// The first tick is due after one [`TICK`].
    #[must_use]
    pub fn new(now: Time) -> Self {
        Self { last: now, slept_max: 1 }
    }

    /// The number of ticks that the store must take now. One that was suspended gets no more than it meant to sleep through, so it
    /// blames no peer for the silence.
    pub fn take_due(&mut self, now: Time) -> u32 {
        let passed = u32::try_from(now.since(self.last).as_micros() / TICK.as_micros()).unwrap_or(u32::MAX);
        self.last = if passed > self.slept_max { now } else { self.last.after(TICK * passed) };
        passed.min(self.slept_max)
    }

    /// Plans the next wake-up, with the answer of [`Store::ticks_to_sleep`](super::Store::ticks_to_sleep).
    pub fn sleep_for(&mut self, ticks: u32) {
        assert!(ticks > 0, "time passes");
        self.slept_max = ticks;
    }

    /// When the store must wake at the latest.
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.last.after(TICK * self.slept_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleep_loses_no_tick_and_a_suspension_adds_none() {
        let (ms, mut ticker) = (|ms: u64| Time(ms * 1000), Ticker::new(Time(0)));
        ticker.sleep_for(4);
        assert_eq!([10, 60, 70, 150].map(|now| ticker.take_due(ms(now))), [0, 2, 0, 4]);
        assert_eq!((ticker.take_due(ms(9000)), ticker.deadline()), (4, ms(9100)));
    }
}
