//! A time of day in a time zone.

use std::path::Path;
use std::str::FromStr;

use csnap_proto::message::policy::{self, TEXT_BYTES_MAX};
use csnap_transport::whole;
use jiff::fmt::strtime::BrokenDownTime;
use jiff::tz::TimeZoneDatabase;

use crate::error::{Code, Error, Result, fail};

const ZONES: &str = "/usr/share/zoneinfo";

/// The ways to write a time of day, without spaces.
const TIME_FORMATS: [&str; 5] = ["%H:%M", "%H:%M:00", "%I:%M%p", "%I:%M:00%p", "%I%p"];

/// `UTC`, or a name in this host's time zone database, in upper or lower case. A schedule keeps the rules that the zone has now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zone {
    name: String,
    rule: String,
}

impl Zone {
    fn utc() -> Self {
        Self { name: "UTC".to_owned(), rule: "UTC0".to_owned() }
    }

    /// The last line of a zone's file is its rule for the future (RFC 8536).
    fn read(text: &str) -> Option<Self> {
        let name = TimeZoneDatabase::from_dir(ZONES).ok()?.get(text).ok()?.iana_name()?.to_owned();
        let file = whole::file(Path::new(ZONES).join(&name)).ok()?;
        let rule = file.strip_prefix(b"TZif")?.strip_suffix(b"\n")?.rsplit(|byte| *byte == b'\n').next()?;
        let rule = String::from_utf8(rule.to_vec()).ok()?;
        (rule.len().max(name.len()) <= TEXT_BYTES_MAX).then_some(Self { name, rule })
    }
}

impl FromStr for Zone {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if text.eq_ignore_ascii_case("UTC") {
            return Ok(Self::utc());
        }
        Self::read(text).ok_or_else(|| {
            let why = format!("the time zone {text:?} is not in {ZONES}; give a name such as Europe/Berlin, or install tzdata");
            Error::new(Code::Invalid, why)
        })
    }
}

/// A time of day in a time zone. It is displayed as `02:30 Europe/Berlin`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{:02}:{:02} {}", _0.minute / 60, _0.minute % 60, _0.zone)]
pub struct TimeOfDay(pub(super) policy::TimeOfDay);

impl TimeOfDay {
    /// `zone` is the name of a [`Zone`].
    pub fn new(hour: u8, minute: u8, zone: &str) -> Result<Self> {
        Self::in_zone((hour, minute), zone.parse()?)
    }

    fn in_zone((hour, minute): (u8, u8), Zone { name, rule }: Zone) -> Result<Self> {
        if hour > 23 || minute > 59 {
            fail!(Invalid, "the time of day must be from 00:00 to 23:59");
        }
        Ok(Self(policy::TimeOfDay {
            minute: u16::from(hour) * 60 + u16::from(minute),
            zone: name,
            zone_rule: rule,
        }))
    }

    /// Parses `02:30`, `02:30:00` or `2:30pm` into the hour and the minute. A zone may follow, as this type displays it.
    pub fn parse(text: &str) -> Result<((u8, u8), Option<Zone>)> {
        let time = |text: &str| {
            let text = text.replace(' ', "");
            let parse =
                |format| BrokenDownTime::parse(format, &text).and_then(|parsed| parsed.to_time()).ok();
            let time = TIME_FORMATS.into_iter().find_map(parse)?;
            Some((time.hour().unsigned_abs(), time.minute().unsigned_abs()))
        };
        let with_zone = text.trim().rsplit_once(' ').and_then(|(before, zone)| Some((time(before)?, zone)));
        match (time(text), with_zone) {
            (Some(time), _) => Ok((time, None)),
            (None, Some((time, zone))) => Ok((time, Some(zone.parse()?))),
            (None, None) => {
                fail!(Invalid, "expected a time of day in whole minutes, such as 02:30 or 2:30pm")
            }
        }
    }

    /// Replaces the parts that are given. `None` stands for midnight in UTC, both as `old` and as the result.
    pub(super) fn changed(
        old: Option<Self>,
        time: Option<(u8, u8)>,
        zone: Option<Zone>,
    ) -> Result<Option<Self>> {
        let (old_time, old_zone) = match old {
            None => ((0, 0), Zone::utc()),
            Some(Self(policy::TimeOfDay { minute, zone, zone_rule })) => {
                let [hour, minute] =
                    [minute / 60, minute % 60].map(|part| u8::try_from(part).unwrap_or(u8::MAX));
                ((hour, minute), Zone { name: zone, rule: zone_rule })
            }
        };
        let (time, zone) = (time.unwrap_or(old_time), zone.unwrap_or(old_zone));
        (time != (0, 0) || zone != Zone::utc()).then(|| Self::in_zone(time, zone)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them() {
        let times =
            [("02:30", 2, 30), ("2:30", 2, 30), ("02:30:00", 2, 30), ("2:30pm", 14, 30), ("2:30 PM", 14, 30)];
        for (text, hour, minute) in
            times.into_iter().chain([("12am", 0, 0), ("12:05pm", 12, 5), (" 23:59 ", 23, 59)])
        {
            assert_eq!(TimeOfDay::parse(text), Ok(((hour, minute), None)), "{text}");
        }
        for text in [
            "",
            "2",
            "230",
            "24:00",
            "02:60",
            "02:30:15",
            "14:30pm",
            "02:30 Mars/Olympus",
            "02:30 ../../etc/passwd",
        ] {
            assert!(TimeOfDay::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn every_displayed_time_is_read_back() {
        for zone in ["utc", "europe/berlin", "AMERICA/ARGENTINA/BUENOS_AIRES"] {
            for (hour, minute) in [(0, 0), (2, 30), (12, 0), (23, 59)] {
                let shown = TimeOfDay::new(hour, minute, zone).expect("tzdata is installed");
                let (time, zone) = TimeOfDay::parse(&shown.to_string()).expect("csnap printed it");
                assert_eq!(TimeOfDay::in_zone(time, zone.expect("it has a zone")), Ok(shown));
            }
        }
    }
}
