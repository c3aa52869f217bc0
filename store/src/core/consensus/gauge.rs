//! The free space of each replica's disk: measured for this replica, and estimated from reports for the others.
//!
//! A report is *current* if its sender has applied the same entries as this replica. For a replica that is away or catching up, the
//! estimate is its last current report, adjusted by the change of this replica's own disk since then.

use crate::message::Replica;

/// A report can be out of date by this many measurements.
const REPORT_LAG: usize = 2;

/// This replica's disk.
pub(crate) struct Gauge {
    pub(crate) free_bytes: u64,
    free_bytes_before: [u64; REPORT_LAG],
    /// The space that the pool's files take. Other files may share the disk.
    pub(crate) used_bytes: u64,
    /// The most space that the writes admitted since the last measurement can take.
    pub(crate) admitted_bytes: u64,
    pub(super) measuring_since: Option<u64>,
    /// The disk is overfilled, or was when `free_bytes` was measured. The pool then ignores `free_bytes`.
    pub(super) is_overfilled: bool,
    is_overfilled_now: bool,
    /// The free space with which an overfilled disk counts again.
    counts_again_bytes: u64,
}

impl Gauge {
    pub(super) fn new(free_bytes: u64, counts_again_bytes: u64) -> Self {
        Self {
            free_bytes,
            free_bytes_before: [free_bytes; REPORT_LAG],
            used_bytes: 0,
            admitted_bytes: 0,
            measuring_since: None,
            is_overfilled: false,
            is_overfilled_now: false,
            counts_again_bytes,
        }
    }

    pub(crate) fn set_overfilled(&mut self, is_overfilled: bool) {
        self.is_overfilled_now = is_overfilled;
        self.is_overfilled |= is_overfilled;
    }

    pub(crate) fn on_measured(&mut self, free_bytes: u64) {
        self.is_overfilled = self.is_overfilled_now;
        self.free_bytes_before.rotate_right(1);
        self.free_bytes_before[0] = self.free_bytes;
        (self.free_bytes, self.admitted_bytes, self.measuring_since) = (free_bytes, 0, None);
    }
}

/// Another replica's disk.
#[derive(Clone, Copy, Default)]
pub(super) struct Estimate {
    /// `None` until a report is current.
    basis: Option<Basis>,
    /// The replica has reported an overfilled disk. A replica does so only while it hears a quorum of others, so not just after its start.
    is_overfilled: bool,
    /// While either replica catches up: the entry that the other must sync, and the reports that must follow.
    awaited: Option<(u64, usize)>,
}

/// The last current report, and this replica's figures at that time.
#[derive(Clone, Copy)]
struct Basis {
    free_bytes: u64,
    /// The least of the last measurements, because the report may lack space that has just been freed everywhere.
    own_free_bytes: u64,
    own_used_bytes: u64,
}

impl Estimate {
    /// Takes in a report. If either replica has just returned or is resyncing, it may lack the entries up to `missed`.
    pub(super) fn updated(self, report: &Replica, missed: Option<u64>, own: &Gauge) -> Self {
        let awaited = match (missed, self.awaited) {
            (Some(index), _) => Some((index, REPORT_LAG)),
            (None, None | Some((_, 0))) => None,
            (None, Some((index, reports))) => Some((index, reports - usize::from(report.synced >= index))),
        };
        let is_overfilled =
            report.free_bytes == 0 || self.is_overfilled && report.free_bytes < own.counts_again_bytes;
        let current = awaited.is_none().then(|| Basis {
            free_bytes: report.free_bytes,
            own_free_bytes: own.free_bytes_before.into_iter().fold(own.free_bytes, u64::min),
            own_used_bytes: own.used_bytes,
        });
        Self { basis: current.or(self.basis).filter(|_| !is_overfilled), is_overfilled, awaited }
    }

    /// The disk's free space once its replica has caught up, unless that is unknown or ignored. `reported` is `None` if the replica is
    /// away.
    pub(super) fn free_bytes(&self, reported: Option<u64>, own: &Gauge) -> Option<u64> {
        let basis = self.basis?;
        if reported.is_some() && self.awaited.is_none() {
            return reported;
        }
        // Each estimate can be too low: `by_free` through other files on this disk, `by_used` until the next checkpoint, and `reported`
        // through missed deletions.
        let by_free = basis.free_bytes.saturating_add(own.free_bytes).saturating_sub(basis.own_free_bytes);
        let by_used = basis.free_bytes.saturating_add(basis.own_used_bytes).saturating_sub(own.used_bytes);
        Some(by_free.max(by_used)).max(reported)
    }
}
