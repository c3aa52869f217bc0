//! A time of day in a time zone.

use std::fmt;
use std::path::Path;

use csnap_proto::message::policy::{self, TEXT_BYTES_MAX};

use crate::error::{Result, fail};

const ZONES: &str = "/usr/share/zoneinfo";

/// A time of day in a time zone. It is displayed as `02:30 Europe/Berlin`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeOfDay(pub(super) policy::TimeOfDay);

impl TimeOfDay {
    /// `zone` is `UTC`, or a name in this host's time zone database. A schedule keeps the rules that the zone has now.
    pub fn new(hour: u8, minute: u8, zone: &str) -> Result<Self> {
        if hour > 23 || minute > 59 {
            fail!(Invalid, "the time of day must be from 00:00 to 23:59");
        }
        let Some(zone_rule) = rule_of(zone).filter(|rule| rule.len().max(zone.len()) <= TEXT_BYTES_MAX)
        else {
            fail!(
                Invalid,
                "the time zone {zone:?} is not in {ZONES}; give a name such as Europe/Berlin, or install tzdata"
            );
        };
        Ok(Self(policy::TimeOfDay {
            minute: u16::from(hour) * 60 + u16::from(minute),
            zone: zone.to_owned(),
            zone_rule,
        }))
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:02}:{:02} {}", self.0.minute / 60, self.0.minute % 60, self.0.zone)
    }
}

/// The last line of a zone's file is its rule for the future (RFC 8536).
fn rule_of(zone: &str) -> Option<String> {
    if zone.eq_ignore_ascii_case("UTC") {
        return Some("UTC0".to_owned());
    }
    if zone.starts_with('/') || zone.contains('.') {
        return None;
    }
    let file = std::fs::read(Path::new(ZONES).join(zone)).ok()?;
    let rule = file.strip_prefix(b"TZif")?.strip_suffix(b"\n")?.rsplit(|byte| *byte == b'\n').next()?;
    String::from_utf8(rule.to_vec()).ok()
}
