//! One connection between two sites.
//!
//! ```text
//! frame:  packed length u32  plain length u32  a message in postcard, compressed with zstd
//! ```

use std::io;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use csnap_proto::message::mirror::{Hash, PrivateKey};
use csnap_transport::tcp::tune;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};

use super::tls;
use super::wire::{Hello, Reply, Request};

const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// From a peer whose key is not known yet.
const HELLO_BYTES_MAX: usize = 1024;

const GREETED_WITHIN: Duration = Duration::from_secs(10);

/// For the peer's kernel, and for its process, which may be waiting out a failover of its own.
const DEAD_AFTER: Duration = Duration::from_secs(20);
const ANSWER_WITHIN: Duration = Duration::from_secs(120);

/// The fastest level that still finds repetitions.
const COMPRESSION_LEVEL: i32 = 1;

/// Marks an error after which the connection is of no use.
#[derive(Debug, Clone, Copy)]
pub struct Broken;

impl std::fmt::Display for Broken {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the link to the other site is down")
    }
}

pub struct Link {
    stream: TlsStream<TcpStream>,
    /// The hash of the key that the peer has proved to have.
    pub peer_key: Hash,
}

impl Link {
    /// Connects to the first of the addresses that has the mirror. Returns that site's patterns too.
    pub async fn dial(
        addresses: &[String],
        own: &PrivateKey,
        peer_key: Hash,
        hello: &Hello,
    ) -> anyhow::Result<(Self, Vec<String>)> {
        let (connector, mut attempts) = (TlsConnector::from(tls::client(own, peer_key)?), JoinSet::new());
        for address in addresses {
            let (connector, address) = (connector.clone(), address.clone());
            attempts.spawn(async move {
                let secure = async {
                    let tcp =
                        TcpStream::connect(&address).await.map_err(|error| (false, error.to_string()))?;
                    let name = tls::name_of(&peer_key).try_into().expect("it is a host name");
                    let secured = tune(&tcp, DEAD_AFTER).map(|()| connector.connect(name, tcp));
                    let secured = async { secured?.await }.await;
                    secured.map_err(|_| (true, "it answers, but does not have this mirror".to_owned()))
                };
                let secured = timeout(GREETED_WITHIN, Box::pin(secure))
                    .await
                    .unwrap_or(Err((false, "no answer".to_owned())));
                secured.map_err(|(answers, why)| (answers, format!("{address}: {why}")))
            });
        }
        let mut failures = Vec::new();
        while let Some(attempt) = attempts.join_next().await {
            match attempt? {
                Err(failure) => failures.push(failure),
                Ok(stream) => {
                    let mut link = Self { stream: stream.into(), peer_key };
                    link.send(hello).await?;
                    let Reply::Welcome { patterns } = link.reply().await? else {
                        return Err(Self::unexpected());
                    };
                    return Ok((link, patterns));
                }
            }
        }
        // Only one host of a site listens, so an answer tells most.
        failures.sort_by(|one, other| other.0.cmp(&one.0).then(one.1.cmp(&other.1)));
        failures.truncate(if failures.first().is_some_and(|(answers, _)| *answers) { 1 } else { 4 });
        Err(anyhow!(Vec::from_iter(failures.into_iter().map(|(_, why)| why)).join(", ")).context(Broken))
    }

    /// Returns which of the `keys` the peer has asked for. The caller must check the peer's key before it reads anything else.
    pub async fn accept(tcp: TcpStream, keys: &[&PrivateKey]) -> anyhow::Result<(usize, Self, Hello)> {
        let greet = async {
            tune(&tcp, DEAD_AFTER)?;
            let start = LazyConfigAcceptor::new(Acceptor::default(), tcp).await?;
            let name = start.client_hello().server_name().map(str::to_owned);
            let is_asked = |key: &&PrivateKey| tls::public_hash(key).ok().map(|it| tls::name_of(&it)) == name;
            let nth = keys
                .iter()
                .position(is_asked)
                .context("the peer asks for a mirror that this pool does not have")?;
            let stream = start.into_stream(tls::server(keys[nth])?).await?;
            let peer_key = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(<[_]>::first)
                .context("the peer has no key")?;
            let mut link = Self { peer_key: tls::hash_of(peer_key), stream: stream.into() };
            let hello = link.read(HELLO_BYTES_MAX).await?;
            Ok((nth, link, hello))
        };
        timeout(GREETED_WITHIN, Box::pin(greet)).await.context("the peer is silent")?
    }

    /// The frame of a message. This takes processor time.
    pub fn pack(message: &impl Serialize) -> anyhow::Result<Vec<u8>> {
        let plain = postcard::to_stdvec(message)?;
        let packed = zstd::bulk::compress(&plain, COMPRESSION_LEVEL)?;
        ensure!(
            plain.len().max(packed.len()) <= MESSAGE_BYTES_MAX,
            "the mirror's volumes have too many snapshots and labels"
        );
        let [packed_length, plain_length] =
            [u32::try_from(packed.len())?, u32::try_from(plain.len())?].map(u32::to_le_bytes);
        Ok([&packed_length[..], &plain_length, &packed].concat())
    }

    pub async fn send_frame(&mut self, frame: &[u8]) -> anyhow::Result<()> {
        let write = async {
            self.stream.write_all(frame).await?;
            self.stream.flush().await
        };
        write.await.context(Broken)
    }

    pub async fn send(&mut self, message: &(impl Serialize + Sync)) -> anyhow::Result<()> {
        self.send_frame(&Self::pack(message)?).await
    }

    async fn read<T: DeserializeOwned>(&mut self, bytes_max: usize) -> anyhow::Result<T> {
        let read = async {
            let lengths =
                [self.stream.read_u32_le().await? as usize, self.stream.read_u32_le().await? as usize];
            if lengths.iter().any(|length| *length > bytes_max) {
                return Err(io::Error::other("its message is too long"));
            }
            let mut packed = vec![0; lengths[0]];
            self.stream.read_exact(&mut packed).await?;
            let plain = zstd::bulk::decompress(&packed, lengths[1])?;
            postcard::from_bytes(&plain)
                .map_err(|_| io::Error::other("its message is damaged, or of a newer release"))
        };
        let closed = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("it has closed the connection"),
            _ => error,
        };
        read.await.map_err(closed).context(Broken)
    }

    /// The asker may work for long between two requests.
    pub async fn request(&mut self) -> anyhow::Result<Request> {
        timeout(30 * ANSWER_WITHIN, self.read(MESSAGE_BYTES_MAX)).await.context(Broken)?
    }

    pub async fn reply(&mut self) -> anyhow::Result<Reply> {
        match timeout(ANSWER_WITHIN, self.read(MESSAGE_BYTES_MAX))
            .await
            .ok()
            .context("it does not answer")
            .context(Broken)??
        {
            Reply::Failed(why) => bail!("the other site says: {}", why.replace(char::is_control, " ")),
            reply => Ok(reply),
        }
    }

    pub async fn ask(&mut self, request: &Request) -> anyhow::Result<Reply> {
        self.send(request).await?;
        self.reply().await
    }

    pub fn unexpected() -> anyhow::Error {
        anyhow!("it has sent an invalid reply").context(Broken)
    }
}
