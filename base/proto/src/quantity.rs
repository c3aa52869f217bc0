//! Sizes, rates and durations as people type them, on the command line and in configuration files.
//!
//! Every unit of size is a power of 1024, as in ZFS: `G`, `Gi`, `GiB` and `GB` are the same. So a size is never smaller than was meant.
//!
//! A value is refused if it is both ambiguous and implausible: `20480` as the size of a disk, or `6m` as the time to keep a backup.

use std::fmt;
use std::time::Duration;

use serde::de::{self, Deserializer, Visitor};

/// A fraction that is not a whole number of bytes is rounded up to a multiple of this.
const SECTOR_BYTES: u128 = 512;

/// More digits could overflow 128 bits when multiplied by a unit, and no size or duration has them.
const DIGITS_MAX: usize = 22;

/// A smaller number without a unit was probably meant in KiB or MiB, as other programs take it.
const BARE_BYTES_MIN: u64 = 1 << 20;

const DAY_MS: u128 = 86_400_000;

/// A decimal number, as a fraction.
struct Decimal {
    numerator: u128,
    denominator: u128,
}

/// Splits `text` into a number, its unit, and the rest.
fn split(text: &str) -> Option<(Decimal, &str, &str)> {
    let (number, rest) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = Some(format!("{whole}{fraction}")).filter(|digits| digits.len() <= DIGITS_MAX)?;
    let number =
        Decimal { numerator: digits.parse().ok()?, denominator: 10u128.pow(fraction.len().try_into().ok()?) };
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len()));
    Some((number, unit, rest.trim_start()))
}

/// Parses a size such as `4096`, `64K`, `1.5G`, `10GiB`, `10GB` or `512 M`, and returns bytes.
///
/// # Errors
/// One line for people.
pub fn size(text: &str) -> Result<u64, String> {
    let trimmed = text.trim();
    let Some((number, unit, "")) = split(trimmed.strip_prefix('+').unwrap_or(trimmed)) else {
        return Err(format!(
            "{text:?} is not a size; give bytes, or a number with a unit such as 64K or 1.5G"
        ));
    };
    let lower = unit.to_ascii_lowercase();
    let shift = match lower.strip_suffix('b').unwrap_or(&lower) {
        "" if number.denominator > 1 => return Err(format!("{text:?} needs a unit, such as K, M, G or T")),
        "" => 0,
        "k" | "ki" => 10,
        "m" | "mi" => 20,
        "g" | "gi" => 30,
        "t" | "ti" => 40,
        "p" | "pi" => 50,
        _ => {
            return Err(format!(
                "unknown unit {unit:?}; use K, M, G or T (powers of 1024), or no unit for bytes"
            ));
        }
    };
    let scaled = number.numerator << shift;
    let bytes = match scaled % number.denominator {
        0 => scaled / number.denominator,
        _ => scaled.div_ceil(number.denominator).next_multiple_of(SECTOR_BYTES),
    };
    u64::try_from(bytes).map_err(|_| format!("{text} does not fit in 64 bits"))
}

/// Parses the size of a disk, or a change of that size. Unlike [`size`], it needs a unit for less than 1 MiB.
///
/// # Errors
/// One line for people.
pub fn disk_size(text: &str) -> Result<u64, String> {
    let bytes = size(text)?;
    if (1..BARE_BYTES_MIN).contains(&bytes) && text.trim_end().ends_with(|c: char| c.is_ascii_digit()) {
        return Err(format!(
            "{bytes} needs a unit: write {bytes}K, {bytes}M or {bytes}G, or {bytes}B for bytes"
        ));
    }
    Ok(bytes)
}

/// Parses bytes per second, such as `100M` or `1.5G/s`. Both `unlimited` and `0` give 0.
///
/// # Errors
/// One line for people.
pub fn rate(text: &str) -> Result<u64, String> {
    if is_unlimited(text) { Ok(0) } else { disk_size(text.trim_end().strip_suffix("/s").unwrap_or(text)) }
}

