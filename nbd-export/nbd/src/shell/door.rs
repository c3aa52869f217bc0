//! Decides who may connect, bounds the number of connections, and gives each a task.

use std::sync::Arc;

use csnap_proto::{Caller, Descriptors};
use csnap_transport::users::LocalPeer;
use csnap_transport::{Complaints, Place, Stream as Socket};
use parking_lot::Mutex;
use rustix::net::AddressFamily;
use rustix::process::{Resource, geteuid, getrlimit};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Semaphore, watch};
use tracing::{Instrument, info, info_span, warn};

use super::attend::{Opened, Parked, attend};
use super::client::Client;
use super::listen::{Accepted, Stream};
use super::moderated::Moderated;
use super::negotiate::{Negotiated, negotiate};
use super::seats::Seats;
use super::secure::Guard;
use super::unix::UnixSocket;
use super::{Stop, Stopped};
use crate::core::handshake::{Handshake, Security};
use crate::core::limits::{CONNECTIONS_MAX, HANDSHAKE_INPUT_BYTES};
use crate::core::window::Window;
use crate::export::Exports;
use crate::peer::FrontEnd;

/// The connections that have a task.
#[derive(Debug, Default)]
pub(super) struct Census {
    /// In their handshake, or with TLS: their state cannot pass to another process.
    pub(super) unparkable: usize,
    parkable: usize,
}

impl Census {
    pub(super) fn is_empty(&self) -> bool {
        self.unparkable + self.parkable == 0
    }
}

/// One connection's entry in the census.
pub struct Counted {
    census: watch::Sender<Census>,
    is_parkable: bool,
}

impl Counted {
    fn new(census: &watch::Sender<Census>, is_parkable: bool) -> Self {
        census.send_modify(|census| {
            *if is_parkable { &mut census.parkable } else { &mut census.unparkable } += 1
        });
        Self { census: census.clone(), is_parkable }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.census.send_modify(|census| {
            *if self.is_parkable { &mut census.parkable } else { &mut census.unparkable } -= 1
        });
    }
}

/// What connections come to.
pub struct Door<X: Exports, V> {
    exports: Arc<X>,
    guard: Option<Guard<V>>,
    tcp_users: Option<Vec<u32>>,
    complaints: Mutex<Complaints>,
    /// Of this machine's connections.
    slots: Arc<Semaphore>,
    /// The same by user, of those who do not run the exporter.
    users: Arc<Seats<u32>>,
    /// Of other machines' connections.
    seats: Arc<Seats<Caller>>,
    pub(super) census: watch::Sender<Census>,
    /// Ends the unparkable connections.
    pub(super) evict: watch::Sender<Option<Stop>>,
    /// Ends the others.
    pub(super) stop: watch::Sender<Option<Stop>>,
    /// Parks the others.
    pub(super) pause: watch::Sender<bool>,
    parked: Mutex<Vec<(Parked, Arc<X::Export>)>>,
    /// Every task is dropped when this closes.
    is_alive: watch::Receiver<()>,
}

impl<X: Exports, V: Exports> Door<X, V> {
    pub(super) fn new(
        exports: Arc<X>,
        guard: Option<Guard<V>>,
        tcp_users: Option<Vec<u32>>,
        is_local: bool,
        is_alive: watch::Receiver<()>,
    ) -> Self {
        let most = Descriptors::new(getrlimit(Resource::Nofile).current).connections(CONNECTIONS_MAX);
        // A network that is let in has half of them.
        let seats = if is_local { 0 } else { most / 2 };
        Self {
            exports,
            guard,
            tcp_users,
            complaints: Mutex::default(),
            slots: Arc::new(Semaphore::new(most - seats)),
            users: Arc::new(Seats::new(most - seats)),
            seats: Arc::new(Seats::new(seats)),
            census: watch::Sender::default(),
            evict: watch::Sender::default(),
            stop: watch::Sender::default(),
            pause: watch::Sender::default(),
            parked: Mutex::default(),
            is_alive,
        }
    }

