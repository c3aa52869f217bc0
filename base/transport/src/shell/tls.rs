//! Mutual TLS 1.3: both ends show a certificate of the same authority, and are whom it names.
//!
//! Whom we speak to is decided by role and name in the certificate, not by the host's name or address: an address says
//! where somebody is, and a node that was taken over could be at any. Nothing is resumed, so every connection proves both
//! ends anew, by the files as they are now.
//!
//! The files are looked at again, at most once a second, while a connection is made or open. Files that do not fit each other (two
//! of them are never replaced at one instant) are logged once, and the last good ones are used on.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use csnap_proto::{Caller, Principal};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, CommonState, Error, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tracing::{info, warn};

use super::metered::Metered;
use super::revocation::Watch;
use super::stream::Encrypted;
use super::trust::Trust;
use crate::{Stream, TlsConfig, Unreached, explain, pem};

/// Most that is read of a peer before it has proved who it is, bytes: a chain of certificates and room. rustls bounds
/// single messages; this bounds all of them.
pub const HANDSHAKE_BYTES_MAX: usize = 64 << 10;

/// Between two looks at the files.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// From here on every load of our certificate warns that it ends: time to notice, and to renew.
const EXPIRES_SOON: Duration = Duration::from_secs(30 * 24 * 3600);

/// One that is refused has so long to read why.
const PART_WITHIN: Duration = Duration::from_millis(250);

/// What one that speaks TLS says first: a record of its handshake.
const HANDSHAKE_RECORD: u8 = 0x16;

/// What one that speaks TLS answers to nonsense.
const ALERT_RECORD: u8 = 0x15;

/// An alert as a record of TLS: fatal, unexpected message. It tells one that speaks without TLS what it reached.
const NOT_WITHOUT_TLS: [u8; 7] = [ALERT_RECORD, 3, 3, 0, 2, 2, 10];

/// Whether these are the first bytes of somebody who speaks TLS.
#[must_use]
pub fn is_tls(first: &[u8]) -> bool {
    matches!(first, [HANDSHAKE_RECORD | ALERT_RECORD, 3, ..])
}

/// Our certificate and whom it makes us believe. Clones share it.
#[derive(Clone, Debug)]
pub struct Tls(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    config: TlsConfig,
    kept: Mutex<Kept>,
}

#[derive(Debug)]
struct Kept {
    loaded: Loaded,
    stamp: Stamp,
    looked_at: Instant,
}

#[derive(Clone, Debug)]
struct Loaded {
    own: Principal,
    trust: Arc<Trust>,
    server: Arc<ServerConfig>,
    /// The same, but a client needs no certificate.
    open_server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

/// Tells files from what they were: inode, length and time of change of each; none of one that is not there.
type Stamp = [Option<(u64, u64, i64, i64)>; 3];

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// One line that says which file is wrong.
    pub fn load(config: &TlsConfig) -> Result<Self, String> {
        let stamp = stamp(config);
        let kept = Kept { loaded: load(config)?, stamp, looked_at: Instant::now() };
        Ok(Self(Arc::new(Inner { config: config.clone(), kept: Mutex::new(kept) })))
    }

    /// Who we are.
    #[must_use]
    pub fn own(&self) -> Principal {
        self.current().own
    }

    /// Takes somebody in who connected. Nothing of what they say was read before they proved who they are. The caller
    /// bounds the time.
    ///
    /// # Errors
    /// One line that says why not.
    pub async fn accept(&self, stream: TcpStream) -> Result<(Stream, Caller), String> {
        self.admit(handshake(stream, self.current().server).await?)
    }

    /// As [`Self::accept`], but a client may come without a certificate. At most [`HANDSHAKE_BYTES_MAX`] can be read from such a client.
    ///
    /// # Errors
    /// One line that says why not.
    pub async fn accept_anyone(&self, stream: TcpStream) -> Result<(Stream, Option<Caller>), String> {
        let stream = handshake(stream, self.current().open_server).await?;
        if stream.get_ref().1.peer_certificates().is_none() {
            return Ok((unwatched(stream), None));
        }
        self.admit(stream).map(|(stream, caller)| (stream, Some(caller)))
    }

    /// Makes a connection ours and somebody's.
    ///
    /// # Errors
    /// One line that says why not.
    pub async fn connect(&self, stream: TcpStream) -> Result<(Stream, Caller), Unreached> {
        self.admit(dial(stream, self.current().client).await?).map_err(Unreached::Refused)
    }

    /// A peer that has proved to have a certificate is whom it names, if that is a member of our cluster.
    fn admit(&self, mut stream: TlsStream<Metered>) -> Result<(Stream, Caller), String> {
        let ((principal, serial), own) = (peer(stream.get_ref().1)?, self.own());
        if principal.cluster != own.cluster {
            return Err(format!("the peer is {principal}, but this cluster is {}", own.cluster));
        }
        stream.get_mut().0.lift();
        let tls = self.clone();
        let watch = Watch::start(move || tls.current().trust.revoked.contains(&serial));
        Ok((Stream::Tls(Box::new(Encrypted(stream, watch))), principal.caller))
    }

    /// By the files as they are, or the last good ones.
    fn current(&self) -> Loaded {
        let Inner { config, kept } = &*self.0;
        let mut kept = kept.lock();
        if kept.looked_at.elapsed() >= LOOK_AGAIN {
            kept.looked_at = Instant::now();
            let found = stamp(config);
            if found != kept.stamp {
                kept.stamp = found;
                match load(config) {
                    Ok(loaded) => {
                        info!("reloaded certificates: {}", loaded.own);
                        kept.loaded = loaded;
                    }
                    Err(error) => {
                        warn!("cannot load the changed certificates, keeping the old ones: {error}")
                    }
                }
            }
        }
        kept.loaded.clone()
    }
}

