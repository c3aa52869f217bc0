//! Sockets and the clock, as both halves of the conversation use them, and the way to a lockd.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use csnap_proto::{Role, Time};
use csnap_transport::listener::{self, Also};
use csnap_transport::{Address, Stream, Tls, Unreached, relay};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UnixStream};

/// Data that a peer leaves unacknowledged this long breaks the connection. Its session survives that.
const USER_TIMEOUT: Duration = Duration::from_secs(5);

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

/// Connects to a lockd: one with a lockd's certificate, or on this machine one that a trusted user runs.
pub(crate) async fn dial(address: &Address, tls: Option<&Tls>) -> Result<Stream, Unreached> {
    match (address, tls) {
        (Address::Unix(path), _) => Ok(Stream::Unix(UnixStream::connect(path).await?)),
        (Address::Tcp(tcp), Some(tls)) => {
            let (stream, caller) = tls.connect(connect(*tcp, Some(tls)).await?).await?;
            if caller.role != Role::Lockd {
                return Err(Unreached::Refused(format!("the peer is {caller}, not a lockd")));
            }
            Ok(stream)
        }
        (Address::Tcp(tcp), None) if address.is_local() => {
            let stream = connect(*tcp, None).await?;
            listener::check(&stream, Also::OwnGroups).await?;
            Ok(Stream::Tcp(stream))
        }
        (Address::Tcp(_), None) => {
            Err(Unreached::Refused("connecting to another host requires a [tls] table".to_owned()))
        }
    }
}

/// Connects, with the options that both ends have.
async fn connect(address: SocketAddr, tls: Option<&Tls>) -> io::Result<TcpStream> {
    let stream = relay::connect(address, tls).await?;
    tune(&stream)?;
    Ok(stream)
}

/// Small messages leave at once, and a peer that is gone is noticed.
pub(super) fn tune(stream: &TcpStream) -> io::Result<()> {
    csnap_transport::tcp::tune(stream, USER_TIMEOUT)
}
