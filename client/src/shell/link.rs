//! Connected sockets to the server. The agent knows where the server is; it connects and hands the socket over its own unix
//! socket, beside a message. A connection to the agent lives for one such question, so an agent that was replaced is found
//! by asking again.

use std::io::{self};

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::BytesMut;
use csnap_proto::message::local::{FromAgent, ToAgent};
use csnap_proto::{Frame, FrameDecoder, FrameError, Name, RequestId, Term, frame};
use csnap_transport::Stream;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::Interest;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;

use super::access;

/// Pause before the next agent is tried, or the same again.
const AGENT_PAUSE: Duration = Duration::from_millis(50);

/// Data that the peer has not acknowledged for this long breaks the connection, though no packet says so (a cut cable).
/// Well below half a lease, so that the kernel notices before a Renew does.
const USER_TIMEOUT: Duration = Duration::from_secs(3);

/// Bytes taken from an agent at a time; its answers are short.
const READ_BYTES: usize = 4096;

/// Where connected server sockets come from.
#[derive(Clone, Debug)]
pub enum ServerSource {
    /// Unix sockets of agents, all asked at once: one that is cut off from the server, or frozen, holds nobody up.
    Agents(Vec<PathBuf>),
}

/// Why there is no connected socket yet.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// Nobody listens, or the connection broke.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The agent does not speak the protocol.
    #[error("invalid message from the agent: {0}")]
    Frame(#[from] FrameError),
    /// The agent says why not.
    #[error("the agent cannot provide a server: {0}")]
    Failed(String),
    /// The message came, the socket did not.
    #[error("the agent sent no socket with its answer")]
    NoSocket,
    /// One side's credentials are wrong.
    #[error("cannot authenticate with the server: {0}")]
    Unauthenticated(String),
}

/// A connected server socket.
#[derive(Debug)]
pub(super) struct Connected {
    pub(super) stream: Stream,
    pub(super) node: Name,
    pub(super) term: Term,
}

impl ServerSource {
    /// Asks until there is one. `serves` tells of newer servers, and `note` learns why it takes time.
    pub(super) async fn connect(
        &self,
        suspect: Term,
        serves: &watch::Receiver<Term>,
        mut note: impl FnMut(&LinkError),
    ) -> Connected {
        let (Self::Agents(agents), mut has_warned) = (self, false);
        loop {
            let mut attempts: FuturesUnordered<_> =
                agents.iter().map(|agent| through(agent, suspect, serves)).collect();
            while let Some(attempt) = attempts.next().await {
                match attempt {
                    Ok(connected) => return connected,
                    Err(error @ LinkError::Unauthenticated(_))
                        if !std::mem::replace(&mut has_warned, true) =>
                    {
                        tracing::warn!("{error}")
                    }
                    Err(error) => note(&error),
                }
            }
            tokio::time::sleep(AGENT_PAUSE).await;
        }
    }
}

/// Gets a connection through one agent, which answers as soon as there is a server.
async fn through(
    agent: &Path,
    suspect: Term,
    serves: &watch::Receiver<Term>,
) -> Result<Connected, LinkError> {
    // This connection is made first, so that both answers come from one run of the agent, and so from one configuration.
    let first = UnixStream::connect(agent).await?;
    let (FromAgent::ServerAccess { tls, .. }, _) =
        ask(UnixStream::connect(agent).await?, ToAgent::ServerAccess).await?
    else {
        return Err(LinkError::NoSocket);
    };
    let credentials = tls.map(access::certificate).transpose()?;
    let (socket, node, term) = need_server(first, suspect).await?;
    let stream = match credentials {
        Some(credentials) => {
            Box::pin(access::authenticate(socket, &credentials, (&node, term), serves.clone())).await?
        }
        None => Stream::Tcp(socket),
    };
    Ok(Connected { stream, node, term })
}

async fn need_server(agent: UnixStream, suspect: Term) -> Result<(TcpStream, Name, Term), LinkError> {
    match ask(agent, ToAgent::NeedServer { suspect }).await? {
        (FromAgent::Connected { node, term }, Some(socket)) => Ok((adopt(socket)?, node, term)),
        (FromAgent::Failed { reason }, _) => Err(LinkError::Failed(reason)),
        _ => Err(LinkError::NoSocket),
    }
}

/// The agent's answer, and the socket that travelled beside it.
async fn ask(stream: UnixStream, message: ToAgent) -> Result<(FromAgent, Option<OwnedFd>), LinkError> {
    let (mut request, id) = (BytesMut::new(), RequestId(1));
    frame::encode(&Frame { id, term: Term(0), message }, &mut request);
    send_all(&stream, &request).await?;
    let mut decoder = FrameDecoder::default();
    let mut socket = None;
    loop {
        while let Some(frame) = decoder.next::<FromAgent>()? {
            if frame.id == id {
                return Ok((frame.message, socket));
            }
        }
        let (bytes, received) = stream.async_io(Interest::READABLE, || receive(&stream)).await?;
        if bytes.is_empty() {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        decoder.buffer().extend_from_slice(&bytes);
        socket = received.or(socket);
    }
}

async fn send_all(stream: &UnixStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        stream.writable().await?;
        match stream.try_write(bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Bytes, and the socket that travelled beside them, if one did.
fn receive(stream: &UnixStream) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let mut bytes = vec![0; READ_BYTES];
    let received = csnap_transport::descriptors::receive(stream, &mut bytes)?;
    bytes.truncate(received.bytes);
    Ok((bytes, received.descriptors.into_iter().next()))
}

fn adopt(socket: OwnedFd) -> io::Result<TcpStream> {
    let stream = std::net::TcpStream::from(socket);
    stream.set_nonblocking(true)?;
    let stream = TcpStream::from_std(stream)?;
    set_options(&stream);
    Ok(stream)
}

/// Best effort: without them the connection works, and breaks later.
fn set_options(stream: &TcpStream) {
    let socket = socket2::SockRef::from(stream);
    let result = socket.set_tcp_nodelay(true).and_then(|()| socket.set_tcp_user_timeout(Some(USER_TIMEOUT)));
    if let Err(error) = result {
        tracing::debug!(%error, "cannot set options of the server connection");
    }
}
