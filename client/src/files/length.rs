//! Keeps the lost end of a truncated file from reading as zeros. [`csnap_storage::lengths`] describes the records.
//!
//! Invariant: a writer never extends a file that it found truncated, because the lost data would become a hole.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use csnap_proto::Layer;
use csnap_storage::{VolumeStorage, lengths};

/// A record costs several requests to the storage, which a guest that appends to a grown volume must not pay for at each flush.
const RECORD_EVERY_BYTES: u64 = 1 << 20;

/// What an attachment knows about the length of one file.
#[derive(Default)]
pub(super) struct Length {
    /// Set if the file can have a length record.
    pub(super) layer: Option<Layer>,
    /// Where the file was found cut off.
    pub(super) truncated_at: OnceLock<u64>,
    /// A length at which a layer was found intact.
    intact_at: OnceLock<u64>,
    /// The file is at least this long after its next sync.
    reached: AtomicU64,
    recorded: AtomicU64,
}

impl Length {
    pub(super) fn of(layer: Option<Layer>) -> Self {
        Self { layer, ..Self::default() }
    }

    /// Whether bytes past the end of an intact file read as zeros. A head file is always as long as its volume, but a layer may be
    /// older than the volume's last growth.
    pub(super) fn is_padded(&self) -> bool {
        self.layer.is_some_and(|layer| layer != Layer::head(layer.volume))
    }

    pub(super) fn on_written(&self, end: u64) {
        self.reached.fetch_max(end, Ordering::Relaxed);
    }

    pub(super) fn reached(&self) -> u64 {
        self.reached.load(Ordering::Relaxed)
    }

    pub(super) fn on_intact(&self, length: u64) {
        let _ = self.intact_at.set(length);
    }

    /// Whether a read that found the end of the file at or before `end` is known to have missed nothing.
    pub(super) fn may_end_at(&self, end: u64) -> bool {
        self.is_padded() && self.intact_at.get().is_some_and(|length| end >= self.reached().max(*length))
    }

    pub(super) fn is_record_due(&self, bytes: u64) -> bool {
        bytes.div_ceil(RECORD_EVERY_BYTES)
            > self.recorded.load(Ordering::Relaxed).div_ceil(RECORD_EVERY_BYTES)
    }

    /// The file durably has at least this many bytes.
    pub(super) async fn record<S: VolumeStorage>(&self, storage: &S, bytes: u64) {
        if let Some(layer) = self.layer
            && self.recorded.fetch_max(bytes, Ordering::Relaxed) < bytes
        {
            // The data is sound without a record, and the next writer tries again.
            let _ = Box::pin(lengths::record(storage, layer, bytes)).await;
        }
    }
}
