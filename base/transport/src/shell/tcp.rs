//! The options of TCP connections between daemons. This module is no API.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpSocket, TcpStream};

/// Sends small messages at once, and probes a silent peer. The connection breaks once the peer's kernel has acknowledged nothing for
/// `dead_after`.
///
/// # Errors
/// The socket's.
pub fn tune(stream: &TcpStream, dead_after: Duration) -> io::Result<()> {
    // The kernel takes whole seconds.
    let (socket, probe_every) =
        (SockRef::from(stream), Duration::from_secs(dead_after.as_secs().div_ceil(3)));
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_user_timeout(Some(dead_after))?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(probe_every).with_interval(probe_every))
}

/// Binds a listener with a long queue. A daemon that died a moment ago may have had the address.
pub fn listen(address: std::net::SocketAddr) -> io::Result<tokio::net::TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(1024)
}
