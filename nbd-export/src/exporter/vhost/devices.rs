//! The vhost-user connections of an exporter. Each is served on its volume's thread.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use csnap_nbd::core::limits::{CONNECTIONS_MAX, SHUTDOWN_TIME_MAX};
use csnap_nbd::export::{Export, Exports, OpenError};
use csnap_nbd::peer::FrontEnd;
use csnap_nbd::shell::client::Client;
use csnap_nbd::shell::serve::StillBusy;
use csnap_proto::Time;
use csnap_proto::binding::Parting;
use csnap_transport::os;
use csnap_vhost::Connection;
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument, info, info_span, warn};

use super::disk::ExportedDisk;
use crate::exporter::guests::Guests;
use crate::exporter::volume::VolumeExport;

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a guest waits for a busy volume that it may have had from an exporter without bindings. QEMU stands still meanwhile,
/// but some versions never try again after a refusal.
const OLD_GUEST_WAITS: Duration = Duration::from_secs(60);

type Parked = Vec<(Connection, Arc<VolumeExport>)>;

pub(in crate::exporter) struct Devices {
    volumes: Arc<Guests>,
    started: Time,
    /// Each connection holds a receiver until it is closed or parked.
    pause: watch::Sender<bool>,
    parked: Mutex<Parked>,
    /// The export name of each socket, by the path that it was bound to.
    names: Mutex<BTreeMap<PathBuf, String>>,
}

impl Devices {
    pub(in crate::exporter) fn new(volumes: Arc<Guests>) -> Arc<Self> {
        Arc::new(Self {
            volumes,
            started: os::now(),
            pause: watch::Sender::new(false),
            parked: Mutex::default(),
            names: Mutex::default(),
        })
    }

    pub(super) fn on_listening(&self, name: &str, listener: &UnixListener) {
        let path = listener.local_addr().ok().and_then(|address| Some(address.as_pathname()?.to_owned()));
        self.names.lock().extend(path.zip(Some(name.to_owned())));
    }

    /// Keeps a pause from succeeding, while connections are on their way here.
    fn expect(&self) -> impl Send + use<> {
        self.pause.subscribe()
    }

    pub(super) fn enter(self: &Arc<Self>, stream: UnixStream, name: String) {
        if self.pause.receiver_count() >= CONNECTIONS_MAX {
            return warn!(export = name, "vhost-user connection refused: there are too many");
        }
        let (this, expected) = (Arc::clone(self), self.expect());
        let client = Arc::new(Client::of_socket(&stream, FrontEnd::VhostUser));
        tokio::spawn(async move {
            let opened = tokio::select! {
                opened = Box::pin(this.open(&name, &client)) => opened,
                () = hang_up(&stream) => return,
            };
            match (opened, stream.into_std()) {
                (Ok(export), Ok(socket)) => {
                    this.serve(Connection { socket: socket.into(), setup: Vec::new() }, export, client)
                }
                (Ok(export), Err(_)) => this.volumes.release(export).await,
                // QEMU asks again every second, and the table of guests has logged the cause.
                (Err(_), _) if client.state().is_refused_for_good => {}
                (Err(why), _) => warn!(export = name, "vhost-user connection refused: {why}"),
            }
            drop(expected);
        });
    }

    async fn open(&self, name: &str, client: &Arc<Client>) -> Result<Arc<VolumeExport>, OpenError> {
        let mut until = None;
        loop {
            match Arc::clone(client).scope(self.volumes.open(name)).await {
                Err(OpenError::Busy(_) | OpenError::Refused(_))
                    if client.peer.since < self.started
                        && !client.state().is_refused_for_good
                        && Instant::now() < *until.get_or_insert(Instant::now() + OLD_GUEST_WAITS) =>
                {
                    sleep(RETRY_PAUSE).await;
                }
                opened => return opened.map(|(_, export)| export),
            }
        }
    }

    /// Serves a connection again after a pause, perhaps of another process.
    pub(in crate::exporter) fn resume(self: &Arc<Self>, connection: Connection, export: Arc<VolumeExport>) {
        let identify = || {
            let socket = UnixStream::from_std(connection.socket.try_clone().ok()?.into()).ok()?;
            let name = self.names.lock().get(socket.local_addr().ok()?.as_pathname()?)?.clone();
            Some((Arc::new(Client::of_socket(&socket, FrontEnd::VhostUser)), name))
        };
        let (this, expected, (client, name)) =
            (Arc::clone(self), self.expect(), identify().unwrap_or_default());
        tokio::spawn(async move {
            Arc::clone(&client).scope(this.volumes.resume(&name, &export)).await;
            this.serve(connection, export, client);
            drop(expected);
        });
    }

    /// Serves a connection, and releases its export when it ends.
    fn serve(self: &Arc<Self>, connection: Connection, export: Arc<VolumeExport>, client: Arc<Client>) {
        let served = Arc::clone(&client).sync_scope(|| self.volumes.for_connection(&export));
        let (this, pause) = (Arc::clone(self), self.pause.subscribe());
        let (is_cached, expected) = (self.volumes.reads_from_cache(), self.expect());
        let span = info_span!("vhost-user", export = %export.target());
        let serve = async move {
            csnap_vhost::serve(&ExportedDisk::new(&served, is_cached), connection, pause).await
        };
        let mut task = export.runtime().unwrap_or_else(Handle::current).spawn(serve.instrument(span.clone()));
        let follow = async move {
            let ended = tokio::select! {
                ended = &mut task => ended,
                () = client.expelled() => {
                    task.abort();
                    task.await
                }
            };
            client.on_parting(if matches!(ended, Ok(Ok(None))) {
                Parting::Closed
            } else {
                Parting::Interrupted
            });
            match ended {
                Ok(Ok(Some(connection))) => return this.park(connection, export),
                Ok(Err(why)) => warn!("connection closed: {why}"),
                _ => info!("connection closed"),
            }
            client.scope(this.volumes.release(export)).await;
            drop(expected);
        };
        tokio::spawn(follow.instrument(span));
    }

    fn park(self: &Arc<Self>, connection: Connection, export: Arc<VolumeExport>) {
        let mut parked = self.parked.lock();
        // Checked under the lock: a pause clears the flag before it takes the list.
        if *self.pause.borrow() { parked.push((connection, export)) } else { self.resume(connection, export) }
    }

    /// Takes every connection, once it has no request in flight. After an error, all are served as before.
    pub(in crate::exporter) async fn pause(self: &Arc<Self>) -> Result<Parked, StillBusy> {
        let (is_complete, parked) = self.collect().await;
        if is_complete {
            return Ok(parked);
        }
        parked.into_iter().for_each(|(connection, export)| self.resume(connection, export));
        Err(StillBusy)
    }

    /// Closes the connections that come to rest in time, and releases their volumes.
    pub(in crate::exporter) async fn stop(&self) {
        let releases = self.collect().await.1.into_iter().map(|(_, export)| self.volumes.release(export));
        let _ = timeout(SHUTDOWN_TIME_MAX, futures_util::future::join_all(releases)).await;
    }

    async fn collect(&self) -> (bool, Parked) {
        self.pause.send_replace(true);
        let is_complete = timeout(SHUTDOWN_TIME_MAX / 2, self.pause.closed()).await.is_ok();
        self.pause.send_replace(false);
        (is_complete, std::mem::take(&mut self.parked.lock()))
    }
}

async fn hang_up(stream: &UnixStream) {
    while stream.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
        sleep(RETRY_PAUSE).await;
    }
}
