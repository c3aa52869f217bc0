//! Room for the requests of one attachment that are not over.
//!
//! Whoever made a request may give up; what it holds stays until the request is over, which takes as long as the disk, or as
//! the next server. So nobody counts it who may go: the place goes with the request, and who finds none waits.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::core::Op;

/// Most bytes that the changes under way of one attachment hold: what four NBD connections may have waiting. A client that
/// lost one and sends everything again is not held up by what it left.
pub const HELD_BYTES_MAX: usize = 64 << 20;

/// A request takes at least as much room, bytes: so there are 16,384 at most.
const REQUEST_BYTES: usize = 4096;

/// See the module.
#[derive(Debug)]
pub(super) struct Room {
    changes: Arc<Semaphore>,
    /// Apart: changes may wait for a server, and what needs none goes on.
    others: Arc<Semaphore>,
}

/// What a request takes, for as long as this lives.
pub(super) type Place = OwnedSemaphorePermit;

impl Room {
    pub(super) fn new() -> Self {
        let [changes, others] = [(); 2].map(|()| Arc::new(Semaphore::new(HELD_BYTES_MAX)));
        Self { changes, others }
    }

    /// Waits for a place for a request that brings so many bytes.
    pub(super) async fn enter(&self, op: Op, bytes: usize) -> Place {
        let room = match op {
            Op::Write { .. } | Op::Trim { .. } | Op::WriteZeroes { .. } => &self.changes,
            Op::Read | Op::Status | Op::Survey | Op::Flush | Op::Release => &self.others,
        };
        let bytes = u32::try_from(bytes.clamp(REQUEST_BYTES, HELD_BYTES_MAX)).expect("there are not so many");
        Arc::clone(room).acquire_many_owned(bytes).await.expect("it is never closed")
    }
}
