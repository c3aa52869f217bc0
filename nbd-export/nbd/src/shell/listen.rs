//! Listeners and what each accepted socket is set to.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_transport::{Address, unix};
use listenfd::ListenFd;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// Connections that may wait to be accepted.
const BACKLOG: i32 = 1024;

/// Kernel buffer of replies, bytes: large enough that a client reads one megabyte while the next is being fetched. The
/// kernel cuts it to its own limit.
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// A silent TCP peer is probed this often. A guest that has given its connection up answers with a reset, and can then connect again.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(3);

/// A peer is gone after a minute of unanswered probes. A live one may leave replies unread for any time, as a paused guest does.
const KEEPALIVES_MAX: u32 = 19;

/// A bound listener. The file of a unix socket that was made here is removed when it is dropped.
#[derive(Debug)]
pub enum Listener {
    /// A unix socket with its path.
    Unix(UnixListener, PathBuf),
    /// One that is somebody else's, who keeps it when this process ends.
    Lent(UnixListener, PathBuf),
    /// A TCP socket.
    Tcp(TcpListener),
}

/// A socket of any kind. Connections use it as a trait object, so that their code is compiled once. That costs one indirect call for each
/// system call.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Called on the export's runtime, if the socket was accepted on another one.
    fn on_move(&mut self) {}

    /// The socket's descriptor, if the kernel holds all the state of the stream. Only such a stream can pass to another process.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

impl Stream for DuplexStream {}
impl Stream for TcpStream {}
impl Stream for UnixStream {}

impl Stream for csnap_transport::Stream {
    /// If the move fails, the socket works as before, and each request costs one more wake-up.
    fn on_move(&mut self) {
        drop(self.move_to_current_runtime());
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        if let Self::Tcp(plain) = self { Some(plain.as_fd()) } else { None }
    }
}

/// An accepted socket.
#[derive(Debug)]
pub enum Accepted {
    /// From a unix socket.
    Unix(UnixStream),
    /// From a TCP socket.
    Tcp(TcpStream),
}

impl Listener {
    /// Listens at `path`, as [`unix::bind`] does. Whoever may open it may read and write every volume.
    pub fn unix(path: &Path) -> io::Result<Self> {
        Ok(Self::Unix(unix::bind(path)?, path.to_owned()))
    }

    /// Sockets that whoever started this process has opened for it and keeps, as systemd does: clients that come between the end of one
    /// exporter and the start of the next wait there. A unix socket keeps its mode only if that excludes other users. systemd's default of 0666 names no group, so such a socket becomes private.
    ///
    /// # Errors
    /// One of them is no listening unix or TCP socket, or has no path and is open to everybody.
    pub fn inherited() -> io::Result<Vec<Self>> {
        let mut given = ListenFd::from_env();
        let mut listeners = Vec::new();
        for index in 0..given.len() {
            if let Ok(Some(listener)) = given.take_unix_listener(index) {
                let address = listener.local_addr()?;
                let path = address.as_pathname().ok_or_else(|| unfit("a unix socket without a path"))?;
                if std::fs::metadata(path)?.permissions().mode() & 0o002 != 0 {
                    std::fs::set_permissions(path, std::fs::Permissions::from_mode(unix::MODE)).map_err(
                        |_| {
                            unfit("a socket that every user can open; set SocketMode=0660 in the socket unit")
                        },
                    )?;
                }
                check_listens(&listener)?;
                listener.set_nonblocking(true)?;
                listeners.push(Self::Lent(UnixListener::from_std(listener)?, path.to_owned()));
            } else if let Some(listener) = given.take_tcp_listener(index)? {
                check_listens(&listener)?;
                listener.set_nonblocking(true)?;
                listeners.push(Self::Tcp(TcpListener::from_std(listener)?));
            }
        }
        Ok(listeners)
    }

    /// Listens at `address`; port 0 takes a free one.
    pub fn tcp(address: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        // An exporter that is started again must not wait for the connections of the one before it to be forgotten.
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(Self::Tcp(TcpListener::from_std(socket.into())?))
    }

    /// Whether only this machine reaches it.
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self {
            Self::Unix(..) | Self::Lent(..) => true,
            Self::Tcp(listener) => listener.local_addr().is_ok_and(|at| Address::from(at).is_local()),
        }
    }

    /// The URI of the default export at this listener.
    pub fn uri(&self) -> io::Result<String> {
        match self {
            Self::Unix(_, path) | Self::Lent(_, path) => {
                Ok(format!("nbd+unix:///?socket={}", percent_encoded(&std::path::absolute(path)?)))
            }
            Self::Tcp(listener) => Ok(format!("nbd://{}", listener.local_addr()?)),
        }
    }

    /// The next connection, its options set.
    pub async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Self::Unix(listener, _) | Self::Lent(listener, _) => {
                let (stream, _) = listener.accept().await?;
                SockRef::from(&stream).set_send_buffer_size(SEND_BUFFER_BYTES)?;
                Ok(Accepted::Unix(stream))
            }
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                stream.set_nodelay(true)?;
                let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_EVERY).with_interval(KEEPALIVE_EVERY);
                SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(KEEPALIVES_MAX))?;
                Ok(Accepted::Tcp(stream))
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Self::Unix(_, path) = self {
            // Gone already is as good.
            let _ = std::fs::remove_file(path);
        }
    }
}

fn unfit(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("cannot serve NBD on {what}"))
}

/// With `Accept=yes` systemd gives a connection in place of a listener.
fn check_listens(socket: &impl AsFd) -> io::Result<()> {
    if SockRef::from(socket).is_listener()? { Ok(()) } else { Err(unfit("a socket that does not listen")) }
}

/// `path` as it stands in a URI's query.
#[must_use]
pub fn percent_encoded(path: &Path) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    percent_encode(path.as_os_str().as_encoded_bytes(), RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_file_has_a_uri_and_goes_with_its_listener() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("nbd sock");
        let listener = Listener::unix(&path).expect("binds");
        Listener::unix(&path).expect_err("in use");
        assert!(path.exists(), "the one that was refused has left it alone");
        assert!(listener.uri().expect("has one").ends_with("nbd%20sock"));
        drop(listener);
        assert!(!path.exists());
    }
}
