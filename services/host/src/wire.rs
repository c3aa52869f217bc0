//! The host daemon's protocol: on each TLS connection, one line of JSON in each direction. Both ends have an operator's certificate,
//! except for the requests that say otherwise. They may be of different releases, so a new field needs a default.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use csnap::{Code, RepositorySummary, SharedRepository};
use csnap_admin::{PoolName, code_of, one_line};
use csnap_proto::{Name, Role};
use csnap_transport::certificate::{Certificate, Roots};
use csnap_transport::{Stream, Tls, Unreached, relay};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use crate::core::changes::Change;
use crate::core::host::Host;
use crate::core::incidents::{News, Sight};
use crate::core::record::{Pool, Record, Recovery, Settings, Version};
use crate::core::service::Service;
use crate::machine::address::resolve;
use crate::machine::files::HOST_PORT;
use crate::notify::Notifications;
use crate::token::Secret;

/// The record of a thousand hosts fits.
const MESSAGE_BYTES_MAX: u64 = 16 << 20;

pub(crate) const CONNECT_WITHIN: Duration = Duration::from_secs(3);

/// Each request with the type of its answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// → [`Report`].
    Report,
    /// → [`Record`].
    Record,
    /// A version that may be newer than the host's.
    Adopt(Box<Record>),
    /// → [`Overview`].
    Overview,
    /// Checks that the host can listen at this address.
    CheckAddress(Host),
    /// Checks that the host can take on a service. → The public key of its lockd, for that service.
    Prepare(Service),
    /// Checks that the host can use a new pool, and keep a replica of it if it is to.
    CheckPool { name: PoolName, pool: Pool, has_replica: bool },
    /// → Whether the host can connect to this port without a relay.
    Probe(Host, u16),
    /// → What the host's exporter has counted for each volume of this pool.
    Traffic(PoolName),
    /// → Whether this process runs the installed binary.
    IsCurrent { pid: u32 },
    /// Restarts the daemon of a service, or else the agent.
    Restart(Option<Service>),
    /// Restarts the agent of a further pool.
    RestartAgent(PoolName),
    /// → The [`Recovery`] that the host would begin. It begins that if it equals `confirmed`, as the authority in `dir`.
    Recover { confirmed: Option<Recovery>, dir: PathBuf },
    /// Makes the host the authority. With `is_install`, only if the cluster has no record yet.
    TakeAuthority { dir: PathBuf, is_install: bool },
    /// For the authority.
    Change(Change),
    /// For the authority. Fails if it would refuse the change.
    Check(Change),
    /// For the authority, and without a certificate. → [`Record`], with the host's certificates unless it is a trial.
    Join {
        secret: Secret,
        node_key: Vec<u8>,
        operator_key: Vec<u8>,
        #[serde(default)]
        lockd_key: Option<Vec<u8>>,
        is_trial: bool,
    },
    /// Without a certificate, for a host whose own have expired. → Its [`Certificate`]s.
    Certificates(Name),
    /// Without a certificate, for an authority that is refused. → The [`Version`] of the host's record.
    Version,
    /// Without a certificate, for a host that is refused. → Whether the cluster has revoked this one.
    IsRevoked(Box<Certificate>),
    /// Also with a node's or a lockd's certificate. Turns the connection into a tunnel to this address; see [`relay`].
    Relay(SocketAddr),
    /// With the same certificates. Turns the connection into the heartbeat of the tunnels.
    Heartbeat,
    /// → Whether the host reaches this address without a relay.
    Reaches(SocketAddr),
    /// The report of the named host has changed.
    Refresh(Name),
    /// Without a certificate, for a host whose own have expired and that cannot find the others. It installs those that fit.
    Offer(Vec<Certificate>),
    /// The sender's state of a repository's name. → The host's, after it has merged the two.
    MergeRepository(Name, Box<SharedRepository>),
    /// For the authority. → The [`Shrinkage`]s that the change would cause.
    Preview(Change),
    /// → The free space that a new replica of this pool would offer on the host.
    Room(PoolName),
    /// The sender's receivers and incidents. → The host's, after it has merged the two.
    MergeNotifications(Box<Notifications>),
    /// The sender's master keys. → The host's, after it has merged the two.
    MergeKeys(csnap_keys::Keyring),
    /// Sends news from the host to this receiver.
    Deliver(Name, News),
    /// Runs a command that only looks. → Its [`Captured`](crate::machine::viewer::Captured) output.
    View(Vec<String>),
    /// → The host's [`Dossier`](crate::machine::dossier::Dossier).
    Dossier,
}

impl Request {
    fn answered_within(&self) -> Duration {
        match self {
            Self::Restart(_) | Self::RestartAgent(_) => Duration::from_secs(200),
            Self::TakeAuthority { .. }
            | Self::Change(_)
            | Self::Check(_)
            | Self::Preview(_)
            | Self::Prepare(_)
            | Self::Recover { .. }
            | Self::Deliver(..)
            | Self::View(_)
            | Self::Dossier
            | Self::Join { .. } => Duration::from_secs(40),
            Self::CheckPool { .. } | Self::Room(_) => Duration::from_secs(20),
            _ => CONNECT_WITHIN,
        }
    }
}

