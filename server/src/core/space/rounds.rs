//! Paces dropped snapshots on storage that reports freed space late, as Ceph and ZFS do. An old figure would otherwise cost every snapshot.
//!
//! Snapshots go in rounds, with time for the figure to follow in between. The first round drops one, and each further round up to twice
//! as many. A round ends early once its snapshots held the space that is missing. No round follows one that had no effect.

use std::time::Duration;

use csnap_proto::Time;

/// Ceph's figure passes through an OSD's report, the manager and the monitors, which take up to 5 s each.
const REPORT_LAG: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(super) struct Rounds {
    allowed: u64,
    dropped: u64,
    freed_bytes: u64,
    /// The storage's figure when the round began, until it has moved. A figure of 0 hides any gain, and does not count.
    unmoved_from: Option<u64>,
    /// The last dropped snapshot may still hold space.
    is_reclaiming: bool,
    /// From then on, the storage's figure includes this round.
    reported_at: Time,
}

impl Rounds {
    /// To be called at each look at the free space.
    pub(super) fn on_look(&mut self, now: Time, is_reclaiming: bool, free_bytes: u64) {
        self.unmoved_from
            .take_if(|before| before.abs_diff(free_bytes) >= (self.freed_bytes / 4).min(*before));
        if self.is_reclaiming {
            (self.is_reclaiming, self.reported_at) = (is_reclaiming, now.after(REPORT_LAG));
        }
    }

    pub(super) fn may_drop(&self, now: Time, missing_bytes: u64) -> bool {
        now >= self.reported_at || self.dropped < self.allowed && self.freed_bytes < missing_bytes
    }

    pub(super) fn is_first(&self) -> bool {
        self.allowed == 1
    }

    /// Whether the figure has hardly moved since before the last round. A Ceph quota counts the holes in objects, and a frozen manager
    /// repeats itself.
    pub(super) fn was_in_vain(&self, now: Time) -> bool {
        now >= self.reported_at && self.unmoved_from.is_some()
    }

    /// A volume from the trash counts as a whole first round, so no snapshot goes before its space is reported.
    pub(super) fn on_purged(&mut self, now: Time) {
        *self = Self {
            allowed: 1,
            dropped: 1,
            is_reclaiming: true,
            reported_at: now.after(REPORT_LAG),
            ..Self::default()
        };
    }

    pub(super) fn on_dropped(&mut self, now: Time, bytes: u64, free_before: u64) {
        if now >= self.reported_at {
            let before = if now < self.reported_at.after(REPORT_LAG) { self.dropped } else { 0 };
            *self = Self {
                allowed: (2 * before).max(1),
                unmoved_from: (free_before > 0).then_some(free_before),
                ..Self::default()
            };
        }
        assert!(self.dropped < self.allowed, "a round keeps to its count");
        (self.dropped, self.freed_bytes) = (self.dropped + 1, self.freed_bytes.saturating_add(bytes));
        (self.is_reclaiming, self.reported_at) = (true, now.after(REPORT_LAG));
    }
}
