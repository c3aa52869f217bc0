//! Accepts connections, pauses them for a handover, and ends them in order.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::warn;

use super::attend::{Parked, attend};
use super::door::{Census, Door, greet};
use super::listen::{Listener, Stream};
use super::secure::Guard;
use super::{Stop, Stopped};
use crate::core::limits::SHUTDOWN_TIME_MAX;
use crate::export::Exports;

/// Pause after a failed accept: out of descriptors, most likely, which ends when a connection does.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Before a handover, handshakes get this long to finish.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(500);

/// For the requests in flight at a handover. The other guests wait meanwhile.
const PAUSE_TIME_MAX: Duration = Duration::from_secs(5);

/// Serves `exports` on every listener until `shutdown` is done; then finishes what clients were promised and returns. With a `guard`
/// TCP has TLS, and needs it where other machines reach it; who comes so sees the exports as the guard says.
pub async fn serve<X: Exports, V: Exports>(
    listeners: Vec<Listener>,
    exports: Arc<X>,
    guard: Option<Guard<V>>,
    shutdown: impl Future<Output = Stop>,
) {
    let mut server = Server::new(listeners, exports, guard, None);
    server.accept();
    server.stop(shutdown.await).await;
}

/// One connection from greeting to end, without TLS.
pub async fn serve_one<X: Exports>(mut stream: impl Stream, exports: &X, mut stopped: Stopped) {
    if let Some(opened) = greet(&mut stream, exports, &mut stopped).await {
        attend(Box::new(stream), opened, exports, stopped, None).await;
    }
}

/// A connection did not come to rest.
#[derive(Debug, thiserror::Error)]
#[error("a connection still has requests in flight; see csnap health, and try again")]
pub struct StillBusy;

/// Listeners and their connections. Dropping it ends them at once.
pub struct Server<X: Exports, V> {
    listeners: Vec<Arc<Listener>>,
    door: Arc<Door<X, V>>,
    loops: JoinSet<()>,
    _alive: watch::Sender<()>,
}

impl<X: Exports, V: Exports> Server<X, V> {
    /// If `tcp_users` is given, only they, root and our own user may use loopback TCP without TLS.
    pub fn new(
        listeners: Vec<Listener>,
        exports: Arc<X>,
        guard: Option<Guard<V>>,
        tcp_users: Option<Vec<u32>>,
    ) -> Self {
        let (alive, is_alive) = watch::channel(());
        let door = Door::new(exports, guard, tcp_users, listeners.iter().all(Listener::is_local), is_alive);
        Self {
            listeners: listeners.into_iter().map(Arc::new).collect(),
            door: Arc::new(door),
            loops: JoinSet::new(),
            _alive: alive,
        }
    }

    /// The listening sockets.
    pub fn listeners(&self) -> impl Iterator<Item = &Listener> {
        self.listeners.iter().map(Arc::as_ref)
    }

    /// The admission control that all listeners share.
    pub fn door(&self) -> Arc<Door<X, V>> {
        Arc::clone(&self.door)
    }

    /// Starts to accept connections.
    pub fn accept(&mut self) {
        assert!(self.loops.is_empty(), "it accepts already");
        for listener in &self.listeners {
            self.loops.spawn(accept(Arc::clone(listener), self.door()));
        }
    }

    /// Stops accepting, closes TLS connections, and parks all others. After an error it serves as before; otherwise the caller goes on with
    /// [`Self::unpause`] or [`Self::abandon`].
    pub async fn pause(&mut self) -> Result<Vec<(Parked, Arc<X::Export>)>, StillBusy> {
        self.loops.shutdown().await;
        self.wait_for(HANDSHAKE_GRACE, |census| census.unparkable == 0).await;
        self.door.evict.send_replace(Some(Stop::Restart));
        if self.wait_for(SHUTDOWN_TIME_MAX, |census| census.unparkable == 0).await {
            self.door.pause.send_replace(true);
            if self.wait_for(PAUSE_TIME_MAX, Census::is_empty).await {
                return Ok(self.door.take_parked());
            }
        }
        self.unpause();
        self.door.take_parked().into_iter().for_each(|(parked, export)| self.resume(parked, export));
        self.accept();
        Err(StillBusy)
    }

    /// Lets connections run again.
    pub fn unpause(&self) {
        self.door.evict.send_replace(None);
        self.door.pause.send_replace(false);
    }

    pub(crate) fn resume(&self, parked: Parked, export: Arc<X::Export>) {
        self.door.resume(parked, export);
    }

    /// The listeners are another process's now, so their socket files must stay.
    pub fn abandon(&mut self) {
        std::mem::forget(std::mem::take(&mut self.listeners));
    }

    /// Finishes what clients were promised. What cannot be finished in time (no server serves, say) is left behind.
    pub async fn stop(mut self, how: Stop) {
        self.loops.shutdown().await;
        self.listeners.clear();
        self.door.evict.send_replace(Some(how));
        self.door.stop.send_replace(Some(how));
        if !self.wait_for(SHUTDOWN_TIME_MAX, Census::is_empty).await {
            warn!(
                "connections are still open after {SHUTDOWN_TIME_MAX:?}: their volumes may not be synced or released"
            );
        }
    }

    async fn wait_for(&self, within: Duration, holds: impl FnMut(&Census) -> bool) -> bool {
        timeout(within, self.door.census.subscribe().wait_for(holds)).await.is_ok()
    }
}

async fn accept<X: Exports, V: Exports>(listener: Arc<Listener>, door: Arc<Door<X, V>>) {
    let is_local = listener.is_local();
    loop {
        match listener.accept().await {
            Ok(stream) => door.enter(stream, is_local),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
                ) => {}
            Err(error) => {
                warn!(%error, "cannot accept a connection, trying again");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
