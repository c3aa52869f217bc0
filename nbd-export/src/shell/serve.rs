//! Accepts connections, bounds their number, ends them in order.

use std::future::Future;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use csnap_proto::{Caller, Descriptors};
use csnap_transport::users::LocalPeer;
use csnap_transport::{Complaints, Place, Stream as Socket};
use rustix::process::{Resource, geteuid, getrlimit};
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{Instrument, debug, info, info_span, warn};

use super::connection::{Connection, End};
use super::listen::{Accepted, Listener, Stream};
use super::moderated::Moderated;
use super::negotiate::{NegotiateError, Negotiated, negotiate};
use super::seats::Seats;
use super::secure::Guard;
use super::unix::UnixSocket;
use super::{Stop, Stopped};
use crate::core::handshake::{Close, Handshake, Security};
use crate::core::limits::{CONNECTIONS_MAX, HANDSHAKE_INPUT_BYTES, SHUTDOWN_TIME_MAX};
use crate::core::window::Window;
use crate::export::{Export, Exports};

/// Pause after a failed accept: out of descriptors, most likely, which ends when a connection does.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves `exports` on every listener until `shutdown` is done; then finishes what clients were promised and returns. With a `guard`
/// TCP has TLS, and needs it where other machines reach it; who comes so sees the exports as the guard says.
pub async fn serve<X: Exports, V: Exports>(
    listeners: Vec<Listener>,
    exports: Arc<X>,
    guard: Option<Guard<V>>,
    shutdown: impl Future<Output = Stop>,
) {
    serve_users(listeners, exports, guard, None, shutdown).await;
}

/// As [`serve`]. If `tcp_users` is given, only they, root and our own user may use loopback TCP without TLS.
pub(crate) async fn serve_users<X: Exports, V: Exports>(
    listeners: Vec<Listener>,
    exports: Arc<X>,
    guard: Option<Guard<V>>,
    tcp_users: Option<Vec<u32>>,
    shutdown: impl Future<Output = Stop>,
) {
    let (stop, stopped) = watch::channel(None);
    let most = Descriptors::new(getrlimit(Resource::Nofile).current).connections(CONNECTIONS_MAX);
    // A network that is let in has half of them.
    let seats = if listeners.iter().all(Listener::is_local) { 0 } else { most / 2 };
    let slots = Arc::new(Semaphore::new(most - seats));
    let users = Arc::new(Seats::new(most - seats));
    let door = Arc::new(Door {
        exports,
        guard,
        tcp_users,
        complaints: Mutex::default(),
        slots,
        users,
        seats: Arc::new(Seats::new(seats)),
    });
    let mut loops = JoinSet::new();
    for listener in listeners {
        loops.spawn(accept(listener, Arc::clone(&door), stopped.clone()));
    }
    let how = shutdown.await;
    // Every loop holds a receiver until it has ended.
    let _ = stop.send(Some(how));
    // What cannot be finished (nobody serves, say) is left behind; it was never promised.
    if timeout(SHUTDOWN_TIME_MAX, async { while loops.join_next().await.is_some() {} }).await.is_err() {
        warn!(
            "connections are still open after {SHUTDOWN_TIME_MAX:?}: their volumes may not be synced or \
             released"
        );
    }
}

/// Accepts at one listener until told to stop, then waits for its connections.
async fn accept<X: Exports, V: Exports>(listener: Listener, door: Arc<Door<X, V>>, mut stopped: Stopped) {
    let mut connections = JoinSet::new();
    let is_local = listener.is_local();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            _ = stopped.wait_for(Option::is_some) => break,
        };
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) if is_of_one_connection(&error) => continue,
            Err(error) => {
                warn!(%error, "cannot accept a connection, trying again");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (stranger, slot) = match (&stream, &door.guard) {
            (Accepted::Tcp(stream), Some(guard)) if !is_local => {
                // Without an address it is gone already.
                let Ok(from) = stream.peer_addr() else { continue };
                (Some(guard.enter(from.ip())), None)
            }
            _ => match Arc::clone(&door.slots).try_acquire_owned() {
                Ok(slot) => (None, Some(slot)),
                Err(_) => {
                    warn!("connection refused: there are too many already");
                    continue;
                }
            },
        };
        let (door, stopped) = (Arc::clone(&door), stopped.clone());
        connections.spawn(async move {
            match stream {
                Accepted::Unix(stream) => door.serve_unix(stream, stopped).await,
                Accepted::Tcp(stream) => door.serve_tcp(stream, stranger, stopped).await,
            }
            drop(slot);
        });
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Whether a failure to accept concerns only the connection that was to be accepted.
fn is_of_one_connection(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset)
}

/// What connections come to.
struct Door<X, V> {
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
}

