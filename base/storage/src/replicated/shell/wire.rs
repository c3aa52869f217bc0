//! Connections to a store. [`frame`] has what goes over them.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use csnap_proto::Role;
use csnap_transport::rendezvous::{Rendezvous, Ticket};
use csnap_transport::{ReadHalf, Stream, Tls, Unreached, WriteHalf, listener, relay};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;

use super::frame::{self, BODY_BYTES_MAX, Decoder, FrameError, Frames, PROTOCOL};
use super::lent::{Borrower, Lender, SharedBoard};
use super::protocol::{Hello, Party, VERSION, Welcome};

/// The longest message: a replica's whole state, or a listing of a pool's files.
pub const FRAME_BYTES_MAX: usize = 64 << 20;

/// One system call sends at most so many parts of frames.
const PARTS_MAX: usize = 64;

const GREETING_BYTES_MAX: usize = 1024;

/// A store gives up a connection to another whose data stays unacknowledged for this long. It may still hear that store by another path.
const PEER_TIMEOUT_MS: u32 = 2000;

async fn greet(stream: &mut WriteHalf, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&frame::greeting(message, PROTOCOL)).await?;
    stream.flush().await
}

/// Refuses a peer whose newest protocol is too old. Both sides show the text.
fn check_version(version: u8) -> Welcome {
    if version < PROTOCOL {
        return Err(format!(
            "store protocol {version} is no longer supported; upgrade every host to csnap 0.5 first"
        ));
    }
    Ok(())
}

/// The sending half of a connection.
pub struct Writer {
    stream: WriteHalf,
    unsent: VecDeque<Bytes>,
    unsent_bytes: usize,
    /// Of a store, towards a client that can read its files.
    pub lender: Option<Lender>,
}

impl Writer {
    fn new(stream: WriteHalf) -> Self {
        Self { stream, unsent: VecDeque::new(), unsent_bytes: 0, lender: None }
    }

    pub(super) fn queue(&mut self, frames: Frames) {
        self.unsent_bytes += frames.len();
        self.unsent.extend(frames.into_parts());
    }

    /// Sends and flushes what is queued.
    pub(super) fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send_until(context, 0)
    }

    fn poll_send_until(&mut self, context: &mut Context<'_>, left_bytes: usize) -> Poll<io::Result<()>> {
        while self.unsent_bytes > left_bytes {
            let stream = Pin::new(&mut self.stream);
            let mut count = ready!(if self.unsent.len() == 1 {
                stream.poll_write(context, &self.unsent[0])
            } else {
                let parts = Vec::from_iter(self.unsent.iter().take(PARTS_MAX).map(|part| IoSlice::new(part)));
                stream.poll_write_vectored(context, &parts)
            })?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent_bytes -= count;
            while let Some(sent) = self.unsent.pop_front_if(|part| part.len() <= count) {
                count -= sent.len();
            }
            self.unsent.front_mut().into_iter().for_each(|part| part.advance(count));
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    async fn send_queued(&mut self, timeout: Duration) -> io::Result<()> {
        while self.unsent_bytes > 0 {
            let left_bytes = self.unsent_bytes.saturating_sub(BODY_BYTES_MAX);
            tokio::time::timeout(timeout, poll_fn(|context| self.poll_send_until(context, left_bytes)))
                .await??;
        }
        Ok(())
    }

    /// Sends frames. Each mebibyte may take `timeout`.
    ///
    /// # Errors
    /// The stream's, or that the time is up.
    pub async fn write_frames(&mut self, frames: Frames, timeout: Duration) -> io::Result<()> {
        self.queue(frames);
        self.send_queued(timeout).await
    }

    /// Sends one message. The caller bounds the time.
    ///
    /// # Errors
    /// The stream's.
    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut frames = Frames::default();
        frames.push(message);
        self.write_frames(frames, Duration::MAX).await
    }
}

/// The receiving half of a connection.
pub struct Reader {
    stream: ReadHalf,
    /// See [`switch_to`].
    first: Option<(ReadHalf, WriteHalf)>,
    peer: Option<SocketAddr>,
    decoder: Decoder,
    pub(super) borrower: Option<Borrower>,
}

impl Reader {
    /// With the sending half.
    #[must_use]
    pub fn of(mut stream: Stream) -> (Self, WriteHalf) {
        let peer = stream.peer_address();
        let (stream, writer) = stream.into_split();
        (Self { stream, first: None, peer, decoder: Decoder::default(), borrower: None }, writer)
    }

    /// As [`Stream::peer_address`].
    #[must_use]
    pub fn peer_address(&self) -> Option<SocketAddr> {
        self.peer
    }

    /// The next message of at most `bytes_max`, with its length. Dropping the future loses nothing.
    ///
    /// # Errors
    /// The stream has ended or failed, or the frame is not valid.
    pub async fn next<M: DeserializeOwned>(&mut self, bytes_max: usize) -> io::Result<(M, usize)> {
        self.until(|decoder| decoder.next(bytes_max)).await
    }

