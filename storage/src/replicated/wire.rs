//! Connections to a store. A frame is a length of four bytes, little-endian, and a message in postcard.

use std::io;
use std::net::SocketAddr;

use bytes::{Buf, BytesMut};
use csnap_proto::Role;
use csnap_transport::{ReadHalf, Stream, Tls, Unreached, WriteHalf};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::protocol::{Hello, Party, VERSION, Welcome};

/// The longest frame has a replica's whole state.
pub const FRAME_BYTES_MAX: usize = 64 << 20;

/// The least room that a read gets.
const READ_BYTES: usize = 64 << 10;

/// Appends a frame.
pub fn encode(message: &impl Serialize, frames: &mut Vec<u8>) {
    let start = frames.len();
    frames.extend([0; 4]);
    postcard::to_io(message, &mut *frames).expect("writing to memory does not fail");
    let len = u32::try_from(frames.len() - start - 4).expect("messages are bounded");
    frames[start..start + 4].copy_from_slice(&len.to_le_bytes());
}

/// Writes and flushes frames.
///
/// # Errors
/// The stream's.
pub async fn write(stream: &mut WriteHalf, frames: &[u8]) -> io::Result<()> {
    stream.write_all(frames).await?;
    stream.flush().await
}

/// Sends one message.
///
/// # Errors
/// The stream's.
pub async fn send(stream: &mut WriteHalf, message: &impl Serialize) -> io::Result<()> {
    let mut frame = Vec::new();
    encode(message, &mut frame);
    write(stream, &frame).await
}

/// The receiving half of a connection.
pub struct Reader {
    stream: ReadHalf,
    buffer: BytesMut,
}

impl Reader {
    /// With the sending half.
    #[must_use]
    pub fn of(stream: Stream) -> (Self, WriteHalf) {
        let (stream, writer) = stream.into_split();
        (Self { stream, buffer: BytesMut::new() }, writer)
    }

    /// The next message of at most `bytes_max`, with its length. Dropping the future loses nothing.
    ///
    /// # Errors
    /// The stream has ended or failed, or the frame is not valid.
    pub async fn next<M: DeserializeOwned>(&mut self, bytes_max: usize) -> io::Result<(M, usize)> {
        let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
        loop {
            let len = self.buffer.first_chunk().map(|len| u32::from_le_bytes(*len) as usize);
            if len.is_some_and(|len| len > bytes_max) {
                return Err(invalid("the peer is not a csnap store, or uses TLS"));
            }
            if let Some(body) = len.and_then(|len| self.buffer.get(4..4 + len)) {
                let (message, len) = (postcard::from_bytes(body), body.len());
                self.buffer.advance(4 + len);
                if len > 16 * READ_BYTES {
                    self.buffer = self.buffer[..].into();
                }
                return Ok((message.map_err(|_| invalid("a message is malformed"))?, len));
            }
            self.buffer.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it closed the connection"));
            }
        }
    }
}

/// Connects to a store, and says hello. The caller bounds the time.
///
/// # Errors
/// Why there is no connection.
pub async fn dial(
    address: SocketAddr,
    tls: Option<&Tls>,
    party: Party,
) -> Result<(Reader, WriteHalf), Unreached> {
    if tls.is_none() && !csnap_transport::Address::from(address).is_local() {
        return Err(Unreached::Refused(
            "a store on another host needs a certificate, and there is no [tls]".to_owned(),
        ));
    }
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let stream = match tls {
        None => Stream::Tcp(stream),
        Some(tls) => match tls.connect(stream).await? {
            (stream, caller) if caller.role == Role::Node => stream,
            _ => return Err(Unreached::Refused("its certificate is not a node's".to_owned())),
        },
    };
    let (mut reader, mut writer) = Reader::of(stream);
    send(&mut writer, &Hello { version: VERSION, party }).await?;
    reader.next::<Welcome>(READ_BYTES).await?.0.map_err(Unreached::Refused)?;
    Ok((reader, writer))
}
