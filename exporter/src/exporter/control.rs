//! The exporter's control socket, beside the agent's, for root and the exporter's own user.
//!
//! A message is two lengths (32 bits, little-endian), that much JSON, and that many raw bytes. A descriptor may travel with the lengths.
//! The two ends may be of different releases, so a new field needs a default, and none may change its meaning.

use std::io::{self};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_proto::{Name, VolumeId};
use csnap_transport::descriptors;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::vhost::DeviceSockets;
use super::volumes::Volumes;

/// The longest part of a message: the counters of some ten thousand exports.
const PART_BYTES_MAX: usize = 64 << 20;

/// Peers are served one at a time, so a silent one is dropped after this.
const PEER_TIME_MAX: Duration = Duration::from_secs(1);

/// The first message on a connection.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// → [`ExporterStats`](super::ExporterStats).
    Stats,
    /// See [`super::longest_waits`].
    LongestWaits,
    /// See [`super::stalls`].
    Stalls,
    /// See [`super::handover`].
    TakeOver,
    /// See [`super::relabel`].
    Relabel(Vec<(super::ExportId, Option<csnap_proto::Target>)>),
    /// See [`super::opened_names`].
    OpenedNames,
    /// See [`vhost_user_socket`].
    VhostUser { export: String, volumes: Vec<Name> },
    /// See [`disown`].
    Disown(Name, Option<VolumeId>),
    /// See [`refused_guests`].
    RefusedGuests,
}

/// Has the exporter give up a volume for its disconnected guests, and returns their descriptions.
pub async fn disown(agent_sock: &Path, name: Name, volume: Option<VolumeId>) -> io::Result<Vec<String>> {
    let mut line = Line::connect(agent_sock).await?;
    line.send(&Request::Disown(name, volume)).await?;
    line.receive().await
}

/// One line for each running guest that the exporter cannot give its disk.
pub async fn refused_guests(agent_sock: &Path) -> io::Result<Vec<String>> {
    let mut line = Line::connect(agent_sock).await?;
    line.send(&Request::RefusedGuests).await?;
    line.receive().await
}

/// Has the exporter of the node with this agent listen for vhost-user connections to an export, from now on. Returns the socket.
/// `volumes` are all that exist or are in the trash: the sockets of others are removed, unless they are in use.
///
/// # Errors
/// The exporter does not answer, or cannot make the socket.
pub async fn vhost_user_socket(agent_sock: &Path, export: String, volumes: Vec<Name>) -> io::Result<PathBuf> {
    let mut line = Line::connect(agent_sock).await?;
    line.send(&Request::VhostUser { export, volumes }).await?;
    line.receive::<Result<PathBuf, String>>().await?.map_err(io::Error::other)
}

pub(super) fn path(agent_sock: &Path) -> PathBuf {
    agent_sock.with_extension("ctl")
}

/// Answers requests for the counters until a successor connects. Waits for ever without a listener.
pub(super) async fn next_successor(
    listener: Option<&UnixListener>,
    volumes: &Volumes,
    vhost: &mut DeviceSockets,
) -> Line {
    let Some(listener) = listener else { return std::future::pending().await };
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(PEER_TIME_MAX).await;
            continue;
        };
        if !stream
            .peer_cred()
            .is_ok_and(|peer| [0, rustix::process::geteuid().as_raw()].contains(&peer.uid()))
        {
            continue;
        }
        let mut line = Line(stream);
        match timeout(PEER_TIME_MAX, line.receive()).await {
            Ok(Ok(Request::TakeOver)) => return line,
            Ok(Ok(Request::Stats)) => drop(timeout(PEER_TIME_MAX, line.send(&volumes.tallies.read())).await),
            Ok(Ok(Request::LongestWaits)) => {
                drop(timeout(PEER_TIME_MAX, line.send(&volumes.tallies.longest_waits())).await)
            }
            Ok(Ok(Request::Stalls)) => {
                drop(timeout(PEER_TIME_MAX, line.send(&volumes.tallies.stalls())).await)
            }
            Ok(Ok(Request::Relabel(changes))) => {
                drop(timeout(PEER_TIME_MAX, line.send(&volumes.tallies.relabel(changes))).await)
            }
            Ok(Ok(Request::OpenedNames)) => {
                drop(timeout(PEER_TIME_MAX, line.send(&volumes.opened_names())).await)
            }
            Ok(Ok(Request::VhostUser { export, volumes: existing })) => {
                let in_use = volumes.opened_names().into_iter().flat_map(|(_, names)| names).chain(
                    volumes.bindings.step(|table| {
                        Vec::from_iter(table.records().map(|record| record.target.volume.clone()))
                    }),
                );
                vhost.keep_only(&existing.into_iter().chain(in_use).collect());
                drop(
                    timeout(PEER_TIME_MAX, line.send(&vhost.add(&export).map_err(|why| format!("{why:#}"))))
                        .await,
                )
            }
            Ok(Ok(Request::Disown(name, volume))) => {
                let guests = volumes
                    .bindings
                    .step(|table| table.disown(&name, volume, csnap_nbd_export::shell::age::now()));
                drop(timeout(PEER_TIME_MAX, line.send(&guests)).await)
            }
            Ok(Ok(Request::RefusedGuests)) => {
                let troubles =
                    volumes.bindings.step(|table| table.troubles(csnap_nbd_export::shell::age::now()));
                drop(timeout(PEER_TIME_MAX, line.send(&troubles)).await)
            }
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

/// One connection. It is of no use after a call was dropped halfway.
#[derive(Debug)]
pub(super) struct Line(UnixStream);

impl Line {
    pub(super) async fn connect(agent_sock: &Path) -> io::Result<Self> {
        UnixStream::connect(path(agent_sock)).await.map(Self)
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, &[], None).await
    }

    pub(super) async fn send_with(
        &mut self,
        message: &impl Serialize,
        raw: &[u8],
        descriptor: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let json = serde_json::to_vec(message)?;
        let length = |part: &[u8]| u32::try_from(part.len()).map(u32::to_le_bytes).map_err(io::Error::other);
        let bytes = [&length(&json)?[..], &length(raw)?, &json, raw].concat();
        let send = || descriptors::send(&self.0, &bytes, descriptor.as_slice());
        let sent = self.0.async_io(Interest::WRITABLE, send).await?;
        self.0.write_all(&bytes[sent..]).await
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        Ok(self.receive_with().await?.0)
    }

    pub(super) async fn receive_with<T: DeserializeOwned>(
        &mut self,
    ) -> io::Result<(T, Vec<u8>, Option<OwnedFd>)> {
        let mut lengths = [[0; 4]; 2];
        let receive = || descriptors::receive(&self.0, lengths.as_flattened_mut());
        let received = self.0.async_io(Interest::READABLE, receive).await?;
        let (count, descriptor) = (received.bytes, received.descriptors.into_iter().next());
        self.0.read_exact(&mut lengths.as_flattened_mut()[count..]).await?;
        let lengths = lengths.map(|length| u32::from_le_bytes(length) as usize);
        if lengths.iter().any(|length| *length > PART_BYTES_MAX) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a message is too long"));
        }
        let [mut json, mut raw] = lengths.map(|length| vec![0; length]);
        self.0.read_exact(&mut json).await?;
        self.0.read_exact(&mut raw).await?;
        Ok((serde_json::from_slice(&json)?, raw, descriptor))
    }
}
