//! How a connection to a server is authenticated, in both directions, before its first frame.
//!
//! ```text
//! client: hello
//! server: "CSNA" 'T'               then mutual TLS, and 'Y' from the server once it accepts the certificate
//!     or: "CSNA" 'S' challenge     then: client challenge and proof; server 'Y' and proof, or 'N'
//! ```
//!
//! A proof is a BLAKE3 MAC, keyed with the pool's secret, of the side, both challenges and the server's address. The address keeps a
//! process that took over a dead server's port from relaying the handshake to the live server.

use std::net::SocketAddr;
use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use csnap_proto::features::UPGRADE_STEP;
use csnap_proto::message::volume::{NO_TERM, ToServer};
use csnap_proto::{Frame, FreeBatchId, Name, RequestId, Role, frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::{Stream, Tls, Unreached};

/// Path of the secret in the pool.
pub const SECRET_FILE: &str = "secret";

const GREETING: [u8; 4] = *b"CSNA";
const BY_TLS: u8 = b'T';
const BY_SECRET: u8 = b'S';
const ACCEPTED: u8 = b'Y';
const REJECTED: u8 = b'N';

/// No client numbers its first request like this, or begins with this message.
static HELLO: LazyLock<Bytes> = LazyLock::new(|| {
    let id = RequestId(u64::from_le_bytes(*b"csnapaut"));
    let mut bytes = BytesMut::new();
    frame::encode(
        &Frame { id, term: NO_TERM, message: ToServer::Renew { forgotten: FreeBatchId(0) } },
        &mut bytes,
    );
    bytes.freeze()
});

type Challenge = [u8; 32];

/// The key that everyone has who can read the pool.
#[derive(Clone, derive_more::Debug)]
#[debug("PoolSecret(…)")]
pub struct PoolSecret([u8; 32]);

impl PoolSecret {
    /// From the content of [`SECRET_FILE`]. A pool that was too full for that file uses the text of its id.
    #[must_use]
    pub fn new(content: &[u8]) -> Self {
        Self(blake3::derive_key("csnap server handshake 1", content))
    }

    fn proof(&self, side: &[u8; 6], challenges: [&Challenge; 2], server: SocketAddr) -> blake3::Hash {
        let address = format!("{} {}", server.ip().to_canonical(), server.port());
        let mut mac = blake3::Hasher::new_keyed(&self.0);
        mac.update(side).update(challenges[0]).update(challenges[1]).update(address.as_bytes()).finalize()
    }
}

/// What one end of a connection authenticates itself with.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// The certificate of a node or of an operator.
    Tls(Tls),
    /// The secret of the pool.
    Secret(PoolSecret),
}

/// The server's side. The caller bounds the time.
///
/// # Errors
/// [`Unreached::Refused`] if the client's credentials are wrong.
pub async fn admit(mut stream: TcpStream, own: &Credentials) -> Result<Stream, Unreached> {
    let mut hello = vec![0; HELLO.len()];
    stream.read_exact(&mut hello).await?;
    if hello != *HELLO {
        return Err(Unreached::Refused(format!(
            "it sent no credentials; if it is an old csnap, {UPGRADE_STEP}"
        )));
    }
    match own {
        Credentials::Tls(tls) => admit_by_tls(stream, tls).await,
        Credentials::Secret(secret) => admit_by_secret(stream, secret).await,
    }
}

async fn admit_by_tls(mut stream: TcpStream, tls: &Tls) -> Result<Stream, Unreached> {
    stream.write_all(&[&GREETING[..], &[BY_TLS]].concat()).await?;
    let (mut stream, caller) = tls.accept(stream).await.map_err(Unreached::Refused)?;
    let may = matches!(caller.role, Role::Node | Role::Operator);
    stream.write_u8(if may { ACCEPTED } else { REJECTED }).await?;
    stream.flush().await?;
    if may {
        Ok(stream)
    } else {
        Err(Unreached::Refused(format!("{caller} is neither a node nor an operator")))
    }
}

async fn admit_by_secret(mut stream: TcpStream, secret: &PoolSecret) -> Result<Stream, Unreached> {
    let (ours, address) = (super::os::draw(), stream.local_addr()?);
    stream.write_all(&[&GREETING[..], &[BY_SECRET], &ours].concat()).await?;
    let (theirs, proof) = (read(&mut stream).await?, read(&mut stream).await?);
    // Hashes are compared in constant time.
    if secret.proof(b"client", [&ours, &theirs], address) != proof {
        stream.write_u8(REJECTED).await?;
        return Err(Unreached::Refused("the client does not know the pool's secret".to_owned()));
    }
    stream
        .write_all(&[&[ACCEPTED][..], secret.proof(b"server", [&ours, &theirs], address).as_bytes()].concat())
        .await?;
    Ok(Stream::Tcp(stream))
}

