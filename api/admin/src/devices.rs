//! The protocol of the device service: one line of JSON in each direction, on a unix socket beside the agent's.
//!
//! The two ends may be of different releases, so a new field needs a default.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap_proto::{MULTI, SHARED, Target, VolumeId};
use csnap_transport::whole;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use super::agents;
use crate::error::{Code, Error, fail};

pub const SOCKET: &str = "devices.sock";

pub const NEEDS_ROOT: &str = "kernel devices require root; use sudo";

/// The list of some ten thousand devices.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// systemd restarts the service after a second.
const RESTARTS_WITHIN: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// → a [`Device`].
    Attach { target: Target, sharing: Sharing, path: Option<PathBuf>, block_bytes: u32, connections: u8 },
    /// Names both, because a device's number is reused. → nothing.
    Detach { path: PathBuf, target: Target },
    /// → all devices.
    List,
    /// Syncs the file systems that are mounted from the volume's device. The agent's user may ask for this too. → whether there are any.
    Sync { volume: VolumeId },
}

pub type Reply<T> = Result<T, (Code, String)>;

/// The socket of the first node under `dir` that has the service. The file stays while the service restarts.
pub fn socket(dir: &Path) -> Option<PathBuf> {
    let of_nodes =
        agents::find(dir).unwrap_or_default().into_iter().map(|agent| agent.path.with_file_name(SOCKET));
    std::iter::once(dir.join(SOCKET)).chain(of_nodes).find(|socket| socket.exists())
}

pub async fn ask<T: DeserializeOwned>(dir: &Path, request: &Request) -> anyhow::Result<T> {
    ask_on(connect(&socket(dir).unwrap_or_else(|| dir.join(SOCKET))).await?, request).await
}

pub async fn ask_on<T: DeserializeOwned>(mut stream: UnixStream, request: &Request) -> anyhow::Result<T> {
    let reply = async {
        // A refusal may come before the request is read.
        let sent = send(&mut stream, request).await;
        receive::<Reply<T>>(&mut stream).await.or_else(|error| sent.and(Err(error)))
    };
    match reply.await {
        Ok(reply) => Ok(reply.map_err(|(code, message)| Error::new(code, message))?),
        Err(error) => fail!(Unavailable, "the service csnap-devices did not answer: {error:#}; try again"),
    }
}

/// What is wrong with the devices of the node with this agent, as far as this user may ask.
pub async fn troubles(agent: &Path) -> Vec<String> {
    let socket = agent.with_file_name(SOCKET);
    let listed = async {
        let mut stream = UnixStream::connect(&socket).await?;
        send(&mut stream, &Request::List).await?;
        anyhow::Ok(receive::<Reply<Vec<Device>>>(&mut stream).await?.unwrap_or_default())
    };
    let describe =
        |device: Device| Some(format!("{} of {}: {}", device.path.display(), device.target, device.trouble?));
    match tokio::time::timeout(agents::LAST_RESORT_WITHIN, listed).await {
        Ok(Ok(devices)) => devices.into_iter().filter_map(describe).collect(),
        _ if rustix::process::geteuid().is_root() && socket.exists() && has_devices() => {
            vec!["the service csnap-devices does not answer, so no kernel device reconnects".to_owned()]
        }
        _ => Vec::new(),
    }
}

fn has_devices() -> bool {
    let mut disks = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
    disks.any(|disk| {
        whole::text(disk.path().join("backend")).is_ok_and(|text| text.starts_with("csnap-devices "))
    })
}

async fn connect(socket: &Path) -> anyhow::Result<UnixStream> {
    let began = Instant::now();
    loop {
        match UnixStream::connect(socket).await {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                fail!(Denied, "{NEEDS_ROOT}")
            }
            Err(_) if began.elapsed() < RESTARTS_WITHIN => sleep(RETRY_PAUSE).await,
            Err(error) => fail!(
                Unavailable,
                "cannot connect to {}: {error}; run systemctl start csnap-devices on this host",
                socket.display()
            ),
        }
    }
}

pub async fn send(stream: &mut UnixStream, message: &impl Serialize) -> anyhow::Result<()> {
    Ok(stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?)
}

pub async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> anyhow::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).await?;
    Ok(serde_json::from_str(line.strip_suffix('\n').context("the connection was closed")?)?)
}

/// A volume or snapshot as a block device of this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Device {
    /// `/dev/nbdN`.
    pub path: PathBuf,
    /// By the name that it was attached under.
    pub target: Target,
    /// The size that the kernel knows.
    pub size_bytes: u64,
    /// Why its requests wait or fail, if the device is not connected to the exporter.
    pub trouble: Option<String>,
}

impl Device {
    #[doc(hidden)]
    #[must_use]
    pub fn new(path: &Path, target: Target, size_bytes: u64, trouble: Option<String>) -> Self {
        Self { path: path.to_owned(), target, size_bytes, trouble }
    }
}

/// Which nodes may write a volume that is attached over NBD.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sharing {
    /// One node.
    #[default]
    Exclusive,
    /// One node at a time, for live migration.
    Movable,
    /// Several nodes at once, for a cluster file system. Blocks are 4,096 bytes.
    Multi,
}

impl Sharing {
    /// The name of the NBD export. Any number of nodes can read a snapshot, so its name has no suffix.
    ///
    /// ```
    /// # fn main() -> csnap::Result<()> {
    /// assert_eq!(csnap::Sharing::Movable.export_name(&"vm1".parse()?), "vm1+shared");
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn export_name(self, target: &Target) -> String {
        match self {
            Self::Movable if target.snapshot.is_none() => format!("{target}{SHARED}"),
            Self::Multi if target.snapshot.is_none() => format!("{target}{MULTI}"),
            _ => target.to_string(),
        }
    }
}
