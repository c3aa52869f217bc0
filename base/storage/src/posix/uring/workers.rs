//! How many of the kernel's workers a ring may have. They do the operations that cannot start without sleeping.
//!
//! On a saturated disk, each further worker would only sleep on the disk's queue. So a ring has few, and one more for each operation that
//! is overdue. A hung volume thus cannot keep the workers from the other volumes.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// With nothing overdue. All rings of a thread share its workers, so only a ring that is alone there can do with so few.
pub(crate) const WORKERS_MIN: u32 = 16;

/// A hung volume holds at most [`VOLUME_OPERATIONS_MAX`](crate::posix::VOLUME_OPERATIONS_MAX) workers, so seven volumes of one ring can
/// hang before another notices.
pub(crate) const WORKERS_MAX: u32 = 512;

/// An operation is overdue once it has been in flight for a whole period.
const PERIOD: Duration = Duration::from_millis(25);

/// See the module.
pub(super) struct Workers {
    floor: u32,
    limit: u32,
    /// The operations in flight that began in this period, and those from earlier periods.
    recent: u32,
    older: u32,
    period: u64,
    /// Runs only while the limit matters, or should fall.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Workers {
    pub(super) fn new(floor: u32) -> Self {
        Self { floor, limit: floor, recent: 0, older: 0, period: 0, timer: None }
    }

    /// Returns the period, for [`Self::on_ended`].
    pub(super) fn on_begun(&mut self) -> u64 {
        self.recent += 1;
        self.period
    }

    pub(super) fn on_ended(&mut self, period: u64) {
        *if period == self.period { &mut self.recent } else { &mut self.older } -= 1;
    }

    /// The new limit, if it changes.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Option<u32> {
        let before = self.limit;
        while self.timer.is_some() || self.may_change() {
            if self.timer.get_or_insert_with(|| Box::pin(sleep(PERIOD))).as_mut().poll(context).is_pending() {
                break;
            }
            self.timer = None;
            self.end_period();
        }
        (self.limit != before).then_some(self.limit)
    }

    fn may_change(&self) -> bool {
        let may_rise = self.recent + self.older > self.limit && self.limit < WORKERS_MAX;
        may_rise || self.limit > self.floor + self.older
    }

    /// The limit at most doubles, because a short stall of the disk makes every operation overdue.
    fn end_period(&mut self) {
        self.limit = (self.floor + self.older).min(2 * self.limit).min(WORKERS_MAX);
        (self.older, self.recent, self.period) = (self.older + self.recent, 0, self.period + 1);
    }
}