/// A server that has answered the hello, and waits for credentials.
#[derive(Debug)]
pub struct Greeted {
    stream: TcpStream,
    /// `None` if it asks for TLS.
    challenge: Option<Challenge>,
}

/// The client's first step.
///
/// # Errors
/// The peer is gone, or is no server.
pub async fn greet(mut stream: TcpStream) -> Result<Greeted, Unreached> {
    stream.write_all(&HELLO).await?;
    let [magic @ .., method]: [u8; 5] = read(&mut stream).await?;
    let challenge = match (magic, method) {
        (GREETING, BY_TLS) => None,
        (GREETING, BY_SECRET) => Some(read(&mut stream).await?),

        _ => {
            return Err(Unreached::Refused(format!(
                "the peer is no csnap server, or an old one; in that case, {UPGRADE_STEP}"
            )));
        }
    };
    Ok(Greeted { stream, challenge })
}

impl Greeted {
    /// The client's second step. With TLS, the server must have the certificate of a node: of `node`, if that is given.
    ///
    /// # Errors
    /// [`Unreached::Refused`] if either side's credentials are wrong.
    pub async fn prove(self, own: &Credentials, node: Option<&Name>) -> Result<Stream, Unreached> {
        let mismatch = |has, lacks| {
            Err(Unreached::Refused(format!(
                "{has} has [tls] and {lacks} has not; configure it on every node or on none"
            )))
        };
        match (own, self.challenge) {
            (Credentials::Tls(tls), None) => prove_by_tls(self.stream, tls, node).await,
            (Credentials::Secret(secret), Some(theirs)) => prove_by_secret(self.stream, secret, theirs).await,
            (Credentials::Tls(_), Some(_)) => mismatch("this node", "the server's node"),
            (Credentials::Secret(_), None) => mismatch("the server's node", "this node"),
        }
    }
}

async fn prove_by_tls(stream: TcpStream, tls: &Tls, node: Option<&Name>) -> Result<Stream, Unreached> {
    let (mut stream, server) = tls.connect(stream).await?;
    if server.role != Role::Node || node.is_some_and(|node| *node != server.name) {
        return Err(Unreached::Refused(format!("the peer is {server}, not the node that serves")));
    }
    if stream.read_u8().await? != ACCEPTED {
        return Err(Unreached::Refused(format!("{} may not connect to a server", tls.own().caller)));
    }
    Ok(stream)
}

async fn prove_by_secret(
    mut stream: TcpStream,
    secret: &PoolSecret,
    theirs: Challenge,
) -> Result<Stream, Unreached> {
    let (ours, address) = (super::os::draw(), stream.peer_addr()?);
    stream
        .write_all(&[ours, *secret.proof(b"client", [&theirs, &ours], address).as_bytes()].concat())
        .await?;
    if stream.read_u8().await? != ACCEPTED
        || secret.proof(b"server", [&theirs, &ours], address) != read(&mut stream).await?
    {
        let why = "the server has another secret; check that every node mounts the same pool";
        return Err(Unreached::Refused(why.to_owned()));
    }
    Ok(Stream::Tcp(stream))
}

async fn read<const BYTES: usize>(stream: &mut TcpStream) -> std::io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    fn secret(text: &str) -> Credentials {
        Credentials::Secret(PoolSecret::new(text.as_bytes()))
    }

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    /// Whether the client, and the server, accept the other.
    async fn accepted(client: TcpStream, server: TcpStream, secrets: [&str; 2]) -> [bool; 2] {
        let [of_client, of_server] = secrets.map(secret);
        let client = async { greet(client).await?.prove(&of_client, None).await };
        let (client, server) = tokio::join!(client, admit(server, &of_server));
        [client.is_ok(), server.is_ok()]
    }

    #[tokio::test]
    async fn only_the_same_secret_is_accepted() {
        for (secrets, expected) in [(["a", "a"], true), (["a", "b"], false)] {
            let (client, server) = pair().await;
            assert_eq!(accepted(client, server, secrets).await, [expected; 2]);
        }
    }

    #[tokio::test]
    async fn a_handshake_that_is_relayed_from_another_port_fails() {
        let ((client, mut near), (mut far, server)) = (pair().await, pair().await);
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        assert_eq!(accepted(client, server, ["a", "a"]).await, [false; 2]);
    }

    #[tokio::test]
    async fn a_server_without_the_secret_is_noticed() {
        let (client, mut impostor) = pair().await;
        impostor
            .write_all(&[&GREETING[..], &[BY_SECRET], &[0; 32], &[ACCEPTED], &[0; 32]].concat())
            .await
            .unwrap();
        let proved = greet(client).await.unwrap().prove(&secret("a"), None).await;
        assert!(matches!(proved, Err(Unreached::Refused(_))));
    }
}
