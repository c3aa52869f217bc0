//! The arithmetic of schedules: when a run is due, and which snapshots a rule keeps.
//!
//! The wall clock decides when snapshots are taken. It cannot shorten their lives: a snapshot expires only when enough newer ones exist
//! *and* the time that the rule promises it has passed by [`Clock::served_ms`].

use std::collections::BTreeMap;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::policy::{Rule, ScheduleOptions, TimeOfDay, local_time};
use csnap_proto::{Epoch, Name, WallMillis};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use time::{Date, Month, OffsetDateTime};

use crate::core::Outcome;
use crate::state::{Clock, Schedule, Stamp};

const DAY_MS: u64 = 86_400_000;

/// Periods are counted from the Monday before 1 January 1970, so that weeks begin on Monday.
const MONDAY_MS: u64 = 3 * DAY_MS;

/// Divides time into numbered periods.
#[derive(Clone, Copy, Debug)]
enum Period {
    Millis(u64),
    Month,
}

/// In the order of [`Stamp::is_first_of`].
const CALENDAR: [Period; 3] = [Period::Millis(DAY_MS), Period::Millis(7 * DAY_MS), Period::Month];

impl Period {
    fn number_at(self, wall: WallMillis) -> u64 {
        match self {
            Self::Millis(length) => wall.0.saturating_add(MONDAY_MS) / length,
            Self::Month => {
                let date = date_of(wall);
                u64::from(date.year().unsigned_abs()) * 12 + u64::from(u8::from(date.month()) - 1)
            }
        }
    }

    /// The start of the `nth` period after the one that holds `wall`.
    fn start_after(self, wall: WallMillis, nth: u32) -> WallMillis {
        let number = self.number_at(wall) + u64::from(nth);
        WallMillis(match self {
            Self::Millis(length) => number.saturating_mul(length).saturating_sub(MONDAY_MS),
            Self::Month => {
                let (year, month) = (
                    i32::try_from(number / 12).unwrap_or(i32::MAX),
                    Month::January.nth_next((number % 12) as u8),
                );
                Date::from_calendar_date(year, month, 1).map_or(u64::MAX, |first| {
                    first.midnight().assume_utc().unix_timestamp().unsigned_abs() * 1000
                })
            }
        })
    }
}

fn date_of(wall: WallMillis) -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH.saturating_add(time::Duration::seconds((wall.0 / 1000).cast_signed()))
}

/// When the next run is due, by the wall clock as it is `now`. That is the start of the next interval. But after the wall clock was
/// set back, it is one and a half intervals after the last run: a small step back repeats no run, and a large one stops no schedule.
pub(super) fn next_run(schedule: &Schedule, options: &ScheduleOptions, now: Clock) -> WallMillis {
    let (every_ms, last) = (schedule.rule.every_ms, schedule.last);
    let latest = now
        .wall
        .0
        .saturating_add(every_ms * 3 / 2)
        .saturating_sub(now.served_ms.saturating_sub(last.served_ms));
    let period = Period::Millis(every_ms);
    let local = options.at.as_ref().and_then(|at| local_start_after(period, last.wall, at));
    local.unwrap_or_else(|| period.start_after(last.wall, 1)).min(WallMillis(latest))
}

/// The first start of a period after `wall`, where periods are counted in local time from `at`. A time that a change of the zone's offset
/// skips comes that much later. Of a time that is repeated, only the first counts, unless `wall` lies in the repetition.
fn local_start_after(period: Period, wall: WallMillis, at: &TimeOfDay) -> Option<WallMillis> {
    let (zone, shift_ms) = (TimeZone::posix(&at.zone_rule).ok()?, i64::from(at.minute) * 60_000);
    let last = Timestamp::from_millisecond(wall.0.try_into().ok()?).ok()?;
    let offset_ms = i64::from(zone.to_offset(last).seconds()) * 1000;
    let start = period.start_after(WallMillis(wall.0.checked_add_signed(offset_ms - shift_ms)?), 1);
    let start = Timestamp::from_millisecond(i64::try_from(start.0).ok()? + shift_ms).ok()?;
    let start = zone.to_ambiguous_timestamp(Offset::UTC.to_datetime(start));
    let next = [start.compatible().ok()?, start.later().ok()?].into_iter().find(|next| *next > last)?;
    next.as_millisecond().try_into().ok().map(WallMillis)
}