/// Parses requests per second, such as `500` or `2k`, which is 2,000. Both `unlimited` and `0` give 0.
///
/// # Errors
/// One line for people.
pub fn iops(text: &str) -> Result<u64, String> {
    if is_unlimited(text) {
        return Ok(0);
    }
    let whole = |(number, unit, rest): (Decimal, &str, &str)| {
        let factor = match (unit, rest) {
            ("", "") => 1,
            ("k" | "K", "") => 1000,
            ("M", "") => 1_000_000,
            _ => return None,
        };
        let scaled =
            Some(number.numerator * factor).filter(|scaled| scaled.is_multiple_of(number.denominator))?;
        u64::try_from(scaled / number.denominator).ok()
    };
    split(text.trim()).and_then(whole).ok_or_else(|| {
        format!("{text:?} is not a number of requests; give one such as 500 or 2k, or unlimited")
    })
}

fn is_unlimited(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("unlimited")
}

/// Whether a size has a unit such as `GB`, which other programs take for a power of 1000.
#[must_use]
pub fn has_ambiguous_unit(text: &str) -> bool {
    let text = text.trim_end().to_ascii_lowercase();
    ["kb", "mb", "gb", "tb", "pb"].iter().any(|unit| text.ends_with(unit))
}

/// Parses a duration such as `1500ms`, `1.5 s`, `24hrs`, `1h30m` or `daily`, rounded up to milliseconds. A month has 30 days, and a
/// year 365.
///
/// # Errors
/// One line for people.
pub fn duration(text: &str) -> Result<Duration, String> {
    let wrong = || {
        format!(
            "{text:?} is not a duration; give a number with ms, s, min, h, d, w, mo or y, such as 90s or 7d"
        )
    };
    let mut rest = match text.trim().to_ascii_lowercase().as_str() {
        "hourly" => "1h",
        "daily" => "1d",
        "weekly" => "1w",
        "monthly" => "1mo",
        "yearly" => "1y",
        _ => text.trim(),
    };
    let mut millis = 0u64;
    loop {
        let (number, unit, after) = split(rest).ok_or_else(wrong)?;
        let unit_ms = match unit.to_ascii_lowercase().as_str() {
            "m" if unit == "M" => return Err(minutes_or_months(text)),
            "ms" => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => 1000,
            "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
            "d" | "day" | "days" => DAY_MS,
            "w" | "wk" | "wks" | "week" | "weeks" => 7 * DAY_MS,
            "mo" | "mos" | "month" | "months" => 30 * DAY_MS,
            "y" | "yr" | "yrs" | "year" | "years" => 365 * DAY_MS,
            _ => return Err(wrong()),
        };
        let part = u64::try_from((number.numerator * unit_ms).div_ceil(number.denominator)).ok();
        millis =
            part.and_then(|part| millis.checked_add(part)).ok_or_else(|| format!("{text} is too long"))?;
        if after.is_empty() {
            return Ok(Duration::from_millis(millis));
        }
        rest = after;
    }
}

/// Parses a [`duration`] for a setting that is usually days or months, and so refuses `m` unless hours come before it.
///
/// # Errors
/// One line for people.
pub fn long_duration(text: &str) -> Result<Duration, String> {
    let (parsed, mut rest) = (duration(text)?, text.trim());
    while let Some((_, unit, after)) = split(rest).filter(|(_, unit, _)| !unit.starts_with(['h', 'H'])) {
        if unit == "m" {
            return Err(minutes_or_months(text));
        }
        rest = after;
    }
    Ok(parsed)
}

fn minutes_or_months(text: &str) -> String {
    format!("{text:?} can mean minutes or months; use the unit min or mo")
}

/// For `#[serde(deserialize_with)]`: bytes as a number, or a [`size`] as a string.
///
/// # Errors
/// The value is neither.
pub fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(NumberOr { parse: size, expected: "a number of bytes, or a size such as \"64M\"" })
}

