//! One device: its socket and all its queues, on one task.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use vhost::vhost_user::message::{FrontendReq, VhostUserHeaderFlag};

use crate::disk::{Disk, Error, Result};
use crate::message::Message;
use crate::queues::{Queues, perform};
use crate::setup::Setup;

/// The size is looked at this often, while the hypervisor is silent.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The rest of a message follows its first byte at once.
const MESSAGE_WITHIN: Duration = Duration::from_secs(5);

/// QEMU changes the memory map in several messages, between which the guest's memory has gaps.
const REMAP_WITHIN: Duration = Duration::from_millis(200);

/// A connection that is new, or that rests between two messages with no request in flight. It can pass to another process.
#[derive(Debug)]
pub struct Connection {
    /// A non-blocking unix socket.
    pub socket: OwnedFd,
    /// The messages that make up the device's state.
    pub setup: Vec<Message>,
}

/// Serves a device until the hypervisor disconnects. While `pause` is true, it takes no new request, and returns the connection as soon
/// as that is at rest.
///
/// # Errors
/// The hypervisor has broken the protocol.
pub async fn serve(
    disk: &impl Disk,
    connection: Connection,
    pause: watch::Receiver<bool>,
) -> Result<Option<Connection>> {
    match converse(disk, connection, pause).await {
        Err(Error::Io(error))
            if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) =>
        {
            Ok(None)
        }
        ended => ended.map(Some),
    }
}

async fn converse(
    disk: &impl Disk,
    connection: Connection,
    mut pause: watch::Receiver<bool>,
) -> Result<Connection> {
    let (mut socket, mut setup) =
        (UnixStream::from_std(connection.socket.into())?, Setup::new(disk.properties()));
    for message in connection.setup {
        setup.apply(message, 0)?;
    }
    let (mut queues, mut is_remapping) = (Queues::new(disk, perform), false);
    loop {
        setup.start_rings();
        let takes_new = !*pause.borrow_and_update();
        let silence = pin!(sleep(if is_remapping { REMAP_WITHIN } else { LOOK_EVERY }));
        tokio::select! {
            biased;
            readable = socket.readable() => readable?,
            Ok(()) = pause.changed() => continue,
            () = silence => {
                is_remapping = false;
                setup.announce(disk.size_bytes());
                continue;
            }
            () = poll_fn(|context| queues.poll(context, &mut setup, takes_new)), if !is_remapping => {
                return Ok(Connection { socket: socket.into_std()?.into(), setup: setup.into_messages() });
            }
        }
        let received = timeout(MESSAGE_WITHIN, Message::receive(&mut socket)).await;
        let Some((message, wants_ack)) =
            received.unwrap_or(Err(Error::Violation("a message is incomplete")))?
        else {
            continue;
        };
        if Setup::needs_rest(&message) {
            tokio::select! {
                () = poll_fn(|context| queues.poll(context, &mut setup, false)) => {}
                gone = hang_up(&socket) => return Err(gone),
            }
        }
        let code = message.code;
        is_remapping |= code == u32::from(FrontendReq::REM_MEM_REG);
        let ack = || wants_ack.then(|| Message { code, body: vec![0; 8], files: Vec::new() });
        if let Some(reply) = setup.apply(message, disk.size_bytes())?.or_else(ack) {
            reply.send(&socket, VhostUserHeaderFlag::REPLY)?;
        }
    }
}

async fn hang_up(socket: &UnixStream) -> Error {
    while socket.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
        sleep(LOOK_EVERY).await;
    }
    Error::Io(ErrorKind::UnexpectedEof.into())
}
