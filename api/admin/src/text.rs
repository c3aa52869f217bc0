//! Sizes, times, lists and URIs as messages show them.

use std::time::{Duration, SystemTime};

use csnap_proto::{Name, WallMillis, quantity};
use time::OffsetDateTime;

/// In the largest unit that fits, with at most one decimal. Every unit is a power of 1024.
pub fn size(bytes: u64) -> String {
    let units = [(40, "T"), (30, "G"), (20, "M"), (10, "K")];
    let Some((shift, unit)) = units.into_iter().find(|(shift, _)| bytes >> shift > 0) else {
        return bytes.to_string();
    };
    let (whole, rest) = (bytes >> shift, bytes & ((1 << shift) - 1));
    if rest == 0 { format!("{whole}{unit}") } else { format!("{whole}.{}{unit}", (rest * 10) >> shift) }
}

/// As [`size`], but never rounded, for a value that people type back.
pub fn exact_size(bytes: u64) -> String {
    let short = size(bytes);
    if quantity::disk_size(&short) == Ok(bytes) {
        return short;
    }
    let units = [(30, "G"), (20, "M"), (10, "K")];
    let (shift, unit) =
        units.into_iter().find(|(shift, _)| bytes.trailing_zeros() >= *shift).unwrap_or((0, "B"));
    format!("{}{unit}", bytes >> shift)
}

/// In the largest unit that divides it.
pub fn interval(interval: Duration) -> String {
    let millis = interval.as_millis();
    let units = [(604_800_000, "w"), (86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s")];
    let (length, unit) =
        units.into_iter().find(|(length, _)| millis.is_multiple_of(*length)).unwrap_or((1, "ms"));
    format!("{}{unit}", millis / length)
}

/// To the millisecond, so that after an `@` it means the snapshot that was taken then, and no other.
pub fn exact_utc(time: SystemTime) -> String {
    let millis = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().subsec_millis();
    utc(time).replace('Z', &format!(".{millis:03}Z"))
}

/// To the second, as it can be typed after an `@`.
pub fn utc(time: SystemTime) -> String {
    let seconds = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let at = OffsetDateTime::UNIX_EPOCH.saturating_add(time::Duration::seconds(seconds.cast_signed()));
    format!("{}T{:02}:{:02}:{:02}Z", at.date(), at.hour(), at.minute(), at.second())
}

/// How long ago, such as `90s`, `36h` or `12d`.
pub fn age(time: SystemTime) -> String {
    let seconds = time.elapsed().unwrap_or_default().as_secs();
    let units = [(86_400, "d"), (3600, "h"), (60, "m")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "s"));
    format!("{}{unit}", seconds / length)
}

/// The first few names, and the number of the others.
pub fn some_names(all: &[Name]) -> String {
    const SHOWN: usize = 3;
    match all.len().checked_sub(SHOWN + 2) {
        Some(more) => format!("{} and {} more", names(&all[..SHOWN]), more + 2),
        None => names(all),
    }
}

/// The time of a request.
pub fn latency(micros: u64) -> String {
    match micros {
        ..1000 => format!("{micros}µs"),
        1000..1_000_000 => format!("{:.1}ms", micros as f64 / 1e3),
        _ => format!("{:.1}s", micros as f64 / 1e6),
    }
}

pub fn names(names: &[Name]) -> String {
    names.iter().map(Name::as_str).collect::<Vec<_>>().join(",")
}

/// The URI of one export, from that of its exporter.
pub fn nbd_uri(base: &str, export: &str) -> String {
    let (address, query) = base.split_at(base.find('?').unwrap_or(base.len()));
    let slash = if address.ends_with('/') { "" } else { "/" };
    format!("{address}{slash}{export}{query}")
}

/// For a shell.
pub fn quoted(text: &str) -> String {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._,=@:".contains(&byte));
    if is_plain && !text.is_empty() { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// A time as JSON has it: milliseconds since 1970.
pub fn millis(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}

pub fn system_time(time: WallMillis) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(time.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_goes_before_the_query() {
        for (base, full) in [
            ("nbd://127.0.0.1:10809", "nbd://127.0.0.1:10809/demo@a"),
            ("nbd://127.0.0.1:10809/", "nbd://127.0.0.1:10809/demo@a"),
            ("nbd+unix:///?socket=/d/n1/nbd.sock", "nbd+unix:///demo@a?socket=/d/n1/nbd.sock"),
        ] {
            assert_eq!(nbd_uri(base, "demo@a"), full);
        }
    }

    proptest::proptest! {
        #[test]
        fn printed_sizes_and_rates_are_read_back(units in 0..1u64 << 20, shift in 0..40u32) {
            let bytes = units << shift;
            assert_eq!(quantity::disk_size(&exact_size(bytes)), Ok(bytes));
            assert_eq!(quantity::rate(&format!("{}/s", exact_size(bytes))), Ok(bytes));
        }

        #[test]
        fn printed_intervals_are_read_back(count in 1..1000u64, unit in 0..5usize) {
            let length = Duration::from_millis(count * [1, 1000, 60_000, 3_600_000, 86_400_000][unit]);
            assert_eq!(quantity::long_duration(&interval(length)), Ok(length));
        }

        #[test]
        fn a_printed_time_includes_its_instant_and_no_later_second(millis in 0..1u64 << 42) {
            let time = system_time(WallMillis(millis));
            assert_eq!(exact_utc(time).parse(), Ok(csnap_client::Moment::At(WallMillis(millis))));
            assert_eq!(utc(time).parse(), Ok(csnap_client::Moment::At(WallMillis(millis / 1000 * 1000 + 999))));
        }
    }

    #[test]
    fn shown_sizes_are_short() {
        for (bytes, text) in [(0, "0"), (1023, "1023"), (1 << 30, "1G"), (1536, "1.5K"), (15 << 40, "15T")] {
            assert_eq!(size(bytes), text);
        }
    }
}
