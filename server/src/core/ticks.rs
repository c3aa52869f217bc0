//! When the core does its periodic work.

use std::time::Duration;

use csnap_proto::Time;

/// The interval of periodic work.
pub(super) const TICK: Duration = Duration::from_millis(50);

const SWEEP_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Ticks {
    next: Time,
    next_sweep: Time,
    /// A tick has passed since the last slice of background work, so one is due even under load.
    is_slice_due: bool,
}

impl Ticks {
    pub(super) fn new(now: Time) -> Self {
        Self { next: now.after(TICK), ..Self::default() }
    }

    pub(super) fn next(&self) -> Time {
        self.next
    }

    /// Returns whether a sweep is due as well.
    pub(super) fn tick(&mut self, now: Time) -> bool {
        (self.is_slice_due, self.next) = (true, now.after(TICK));
        let is_sweep_due = now >= self.next_sweep;
        if is_sweep_due {
            self.next_sweep = now.after(SWEEP_EVERY);
        }
        is_sweep_due
    }

    pub(super) fn is_slice_due(&self) -> bool {
        self.is_slice_due
    }

    /// A slice that waits for pages is not finished, and stays due.
    pub(super) fn on_slice(&mut self, is_finished: bool) {
        self.is_slice_due = !is_finished;
    }
}
