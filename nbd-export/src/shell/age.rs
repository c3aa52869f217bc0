//! Since when a local client has been running. A client that is older than a loss of writes may have made them.
//!
//! A process that connects on behalf of others, such as the keeper of kernel devices, states the time in the name of its socket.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;

use csnap_proto::Time;
use rustix::time::{ClockId, clock_gettime};
use socket2::{Domain, SockAddr, Socket, Type};

const NAME_PREFIX: &str = "csnap-client-since-";

/// `USER_HZ` is 100.
const MICROS_PER_TICK: u64 = 10_000;

/// In the refusal of a client that may have lost writes.
pub const LOST_WRITES: &str = "lost unflushed writes";

tokio::task_local! {
    pub(crate) static CLIENT_SINCE: Time;
}

/// Of the client that the current task serves. One of unknown age counts as running since boot.
pub(crate) fn of_this_client() -> Time {
    CLIENT_SINCE.try_get().unwrap_or(Time(0))
}

pub(crate) fn of_peer(stream: &tokio::net::UnixStream) -> Time {
    let stated = || {
        let address = SocketAddr::from(stream.peer_addr().ok()?);
        let name = str::from_utf8(address.as_abstract_name()?).ok()?;
        name.strip_prefix(NAME_PREFIX)?.split_once('-')?.0.parse().ok()
    };
    let of_process = || {
        let stat = std::fs::read(format!("/proc/{}/stat", stream.peer_cred().ok()?.pid()?)).ok()?;
        // Field 22. The second one is the program's name in parentheses.
        let stat = String::from_utf8_lossy(&stat);
        let ticks: u64 = stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse().ok()?;
        ticks.checked_mul(MICROS_PER_TICK)
    };
    Time(stated().or_else(of_process).unwrap_or(0))
}

/// The time since boot.
#[must_use]
pub fn now() -> Time {
    Time(0).after(clock_gettime(ClockId::Boottime).try_into().unwrap_or_default())
}

/// Connects to an exporter on behalf of a client that has existed `since` then.
///
/// # Errors
/// Nobody listens at `path`.
pub fn connect(path: &Path, since: Time) -> io::Result<UnixStream> {
    let unique = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(format!("\0{NAME_PREFIX}{}-{unique:x}", since.0))?)?;
    socket.connect(&SockAddr::unix(path)?)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stated_time_overrides_the_start_of_the_process() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("nbd.sock");
        let listener = tokio::net::UnixListener::bind(&path)?;
        let _clients = (connect(&path, Time(7))?, UnixStream::connect(&path)?);
        assert_eq!(of_peer(&listener.accept().await?.0), Time(7));
        assert!((Time(8)..=now()).contains(&of_peer(&listener.accept().await?.0)));
        Ok(())
    }
}
