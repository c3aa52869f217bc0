//! The vhost-user connections of an exporter. Each is served on its volume's thread.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use csnap_proto::Time;
use csnap_vhost::Connection;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument, info, info_span, warn};

use super::disk::ExportedDisk;
use crate::core::limits::{CONNECTIONS_MAX, SHUTDOWN_TIME_MAX};
use crate::export::{Export, Exports, OpenError};
use crate::exporter::volume::VolumeExport;
use crate::exporter::volumes::Volumes;
use crate::shell::age::{self, CLIENT_SINCE};
use crate::shell::serve::StillBusy;

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a busy volume is waited for: by a new guest, and by one that had it from an earlier exporter. QEMU stands still meanwhile,
/// but some versions never try again after a refusal.
const NEW_GUEST_WAITS: Duration = Duration::from_secs(2);
const OLD_GUEST_WAITS: Duration = Duration::from_secs(60);

type Parked = Vec<(Connection, Arc<VolumeExport>)>;

pub(in crate::exporter) struct Devices {
    volumes: Arc<Volumes>,
    started: Time,
    /// Each connection holds a receiver until it is closed or parked.
    pause: watch::Sender<bool>,
    parked: Mutex<Parked>,
}

impl Devices {
    pub(in crate::exporter) fn new(volumes: Arc<Volumes>) -> Arc<Self> {
        Arc::new(Self {
            volumes,
            started: age::now(),
            pause: watch::Sender::new(false),
            parked: Mutex::default(),
        })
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
        tokio::spawn(async move {
            let opened = tokio::select! {
                opened = Box::pin(this.open(&name, age::of_peer(&stream))) => opened,
                () = hang_up(&stream) => return,
            };
            match (opened, stream.into_std()) {
                (Ok(export), Ok(socket)) => {
                    this.resume(Connection { socket: socket.into(), setup: Vec::new() }, export)
                }
                (Ok(export), Err(_)) => this.volumes.release(export).await,
                (Err(why), _) => warn!(export = name, "vhost-user connection refused: {why}"),
            }
            drop(expected);
        });
    }

    async fn open(&self, name: &str, since: Time) -> Result<Arc<VolumeExport>, OpenError> {
        let mut until = None;
        loop {
            let opened = CLIENT_SINCE.scope(since, self.volumes.open(name)).await;
            let wait = if since < self.started { OLD_GUEST_WAITS } else { NEW_GUEST_WAITS };
            match opened {
                Err(OpenError::Busy(why) | OpenError::Refused(why))
                    if !why.contains(age::LOST_WRITES)
                        && Instant::now() < *until.get_or_insert(Instant::now() + wait) =>
                {
                    sleep(RETRY_PAUSE).await;
                }
                opened => return opened.map(|(_, export)| export),
            }
        }
    }

    /// Serves a connection, and releases its export when it ends.
    pub(in crate::exporter) fn resume(self: &Arc<Self>, connection: Connection, export: Arc<VolumeExport>) {
        let (this, pause, served) = (Arc::clone(self), self.pause.subscribe(), Arc::clone(&export));
        let (is_cached, expected) = (self.volumes.is_cached(), self.expect());
        let span = info_span!("vhost-user", export = %export.target());
        let serve = async move {
            csnap_vhost::serve(&ExportedDisk { export: &served, is_cached }, connection, pause).await
        };
        let task = export.runtime().unwrap_or_else(Handle::current).spawn(serve.instrument(span.clone()));
        let follow = async move {
            match task.await {
                Ok(Ok(Some(connection))) => return this.park(connection, export),
                Ok(Err(why)) => warn!("connection closed: {why}"),
                _ => info!("connection closed"),
            }
            this.volumes.release(export).await;
            drop(expected);
        };
        tokio::spawn(follow.instrument(span));
    }

    fn park(self: &Arc<Self>, connection: Connection, export: Arc<VolumeExport>) {
        let mut parked = self.parked.lock().unwrap_or_else(PoisonError::into_inner);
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
        (is_complete, std::mem::take(&mut self.parked.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

async fn hang_up(stream: &UnixStream) {
    while stream.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
        sleep(RETRY_PAUSE).await;
    }
}