/// What a host says of itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// The version of its record, and the last one that its files and daemons agree with.
    pub(crate) version: Version,
    pub(crate) applied: Version,
    /// As `csnap --version` prints it. `None` while the daemon has yet to restart with a new binary.
    pub(crate) release: Option<String>,
    /// The newest format of the record that it keeps whole.
    pub(crate) format_max: u32,
    pub(crate) seconds: i64,
    pub(crate) certificates: Vec<Certificate>,
    pub(crate) settings: Settings,
    /// What keeps it from agreeing with the record, or from acting as the authority.
    pub(crate) troubles: Vec<String>,
    /// The pairs of hosts that it relays between.
    pub(crate) links_down: BTreeSet<[Name; 2]>,
    pub(crate) repositories: Option<BTreeMap<Name, RepositorySummary>>,
    /// `None` for a witness.
    pub(crate) keys: Option<csnap_keys::Summary>,
    pub(crate) seal: Option<csnap_keys::Seal>,
    /// The hash of its receivers and incidents.
    pub(crate) notifications: Option<String>,
    /// Its last check of the health. It checks only while there are receivers.
    pub(crate) sight: Option<Sight>,
}

/// A pool has only as much space as its smallest replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Shrinkage {
    pub(crate) pool: PoolName,
    /// The host of the new replica.
    pub(crate) node: Name,
    /// The pool's free space before and after.
    pub(crate) free_bytes: [u64; 2],
}

/// What a host knows of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Overview {
    pub(crate) record: Record,
    /// The last answer of each host, or why there was none.
    pub(crate) reports: BTreeMap<Name, Result<Report, String>>,
    /// What the changes in progress wait for. Only the authority knows.
    pub(crate) progress: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Failure {
    code: String,
    message: String,
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self { code: code_of(&error).as_str().to_owned(), message: one_line(&error) }
    }
}

impl From<Failure> for anyhow::Error {
    fn from(Failure { code, message }: Failure) -> Self {
        let known = [
            Code::Invalid,
            Code::NotFound,
            Code::Exists,
            Code::Busy,
            Code::NoSpace,
            Code::Denied,
            Code::Unavailable,
            Code::NeedsConsent,
        ];
        csnap::Error::new(
            known.into_iter().find(|known| known.as_str() == code).unwrap_or(Code::Failed),
            message,
        )
        .into()
    }
}

/// A request got no answer. It may have been carried out.
#[derive(Debug, derive_more::Display)]
#[display("cannot reach the host daemon of {} at {}", _0.name, _0.at(HOST_PORT))]
pub(crate) struct Unanswered(pub(crate) Host, Silence);

/// Why a request got no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Silence {
    TimedOut,
    /// One side does not accept the other's certificate.
    Refused,
    Other,
}

impl Silence {
    /// `None` if the host has answered.
    pub(crate) fn of(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref::<Unanswered>().map(|unanswered| unanswered.1)
    }
}

/// How a client connects.
#[derive(Clone)]
pub(crate) enum Client {
    Operator(Tls),
    Anonymous(Roots),
}

impl Client {
    pub(crate) async fn ask<T: DeserializeOwned>(&self, host: &Host, request: &Request) -> anyhow::Result<T> {
        let exchange = async {
            let mut stream = timeout(CONNECT_WITHIN, self.connect(host)).await??;
            let answer = async {
                send(&mut stream, request).await?;
                receive::<Result<T, Failure>>(&mut stream).await
            };
            timeout(request.answered_within(), answer).await?
        };
        let unanswered = |error: anyhow::Error| {
            let (silence, why) = match error.downcast_ref() {
                Some(Unreached::Refused(_)) => (Silence::Refused, one_line(&error)),
                _ if error.is::<tokio::time::error::Elapsed>() => (Silence::TimedOut, "timed out".to_owned()),
                _ => (Silence::Other, one_line(&error)),
            };
            anyhow::Error::new(csnap::Error::new(Code::Unavailable, why))
                .context(Unanswered(host.clone(), silence))
        };
        Ok(Box::pin(exchange).await.map_err(unanswered)??)
    }

    async fn connect(&self, host: &Host) -> anyhow::Result<Stream> {
        let tls = if let Self::Operator(tls) = self { Some(tls) } else { None };
        let socket = relay::connect(resolve(host, HOST_PORT).await?, tls).await?;
        socket.set_nodelay(true)?;
        let (stream, peer) = match self {
            Self::Operator(tls) => tls.connect(socket).await?,
            Self::Anonymous(roots) => roots.connect_anonymously(socket).await?,
        };
        anyhow::ensure!(peer.role == Role::Operator && peer.name == host.name, "{peer} answers there");
        Ok(stream)
    }
}

pub(crate) async fn send(stream: &mut Stream, message: &impl Serialize) -> anyhow::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?;
    Ok(stream.flush().await?)
}

pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut Stream) -> anyhow::Result<T> {
    let mut line = Vec::new();
    let read = BufReader::new(stream.take(MESSAGE_BYTES_MAX)).read_until(b'\n', &mut line).await;
    read.map_err(Unreached::from)?;
    anyhow::ensure!(line.ends_with(b"\n"), "the connection was closed");
    decode(&line)
}

pub(crate) fn decode<T: DeserializeOwned>(line: &[u8]) -> anyhow::Result<T> {
    serde_json::from_slice(line).context("the peer is of another version")
}

/// Does with any bytes what the daemon does before it knows that the peer may ask, and checks that a request survives being sent on.
pub fn fuzz_request(line: &[u8]) {
    let Ok(request) = decode::<Request>(line) else { return };
    let encoded = serde_json::to_vec(&request).expect("a request can be encoded");
    let again: Request = decode(&encoded).expect("an encoded request can be decoded");
    assert_eq!(serde_json::to_vec(&again).ok(), Some(encoded));
}
