//! The clocks and the random numbers of this host, for the shells.

use csnap_proto::{Time, WallMillis};
use rustix::time::{ClockId, clock_gettime};

/// The time since boot, which also counts while the host is suspended.
#[must_use]
pub fn now() -> Time {
    Time(0).after(clock_gettime(ClockId::Boottime).try_into().expect("the host booted in the past"))
}

/// The time of day.
#[must_use]
pub fn wall() -> WallMillis {
    WallMillis(std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX))
}

/// Random bytes from the kernel.
#[must_use]
pub fn draw<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).expect("the kernel has random bytes");
    bytes
}
