//! Makes writes wait in a full pool, for clients that would turn ENOSPC into an I/O error: vhost-user guests and kernel devices.
//!
//! Invariant: between two attempts, a request holds nothing of its volume. So it delays no snapshot and no release, and can be dropped.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use csnap_proto::requests::Stall;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::sync::Mutex;

use super::client::NAME_PREFIX;
use crate::export::{ErrorKind, Export, ExportError};

/// No storage announces free space. An attempt may cost a copy-up or a message to the server.
const RETRY_EVERY: Duration = Duration::from_millis(100);

/// The waiting requests of one connection.
#[derive(Debug, Default)]
pub struct SpaceWait {
    /// Requests take turns, so that a deep queue causes no more attempts than one request.
    turn: Mutex<()>,
    /// Of an NBD client. A connection with full buffers does not read, and would not notice that its client is gone.
    socket: Option<OwnedFd>,
}

impl SpaceWait {
    /// `None` for other NBD clients, which get ENOSPC. QEMU then pauses its guest.
    pub(super) fn of_kernel_device(socket: BorrowedFd<'_>) -> std::io::Result<Option<Self>> {
        let peer = SockRef::from(&socket).peer_addr()?;
        if !peer.as_abstract_namespace().is_some_and(|name| name.starts_with(NAME_PREFIX.as_bytes())) {
            return Ok(None);
        }
        Ok(Some(Self { turn: Mutex::default(), socket: Some(socket.try_clone_to_owned()?) }))
    }

    /// Whether a write waits for free space.
    pub fn is_waiting(&self) -> bool {
        self.turn.try_lock().is_err()
    }

    fn is_client_gone(&self) -> bool {
        self.socket.as_ref().is_some_and(|socket| {
            poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
        })
    }
}

/// Repeats `attempt` while it fails for lack of space, if the connection is one that waits.
pub async fn retry<T, F: Future<Output = Result<T, ExportError>>>(
    space: Option<&SpaceWait>,
    export: &impl Export,
    attempt: impl Fn() -> F,
) -> Result<T, ExportError> {
    let (mut turn, mut stall) = (None, None);
    loop {
        let (error, space) = match (attempt().await, space) {
            (Err(error), Some(space)) if error.kind == ErrorKind::NoSpace => (error, space),
            (result, _) => return result,
        };
        stall = stall.or_else(|| Some(export.meter()?.stalls.begin(Stall::NoSpace)));
        if let Some(_held) = turn.take() {
            tokio::time::sleep(RETRY_EVERY).await;
        }
        turn = Some(space.turn.lock().await);
        // The kernel resends the request on another connection. This copy must not land after later writes.
        if space.is_client_gone() {
            return Err(error);
        }
    }
}
