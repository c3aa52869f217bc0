//! Tells the agent why this server ends, so that the reason is in the log and in `csnap status`.
//!
//! The agent kills a server as soon as its connection closes. So the reason is written before that, and without the runtime, which a
//! panic does not leave running.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use bytes::BytesMut;
use csnap_proto::frame::encode;
use csnap_proto::message::local::{FAILURE_BYTES_MAX, ToAgent};
use csnap_proto::message::volume::NO_TERM;
use csnap_proto::{Frame, RequestId};

use crate::term::Fatal;

/// A second handle of the connection to the agent.
pub(super) struct Reporter(Arc<UnixStream>);

impl Reporter {
    /// Also reports a panic, for as long as it lives.
    pub(super) fn new(socket: UnixStream) -> Self {
        let socket = Arc::new(socket);
        let (alive, print) = (Arc::downgrade(&socket), std::panic::take_hook());
        std::panic::set_hook(Box::new(move |panic| {
            let reason = panic.to_string();
            if let Some(socket) = alive.upgrade() {
                send(&socket, &reason);
            }
            print(panic);
        }));
        Self(socket)
    }

    pub(super) fn report(&self, error: &anyhow::Error) {
        tracing::error!("the server exits: {error:#}");
        // To be replaced by a later term is no fault of this node.
        if !matches!(error.downcast_ref(), Some(Fatal::Deposed(_))) {
            send(&self.0, &format!("{error:#}"));
        }
    }
}

fn send(mut socket: &UnixStream, reason: &str) {
    let mut reason = reason.replace('\n', " ");
    reason.truncate(reason.floor_char_boundary(FAILURE_BYTES_MAX));
    let mut bytes = BytesMut::new();
    encode(&Frame { id: RequestId(0), term: NO_TERM, message: ToAgent::ServerFailed { reason } }, &mut bytes);
    // The agent may be gone; the log has the reason anyway.
    let _ = socket.write_all(&bytes);
}