impl<X: Exports, V: Exports> Door<X, V> {
    /// The socket's mode has let the peer in; its credentials name it in the log, and keep one user from taking every connection.
    async fn serve_unix(&self, stream: UnixStream, stopped: Stopped) {
        let Ok(peer) = stream.peer_cred() else { return };
        let uid = peer.uid();
        let is_limited = uid != 0 && uid != geteuid().as_raw();
        let _seat = match is_limited.then(|| self.users.take(&uid)).transpose() {
            Ok(seat) => seat,
            Err(why) => return warn!("user {uid} is refused: {why}"),
        };
        let peer = info_span!("peer", uid, pid = peer.pid());
        let Ok(socket) = stream.into_std().and_then(UnixSocket::new) else { return };
        if self.exports.is_cached() {
            return serve_one(Moderated::new(socket), &*self.exports, stopped).instrument(peer).await;
        }
        // If that fails, so does the connection's first read.
        serve_plain(socket, |socket| drop(socket.watch(0)), &*self.exports, stopped).instrument(peer).await;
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
    async fn serve_tcp(&self, mut stream: TcpStream, mut stranger: Option<Place>, mut stopped: Stopped) {
        let refusal = if stranger.is_none() { self.refusal(&stream).await } else { None };
        let is_local = stranger.is_none() && refusal.is_none();
        let guard = match (&self.guard, refusal) {
            (Some(guard), _) => guard,
            (None, None) => {
                return serve_plain(Socket::Tcp(stream), to_this_runtime, &*self.exports, stopped).await;
            }
            (None, Some(why)) => {
                if self.complaints.lock().unwrap_or_else(PoisonError::into_inner).next().1 {
                    warn!("connection refused: {why}");
                }
                return;
            }
        };
        let Ok(from) = stream.peer_addr() else { return };
        let mut input = Window::new(HANDSHAKE_INPUT_BYTES);
        let begun = begin(if is_local { Security::Offered } else { Security::Required });
        let negotiated = tokio::select! {
            () = pushed_out(&mut stranger) => return,
            negotiated = negotiate(&mut stream, &mut input, begun, &*self.exports, &mut stopped) => negotiated,
        };
        let machine = match negotiated {
            Ok(Negotiated::StartTls(machine)) => machine,
            Err(why) if !is_local => return guard.complain(from, why),
            negotiated => {
                return attend(
                    (Socket::Tcp(stream), to_this_runtime),
                    negotiated,
                    input,
                    &*self.exports,
                    stopped,
                )
                .await;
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
        let seat = match stranger.take().map(|_| self.seats.take(&caller)).transpose() {
            Ok(seat) => seat,
            Err(why) => return warn!("{caller} is refused: {why}"),
        };
        info!(%caller, %from, "TLS established");
        let begun = (machine.secured(), Vec::new());
        let negotiated = negotiate(&mut stream, &mut input, begun, &*exports, &mut stopped).await;
        attend((stream, to_this_runtime), negotiated, input, &*exports, stopped).await;
        drop(seat);
    }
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

/// One connection from greeting to end, without TLS.
pub async fn serve_one<X: Exports>(stream: impl Stream, exports: &X, stopped: Stopped) {
    serve_plain(stream, |_| {}, exports, stopped).await;
}

/// If this fails, the socket works as before, and each request costs one more wake-up.
fn to_this_runtime(socket: &mut Socket) {
    let _ = socket.move_to_current_runtime();
}

async fn serve_plain<X: Exports, S: Stream>(
    mut stream: S,
    on_move: fn(&mut S),
    exports: &X,
    mut stopped: Stopped,
) {
    let mut input = Window::new(HANDSHAKE_INPUT_BYTES);
    let negotiated = negotiate(&mut stream, &mut input, begin(Security::None), exports, &mut stopped).await;
    attend((stream, on_move), negotiated, input, exports, stopped).await;
}

/// One connection from its export on, if it has one. `on_move` is called on the export's runtime, if that is another.
async fn attend<X: Exports, S: Stream>(
    (mut stream, on_move): (S, fn(&mut S)),
    negotiated: Result<Negotiated<X::Export>, NegotiateError>,
    input: Window,
    exports: &X,
    mut stopped: Stopped,
) {
    let attached = match negotiated {
        Ok(Negotiated::Attached(attached)) => attached,
        Ok(Negotiated::StartTls(_)) => unreachable!("it was not offered"),
        Err(why @ (NegotiateError::Closed(Close::Violation(_)) | NegotiateError::TimedOut)) => {
            return warn!("connection closed: {why}");
        }
        Err(why) => return debug!("connection closed: {why}"),
    };
    let name = attached.info.name;
    info!(export = name, form = ?attached.terms.form, "attached");
    let (terms, contexts, export) = (attached.terms, attached.contexts, Arc::clone(&attached.export));
    let runtime = export.runtime();
    let is_moved = runtime.is_some();
    let transmit = async move {
        if is_moved {
            on_move(&mut stream);
        }
        let connection = Connection::new(stream, terms, contexts, export, input.filled());
        drop(input);
        connection.run(&mut stopped).await
    };
    // The set aborts its task if this future is dropped.
    let mut task = JoinSet::new();
    task.spawn_on(transmit.in_current_span(), &runtime.unwrap_or_else(Handle::current));
    let end = task.join_next().await.expect("it has a task").unwrap_or_else(End::Inside);
    exports.release(attached.export).await;
    match end {
        End::Violation(_) | End::Stalled | End::Inside(_) => warn!(export = name, "connection closed: {end}"),
        _ => info!(export = name, "connection closed: {end}"),
    }
}
