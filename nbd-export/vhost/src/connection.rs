//! One device: its socket and all its queues, on one task.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use vhost::vhost_user::message::VhostUserHeaderFlag;

use crate::disk::{Disk, Error, Result, require};
use crate::hypervisor;
use crate::message::Message;
use crate::queues::{Queues, perform};
use crate::setup::Setup;

/// The size is looked at this often, while the hypervisor is silent.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The rest of a message follows its first byte at once.
const MESSAGE_WITHIN: Duration = Duration::from_secs(5);

/// Between looks at a ring that gets no kicks, and at a disk that delays a pause.
const POLL_EVERY: Duration = Duration::from_millis(5);

/// A connection that is new, or that rests between two messages with no request at the disk. It can pass to another process.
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
    let mut socket = UnixStream::from_std(connection.socket.into())?;
    let mut setup = Setup::new(disk.properties(), hypervisor::gets_memory_slots(&socket));
    setup.restore(connection.setup)?;
    // A message that stops a ring stays in the socket until all requests are answered, so that a successor can take it over.
    let (mut queues, mut is_stopping) = (Queues::new(disk, perform), false);
    loop {
        setup.start_rings()?;
        disk.report_failed_queue(setup.queues.iter().find_map(|queue| queue.failure.as_deref()));
        let is_paused = *pause.borrow_and_update();
        if is_paused && disk.waits_for_space() {
            break;
        }
        let takes_new = !is_paused && !is_stopping;
        let silence = if is_paused || setup.needs_polling() { POLL_EVERY } else { LOOK_EVERY };
        tokio::select! {
            biased;
            code = Message::peek(&socket), if !is_stopping => {
                is_stopping = Setup::needs_rest(code?);
                if !is_stopping {
                    answer(&mut socket, &mut setup, disk, false).await?;
                }
            }
            gone = hang_up(&socket), if is_stopping => return Err(gone),
            Ok(()) = pause.changed() => {}
            () = sleep(silence) => if takes_new { setup.announce(disk.size_bytes()) },
            () = poll_fn(|context| queues.poll(context, &mut setup, takes_new)) => {
                if !std::mem::take(&mut is_stopping) {
                    break;
                }
                answer(&mut socket, &mut setup, disk, true).await?;
            }
        }
    }
    Ok(Connection { socket: socket.into_std()?.into(), setup: setup.into_messages() })
}

/// Takes one message from the socket, and applies it.
async fn answer(
    socket: &mut UnixStream,
    setup: &mut Setup,
    disk: &impl Disk,
    is_at_rest: bool,
) -> Result<()> {
    const INCOMPLETE: &str = "a message is incomplete";
    let received = timeout(MESSAGE_WITHIN, Message::receive(socket)).await;
    let Some((message, wants_ack)) = received.unwrap_or(Err(Error::Violation(INCOMPLETE)))? else {
        return Ok(());
    };
    let (code, status) = (message.code, u64::from(Setup::refuses(&message)));
    // The peek may have seen only a part of the code.
    require(is_at_rest || !Setup::needs_rest(code), INCOMPLETE)?;
    let ack = || wants_ack.then(|| Message { code, body: status.to_ne_bytes().to_vec(), files: Vec::new() });
    let reply = setup.apply(message, disk.size_bytes())?.or_else(ack);
    reply.map_or(Ok(()), |reply| reply.send(socket, VhostUserHeaderFlag::REPLY))
}

async fn hang_up(socket: &UnixStream) -> Error {
    while socket.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
        sleep(LOOK_EVERY).await;
    }
    Error::Io(ErrorKind::UnexpectedEof.into())
}
