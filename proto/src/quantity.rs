//! Sizes and durations as people type them, on the command line and in configuration files.
//!
//! Every unit of size is a power of 1024, as in ZFS: `G`, `Gi`, `GiB` and `GB` are the same. So a size is never smaller than was meant.

use std::fmt;
use std::time::Duration;

use serde::de::{self, Deserializer, Visitor};

/// A fraction that is not a whole number of bytes is rounded up to a multiple of this.
const SECTOR_BYTES: u128 = 512;

/// More digits could overflow 128 bits when multiplied by a unit, and no size or duration has them.
const DIGITS_MAX: usize = 22;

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

/// Whether a size has a unit such as `GB`, which other programs take for a power of 1000.
#[must_use]
pub fn has_ambiguous_unit(text: &str) -> bool {
    let text = text.trim_end().to_ascii_lowercase();
    ["kb", "mb", "gb", "tb", "pb"].iter().any(|unit| text.ends_with(unit))
}

/// Parses a duration such as `1500ms`, `1.5 s`, `36h` or `1h30m`, rounded up to milliseconds.
///
/// # Errors
/// One line for people.
pub fn duration(text: &str) -> Result<Duration, String> {
    let wrong =
        || format!("{text:?} is not a duration; give a number with ms, s, m, h, d or w, such as 1500ms");
    let (mut rest, mut millis) = (text.trim(), 0u64);
    loop {
        let (number, unit, after) = split(rest).ok_or_else(wrong)?;
        let unit_ms = match unit {
            "ms" => 1,
            "s" | "sec" | "second" | "seconds" => 1000,
            "m" | "min" | "minute" | "minutes" => 60_000,
            "h" | "hour" | "hours" => 3_600_000,
            "d" | "day" | "days" => 86_400_000,
            "w" | "week" | "weeks" => 7 * 86_400_000,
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
    fn durations_need_a_unit() {
        for (text, ms) in [("1500ms", 1500), ("1.5 s", 1500), ("36h", 129_600_000), ("1h 30min", 5_400_000)] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "15", "m", "+5m", "-5m", "1M", "1h30", "9999999999999999999w"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