    /// The same without waiting or reading.
    pub(super) fn arrived<M: DeserializeOwned>(&mut self, bytes_max: usize) -> Result<Option<M>, FrameError> {
        Ok(self.decoder.next(bytes_max)?.map(|(message, _)| message))
    }

    async fn until<T>(
        &mut self,
        decode: impl Fn(&mut Decoder) -> Result<Option<T>, FrameError>,
    ) -> io::Result<T> {
        loop {
            if let Some(found) =
                decode(&mut self.decoder).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?
            {
                return Ok(found);
            }
            let count = tokio::select! {
                Some(_) = async { Some(self.first.as_mut()?.0.read_u8().await) } => 0,
                count = self.stream.read_buf(self.decoder.room()) => count?,
            };
            if count == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it closed the connection"));
            }
        }
    }
}

/// The store's side of the greetings. The inner error is the refusal that was sent: that of `judge`, or that of an old protocol.
///
/// # Errors
/// The other side went away, or did not say hello.
pub async fn accept(
    stream: Stream,
    board: &SharedBoard,
    judge: impl FnOnce(Hello) -> Welcome,
) -> io::Result<Result<(Party, Reader, Writer), String>> {
    let (mut reader, stream) = Reader::of(stream);
    let (hello, version): (Hello, _) = reader.until(|decoder| decoder.greeting(GREETING_BYTES_MAX)).await?;
    let welcome = judge(hello).and_then(|()| check_version(version));
    let mut writer = Writer::new(stream);
    let _ = greet(&mut writer.stream, &welcome).await;
    if welcome.is_ok() && matches!(hello.party, Party::LocalClient(_)) {
        let rendezvous = Rendezvous::new()?;
        writer.send(&rendezvous.ticket).await?;
        let socket = rendezvous.accept().await?;
        writer.lender = Some(Lender::offer(&socket, board)?);
        switch_to(socket, &mut reader, &mut writer);
    }
    Ok(welcome.map(|()| (hello.party, reader, writer)))
}

/// Goes on over a unix socket. The first connection stays open and silent, so that revoking a certificate still ends both.
fn switch_to(socket: UnixStream, reader: &mut Reader, writer: &mut Writer) {
    let (read, write) = Stream::Unix(socket).into_split();
    reader.first =
        Some((std::mem::replace(&mut reader.stream, read), std::mem::replace(&mut writer.stream, write)));
}

/// Connects to a store, and says hello. The caller bounds the time.
///
/// # Errors
/// Why there is no connection.
pub async fn connect(
    address: SocketAddr,
    tls: Option<&Tls>,
    party: Party,
) -> Result<(Reader, Writer), Unreached> {
    if tls.is_none() && !csnap_transport::Address::from(address).is_local() {
        return Err(Unreached::Refused(
            "a store on another host needs a certificate, and there is no [tls]".to_owned(),
        ));
    }
    let stream = relay::connect(address, tls).await?;
    stream.set_nodelay(true)?;
    if matches!(party, Party::Peer) {
        rustix::net::sockopt::set_tcp_user_timeout(&stream, PEER_TIMEOUT_MS).map_err(io::Error::from)?;
    }
    let stream = match tls {
        None => listener::check(&stream, listener::Also::NoOne).await.map(|()| Stream::Tcp(stream))?,
        Some(tls) => match tls.connect(stream).await? {
            (stream, caller) if caller.role == Role::Node => stream,
            _ => return Err(Unreached::Refused("its certificate is not a node's".to_owned())),
        },
    };
    let (mut reader, mut stream) = Reader::of(stream);
    greet(&mut stream, &Hello { version: VERSION, party }).await?;
    let (welcome, version): (Welcome, _) =
        reader.until(|decoder| decoder.greeting(GREETING_BYTES_MAX)).await?;
    welcome.and_then(|()| check_version(version)).map_err(Unreached::Refused)?;
    let mut writer = Writer::new(stream);
    if matches!(party, Party::LocalClient(_)) {
        let (ticket, _): (Ticket, _) = reader.next(GREETING_BYTES_MAX).await?;
        let socket = ticket.connect().await?;
        reader.borrower = Some(Borrower::accept(&socket).await?);
        switch_to(socket, &mut reader, &mut writer);
    }
    Ok((reader, writer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_older_peer_is_told_to_upgrade() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (mut reader, mut stream) = Reader::of(Stream::Unix(theirs));
        // A greeting of version 1 is the length and the message alone.
        let hello = postcard::to_stdvec(&Hello { version: VERSION, party: Party::Peer }).unwrap();
        let len = u32::try_from(hello.len()).unwrap().to_le_bytes();
        stream.write_all(&[&len, &hello[..]].concat()).await.unwrap();
        let why = accept(Stream::Unix(ours), &SharedBoard::new().unwrap(), |_| Ok(()))
            .await
            .unwrap()
            .err()
            .unwrap();
        assert!(why.ends_with("upgrade every host to csnap 0.5 first"), "{why}");
        let told = reader.until(|decoder| decoder.greeting::<Welcome>(GREETING_BYTES_MAX)).await.unwrap();
        assert_eq!(told, (Err(why), PROTOCOL));
    }
}