/// For `#[serde(deserialize_with)]`: milliseconds as a number, or a [`duration`] as a string.
///
/// # Errors
/// The value is neither.
pub fn millis<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    let parse = |text: &str| {
        let with_unit =
            |_| Ok(u64::try_from(duration(text)?.as_millis()).expect("it was counted in 64 bits"));
        text.trim().parse().or_else(with_unit)
    };
    from.deserialize_any(NumberOr {
        parse,
        expected: "a number of milliseconds, or a duration such as \"2s\"",
    })
}

struct NumberOr {
    parse: fn(&str) -> Result<u64, String>,
    expected: &'static str,
}

impl Visitor<'_> for NumberOr {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<u64, E> {
        u64::try_from(number).map_err(|_| E::invalid_value(de::Unexpected::Signed(number), &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<u64, E> {
        (self.parse)(text).map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unit_of_size_is_a_power_of_1024() {
        for text in ["10G", "10g", "+10G", "10GiB", "10Gi", "10GB", "10gb", " 10 G ", "10240M", "10.0G"] {
            assert_eq!(size(text), Ok(10 << 30), "{text}");
        }
        let fractions = [("1.5G", 3 << 29), (".5K", 512), ("1.25K", 1280), ("1.1K", 1536)];
        for (text, bytes) in
            [("0", 0), ("4096", 4096), ("513B", 513), ("512 M", 1 << 29)].iter().chain(&fractions)
        {
            assert_eq!(size(text), Ok(*bytes), "{text}");
        }
        assert!(has_ambiguous_unit("10 GB") && !has_ambiguous_unit("10GiB") && !has_ambiguous_unit("10B"));
    }

    #[test]
    fn what_is_not_a_size_is_refused_in_one_line() {
        let long = "9".repeat(DIGITS_MAX) + "P";
        for text in
            ["", "G", "-1", "++1", "1,5G", "1.5", "1.2.3G", "1 0G", "0x10", "1e3", "5iB", "1G1", "１", &long]
        {
            let error = size(text).expect_err(text);
            assert!(!error.is_empty() && !error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn a_small_number_needs_a_unit_as_a_disk_size_or_a_rate() {
        for text in ["1", "100", "20480", " 1048575 ", "+512"] {
            for error in [disk_size(text), rate(text), rate(&format!("{text}/s"))] {
                assert!(error.is_err_and(|error| error.contains("B for bytes")), "{text}");
            }
        }
        assert_eq!(["20480B", "20K", "1048576"].map(disk_size), [Ok(20480), Ok(20480), Ok(1 << 20)]);
        assert_eq!(["unlimited", "0", "100M/s", "100B/s"].map(rate), [Ok(0), Ok(0), Ok(100 << 20), Ok(100)]);
    }

    #[test]
    fn requests_are_counted_in_thousands() {
        assert_eq!(
            ["500", "2k", "1.5K", "1M", "Unlimited"].map(iops),
            [500, 2000, 1500, 1_000_000, 0].map(Ok)
        );
        for text in ["", "k", "1.5", "2m", "2KiB", "-1", "1k1"] {
            assert!(iops(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_are_read_as_people_write_them() {
        let pairs = [
            ("7D", "7d"),
            ("24hrs", "1d"),
            ("30mins", "30m"),
            ("6mo", "180d"),
            ("1y", "365d"),
            ("Daily", "24h"),
        ];
        for (text, plain) in pairs {
            assert_eq!(duration(text), Ok(duration(plain).expect(plain)), "{text}");
            assert_eq!(long_duration(text), duration(text), "{text}");
        }
    }

    #[test]
    fn m_is_refused_where_it_may_mean_months() {
        for text in ["6m", "6 m", "1y6m", "1M"] {
            assert!(long_duration(text).is_err_and(|error| error.contains("min or mo")), "{text}");
        }
        assert_eq!(long_duration("1h30m"), Ok(Duration::from_mins(90)));
    }

    #[test]
    fn durations_need_a_unit() {
        for (text, ms) in [("1500ms", 1500), ("1.5 s", 1500), ("36h", 129_600_000), ("1h 30min", 5_400_000)] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "15", "m", "+5m", "-5m", "1M", "1h30", "9999999999999999999w"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
