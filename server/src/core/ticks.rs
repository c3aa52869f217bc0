//! When the core does its periodic work, and which operators' sessions it has given up on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::{SessionId, Time};

/// How often the core looks around when nothing happens.
pub(super) const TICK: Duration = Duration::from_millis(50);

const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// An absent operator's session is kept this long for a resend.
const OPERATOR_KEPT_FOR: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct Ticks {
    next: Time,
    next_sweep: Time,
    /// A tick has passed since the last slice of background work, so one is due even under load.
    is_slice_due: bool,
    /// Since when each operator has been absent.
    absent_operators: BTreeMap<SessionId, Time>,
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

    pub(super) fn is_absent_for(&self, operator: SessionId, time: Duration, now: Time) -> bool {
        self.absent_operators.get(&operator).is_some_and(|since| since.after(time) <= now)
    }

    /// Takes the operators that are `absent` now, and returns those that have been so for too long.
    pub(super) fn overdue_operators(&mut self, absent: BTreeSet<SessionId>, now: Time) -> Vec<SessionId> {
        self.absent_operators.retain(|id, _| absent.contains(id));
        for id in absent {
            self.absent_operators.entry(id).or_insert(now);
        }
        self.absent_operators
            .extract_if(.., |_, since| since.after(OPERATOR_KEPT_FOR) <= now)
            .map(|(id, _)| id)
            .collect()
    }
}
