//! Makes authenticated connections to servers: for the agent itself, and for the node's clients.
//!
//! Without `[tls]` the agent proves the pool's secret and hands the socket over, so clients never hold the secret. TLS cannot be handed
//! over: a client gets a bare socket, asks where the node's certificate is, and does the handshake itself.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use csnap_proto::message::local::{FAILURE_BYTES_MAX, FromAgent, TlsFiles};
use csnap_storage::{Access, BLOCK_BYTES, Storage, StorageError};
use csnap_transport::handshake::{self, Credentials, PoolSecret, SECRET_FILE};
use csnap_transport::{Stream, Tls, TlsConfig, Unreached};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::warn;

use super::server::connect;
use super::{Event, Events};
use crate::core::Input;

/// A server that does not take a connection by then is tried again; nodes are a local network apart.
const CONNECT_WITHIN: Duration = Duration::from_millis(250);

/// The same for the handshake, which waits for a busy server. Clients do not wait for it once a newer server is known.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);

pub(super) struct Dialer {
    pool: PathBuf,
    tls: Option<(Tls, TlsConfig)>,
    /// Read when a server first asks for it, and again after a server has rejected it.
    secret: tokio::sync::Mutex<Option<PoolSecret>>,
    /// Why the last handshake was refused.
    refusal: Mutex<Option<String>>,
    events: Events,
}

impl Dialer {
    pub(super) fn new(pool: PathBuf, tls: Option<(Tls, TlsConfig)>, events: Events) -> Self {
        let (secret, refusal) = Default::default();
        Self { pool, tls, secret, refusal, events }
    }

    /// What a client must know about the sockets of [`Self::for_client`].
    pub(super) fn access(&self) -> FromAgent {
        let text = |path: &PathBuf| path.to_string_lossy().into_owned();
        let files = |(_, tls): &(Tls, TlsConfig)| TlsFiles {
            ca: text(&tls.ca),
            cert: text(&tls.cert),
            key: text(&tls.key),
        };
        FromAgent::ServerAccess { tls: self.tls.as_ref().map(files), unused: false }
    }

    pub(super) async fn for_client(&self, tcp: &str) -> Result<TcpStream, Unreached> {
        if self.tls.is_some() {
            return self.dial(tcp).await;
        }
        let Stream::Tcp(stream) = self.authenticated(tcp).await? else {
            unreachable!("there is no certificate")
        };
        Ok(stream)
    }

    pub(super) async fn authenticated(&self, tcp: &str) -> Result<Stream, Unreached> {
        let done =
            timeout(HANDSHAKE_WITHIN, self.shake_hands(tcp)).await.unwrap_or_else(|_| Err(timed_out()));
        match &done {
            Ok(_) => self.report(None).await,
            Err(Unreached::Refused(why)) => {
                *self.secret.lock().await = None;
                self.report(Some(format!("cannot authenticate with the server: {why}"))).await;
            }
            Err(Unreached::Away(_)) => {}
        }
        done
    }

    async fn shake_hands(&self, tcp: &str) -> Result<Stream, Unreached> {
        handshake::greet(self.dial(tcp).await?).await?.prove(&self.credentials().await?, None).await
    }

    async fn credentials(&self) -> Result<Credentials, Unreached> {
        if let Some((tls, _)) = &self.tls {
            return Ok(Credentials::Tls(tls.clone()));
        }
        let mut known = self.secret.lock().await;
        let secret = match known.clone() {
            Some(secret) => secret,
            None => self
                .read_secret()
                .await
                .map_err(|error| Unreached::Refused(format!("cannot read the pool's secret: {error}")))?,
        };
        Ok(Credentials::Secret(known.insert(secret).clone()))
    }

    async fn read_secret(&self) -> anyhow::Result<PoolSecret> {
        let storage = super::pool::open(&self.pool, false).await?;
        match storage.open(SECRET_FILE, Access::Read).await {
            Err(StorageError::NotFound { .. }) => {
                let settings = super::pool::settings(&self.pool).await;
                let id = settings.as_ref().and_then(|settings| settings.get("id")?.as_str());
                Ok(PoolSecret::new(id.ok_or_else(|| anyhow::anyhow!("the pool is not mounted"))?.as_bytes()))
            }
            file => Ok(PoolSecret::new(&storage.read(&file?, 0, BLOCK_BYTES).await?)),
        }
    }

    /// Logs a refusal once, and has it shown in `csnap status` until a handshake succeeds.
    async fn report(&self, mut refusal: Option<String>) {
        refusal.iter_mut().for_each(|why| why.truncate(why.floor_char_boundary(FAILURE_BYTES_MAX)));
        if std::mem::replace(&mut *self.refusal.lock(), refusal.clone()) != refusal {
            refusal.iter().for_each(|why| warn!("{why}"));
            let _ = self.events.send(Event::Input(Input::ServerRefused(refusal))).await;
        }
    }

    async fn dial(&self, tcp: &str) -> Result<TcpStream, Unreached> {
        let address: SocketAddr =
            tcp.parse().map_err(|_| Unreached::Away(format!("{tcp} is not a numeric address")))?;
        let tls = self.tls.as_ref().map(|(tls, _)| tls);
        Ok(timeout(CONNECT_WITHIN, connect(address, tls)).await.map_err(|_| timed_out())??)
    }
}

fn timed_out() -> Unreached {
    Unreached::Away("timed out".to_owned())
}