    /// A new connection, from a listener that only this machine reaches or not.
    pub(super) fn enter(self: &Arc<Self>, stream: Accepted, is_local: bool) {
        let (stranger, slot) = match (&stream, &self.guard) {
            (Accepted::Tcp(stream), Some(guard)) if !is_local => {
                // Without an address it is gone already.
                let Ok(from) = stream.peer_addr() else { return };
                (Some(guard.enter(from.ip())), None)
            }
            _ => match Arc::clone(&self.slots).try_acquire_owned() {
                Ok(slot) => (None, Some(slot)),
                Err(_) => return warn!("connection refused: there are too many already"),
            },
        };
        let (door, counted) = (Arc::clone(self), Counted::new(&self.census, false));
        self.spawn(client_of(&stream), async move {
            match stream {
                Accepted::Unix(stream) => door.serve_unix(stream, None, counted).await,
                Accepted::Tcp(stream) => door.serve_tcp(stream, stranger, counted).await,
            }
            drop(slot);
        });
    }

    /// Serves a parked connection again. `export` is attached for it already.
    pub fn resume(self: &Arc<Self>, Parked { socket, agreed, buffered }: Parked, export: Arc<X::Export>) {
        let (door, counted) = (Arc::clone(self), self.expect_connections());
        let slot = Arc::clone(&self.slots).try_acquire_owned();
        let stream = match rustix::net::sockopt::socket_domain(&socket) {
            Ok(AddressFamily::UNIX) => UnixStream::from_std(socket.into()).map(Accepted::Unix),
            _ => TcpStream::from_std(socket.into()).map(Accepted::Tcp),
        };
        self.spawn(stream.as_ref().map(client_of).unwrap_or_default(), async move {
            door.exports.resume(&agreed.name, &export).await;
            let opened = Opened { agreed, buffered, export };
            match stream {
                Ok(Accepted::Unix(stream)) => door.serve_unix(stream, Some(opened), counted).await,
                Ok(Accepted::Tcp(stream)) => {
                    door.serve_plain(Box::new(Socket::Tcp(stream)), Some(opened), counted).await
                }
                Err(error) => {
                    warn!(%error, "cannot resume a connection");
                    door.exports.release(opened.export).await;
                }
            }
            drop(slot);
        });
    }

    /// A pause or a stop waits while the result lives.
    pub fn expect_connections(&self) -> Counted {
        Counted::new(&self.census, true)
    }

    pub(super) fn take_parked(&self) -> Vec<(Parked, Arc<X::Export>)> {
        std::mem::take(&mut self.parked.lock())
    }

    fn spawn(&self, client: Client, connection: impl Future<Output = ()> + Send + 'static) {
        let (mut is_alive, connection) =
            (self.is_alive.clone(), Arc::new(client).scope(Box::pin(connection)));
        tokio::spawn(async move {
            tokio::select! {
                () = connection => {}
                _ = is_alive.changed() => {}
            }
        });
    }

    /// The socket's mode has let the peer in; its credentials name it in the log, and keep one user from taking every connection.
    async fn serve_unix(
        self: &Arc<Self>,
        stream: UnixStream,
        resumed: Option<Opened<X::Export>>,
        counted: Counted,
    ) {
        let admit = || {
            let peer = stream.peer_cred().ok()?;
            let uid = peer.uid();
            let seat = match (uid != 0 && uid != geteuid().as_raw()).then(|| self.users.take(&uid)) {
                Some(Err(why)) if resumed.is_none() => {
                    warn!("user {uid} is refused: {why}");
                    return None;
                }
                seat => seat,
            };
            Some((
                stream.into_std().and_then(UnixSocket::new).ok()?,
                seat,
                info_span!("peer", uid, pid = peer.pid()),
            ))
        };
        match (admit(), resumed) {
            (Some((socket, _seat, peer)), resumed) => {
                let stream: Box<dyn Stream> = if self.exports.is_cached() {
                    Box::new(Moderated::new(socket))
                } else {
                    Box::new(socket)
                };
                self.serve_plain(stream, resumed, counted).instrument(peer).await;
            }
            (None, Some(opened)) => self.exports.release(opened.export).await,
            (None, None) => {}
        }
    }

    /// A connection without TLS, from its greeting on unless it is `opened`.
    async fn serve_plain(
        self: &Arc<Self>,
        mut stream: Box<dyn Stream>,
        opened: Option<Opened<X::Export>>,
        counted: Counted,
    ) {
        let opened = match opened {
            None => greet(&mut *stream, &*self.exports, &mut self.evict.subscribe()).await,
            opened => opened,
        };
        let Some(opened) = opened else { return };
        let _counted = self.expect_connections();
        drop(counted);
        let paused =
            attend(stream, opened, &*self.exports, self.stop.subscribe(), Some(self.pause.subscribe())).await;
        let Some((parked, export)) = paused else { return };
        let mut all = self.parked.lock();
        // Checked under the lock: a pause that is given up clears the flag before it takes the list.
        if *self.pause.borrow() { all.push((parked, export)) } else { self.resume(parked, export) }
    }