/// Refuses a time zone whose rule cannot be read.
pub(super) fn check(options: &ScheduleOptions) -> Outcome<()> {
    match options.at.as_ref().filter(|at| TimeZone::posix(&at.zone_rule).is_err()) {
        Some(at) => Err(Refusal::new(
            RefusalKind::Invalid,
            format!("the rules of the time zone {} are invalid", at.zone),
        )),
        None => Ok(()),
    }
}

/// The stamp of a snapshot whose volume has `older` ones. Days, weeks and months are those in the zone of `at`.
pub(super) fn stamp(taken: Clock, older: &BTreeMap<Epoch, Stamp>, at: Option<&TimeOfDay>) -> Stamp {
    let previous = older.values().next_back().map(|stamp| local_time(at, stamp.taken.wall));
    let now = local_time(at, taken.wall);
    let is_first =
        |period: Period| previous.is_none_or(|previous| period.number_at(previous) != period.number_at(now));
    Stamp { taken, is_first_of: CALENDAR.map(is_first) }
}

/// The name of a scheduled snapshot. `attempt` counts from 1, for names that are taken.
pub(super) fn name(wall: WallMillis, attempt: u32) -> Name {
    let ((year, month, day), (hour, minute, second)) =
        (date_of(wall).to_calendar_date(), date_of(wall).to_hms());
    let suffix = if attempt > 1 { format!("-{attempt}") } else { String::new() };
    Name::new(format!("auto-{year}{:02}{day:02}-{hour:02}{minute:02}{second:02}{suffix}", u8::from(month)))
        .expect("letters, digits and hyphens")
}

/// The snapshots that the rule no longer keeps, newest first. With `served_ms` at its maximum, only their count decides.
pub(super) fn expired(
    rule: &Rule,
    stamps: &BTreeMap<Epoch, Stamp>,
    served_ms: u64,
) -> impl Iterator<Item = Epoch> {
    let [day, week, month] = CALENDAR;
    let tiers = [
        (Period::Millis(rule.every_ms), rule.keep),
        (day, rule.keep_daily),
        (week, rule.keep_weekly),
        (month, rule.keep_monthly),
    ];
    let mut counts = [0; 4];
    stamps.iter().rev().filter_map(move |(epoch, Stamp { taken, is_first_of })| {
        let age_ms = served_ms.saturating_sub(taken.served_ms);
        let mut is_kept = false;
        for (tier, (period, keep)) in
            tiers.into_iter().enumerate().filter(|(tier, _)| *tier == 0 || is_first_of[tier - 1])
        {
            counts[tier] += 1;
            is_kept |= counts[tier] <= keep
                || age_ms < period.start_after(taken.wall, keep).0.saturating_sub(taken.wall.0);
        }
        (!is_kept).then_some(*epoch)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wall(text: &str) -> WallMillis {
        WallMillis(text.parse::<Timestamp>().unwrap().as_millisecond().unsigned_abs())
    }

    #[test]
    fn two_runs_on_one_day_in_utc_are_each_the_first_of_a_local_day() {
        let at = TimeOfDay {
            minute: 30,
            zone: "Europe/London".into(),
            zone_rule: "GMT0BST,M3.5.0/1,M10.5.0".into(),
        };
        let clock = |text| Clock { wall: wall(text), served_ms: 0 };
        let older = [(Epoch(1), stamp(clock("2027-03-28T00:30Z"), &BTreeMap::new(), Some(&at)))].into();
        // That is 00:30 on Monday in London.
        assert_eq!(stamp(clock("2027-03-28T23:30Z"), &older, Some(&at)).is_first_of, [true, true, false]);
        assert_eq!(stamp(clock("2027-03-28T23:30Z"), &older, None).is_first_of, [false; 3]);
    }

    #[test]
    fn a_daily_run_keeps_its_local_time_and_happens_once_when_the_offset_changes() {
        let at = TimeOfDay {
            minute: 150,
            zone: "Europe/Berlin".into(),
            zone_rule: "CET-1CEST,M3.5.0,M10.5.0/3".into(),
        };
        for runs in [
            ["2027-03-26T12:00Z", "2027-03-27T01:30Z", "2027-03-28T01:30Z", "2027-03-29T00:30Z"],
            ["2027-10-29T12:00Z", "2027-10-30T00:30Z", "2027-10-31T00:30Z", "2027-11-01T01:30Z"],
        ] {
            for pair in runs.windows(2) {
                assert_eq!(
                    local_start_after(Period::Millis(DAY_MS), wall(pair[0]), &at),
                    Some(wall(pair[1])),
                    "{pair:?}"
                );
            }
        }
    }
}
