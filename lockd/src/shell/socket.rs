//! Sockets and the clock, as both halves of the conversation use them, and the way to a lockd.

pub(crate) use csnap_control::lockd::socket::{dial, tune};
use std::io;
use std::net::SocketAddr;

use csnap_proto::Time;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;

/// Connections that the kernel keeps for us while we are busy: every agent at once, twice.
const BACKLOG: i32 = 512;

/// This machine's clock as cores know it: it also counts while the machine is suspended.
pub fn now() -> Time {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    Time(seconds * 1_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0) / 1000)
}

/// Binds an address. A lockd that died a moment ago may have had it.
pub(super) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}
