//! What follows from `store.toml`.

pub use csnap_control::store::{Quorum, StoreConfig};

use crate::disk::Sizes;

const SEGMENT_BYTES: u64 = 8 << 20;

pub(super) fn sizes(config: &StoreConfig) -> Sizes {
    Sizes { segment_bytes: SEGMENT_BYTES, segments: config.journal_bytes / SEGMENT_BYTES }
}
