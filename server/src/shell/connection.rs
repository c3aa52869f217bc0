//! Client connections: bytes to frames, frames to bytes.
//!
//! A reader task feeds a bounded queue, so that a flood is slowed down at its source; it also stops at
//! [`REQUESTS_PER_CONNECTION_MAX`] unanswered requests. A writer task sends everything that gathered with one call; a
//! peer that does not read is cut off at [`BACKLOG_BYTES_MAX`].

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use csnap_proto::Frame;
use csnap_proto::frame::{FrameDecoder, encode};
use csnap_proto::limits::{FRAME_BYTES_MAX, REQUESTS_PER_CONNECTION_MAX};
use csnap_proto::message::volume::{FromServer, ToServer};
use csnap_transport::handshake::{self, Credentials};
use csnap_transport::{ReadHalf, Unreached, WriteHalf, frames};
use tokio::io::{AsyncWriteExt, Interest, Ready};
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::task::{JoinHandle, spawn_local};

use super::closings::Closings;
use super::now;
use crate::core::{CloseReason, ConnId, Input};

/// Unsent answers of one connection beyond which its peer is taken for dead: several of the largest frames.
const BACKLOG_BYTES_MAX: usize = 8 * FRAME_BYTES_MAX;

/// How long sent data may stay unacknowledged before the kernel gives a peer up. Its sessions survive that.
const USER_TIMEOUT: Duration = Duration::from_secs(10);

/// One connection, as the serving loop holds it. Dropping it closes the socket.
pub(super) struct Connection {
    peer: SocketAddr,
    outgoing: Rc<Outgoing>,
    reader: JoinHandle<()>,
    writer: JoinHandle<()>,
}

struct Outgoing {
    bytes: RefCell<BytesMut>,
    /// There are bytes, or the end was reached.
    changed: Notify,
    ending: Cell<bool>,
    /// Counts sockets that are open: this one is until everything queued is sent, longer than its connection.
    _open: Rc<()>,
    /// Requests that may still come before an answer goes out.
    permits: Semaphore,
    /// The peer has closed the connection without releasing its session.
    is_abandoned: Cell<bool>,
    is_dropping: Cell<bool>,
}

impl Connection {
    /// Starts the handshake, then reading and writing. Frames and the end of the connection go to `events`; `closings` is told of a peer that
    /// does not speak our protocol. `open` is held while the socket is open.
    pub(super) fn start(
        conn: ConnId,
        stream: TcpStream,
        peer: SocketAddr,
        credentials: Credentials,
        events: mpsc::Sender<Input>,
        closings: Rc<Closings>,
        open: Rc<()>,
    ) -> std::io::Result<Self> {
        csnap_transport::tcp::tune(&stream, USER_TIMEOUT)?;
        let outgoing = Rc::new(Outgoing {
            bytes: RefCell::default(),
            changed: Notify::new(),
            ending: Cell::new(false),
            is_abandoned: Cell::new(false),
            is_dropping: Cell::new(false),
            _open: open,
            permits: Semaphore::new(REQUESTS_PER_CONNECTION_MAX),
        });
        let (ready, write) = oneshot::channel();
        let writer = spawn_local(send_all(write, outgoing.clone()));
        let (queue, inputs) = (outgoing.clone(), events.clone());
        let receive = async move {
            // A slow server finds connections in its backlog whose clients have given up. A handshake would only slow it further.
            if stream.ready(Interest::READABLE).await.is_ok_and(Ready::is_read_closed) {
                return Ok(());
            }
            let stream = match handshake::admit(stream, &credentials).await {
                Ok(stream) => stream,
                Err(Unreached::Refused(why)) => return Err(CloseReason::Unauthenticated(why)),
                Err(Unreached::Away(_)) => return Ok(()),
            };
            let (read, write) = stream.into_split();
            let _ = ready.send(write);
            receive(read, FrameDecoder::of_a_stranger(), queue, conn, inputs).await
        };
        let reader = spawn_local(async move {
            if let Err(reason) = receive.await {
                closings.note(now(), peer, reason);
            }
            let _ = events.send(Input::Closed { conn }).await;
        });
        Ok(Self { peer, outgoing, reader, writer })
    }

    /// Who is at the other end.
    pub(super) fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Whether a message that has waited for the server is no longer worth its work, because the client has gone. All later messages are
    /// dropped too, so the core sees what it would have seen if the connection had broken earlier.
    pub(super) fn drops(&self, message: &ToServer) -> bool {
        let Outgoing { is_abandoned, is_dropping, .. } = &*self.outgoing;
        is_dropping.set(is_dropping.get() || is_abandoned.get() && message.is_answered());
        is_dropping.get()
    }

    /// Queues a frame; false when the peer leaves too much unread.
    #[must_use]
    pub(super) fn send(&self, frame: &Frame<FromServer>) -> bool {
        let mut bytes = self.outgoing.bytes.borrow_mut();
        if bytes.len() > BACKLOG_BYTES_MAX {
            return false;
        }
        encode(frame, &mut bytes);
        if frame.id.0 != 0 {
            self.outgoing.permits.add_permits(1);
        }
        self.outgoing.changed.notify_one();
        true
    }

    /// Closes the socket at once, whatever is queued.
    pub(super) fn cut(self) {
        self.writer.abort();
    }
}

impl Drop for Connection {
    /// What is queued is still sent.
    fn drop(&mut self) {
        self.reader.abort();
        self.outgoing.ending.set(true);
        self.outgoing.changed.notify_one();
    }
}

/// The socket comes when the handshake is over.
async fn send_all(socket: oneshot::Receiver<WriteHalf>, outgoing: Rc<Outgoing>) {
    let Ok(mut socket) = socket.await else { return };
    loop {
        let mut bytes = outgoing.bytes.take();
        if bytes.is_empty() && outgoing.ending.get() {
            return;
        }
        if bytes.is_empty() {
            outgoing.changed.notified().await;
        } else if socket.write_all_buf(&mut bytes).await.is_err() || socket.flush().await.is_err() {
            return; // The reader notices too.
        }
    }
}

/// Reads until the peer ends; why it is to be closed, if it did not.
async fn receive(
    mut socket: ReadHalf,
    mut decoder: FrameDecoder,
    outgoing: Rc<Outgoing>,
    conn: ConnId,
    events: mpsc::Sender<Input>,
) -> Result<(), CloseReason> {
    let mut has_released = false;
    loop {
        let frame: Frame<ToServer> =
            match frames::expect(&mut socket, &mut decoder).await.map_err(std::io::Error::downcast) {
                Ok(frame) => frame,
                Err(Ok(garbled)) => return Err(CloseReason::Garbled(garbled)),
                Err(Err(_)) => {
                    outgoing.is_abandoned.set(!has_released);
                    return Ok(());
                }
            };
        has_released |= matches!(frame.message, ToServer::Release);
        if frame.message.is_answered() {
            let Ok(permit) = outgoing.permits.acquire().await else { return Ok(()) };
            permit.forget();
        }
        if events.send(Input::Frame { conn, frame }).await.is_err() {
            return Ok(());
        }
    }
}
