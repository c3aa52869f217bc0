//! How long the disk takes for a write to the journal. Every answered write of a guest waits for one.

use std::time::Duration;

use tokio::time::Instant;

use crate::message::DiskLatency;

/// The recent figure covers one to two such periods.
const PERIOD: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Default)]
struct Sum {
    writes: u64,
    micros: u64,
    slow_writes: u64,
}

pub(super) struct Latency {
    total: Sum,
    /// The total at the start of the previous period, and of the present one.
    marks: [Sum; 2],
    period_began: Instant,
    /// The journal has one write in flight at most.
    write_began: Option<Instant>,
}

fn micros_between(earlier: Instant, later: Instant) -> u64 {
    u64::try_from((later - earlier).as_micros()).unwrap_or(u64::MAX)
}

impl Latency {
    pub(super) fn new(now: Instant) -> Self {
        Self { total: Sum::default(), marks: Default::default(), period_began: now, write_began: None }
    }

    pub(super) fn begin(&mut self, now: Instant) {
        self.write_began = Some(now);
    }

    pub(super) fn end(&mut self, now: Instant) {
        if let Some(began) = self.write_began.take() {
            self.age(now);
            self.total.writes += 1;
            let micros = micros_between(began, now);
            self.total.micros += micros;
            self.total.slow_writes += u64::from(micros >= DiskLatency::SLOW_MICROS);
        }
    }

    /// For a write that has failed.
    pub(super) fn abandon(&mut self) {
        self.write_began = None;
    }

    fn age(&mut self, now: Instant) {
        let passed = now - self.period_began;
        if passed >= PERIOD {
            self.marks = [if passed >= 2 * PERIOD { self.total } else { self.marks[1] }, self.total];
            self.period_began = now;
        }
    }

    pub(super) fn read(&mut self, now: Instant) -> DiskLatency {
        self.age(now);
        let (Sum { writes, micros, slow_writes }, since) = (self.total, self.marks[0]);
        DiskLatency {
            writes,
            micros,
            recent_writes: writes - since.writes,
            recent_micros: micros - since.micros,
            recent_slow_writes: slow_writes - since.slow_writes,
            waiting_micros: self.write_began.map_or(0, |began| micros_between(began, now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recent_figure_forgets_old_writes_and_shows_one_that_hangs() {
        let start = Instant::now();
        let (at, mut latency) = (|millis| start + Duration::from_millis(millis), Latency::new(start));
        for (began, ended) in [(0, 900), (16_000, 16_002), (32_000, 32_004)] {
            latency.begin(at(began));
            latency.end(at(ended));
        }
        let found = latency.read(at(33_000));
        assert_eq!((found.writes, found.micros, found.mean_micros()), (3, 906_000, Some(3000)));
        assert_eq!(latency.read(at(70_000)).mean_micros(), None);
        latency.begin(at(70_000));
        assert_eq!(latency.read(at(73_000)).mean_micros(), Some(3_000_000));
    }
}
