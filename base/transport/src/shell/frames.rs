//! Reads and writes frames on a stream.

use std::io;

use bytes::BytesMut;
use csnap_proto::frame::{FrameDecoder, Message, encode};
use csnap_proto::{Frame, RequestId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use super::Stream;

/// The least room that a read gets. The buffer grows for longer frames.
const READ_BYTES: usize = 4 << 10;

/// The next frame, or `None` at the end of the stream. If the future is dropped, the bytes that have arrived stay in `decoder`.
///
/// # Errors
/// The stream's, or [`io::ErrorKind::InvalidData`] around a [`FrameError`](csnap_proto::frame::FrameError).
pub async fn next<M: Message>(
    stream: &mut (impl AsyncRead + Unpin),
    decoder: &mut FrameDecoder,
) -> io::Result<Option<Frame<M>>> {
    loop {
        if let Some(frame) =
            decoder.next().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?
        {
            return Ok(Some(frame));
        }
        decoder.buffer().reserve(READ_BYTES);
        if stream.read_buf(decoder.buffer()).await? == 0 {
            return Ok(None);
        }
    }
}

/// The same where the stream must not end.
///
/// # Errors
/// As [`next`], or [`io::ErrorKind::UnexpectedEof`].
pub async fn expect<M: Message>(
    stream: &mut (impl AsyncRead + Unpin),
    decoder: &mut FrameDecoder,
) -> io::Result<Frame<M>> {
    next(stream, decoder)
        .await?
        .ok_or_else(|| io::Error::new(io::ErrorKind::UnexpectedEof, "it closed the connection"))
}

/// The answer to request `id`. Frames before it are dropped.
///
/// # Errors
/// As [`expect`].
pub async fn answer<M: Message>(
    stream: &mut (impl AsyncRead + Unpin),
    decoder: &mut FrameDecoder,
    id: RequestId,
) -> io::Result<Frame<M>> {
    loop {
        let frame = expect(stream, decoder).await?;
        if frame.id == id {
            return Ok(frame);
        }
    }
}

/// Sends one frame, and flushes the stream.
///
/// # Errors
/// The stream's.
pub async fn send<M: Message>(stream: &mut (impl AsyncWrite + Unpin), frame: &Frame<M>) -> io::Result<()> {
    let mut bytes = BytesMut::new();
    encode(frame, &mut bytes);
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// Sends the frames of `outgoing`, and passes on those that arrive, until the stream or `outgoing` ends.
///
/// # Errors
/// As [`next`] and [`send`].
pub async fn converse<Out: Message, In: Message, Event>(
    stream: Stream,
    mut outgoing: mpsc::Receiver<Frame<Out>>,
    events: &mpsc::Sender<Event>,
    event: impl Fn(Frame<In>) -> Event,
) -> io::Result<()> {
    let (mut reader, mut writer) = stream.into_split();
    let read = async {
        let mut decoder = FrameDecoder::default();
        while let Some(frame) = next(&mut reader, &mut decoder).await? {
            let _ = events.send(event(frame)).await;
        }
        Ok(())
    };
    let write = async {
        while let Some(frame) = outgoing.recv().await {
            send(&mut writer, &frame).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = read => ended,
        ended = write => ended,
    }
}