    /// Why a local user may not use TCP without TLS, if so.
    async fn refusal(&self, stream: &TcpStream) -> Option<String> {
        let users = self.tcp_users.as_ref()?;
        match LocalPeer::of(stream).await {
            Ok(peer) if peer.is_root_or_us() || users.contains(&peer.uid) => None,
            Ok(peer) => Some(format!("user {} is not in nbd_tcp_users", peer.uid)),
            Err(error) => Some(format!("cannot tell the peer's user: {error}")),
        }
    }

    /// Of this machine, or of a stranger.
    async fn serve_tcp(
        self: &Arc<Self>,
        mut stream: TcpStream,
        mut stranger: Option<Place>,
        counted: Counted,
    ) {
        let refusal = if stranger.is_none() { self.refusal(&stream).await } else { None };
        let is_local = stranger.is_none() && refusal.is_none();
        let guard = match (&self.guard, refusal) {
            (Some(guard), _) => guard,
            (None, None) => return self.serve_plain(Box::new(Socket::Tcp(stream)), None, counted).await,
            (None, Some(why)) => {
                if self.complaints.lock().next().1 {
                    warn!("connection refused: {why}");
                }
                return;
            }
        };
        let Ok(from) = stream.peer_addr() else { return };
        let (mut input, mut stopped) = (Window::new(HANDSHAKE_INPUT_BYTES), self.evict.subscribe());
        let begun = begin(if is_local { Security::Offered } else { Security::Required });
        let negotiated = tokio::select! {
            () = pushed_out(&mut stranger) => return,
            negotiated = negotiate(&mut stream, &mut input, begun, &*self.exports, &mut stopped) => negotiated,
        };
        let machine = match negotiated {
            Ok(Negotiated::StartTls(machine)) => machine,
            Err(why) if !is_local => return guard.complain(from, why),
            negotiated => {
                let Some(opened) = Opened::after(negotiated, input) else { return };
                return self.serve_plain(Box::new(Socket::Tcp(stream)), Some(opened), counted).await;
            }
        };
        let admitted = tokio::select! {
            admitted = guard.admit(stream) => admitted,
            () = pushed_out(&mut stranger) => return,
            _ = stopped.wait_for(Option::is_some) => return,
        };
        let (mut stream, caller, exports) = match admitted {
            Ok(admitted) => admitted,
            Err(why) => return guard.complain(from, why),
        };
        let _seat = match stranger.take().map(|_| self.seats.take(&caller)).transpose() {
            Ok(seat) => seat,
            Err(why) => return warn!("{caller} is refused: {why}"),
        };
        info!(%caller, %from, "TLS established");
        let begun = (machine.secured(), Vec::new());
        let negotiated = negotiate(&mut stream, &mut input, begun, &*exports, &mut stopped).await;
        if let Some(opened) = Opened::after(negotiated, input) {
            attend(Box::new(stream), opened, &*exports, stopped, None).await;
        }
    }
}

fn client_of(stream: &Accepted) -> Client {
    match stream {
        Accepted::Unix(socket) => Client::of_socket(socket, FrontEnd::Nbd),
        Accepted::Tcp(_) => Client::default(),
    }
}

/// Negotiates without TLS.
pub(super) async fn greet<X: Exports>(
    stream: &mut dyn Stream,
    exports: &X,
    stopped: &mut Stopped,
) -> Option<Opened<X::Export>> {
    let mut input = Window::new(HANDSHAKE_INPUT_BYTES);
    let negotiated = negotiate(stream, &mut input, begin(Security::None), exports, stopped).await;
    Opened::after(negotiated, input)
}

/// Returns when a stranger has to go; never for others.
async fn pushed_out(stranger: &mut Option<Place>) {
    match stranger {
        Some(place) => place.lost().await,
        None => std::future::pending().await,
    }
}

fn begin(security: Security) -> (Handshake, Vec<u8>) {
    let mut greeting = Vec::new();
    (Handshake::new(security, &mut greeting), greeting)
}
