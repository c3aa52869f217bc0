//! Ceph's blocklist: adds an entry, and reads back how long it lasts.
//!
//! Ceph reports success for a second entry of an address, but keeps the first expiry. Only a removal changes that expiry.
//!
//! Invariant: csnap never removes an entry. The address would be admitted until the next entry, and the monitors would obey a deposed
//! server's removal even after its successor had given the volume to a new writer.

use std::time::Duration;

use rustix::io::Errno;

use super::connection::Connection;
use super::{Outcome, clock, error, explained};

/// An entry that is too short is waited out if it ends within this many seconds. Otherwise an administrator must remove it.
const WAIT_SECONDS_MAX: u64 = 60;

/// The monitors drop expired entries every 5 s, and an attempt follows at most every second.
const ATTEMPTS: u32 = 20;

/// How long an entry lasts.
#[derive(Clone, Copy)]
pub(super) struct Lifetime {
    /// Of a new entry.
    pub(super) seconds: u32,
    /// What an existing entry must have left.
    pub(super) seconds_min: u64,
}

impl Connection {
    /// Returns when the monitors' OSD map has an entry for `client` that lasts long enough.
    pub(super) async fn blocklist(&'static self, client: &str, lifetime: Lifetime) -> crate::Result<()> {
        let failed = |errno| error(client, "blocklist", errno);
        let refused = |why: String| explained(client, "blocklist", Errno::BUSY, why);
        for _ in 0..ATTEMPTS {
            self.add_to_blocklist(client, lifetime.seconds).await.map_err(failed)?;
            let left = self.seconds_blocklisted(client).await.map_err(failed)?;
            if left >= lifetime.seconds_min {
                return Ok(());
            } else if left > WAIT_SECONDS_MAX {
                return Err(refused(format!(
                    "Ceph keeps an earlier entry, which expires in {left} s; run ceph osd blocklist rm {client}, and try again"
                )));
            }
            clock::sleep(Duration::from_secs(left + 1)).await;
        }
        Err(refused("Ceph accepts the entry but does not keep it; check ceph osd blocklist ls".to_owned()))
    }

    /// The seconds that the entry for `client` had left at the last change of the OSD map; 0 if there is none.
    pub(super) async fn seconds_blocklisted(&'static self, client: &str) -> Outcome<u64> {
        // As text: the JSON of `osd blocklist ls` lacks the monitors' time, and differs between releases.
        let map = self.blocking(|this| this.ask_monitors(r#"{"prefix": "osd dump"}"#)).await?;
        seconds_left(&map, client).ok_or(Errno::PROTO)
    }
}

/// Both times are the monitors' own, so this host's clock does not matter. `None` if the map is not understood.
fn seconds_left(map: &str, client: &str) -> Option<u64> {
    let now = parse_time(map.lines().find_map(|line| line.strip_prefix("modified "))?)?;
    let expiry = map.lines().find_map(|line| {
        let (address, expiry) = line.strip_prefix("blocklist ")?.split_once(" expires ")?;
        (without_protocol(address) == without_protocol(client)).then_some(expiry)
    });
    Some(u64::try_from(expiry.map_or(Some(now), parse_time)? - now).unwrap_or(0))
}

/// An entry holds for every protocol.
fn without_protocol(address: &str) -> &str {
    ["v1:", "v2:", "any:"].into_iter().find_map(|prefix| address.strip_prefix(prefix)).unwrap_or(address)
}

/// Converts a time such as `2026-03-01T12:00:00.000000+0100` to seconds since 1 March of the year 0.
fn parse_time(text: &str) -> Option<i64> {
    let number = |at: usize, len: usize| text.get(at..at + len)?.parse::<u16>().ok().map(i64::from);
    let (year, month, day) = (number(0, 4)?, number(5, 2)?, number(8, 2)?);
    // In a year that begins in March, the leap day comes last.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 1;
    let zone_minutes = match text.get(26..27)? {
        "+" => number(27, 2)? * 60 + number(29, 2)?,
        "-" => -(number(27, 2)? * 60 + number(29, 2)?),
        _ => return None,
    };
    Some(((days * 24 + number(11, 2)?) * 60 + number(14, 2)? - zone_minutes) * 60 + number(17, 2)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_measured_by_the_clock_of_the_monitors() {
        let map = "epoch 9\nmodified 2028-02-28T23:59:50.000001-0100\n\
            blocklist 10.0.0.1:0/12 expires 2028-03-01T02:00:00.500000+0100\n\
            blocklist 10.0.0.1:0/1 expires 2038-02-25T23:59:50.000000-0100\n\
            blocklist 10.0.0.2:0/1 expires 2028-02-28T23:59:49.000000-0100\n\
            blocklist 10.0.0.3:0/1 expires soon\n";
        for (client, left) in [
            ("10.0.0.1:0/12", Some(86_410)),
            ("v2:10.0.0.1:0/1", Some(3650 * 86_400)),
            ("10.0.0.2:0/1", Some(0)),
            ("10.0.0.1:0/123", Some(0)),
            ("10.0.0.3:0/1", None),
        ] {
            assert_eq!(seconds_left(map, client), left, "{client}");
        }
        assert_eq!(seconds_left("epoch 9\n", "10.0.0.1:0/1"), None);
    }
}
