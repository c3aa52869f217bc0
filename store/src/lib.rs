//! One replica of a replicated pool. `docs/internals/store.md` explains the design and the formats.
//!
//! - [`state`]: names, sizes, sessions and members, as the committed entries make them;
//! - [`core`]: every decision, without I/O or a clock; [`message`]: what replicas and operators say;
//! - [`disk`]: the journal and the main store, as procedures over any storage;
//! - `shell`: the daemon.
//!
//! Invariants:
//! - a change is answered only when it is in the journals of a quorum;
//! - every byte of the main store is as of some committed entry that is no older than the checkpoint. Effects overwrite blindly, so
//!   applying the journal from the checkpoint on always ends in the same bytes. That one rule covers crashes, resync and repair;
//! - a replica has everything that it ever acknowledged, or it does not vote. Any doubt gives it a new id, as a new disk gets one, so it
//!   cannot contradict what it promised.

pub mod core;
pub mod disk;
pub mod message;
#[cfg(feature = "shell")]
pub mod shell;
pub mod state;
mod tracked;

use std::ops::Range;

use bytes::Bytes;
pub use csnap_storage::replicated::canary;
pub use csnap_storage::replicated::protocol::ReplicaId;

/// What one checksum covers.
const BLOCK: u64 = csnap_storage::BLOCK_BYTES as u64;

fn encode(value: &impl serde::Serialize) -> Bytes {
    postcard::to_stdvec(value).expect("writing to memory does not fail").into()
}

/// The whole blocks around a range.
fn blocks_around(bytes: &Range<u64>) -> Range<u64> {
    bytes.start - bytes.start % BLOCK..bytes.end.next_multiple_of(BLOCK)
}

fn len_of(bytes: Range<u64>) -> usize {
    usize::try_from(bytes.end.saturating_sub(bytes.start)).expect("it fits in memory")
}
