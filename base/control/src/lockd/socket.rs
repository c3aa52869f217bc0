//! Connects to a lockd.

use csnap_proto::Role;
use csnap_transport::listener::{self, Also};
use csnap_transport::{Address, Stream, Tls, Unreached, relay};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};

/// Data that a peer leaves unacknowledged this long breaks the connection. Its session survives that.
const USER_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to a lockd: one with a lockd's certificate, or on this machine one that a trusted user runs.
pub async fn dial(address: &Address, tls: Option<&Tls>) -> Result<Stream, Unreached> {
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
pub async fn connect(address: SocketAddr, tls: Option<&Tls>) -> io::Result<TcpStream> {
    let stream = relay::connect(address, tls).await?;
    tune(&stream)?;
    Ok(stream)
}

/// Small messages leave at once, and a peer that is gone is noticed.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    csnap_transport::tcp::tune(stream, USER_TIMEOUT)
}
