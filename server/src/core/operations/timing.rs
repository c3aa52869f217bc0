//! Measures how long snapshots take, for `csnap status` and the benchmarks. No decision depends on it.
//!
//! A request is timed from the step that takes it in to the step that releases its answer. The wait for the writer's drain is
//! also measured separately, because that time belongs to the client and its disk.

use std::collections::VecDeque;

use csnap_proto::Time;
use csnap_proto::message::operate::CreateTimes;

use crate::core::BatchId;

/// The figures cover this many recent requests.
const RECENT_MAX: usize = 100;

/// The times of one request.
#[derive(Clone, Copy, Debug)]
pub(super) struct CreateClock {
    began: Time,
    /// When the first writer was asked to drain.
    drain_requested: Option<Time>,
    recorded: Time,
}

impl CreateClock {
    pub(super) fn start(now: Time) -> Self {
        Self { began: now, drain_requested: None, recorded: now }
    }

    pub(super) fn request_drain(&mut self, now: Time) {
        self.drain_requested.get_or_insert(now);
    }

    /// The writer has left, so the whole time counts as the server's.
    pub(super) fn on_writer_left(&mut self) {
        self.drain_requested = None;
    }
}

/// The recent requests of this term.
#[derive(Debug, Default)]
pub(super) struct Timing {
    /// The recorded requests, oldest first, each with the batch that releases its answer.
    unsettled: VecDeque<(BatchId, CreateClock)>,
    /// The total time in microseconds, and the time without the drain.
    recent: VecDeque<(u64, u64)>,
    count: u64,
}

impl Timing {
    pub(super) fn record(&mut self, mut clock: CreateClock, now: Time, answered_with: BatchId) {
        clock.recorded = now;
        self.unsettled.push_back((answered_with, clock));
    }

    /// The effects of `batch`, and of every older one, are being carried out.
    pub(super) fn settle(&mut self, batch: BatchId, now: Time) {
        while let Some((_, clock)) = self.unsettled.pop_front_if(|(with, _)| *with <= batch) {
            let since = |from: Time, to: Time| to.0.saturating_sub(from.0);
            let total = since(clock.began, now);
            let waited =
                clock.drain_requested.map_or(0, |drain_requested| since(drain_requested, clock.recorded));
            if self.recent.len() == RECENT_MAX {
                self.recent.pop_front();
            }
            self.recent.push_back((total, total.saturating_sub(waited)));
            self.count += 1;
        }
    }

    pub(super) fn shown(&self) -> CreateTimes {
        let (total_p50_micros, total_max_micros) =
            median_and_max(self.recent.iter().map(|(total, _)| *total));
        let (own_p50_micros, own_max_micros) = median_and_max(self.recent.iter().map(|(_, own)| *own));
        let recent = self.recent.len() as u64;
        CreateTimes {
            count: self.count,
            recent,
            total_p50_micros,
            total_max_micros,
            own_p50_micros,
            own_max_micros,
        }
    }
}

fn median_and_max(values: impl Iterator<Item = u64>) -> (u64, u64) {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    let at = |index: usize| values.get(index).copied().unwrap_or(0);
    (at(values.len() / 2), values.last().copied().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_create_ends_when_its_answer_goes_and_the_wait_for_the_writer_is_known_apart() {
        let mut timing = Timing::default();
        let mut clock = CreateClock::start(Time(1_000));
        clock.request_drain(Time(1_100));
        clock.request_drain(Time(5_000));
        timing.record(clock, Time(6_000), BatchId(7));
        timing.settle(BatchId(6), Time(6_100));
        assert_eq!(timing.shown().count, 0, "recorded is not answered");
        timing.settle(BatchId(8), Time(6_500));
        let shown = timing.shown();
        assert_eq!((shown.count, shown.recent), (1, 1));
        assert_eq!((shown.total_p50_micros, shown.total_max_micros), (5_500, 5_500));
        assert_eq!((shown.own_p50_micros, shown.own_max_micros), (600, 600));
    }

    #[test]
    fn without_a_writer_all_of_it_is_the_servers_own() {
        let mut timing = Timing::default();
        let mut clock = CreateClock::start(Time(0));
        clock.request_drain(Time(10));
        clock.on_writer_left();
        timing.record(clock, Time(900), BatchId(1));
        timing.settle(BatchId(1), Time(1_000));
        assert_eq!(timing.shown().own_max_micros, 1_000);
    }

    #[test]
    fn figures_are_of_the_last_creates_and_their_memory_is_bounded() {
        let mut timing = Timing::default();
        for n in 0..1_000 {
            timing.record(CreateClock::start(Time(0)), Time(n), BatchId(n));
            timing.settle(BatchId(n), Time(n));
        }
        let shown = timing.shown();
        assert_eq!((shown.count, shown.recent), (1_000, RECENT_MAX as u64));
        assert_eq!((shown.total_p50_micros, shown.total_max_micros), (950, 999));
    }
}
