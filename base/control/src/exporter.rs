//! The exporter's control socket, beside the agent's, for root and the exporter's own user.
//!
//! A message is two lengths (32 bits, little-endian), that much JSON, and that many raw bytes. A descriptor may travel with the lengths.
//! The two ends may be of different releases, so a new field needs a default, and none may change its meaning.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

pub use csnap_proto::requests::Counts;
pub use csnap_proto::requests::Stall;
use csnap_proto::{Epoch, Name, Target, VolumeId};
use csnap_transport::descriptors;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// The longest part of a message: the counters of some ten thousand exports.
const PART_BYTES_MAX: usize = 64 << 20;

/// The first message on a connection.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// → [`ExporterStats`].
    Stats,
    /// See [`longest_waits`].
    LongestWaits,
    /// See [`stalls`].
    Stalls,
    /// A successor asks for the sockets and the volumes.
    TakeOver,
    /// See [`relabel`].
    Relabel(Vec<(ExportId, Option<csnap_proto::Target>)>),
    /// See [`opened_names`].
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
    ask(agent_sock, Request::Disown(name, volume)).await
}

/// One line for each running guest that the exporter cannot give its disk.
pub async fn refused_guests(agent_sock: &Path) -> io::Result<Vec<String>> {
    ask(agent_sock, Request::RefusedGuests).await
}

/// Has the exporter of the node with this agent listen for vhost-user connections to an export, from now on. Returns the socket.
/// `volumes` are all that exist or are in the trash: the sockets of others are removed, unless they are in use.
///
/// # Errors
/// The exporter does not answer, or cannot make the socket.
pub async fn vhost_user_socket(agent_sock: &Path, export: String, volumes: Vec<Name>) -> io::Result<PathBuf> {
    ask::<Result<PathBuf, String>>(agent_sock, Request::VhostUser { export, volumes })
        .await?
        .map_err(io::Error::other)
}

async fn ask<T: DeserializeOwned>(agent_sock: &Path, request: Request) -> io::Result<T> {
    let mut line = Line::connect(agent_sock).await?;
    line.send(&request).await?;
    line.receive().await
}

pub fn path(agent_sock: &Path) -> PathBuf {
    agent_sock.with_extension("ctl")
}

/// What an exporter has counted since it started.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExporterStats {
    /// The version of its binary.
    pub version: String,
    /// Its exports, attached or not.
    pub exports: Vec<ExportStats>,
}

/// What it has counted for one volume or snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExportStats {
    /// By its last known name.
    pub target: Target,
    /// Whether it is attached now.
    pub is_attached: bool,
    /// For each kind of request.
    pub counts: Vec<Counts>,
    /// How many seconds ago the storage last failed a request, and why.
    pub last_failure: Option<(u64, String)>,
}

/// A volume, or one of its snapshots.
pub type ExportId = (VolumeId, Option<Epoch>);

/// Asks the exporter of the node whose agent listens at `agent_sock`.
pub async fn stats(agent_sock: &Path) -> io::Result<ExporterStats> {
    ask(agent_sock, Request::Stats).await
}

/// Asks the same exporter for the exports that have unanswered requests, each with the age of its oldest request in seconds.
pub async fn longest_waits(agent_sock: &Path) -> io::Result<Vec<(Target, u64)>> {
    ask(agent_sock, Request::LongestWaits).await
}

/// Asks the same exporter for the exports whose requests get no answer for a known reason.
pub async fn stalls(agent_sock: &Path) -> io::Result<Vec<(Target, Stall)>> {
    ask(agent_sock, Request::Stalls).await
}

/// Tells the same exporter the new names of exports, or `None` for deleted ones. Returns all exports that it then has counters for.
pub async fn relabel(
    agent_sock: &Path,
    changes: Vec<(ExportId, Option<Target>)>,
) -> io::Result<Vec<(ExportId, Target)>> {
    ask(agent_sock, Request::Relabel(changes)).await
}

/// Asks the same exporter for the names by which its clients have opened the attached volumes, whatever those are called now.
pub async fn opened_names(agent_sock: &Path) -> io::Result<BTreeMap<ExportId, BTreeSet<Name>>> {
    ask::<Vec<_>>(agent_sock, Request::OpenedNames).await.map(BTreeMap::from_iter)
}

/// One connection. It is of no use after a call was dropped halfway.
#[derive(Debug)]
pub struct Line(pub UnixStream);

impl Line {
    pub async fn connect(agent_sock: &Path) -> io::Result<Self> {
        UnixStream::connect(path(agent_sock)).await.map(Self)
    }

    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, &[], None).await
    }

    pub async fn send_with(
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

    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        Ok(self.receive_with().await?.0)
    }

    pub async fn receive_with<T: DeserializeOwned>(&mut self) -> io::Result<(T, Vec<u8>, Option<OwnedFd>)> {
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