/// The server's side of the handshake.
async fn handshake(stream: TcpStream, config: Arc<ServerConfig>) -> Result<TlsStream<Metered>, String> {
    let mut first = [0];
    let seen = stream.peek(&mut first).await.map_err(|error| error.to_string())?;
    if seen == 0 {
        return Err("the peer sent nothing".to_owned());
    }
    let mut stream = Metered::new(stream, HANDSHAKE_BYTES_MAX);
    if first[0] != HANDSHAKE_RECORD {
        // It may be gone.
        let _ = stream.write_all(&NOT_WITHOUT_TLS).await;
        part(stream).await;
        return Err("the peer connected without TLS, which is required here; add a [tls] table to its \
                 configuration"
            .to_owned());
    }
    match TlsAcceptor::from(config).accept(stream).into_fallible().await {
        Ok(stream) => Ok(stream.into()),
        Err((error, stream)) => {
            part(stream).await;
            Err(explain(&error))
        }
    }
}

/// Lets somebody read why they are refused: what they sent and nobody read would otherwise take the alert with it.
async fn part(mut stream: Metered) {
    let read_all = async {
        stream.shutdown().await?;
        let mut nothing = [0; 512];
        while stream.read(&mut nothing).await? > 0 {}
        std::io::Result::Ok(())
    };
    let _ = tokio::time::timeout(PART_WITHIN, read_all).await;
}

/// The client's side of the handshake.
pub(crate) async fn dial(
    stream: TcpStream,
    config: Arc<ClientConfig>,
) -> Result<TlsStream<Metered>, Unreached> {
    let name = ServerName::IpAddress(stream.peer_addr()?.ip().into());
    Ok(TlsConnector::from(config).connect(name, Metered::new(stream, HANDSHAKE_BYTES_MAX)).await?.into())
}

/// A connection that no revocation ends.
pub(crate) fn unwatched(stream: TlsStream<Metered>) -> Stream {
    Stream::Tls(Box::new(Encrypted(stream, Watch::start(|| false))))
}

pub(crate) fn peer(session: &CommonState) -> Result<(Principal, pem::Serial), String> {
    let certificate = session.peer_certificates().and_then(|chain| chain.first());
    let certificate = certificate.ok_or("the peer sent no certificate")?;
    let stated = pem::stated(certificate)?;
    stated
        .principal
        .map(|principal| (principal, stated.serial))
        .ok_or_else(|| "the peer's certificate has no name of the form csnap://CLUSTER/ROLE/NAME".to_owned())
}

fn load(config: &TlsConfig) -> Result<Loaded, String> {
    let provider = Arc::new(ring::default_provider());
    let trust = Arc::new(Trust::load(&config.ca, &provider)?);
    let chain = pem::certificates(&config.cert)?;
    let stated = pem::stated(&chain[0]).map_err(|error| format!("{}: {error}", config.cert.display()))?;
    let own = stated.principal.ok_or_else(|| {
        format!(
            "{} has no identity: it needs a URI csnap://CLUSTER/ROLE/NAME, which csnap cert adds",
            config.cert.display()
        )
    })?;
    warn_of_end(config, stated.not_after);
    let server = server_config(config, &provider, Arc::clone(&trust), chain.clone())?;
    let mut open = Trust::clone(&trust);
    open.admits_anonymous = true;
    let open_server = Arc::new(server_config(config, &provider, Arc::new(open), chain.clone())?);
    let client = client_config(config, provider, Arc::clone(&trust), chain)?;
    Ok(Loaded { own, trust, open_server, server: Arc::new(server), client: Arc::new(client) })
}

fn warn_of_end(config: &TlsConfig, not_after: i64) {
    #[expect(clippy::disallowed_methods, reason = "certificates end by the wall clock")]
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let left = u64::try_from(not_after).unwrap_or(0).saturating_sub(now.as_secs());
    if left < EXPIRES_SOON.as_secs() {
        let (cert, days) = (config.cert.display(), left / (24 * 3600));
        warn!(
            "{cert} expires in {days} days; renew it with csnap cert ROLE NAME --renew (no restart is \
             needed)"
        );
    }
}

fn server_config(
    config: &TlsConfig,
    provider: &Arc<CryptoProvider>,
    trust: Arc<Trust>,
    chain: Vec<CertificateDer<'static>>,
) -> Result<ServerConfig, String> {
    let mut server = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has TLS 1.3")
        .with_client_cert_verifier(trust)
        .with_single_cert(chain, pem::key(&config.key)?)
        .map_err(|error| unfit(config, &error))?;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    Ok(server)
}

fn client_config(
    config: &TlsConfig,
    provider: Arc<CryptoProvider>,
    trust: Arc<Trust>,
    chain: Vec<CertificateDer<'static>>,
) -> Result<ClientConfig, String> {
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(trust)
        .with_client_auth_cert(chain, pem::key(&config.key)?)
        .map_err(|error| unfit(config, &error))?;
    client.resumption = Resumption::disabled();
    Ok(client)
}

fn unfit(config: &TlsConfig, error: &Error) -> String {
    format!("{} is not the key of {}: {error}", config.key.display(), config.cert.display())
}

fn stamp(config: &TlsConfig) -> Stamp {
    [&config.ca, &config.cert, &config.key].map(|path| {
        let metadata = std::fs::metadata(path).ok()?;
        Some((metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec()))
    })
}
