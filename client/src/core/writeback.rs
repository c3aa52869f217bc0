//! Starting writeback early, so that a drain has little left to sync.
//!
//! Left alone, the kernel keeps gigabytes of written data in memory, and the sync before a snapshot would take as long as
//! the medium needs for them. So writeback is started when as much was written as the medium takes in [`SYNC_TARGET`],
//! which the last writeback tells; a fast medium is left alone for longer. A flush does the same work.
//!
//! Sooner is not better: it takes processor time from the guest, and what it writes over and over goes to the medium each time.

use std::time::Duration;

use csnap_proto::Time;

use super::WRITEBACK_BYTES;

/// What a sync may find dirty, in time of the medium: well within the 5 s that a writer is waited for when it gives a volume up.
const SYNC_TARGET: Duration = Duration::from_secs(3);

/// However fast the medium is: so many times the least.
const MOST_TIMES: u64 = 16;

/// See the module.
#[derive(Debug)]
pub(super) struct Writeback {
    /// Never started for less, bytes; 0 for never at all.
    least: u64,
    /// Started for that much, bytes.
    bound: u64,
    /// What the medium takes, bytes a second; not 0.
    medium_rate: u64,
    /// Bytes written since a sync of any kind was last started.
    dirty: u64,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    began: Time,
    /// Dirty then; `None` since a sync has begun, which may take over the rest: then its length says nothing of the medium.
    bytes: Option<u64>,
}

impl Writeback {
    pub(super) fn new(least_bytes: u64) -> Self {
        Self { least: least_bytes, bound: least_bytes, medium_rate: WRITEBACK_BYTES, dirty: 0, running: None }
    }

    pub(super) fn on_written(&mut self, bytes: u64) {
        self.dirty = self.dirty.saturating_add(bytes);
    }

    /// What the medium takes, bytes a second, by the last writeback; before any, what a slow one does. Not 0.
    pub(super) fn medium_rate(&self) -> u64 {
        self.medium_rate
    }

    /// A sync begins, whoever wants it: what was written is on its way.
    pub(super) fn on_sync_begun(&mut self) {
        self.dirty = 0;
        if let Some(running) = &mut self.running {
            running.bytes = None;
        }
    }

    /// Whether to begin; it has begun then.
    pub(super) fn begin_if_due(&mut self, now: Time) -> bool {
        let due = self.least > 0 && self.dirty >= self.bound && self.running.is_none();
        if due {
            self.running = Some(Running { began: now, bytes: Some(std::mem::take(&mut self.dirty)) });
        }
        due
    }

    /// It has ended.
    pub(super) fn on_done(&mut self, now: Time) {
        let Some(Running { began, bytes: Some(bytes) }) = self.running.take() else { return };
        let took = now.since(began).as_micros().max(1);
        self.medium_rate = u64::try_from(u128::from(bytes) * 1_000_000 / took).unwrap_or(u64::MAX).max(1);
        let in_target = self.medium_rate.saturating_mul(SYNC_TARGET.as_secs());
        self.bound = in_target.clamp(self.least, self.least.saturating_mul(MOST_TIMES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAST: u64 = 1 << 20;

    /// The bound after a writeback of the least that took so long.
    fn bound_after(took_us: u64) -> u64 {
        let mut writeback = Writeback::new(LEAST);
        writeback.on_written(LEAST - 1);
        assert!(!writeback.begin_if_due(Time(0)));
        writeback.on_written(1);
        assert!(writeback.begin_if_due(Time(0)));
        writeback.on_written(LEAST);
        assert!(!writeback.begin_if_due(Time(1)), "one at a time");
        writeback.on_done(Time(took_us));
        writeback.bound
    }

    #[test]
    fn a_fast_medium_is_left_alone_for_longer_within_bounds() {
        assert_eq!(bound_after(10_000_000), LEAST);
        assert_eq!(bound_after(1_000_000), 3 * LEAST);
        assert_eq!(bound_after(500_000), 6 * LEAST);
        assert_eq!(bound_after(0), MOST_TIMES * LEAST);
    }

    #[test]
    fn the_rate_of_the_medium_is_as_measured_whatever_the_bounds() {
        let mut writeback = Writeback::new(LEAST);
        writeback.on_written(LEAST);
        assert!(writeback.begin_if_due(Time(0)));
        writeback.on_done(Time(8_000_000));
        assert_eq!(writeback.medium_rate(), LEAST / 8);
    }

    #[test]
    fn a_writeback_that_a_flush_cut_short_is_no_measure() {
        let mut writeback = Writeback::new(LEAST);
        writeback.on_written(LEAST);
        assert!(writeback.begin_if_due(Time(0)));
        writeback.on_sync_begun();
        writeback.on_done(Time(1));
        writeback.on_written(LEAST);
        assert!(writeback.begin_if_due(Time(2)));
    }

    #[test]
    fn who_flushes_is_left_alone() {
        let mut writeback = Writeback::new(LEAST);
        for _ in 0..10 {
            writeback.on_written(LEAST / 2);
            writeback.on_sync_begun();
        }
        assert!(!writeback.begin_if_due(Time(0)));
    }

    #[test]
    fn zero_is_never() {
        let mut writeback = Writeback::new(0);
        writeback.on_written(u64::MAX);
        assert!(!writeback.begin_if_due(Time(0)));
    }
}
