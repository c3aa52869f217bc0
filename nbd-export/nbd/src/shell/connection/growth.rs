//! Makes a client reconnect after its export has grown, because NBD announces a size only in the handshake.
//!
//! Invariant: a connection is closed only if its client has promised to reconnect, its name still leads to the same export, and every
//! request that was taken is answered. So no resent write can be overtaken by its first copy.
//!
//! It is closed when the next request arrives, because an idle QEMU would not notice, and its volume would be released.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{Connection, End};
use crate::core::request::Verdict;
use crate::export::Export;

/// Without a server the client could not reconnect, but its connection can still serve most requests.
const SERVER_WITHIN: Duration = Duration::from_millis(500);
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The state of a connection whose client reconnects.
pub(super) struct Growth {
    /// The export name that the client would ask for.
    name: String,
    /// The size that the client knows.
    size_bytes: u64,
    /// A request waits in the input for the decision.
    is_due: bool,
    /// When the last decision was to keep the connection.
    kept_at: Option<Instant>,
}

#[derive(Debug, thiserror::Error)]
#[error("the volume has grown, so the client has to reconnect")]
struct Outgrown;

impl End {
    pub(in crate::shell) fn is_for_growth(&self) -> bool {
        matches!(self, Self::Gone(error) if error.get_ref().is_some_and(|cause| cause.is::<Outgrown>()))
    }
}

impl<E: Export> Connection<E> {
    pub(in crate::shell) fn close_on_growth(&mut self, name: String, size_bytes: u64) {
        self.growth = Some(Growth { name, size_bytes, is_due: false, kept_at: None });
    }

    /// Whether the next request is left to the client's next connection.
    pub(super) fn is_held_for_growth(&mut self, next: &Verdict) -> bool {
        let Some(growth) = &mut self.growth else { return false };
        growth.is_due = self.listening
            && !self.is_started
            && matches!(next, Verdict::Accept(_))
            && self.export.has_outgrown(growth.size_bytes)
            && growth.kept_at.is_none_or(|at| at.elapsed() >= ASK_AGAIN_AFTER);
        growth.is_due
    }

    pub(super) fn must_decide_on_growth(&self) -> bool {
        self.growth.as_ref().is_some_and(|growth| growth.is_due) && self.is_answered()
    }

    /// Ends the connection, unless the volume was renamed or no server answers.
    pub(super) async fn decide_on_growth(&mut self) -> Result<(), End> {
        let growth = self.growth.as_mut().expect("a decision is due");
        if timeout(SERVER_WITHIN, self.export.is_named(&growth.name)).await == Ok(true) {
            return Err(io::Error::other(Outgrown).into());
        }
        (growth.is_due, growth.kept_at) = (false, Some(Instant::now()));
        Ok(())
    }
}
