//! Slowing a guest down while the first syncs of a drain run.
//!
//! They are there so that the last one, for which the guest stands still, is short. But the last one has all that was written
//! meanwhile, and a guest can write more quickly than the medium takes it: then it is no shorter than the one before. So the guest gets
//! a share of the medium's rate for that long, as QEMU slows one whose migration does not converge. Who writes less notices nothing.

use std::time::Duration;

use csnap_proto::Time;

/// Writes get one in so many of the bytes that the medium takes; the next sync is as much shorter.
const SHARE: u32 = 8;

/// What the medium takes in this time may be written on top: a stall that nobody minds.
const FREE: Duration = Duration::from_millis(30);

/// See the module. From the beginning of one sync to that of the next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Brake {
    began: Time,
    /// What the medium takes, bytes a second; not 0.
    medium_rate: u64,
    /// Since it began, bytes.
    written: u64,
    /// Of the last step.
    now: Time,
}

impl Brake {
    pub(super) fn new(now: Time, medium_rate: u64) -> Self {
        Self { began: now, medium_rate, written: 0, now }
    }

    pub(super) fn began(&self) -> Time {
        self.began
    }

    /// The guest has written what it may on top of its share.
    pub(super) fn is_burst_spent(&self) -> bool {
        self.earned_at() > self.began
    }

    pub(super) fn on_written(&mut self, bytes: u64) {
        self.written = self.written.saturating_add(bytes);
    }

    pub(super) fn on_time(&mut self, now: Time) {
        self.now = now;
    }

    /// The guest is ahead of its share: no write is issued.
    pub(super) fn is_on(&self) -> bool {
        self.now < self.earned_at()
    }

    /// When it goes off, if it is on.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.is_on().then(|| self.earned_at())
    }

    /// When the guest's share amounts to what it has written.
    fn earned_at(&self) -> Time {
        let of_medium = Duration::from_micros(self.written.saturating_mul(1_000_000) / self.medium_rate);
        self.began.after(of_medium.saturating_sub(FREE).saturating_mul(SHARE))
    }
}
