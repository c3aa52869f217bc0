//! Which copies of a volume a rule keeps. It counts copies, and never looks at the present time, so a pause loses none.

use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};

const DAY_MS: u64 = 86_400_000;

/// How many copies of a volume are kept. With every count at 0, all are. Otherwise the newest always is.
///
/// Only periods that have a copy count. They are in the time zone of the schedule that made the copy, or else in UTC. Weeks begin on Monday.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Retention {
    /// The newest copies.
    pub keep: u32,
    /// The first copy of each of this many days.
    pub keep_daily: u32,
    /// The first copy of each of this many weeks.
    pub keep_weekly: u32,
    /// The first copy of each of this many months.
    pub keep_monthly: u32,
}

impl Retention {
    /// From the counts, in the order of the fields.
    #[must_use]
    pub fn new([keep, keep_daily, keep_weekly, keep_monthly]: [u32; 4]) -> Self {
        Self { keep, keep_daily, keep_weekly, keep_monthly }
    }

    /// The reverse of [`Self::new`].
    #[must_use]
    pub fn counts(self) -> [u32; 4] {
        [self.keep, self.keep_daily, self.keep_weekly, self.keep_monthly]
    }

    /// Whether every count is 0.
    #[must_use]
    pub fn keeps_all(self) -> bool {
        self == Self::default()
    }

    /// Whether each copy is kept. `taken_ms` has their local times, the oldest copy first.
    #[must_use]
    pub fn keeps(self, taken_ms: &[u64]) -> Vec<bool> {
        let mut is_kept = vec![self.keeps_all(); taken_ms.len()];
        is_kept[taken_ms.len().saturating_sub(self.keep.max(1) as usize)..].fill(true);
        for (tier, count) in [self.keep_daily, self.keep_weekly, self.keep_monthly].into_iter().enumerate() {
            let period = |nth: usize| periods(taken_ms[nth])[tier];
            let firsts = (0..taken_ms.len()).rev().filter(|&nth| nth == 0 || period(nth - 1) != period(nth));
            firsts.take(count as usize).for_each(|nth| is_kept[nth] = true);
        }
        is_kept
    }
}

/// Numbers for the day, the week and the month. 1970 began on a Thursday.
fn periods(time_ms: u64) -> [u64; 3] {
    let day = time_ms / DAY_MS;
    let date = OffsetDateTime::UNIX_EPOCH.saturating_add(Duration::days(day.cast_signed()));
    [day, (day + 3) / 7, day + 1 - u64::from(date.day())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_count_keeps_the_firsts_of_its_periods() {
        // Twice a day, from 1 January to 9 February 1970.
        let taken: Vec<u64> = (0..80).map(|half| half * DAY_MS / 2).collect();
        let kept = |counts| {
            let is_kept = Retention::new(counts).keeps(&taken);
            (0..80).filter(|nth| is_kept[*nth]).collect::<Vec<_>>()
        };
        assert_eq!(kept([0; 4]).len(), 80);
        assert_eq!(kept([3, 0, 0, 0]), [77, 78, 79]);
        assert_eq!(kept([0, 2, 0, 0]), [76, 78, 79]);
        assert_eq!(kept([0, 0, 2, 0]), [64, 78, 79]);
        assert_eq!(kept([0, 0, 0, 5]), [0, 62, 79]);
    }
}
