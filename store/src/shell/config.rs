//! What follows from `store.toml`.

pub use csnap_control::store::{Quorum, StoreConfig};

use crate::disk::Sizes;
use rustix::process::{Resource, getrlimit};

const SEGMENT_BYTES: u64 = 8 << 20;

pub(super) fn sizes(config: &StoreConfig) -> Sizes {
    let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
    // The other half is left for connections.
    let descriptors = limit.unwrap_or(usize::MAX) / 2;
    Sizes { segment_bytes: SEGMENT_BYTES, segments: config.journal_bytes / SEGMENT_BYTES, descriptors }
}
