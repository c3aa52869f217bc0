//! Passes an exporter's sockets and volumes to its successor, over the control socket.
//!
//! ```text
//! old                                                     successor
//!                                         ◄── TakeOver    has its configuration, the pool and a server
//! flushes while guests go on
//! pauses the connections between requests
//! reserves the volumes for itself         ── Item … End ►
//!                                         ◄── Ready       has attached the snapshots
//! releases the volumes                    ── Commit ────►
//!                                         ◄── Inherited   has taken over the reservations; attaches, and serves
//! exits
//! ```
//!
//! Invariants: the successor touches no socket before it has read `Commit`, and the old exporter none after it has sent that. Until
//! then, any failure leaves the old exporter serving. A volume has one writer at a time, as always.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use csnap_client::RequestError;
use csnap_nbd::export::Exports;
use csnap_nbd::shell::Listener;
use csnap_nbd::shell::attend::{Agreed, Buffered, Parked};
use csnap_nbd::shell::door::Door;
use csnap_vhost::Message;
use futures_util::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::{error, info};

use super::Running;
use super::control::{Line, Request};
use super::guests::Guests;
use super::inherit::{Handed, Reservation};
use super::lookup::Identity;
use super::vhost::Devices;
use super::visitor::Visitor;
use super::volume::VolumeExport;
use super::volumes::Volumes;

/// For writing out what guests have not flushed, while they go on.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(20);

/// For everything between the pause and `Ready`. Guests wait meanwhile, and Linux gives a request up after 30 s.
const OFFER_TIME_MAX: Duration = Duration::from_secs(10);

/// New connections wait this long at most for the old ones to have their volumes.
const RESUME_TIME_MAX: Duration = Duration::from_secs(1);

const OUT_OF_ORDER: &str = "the running exporter sent its messages out of order";

/// From the old exporter. All but `Attachment` and the last five come with a descriptor.
#[derive(Debug, Serialize, Deserialize)]
enum Item {
    Control,
    Lock,
    UnixListener(PathBuf),
    TcpListener,
    Attachment(Handed),
    /// Of the last attachment. The raw bytes are what the client has sent of its next requests.
    Connection(Agreed),
    /// The vhost-user socket of this export.
    DeviceListener(String),
    /// A vhost-user connection of the last attachment.
    Device,
    /// Of the last `DeviceMessage`.
    DeviceFile,
    /// Part of the last device's setup: a request's number. The raw bytes are its body.
    DeviceMessage(u32),
    /// Of the last connection. The raw bytes are replies that its socket has not taken.
    Unsent,
    End,
    Commit,
    Refused(String),
}

/// From the successor.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Answer {
    Ready,
    Inherited,
}

/// A connection at rest.
enum Client {
    Nbd(Parked),
    Device(csnap_vhost::Connection),
}

impl Client {
    fn resume(
        self,
        export: &Arc<VolumeExport>,
        door: &Arc<Door<Guests, Visitor<Guests>>>,
        devices: &Arc<Devices>,
    ) {
        match self {
            Self::Nbd(parked) => door.resume(parked, Arc::clone(export)),
            Self::Device(connection) => devices.resume(connection, Arc::clone(export)),
        }
    }

