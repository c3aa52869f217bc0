//! Reaches another host through a third one when the direct link is down.
//!
//! A relay is a host daemon. The client authenticates by TLS, and sends the line `{"Relay":"IP:PORT"}`. The relay connects to that
//! address, and answers with one byte. Both sides then drop their TLS state, and the relay copies bytes between the two sockets.
//! The client's TLS session with the target runs inside, so the relay can neither read nor forge it.
//!
//! No byte is lost at the switch, because in every csnap protocol the client speaks first, and it waits for the relay's answer.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use csnap_proto::Role;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::{Address, Stream, Tls};

/// The delay before each further path is tried. The shortest connect timeout of a caller is 250 ms.
const HEAD_START: Duration = Duration::from_millis(40);

/// With one link down, any third host reaches the target. The others are spares.
const RELAYS_MAX: usize = 3;

/// How long a relay may take to reach the target.
const OPEN_WITHIN: Duration = Duration::from_secs(1);

/// The ends of a tunnel cannot see that its far half is dead, so the relay closes it after this much silence.
const DEAD_AFTER: Duration = Duration::from_secs(3);

/// Four TLS records in each direction.
const BUFFER_BYTES: usize = 64 << 10;

const OPENED: u8 = b'Y';

/// Thousands of volumes may reconnect at once. Without a limit, all their handshakes would time out together.
static HANDSHAKES: Semaphore = Semaphore::const_new(16);

type Locator = Box<dyn Fn() -> Vec<SocketAddr> + Send + Sync>;

static RELAYS: OnceLock<Locator> = OnceLock::new();

/// Tells this process how to list the relays, best first. Only the first call counts.
pub fn use_relays(list: impl Fn() -> Vec<SocketAddr> + Send + Sync + 'static) {
    let _ = RELAYS.set(Box::new(list));
}

/// Connects to `target`, through a relay if its host does not answer. The caller bounds the time, and authenticates the target.
///
/// # Errors
/// That of the direct attempt.
pub async fn connect(target: SocketAddr, tls: Option<&Tls>) -> io::Result<TcpStream> {
    let mut direct = pin!(TcpStream::connect(target));
    let Some(tls) = tls.filter(|_| !Address::from(target).is_local()) else { return direct.await };
    let mut relayed = pin!(through_any(target, tls));
    tokio::select! {
        biased;
        result = &mut direct => match result {
            Err(error) if !is_from_host(&error, target).await => relayed.await.ok_or(error),
            result => result,
        },
        stream = &mut relayed => match stream {
            Some(stream) => Ok(stream),
            None => direct.await,
        },
    }
}

/// Whether the host of `target` answers without a relay.
pub async fn reaches_directly(target: SocketAddr) -> bool {
    match timeout(OPEN_WITHIN, TcpStream::connect(target)).await {
        Ok(Err(error)) => is_from_host(&error, target).await,
        attempt => attempt.is_ok(),
    }
}

/// A closed port and a firewall that rejects both refuse a connection. Only the firewall also refuses that to the host's daemon.
async fn is_from_host(error: &io::Error, target: SocketAddr) -> bool {
    if error.kind() != io::ErrorKind::ConnectionRefused {
        return false;
    }
    let daemon = RELAYS.get().and_then(|list| list().into_iter().find(|relay| relay.ip() == target.ip()));
    let Some(daemon) = daemon else { return true };
    !matches!(timeout(HEAD_START, TcpStream::connect(daemon)).await, Ok(Err(_)))
}

async fn through_any(target: SocketAddr, tls: &Tls) -> Option<TcpStream> {
    let list = RELAYS.get()?;
    // No queue: its head would always be the caller that is about to time out.
    let _permit = loop {
        sleep(HEAD_START).await;
        if let Ok(permit) = HANDSHAKES.try_acquire() {
            break permit;
        }
    };
    let mut attempts = JoinSet::new();
    let relays = list().into_iter().filter(|relay| relay.ip() != target.ip()).take(RELAYS_MAX);
    for (relay, rank) in relays.zip(0..) {
        let tls = tls.clone();
        attempts.spawn(async move {
            sleep(HEAD_START * rank).await;
            timeout(OPEN_WITHIN, through(relay, target, &tls)).await.ok()?
        });
    }
    loop {
        if let Ok(Some(stream)) = attempts.join_next().await? {
            return Some(stream);
        }
    }
}

async fn through(relay: SocketAddr, target: SocketAddr, tls: &Tls) -> Option<TcpStream> {
    let socket = TcpStream::connect(relay).await.ok()?;
    socket.set_nodelay(true).ok()?;
    let (mut stream, _) = tls.connect(socket).await.ok().filter(|(_, peer)| peer.role == Role::Operator)?;
    stream.write_all(format!("{{\"Relay\":\"{target}\"}}\n").as_bytes()).await.ok()?;
    stream.flush().await.ok()?;
    stream.read_u8().await.ok().filter(|answer| *answer == OPENED)?;
    without_tls(stream).ok()
}

fn without_tls(stream: Stream) -> io::Result<TcpStream> {
    let Stream::Tls(stream) = stream else { return Err(io::ErrorKind::InvalidInput.into()) };
    Ok(match stream.0 {
        tokio_rustls::TlsStream::Client(stream) => stream.into_inner().0.into_socket(),
        tokio_rustls::TlsStream::Server(stream) => stream.into_inner().0.into_socket(),
    })
}

/// The relay's two sockets of one connection.
#[derive(Debug)]
pub struct Tunnel([std::net::TcpStream; 2]);

impl Tunnel {
    /// Connects to `target` for a client whose request the caller has read and permitted.
    ///
    /// # Errors
    /// The target does not answer, or the client is gone.
    pub async fn open(mut client: Stream, target: SocketAddr) -> io::Result<Self> {
        let far = timeout(OPEN_WITHIN, TcpStream::connect(target)).await??;
        client.write_u8(OPENED).await?;
        client.flush().await?;
        let sockets = [without_tls(client)?.into_std()?, far.into_std()?];
        let keepalive = TcpKeepalive::new().with_time(DEAD_AFTER / 3).with_interval(DEAD_AFTER / 3);
        for socket in sockets.iter().map(SockRef::from) {
            socket.set_tcp_nodelay(true)?;
            socket.set_tcp_user_timeout(Some(DEAD_AFTER))?;
            socket.set_tcp_keepalive(&keepalive)?;
        }
        Ok(Self(sockets))
    }

    /// Copies bytes until both ends have closed. It may run on any runtime.
    ///
    /// # Errors
    /// Either socket has failed.
    pub async fn carry(self) -> io::Result<()> {
        let [near, far] = self.0.map(TcpStream::from_std);
        copy_bidirectional_with_sizes(&mut near?, &mut far?, BUFFER_BYTES, BUFFER_BYTES).await.map(drop)
    }
}
