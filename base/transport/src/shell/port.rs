//! Free ports for listeners that end and begin again.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, TcpListener};

use parking_lot::Mutex;

use crate::whole;

/// Ports below are other programs' by custom.
const LEAST: u16 = 10_000;

/// So many ports that are taken are drawn before the kernel is asked for any.
const ATTEMPTS: u32 = 100;

/// Ports that this process has drawn: they are somebody's, also while nothing listens there.
static DRAWN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Holds a free port of `ip` that the kernel gives nobody who takes any.
///
/// Such a port is still free when what listens there begins again, though others connected and listened meanwhile. A process
/// draws no port twice.
///
/// # Errors
/// No port is free, or `ip` is not this machine's.
pub fn free_port(ip: IpAddr) -> io::Result<TcpListener> {
    let range = whole::text("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let first_given = range.split_whitespace().next().and_then(|port| port.parse::<u16>().ok());
    let below = first_given.unwrap_or(0).saturating_sub(LEAST);
    for _ in 0..ATTEMPTS {
        let drawn = u16::from_le_bytes(super::os::draw()).checked_rem(below).map(|port| LEAST + port);
        let new = drawn.filter(|port| DRAWN.lock().insert(*port));
        if let Some(listener) = new.and_then(|port| TcpListener::bind((ip, port)).ok()) {
            return Ok(listener);
        }
    }
    TcpListener::bind((ip, 0))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_port_that_was_let_go_is_not_drawn_again() {
        // Drawn at random, some twenty of so many would come twice.
        let ports =
            (0..1000).map(|_| free_port(Ipv4Addr::LOCALHOST.into()).and_then(|held| held.local_addr()));
        let ports: BTreeSet<u16> = ports.map(|address| address.expect("a free port").port()).collect();
        assert_eq!(ports.len(), 1000);
    }
}