    async fn send(&self, line: &mut Line) -> std::io::Result<()> {
        match self {
            Self::Nbd(Parked { socket, agreed, buffered: Buffered { input, output } }) => {
                line.send_with(&Item::Connection(agreed.clone()), input, Some(socket.as_fd())).await?;
                if !output.is_empty() {
                    line.send_with(&Item::Unsent, output, None).await?;
                }
            }
            Self::Device(csnap_vhost::Connection { socket, setup }) => {
                line.send_with(&Item::Device, &[], Some(socket.as_fd())).await?;
                for Message { code, body, files } in setup {
                    line.send_with(&Item::DeviceMessage(*code), body, None).await?;
                    for file in files {
                        line.send_with(&Item::DeviceFile, &[], Some(file.as_fd())).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Adds an item of [`Self::send`] to the connections of an attachment.
    fn receive(
        all: &mut Vec<Self>,
        item: Item,
        raw: Vec<u8>,
        descriptor: anyhow::Result<OwnedFd>,
    ) -> anyhow::Result<()> {
        match (item, all.last_mut()) {
            (Item::Connection(agreed), _) => {
                let buffered = Buffered { input: raw, output: Vec::new() };
                all.push(Self::Nbd(Parked { socket: descriptor?, agreed, buffered }));
            }
            (Item::Unsent, Some(Self::Nbd(last))) => last.buffered.output = raw,
            (Item::Device, _) => {
                all.push(Self::Device(csnap_vhost::Connection { socket: descriptor?, setup: Vec::new() }))
            }
            (Item::DeviceMessage(code), Some(Self::Device(last))) => {
                last.setup.push(Message { code, body: raw, files: Vec::new() })
            }
            (Item::DeviceFile, Some(Self::Device(last))) => {
                last.setup.last_mut().context(OUT_OF_ORDER)?.files.push(descriptor?)
            }
            _ => bail!(OUT_OF_ORDER),
        }
        Ok(())
    }
}

/// An attachment and its connections.
struct Parcel {
    handed: Handed,
    connections: Vec<Client>,
    /// Set if this process has attached it, once for each connection.
    export: Option<Arc<VolumeExport>>,
}

type Paused = Vec<(Arc<VolumeExport>, Vec<Client>)>;

/// The old exporter's side. After an error it serves on; otherwise it must exit.
pub(super) async fn give(mut line: Line, running: &mut Running) -> anyhow::Result<()> {
    let given = try_give(&mut line, running).await;
    if let Err(error) = &given {
        // The successor may be gone, or frozen.
        let _ = timeout(RESUME_TIME_MAX, line.send(&Item::Refused(format!("{error:#}")))).await;
    }
    given
}

async fn try_give(line: &mut Line, running: &mut Running) -> anyhow::Result<()> {
    let volumes = Arc::clone(&running.volumes);
    let flushed = timeout(FLUSH_TIME_MAX, try_join_all(volumes.exports().into_iter().map(flush))).await;
    flushed.context("a volume could not be flushed in time; see csnap status")??;

    let paused = pause(running).await?;
    let offered = timeout(OFFER_TIME_MAX, offer(line, running, &paused)).await;
    let reserved = match offered
        .unwrap_or_else(|_| Err(anyhow!("the server or the new exporter did not answer in time")))
    {
        Ok(reserved) => reserved,
        Err(error) => {
            serve_on(running, paused);
            return Err(error);
        }
    };

    let parcel = |((export, connections), reservation): (_, Reservation)| Parcel {
        handed: reservation.hand_over(),
        connections,
        export: Some(export),
    };
    let mut parcels: Vec<Parcel> = paused.into_iter().zip(reserved).map(parcel).collect();
    // Snapshots stay open until the end, so that no schedule prunes one in between.
    join_all(
        parcels
            .iter_mut()
            .filter(|parcel| !parcel.handed.is_snapshot())
            .map(|parcel| release(&volumes, parcel)),
    )
    .await;
    if let Err(error) = line.send(&Item::Commit).await {
        running.server.unpause();
        resume(parcels, running, None).await;
        return Err(error).context("the new exporter exited");
    }
    running.server.abandon();
    // Our sessions end with this process, unless the successor has them by then.
    let _ = line.receive::<Answer>().await;
    let _ =
        timeout(RESUME_TIME_MAX, join_all(parcels.iter_mut().map(|parcel| release(&volumes, parcel)))).await;
    info!("handed over to the new exporter");
    Ok(())
}

/// After an error, everything is served as before.
async fn pause(running: &mut Running) -> anyhow::Result<Paused> {
    let of_nbd =
        running.server.pause().await?.into_iter().map(|(parked, export)| (Client::Nbd(parked), export));
    running.vhost.stop_accepting().await;
    let mut devices = running.vhost.devices.pause().await;
    let of_vhost =
        devices.iter_mut().flat_map(std::mem::take).map(|(device, export)| (Client::Device(device), export));
    let mut by_export: BTreeMap<Identity, (Arc<VolumeExport>, Vec<Client>)> = BTreeMap::new();
    for (client, export) in of_nbd.chain(of_vhost) {
        by_export.entry(export.geometry().into()).or_insert((export, Vec::new())).1.push(client);
    }
    let paused = by_export.into_values().collect();
    if let Err(busy) = devices {
        serve_on(running, paused);
        return Err(busy.into());
    }
    Ok(paused)
}

fn serve_on(running: &mut Running, paused: Paused) {
    running.server.unpause();
    for (export, connections) in paused {
        connections
            .into_iter()
            .for_each(|client| client.resume(&export, &running.server.door(), &running.vhost.devices));
    }
    running.accept();
}

/// A volume that has failed would be healthy again after the handover, and its guest would not learn what was lost.
async fn flush(export: Arc<VolumeExport>) -> anyhow::Result<()> {
    let flushed = match export.ended() {
        Some(error) => Err(super::volume::export_error(error)),
        None if export.geometry().snapshot.is_some() => Ok(()),
        None => export.sync().await,
    };
    // Its last connection may just have closed.
    if matches!(export.ended(), Some(RequestError::Released)) {
        return Ok(());
    }
    flushed.map_err(|error| anyhow!("{} has failed: {error}; close its connections first", export.target()))
}

async fn release(volumes: &Volumes, parcel: &mut Parcel) {
    let Some(export) = parcel.export.take() else { return };
    for _ in &parcel.connections {
        volumes.release(Arc::clone(&export)).await;
    }
}

/// Sends everything, and waits for `Ready`.
async fn offer(line: &mut Line, running: &Running, paused: &Paused) -> anyhow::Result<Vec<Reservation>> {
    let flushed = try_join_all(paused.iter().map(|(export, _)| flush(Arc::clone(export))));
    let reserved = try_join_all(paused.iter().map(|(export, _)| running.volumes.reserve(export)));
    let (_, reserved) = tokio::try_join!(flushed, reserved)?;
    let talk = async {
        let own = [
            (Item::Control, running.control.as_ref().map(AsFd::as_fd)),
            (Item::Lock, running.lock.as_ref().map(AsFd::as_fd)),
        ];
        let listeners = running.server.listeners().map(|listener| match listener {
            Listener::Unix(socket, path) | Listener::Lent(socket, path) => {
                (Item::UnixListener(path.clone()), Some(socket.as_fd()))
            }
            Listener::Tcp(socket) => (Item::TcpListener, Some(socket.as_fd())),
        });
        let of_devices = running
            .vhost
            .listeners()
            .map(|(name, socket)| (Item::DeviceListener(name.clone()), Some(socket.as_fd())));
        let sockets: Vec<_> = own
            .into_iter()
            .chain(listeners)
            .chain(of_devices)
            .filter(|(_, descriptor)| descriptor.is_some())
            .collect();
        for (item, descriptor) in sockets {
            line.send_with(&item, &[], descriptor).await?;
        }
        for ((_, connections), reservation) in paused.iter().zip(&reserved) {
            line.send(&Item::Attachment(reservation.handed.clone())).await?;
            for client in connections {
                client.send(line).await?;
            }
        }
        line.send(&Item::End).await?;
        line.receive::<Answer>().await
    };
    talk.await.context("the new exporter exited")?;
    Ok(reserved)
}

/// The old exporter's own sockets, as its successor gets them.
#[derive(Default)]
pub(super) struct Sockets {
    pub(super) listeners: Vec<Listener>,
    pub(super) control: Option<UnixListener>,
    pub(super) lock: Option<File>,
    pub(super) vhost: Vec<(String, UnixListener)>,
}

/// What a successor has been offered. Dropping it makes the old exporter serve on.
pub(super) struct Offer {
    line: Line,
    parcels: Vec<Parcel>,
}

impl Offer {
    /// Asks the running exporter. Its guests wait from now on.
    pub(super) async fn receive(agent_sock: &Path) -> anyhow::Result<(Self, Sockets)> {
        let names = csnap_control::exporter::opened_names(agent_sock).await.unwrap_or_default();
        let mut line = Line::connect(agent_sock).await.context("cannot reach the running exporter")?;
        line.send(&Request::TakeOver).await?;
        let (mut sockets, mut parcels) = (Sockets::default(), Vec::<Parcel>::new());
        let unix = |descriptor: OwnedFd| UnixListener::from_std(descriptor.into());
        loop {
            let (item, raw, descriptor) =
                line.receive_with().await.context("the running exporter hung up")?;
            let descriptor = descriptor.context("a socket did not arrive; check the limit on open files");
            match item {
                Item::Control => sockets.control = Some(unix(descriptor?)?),
                Item::Lock => sockets.lock = Some(descriptor?.into()),
                Item::UnixListener(path) => sockets.listeners.push(Listener::Lent(unix(descriptor?)?, path)),
                Item::TcpListener => {
                    sockets.listeners.push(Listener::Tcp(TcpListener::from_std(descriptor?.into())?))
                }
                Item::Attachment(handed) => parcels.push(Parcel {
                    handed: handed.with_names(&names),
                    connections: Vec::new(),
                    export: None,
                }),
                Item::DeviceListener(name) => sockets.vhost.push((name, unix(descriptor?)?)),
                Item::End => return Ok((Self { line, parcels }, sockets)),
                Item::Refused(why) => bail!("{why}"),
                item => Client::receive(
                    &mut parcels.last_mut().context(OUT_OF_ORDER)?.connections,
                    item,
                    raw,
                    descriptor,
                )?,
            }
        }
    }

    /// Takes over. Nothing has been touched after an error.
    pub(super) async fn accept(mut self, running: &mut Running) -> anyhow::Result<()> {
        let volumes = &running.volumes;
        let snapshots =
            self.parcels.iter_mut().filter(|parcel| parcel.handed.is_snapshot()).map(|parcel| async {
                let inherited = volumes.inherit(&parcel.handed, parcel.connections.len(), ()).await;
                parcel.export =
                    Some(inherited.with_context(|| format!("cannot attach {}", parcel.handed.target))?);
                anyhow::Ok(())
            });
        try_join_all(snapshots).await?;
        self.line.send(&Answer::Ready).await.context("the running exporter gave up")?;
        match self.line.receive().await.context("the running exporter hung up")? {
            Item::Commit => resume(self.parcels, running, Some(self.line)).await,
            Item::Refused(why) => bail!("{why}"),
            _ => bail!(OUT_OF_ORDER),
        }
        Ok(())
    }
}

/// Attaches each volume and serves its connections, all at once, so that a slow one delays no other.
async fn resume(parcels: Vec<Parcel>, running: &mut Running, old: Option<Line>) {
    // Nothing is sent: the channel closes when every task has dropped its sender.
    let (inheriting, mut inherited) = mpsc::channel::<()>(1);
    let mut tasks = Vec::new();
    for Parcel { handed, connections, export } in parcels {
        let (volumes, door, inheriting) =
            (Arc::clone(&running.volumes), running.server.door(), inheriting.clone());
        let (census, devices) = (door.expect_connections(), Arc::clone(&running.vhost.devices));
        tasks.push(tokio::spawn(async move {
            let export = match export {
                Some(export) => Ok(export),
                None => volumes.inherit(&handed, connections.len(), inheriting).await,
            };
            match export {
                Ok(export) => {
                    connections.into_iter().for_each(|client| client.resume(&export, &door, &devices))
                }
                Err(why) => {
                    error!("closing the connections of {}: cannot attach it again: {why}", handed.target)
                }
            }
            drop(census);
        }));
    }
    drop(inheriting);
    tokio::spawn(async move {
        inherited.recv().await;
        if let Some(mut old) = old {
            let _ = old.send(&Answer::Inherited).await;
        }
    });
    let _ = timeout(RESUME_TIME_MAX, join_all(tasks)).await;
    running.accept();
}
