//! Reaches another host through a third one when the direct link is down.
//!
//! A relay is a host daemon. The client authenticates by TLS, and sends the line `{"Relay":"IP:PORT"}`. The relay connects to that
//! address, and answers with one byte. Both sides then drop their TLS state, and the relay copies bytes between the two sockets.
//! The client's TLS session with the target runs inside, so the relay can neither read nor forge it.
//!
//! No byte is lost at the switch, because in every csnap protocol the client speaks first, and it waits for the relay's answer.
//!
//! If a relay's process hangs, its kernel still acknowledges data and keepalives, so TCP's timeouts never end the tunnel. A client that
//! expects answers notices that by itself. One that only sends must call [`until_hung`], which sends the line `"Heartbeat"` on a second
//! connection, and then a byte four times a second. The thread that carries the tunnels echoes each.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use csnap_proto::Role;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::{Address, Stream, Tls, tcp};

/// The delay before each further path is tried. Callers allow 250 ms to connect, and an agent with the shortest lease 100 ms.
const HEAD_START: Duration = Duration::from_millis(40);

/// With one link down, any third host reaches the target. The others are spares.
const RELAYS_MAX: usize = 3;

/// How long a relay may take to reach the target.
const OPEN_WITHIN: Duration = Duration::from_secs(1);

/// The ends of a tunnel cannot see that its far half is dead, so the relay closes it after this much silence.
const DEAD_AFTER: Duration = Duration::from_secs(3);

const BEAT_EVERY: Duration = Duration::from_millis(250);

/// A relay that echoes no heartbeat for this long has hung.
const HUNG_AFTER: Duration = Duration::from_secs(2);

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
    let mut relayed = pin!(async {
        let (tunnel, took) = through_any(target, tls).await?;
        // The target may just have started, and a needless tunnel would make two hosts depend on a third. Opening the tunnel took
        // four round trips, and this needs one.
        let again = timeout(HEAD_START.min(took / 2), TcpStream::connect(target)).await;
        Some(again.ok().and_then(Result::ok).unwrap_or(tunnel))
    });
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

/// Ends when the relay of a connection to `target` has hung or gone. `peer` is the far address of its socket. Never ends if the
/// connection is direct.
pub async fn until_hung(peer: Option<SocketAddr>, target: SocketAddr, tls: Option<&Tls>) {
    let is_relay = |peer: &SocketAddr| peer.ip() != target.ip() && RELAYS.get().is_some();
    let (Some(relay), Some(tls)) = (peer.filter(is_relay), tls) else {
        return std::future::pending().await;
    };
    let Ok(Some(mut socket)) = timeout(HUNG_AFTER, Box::pin(ask(relay, "\"Heartbeat\"", tls))).await else {
        return;
    };
    while socket.write_u8(0).await.is_ok() && matches!(timeout(HUNG_AFTER, socket.read_u8()).await, Ok(Ok(_)))
    {
        sleep(BEAT_EVERY).await;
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

/// Returns the first tunnel, and how long its relay took.
async fn through_any(target: SocketAddr, tls: &Tls) -> Option<(TcpStream, Duration)> {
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
            let (began, request) = (Instant::now(), format!("{{\"Relay\":\"{target}\"}}"));
            Some((timeout(OPEN_WITHIN, ask(relay, &request, &tls)).await.ok()??, began.elapsed()))
        });
    }
    loop {
        if let Ok(Some(opened)) = attempts.join_next().await? {
            return Some(opened);
        }
    }
}

/// Returns the bare socket, once the relay has granted the request.
async fn ask(relay: SocketAddr, request: &str, tls: &Tls) -> Option<TcpStream> {
    let socket = TcpStream::connect(relay).await.ok()?;
    socket.set_nodelay(true).ok()?;
    let (mut stream, _) = tls.connect(socket).await.ok().filter(|(_, peer)| peer.role == Role::Operator)?;
    stream.write_all(format!("{request}\n").as_bytes()).await.ok()?;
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

/// The relay's side of [`ask`]. The socket belongs to no runtime.
async fn grant(mut client: Stream) -> io::Result<std::net::TcpStream> {
    client.write_u8(OPENED).await?;
    client.flush().await?;
    tuned(without_tls(client)?)
}

fn tuned(stream: TcpStream) -> io::Result<std::net::TcpStream> {
    tcp::tune(&stream, DEAD_AFTER)?;
    stream.into_std()
}

/// The relay's two sockets of one connection.
#[derive(Debug)]
pub struct Tunnel([std::net::TcpStream; 2]);

impl Tunnel {
    /// Connects to `target` for a client whose request the caller has read and permitted.
    ///
    /// # Errors
    /// The target does not answer, or the client is gone.
    pub async fn open(client: Stream, target: SocketAddr) -> io::Result<Self> {
        let far = timeout(OPEN_WITHIN, TcpStream::connect(target)).await??;
        Ok(Self([grant(client).await?, tuned(far)?]))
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

/// The relay's socket to a client of [`until_hung`].
#[derive(Debug)]
pub struct Heartbeat(std::net::TcpStream);

impl Heartbeat {
    /// Grants a request that the caller has read and permitted.
    ///
    /// # Errors
    /// The client is gone.
    pub async fn open(client: Stream) -> io::Result<Self> {
        grant(client).await.map(Self)
    }

    /// Echoes until the client has closed. It must run on the runtime of the tunnels.
    ///
    /// # Errors
    /// The socket has failed.
    pub async fn echo(self) -> io::Result<()> {
        let (mut beats, mut echoes) = TcpStream::from_std(self.0)?.into_split();
        tokio::io::copy(&mut beats, &mut echoes).await.map(drop)
    }
}
