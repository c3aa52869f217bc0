//! Computes the checksums of closed layers in the background, one layer at a time.

use std::collections::BTreeSet;
use std::time::Duration;

use csnap_proto::{Epoch, Layer, Time};

use super::Space;
use crate::core::turn::{Turn, Work};
use crate::core::{Canary, Output};
use crate::extents::Extents;
use crate::state::Record;

/// A layer that failed is tried again after as long as the failures have lasted, but at least this often. The pool may have been full.
const AGAIN_MAX: Duration = Duration::from_secs(600);

/// The delay before the next layer after a failure, because that layer may fail for the same reason.
const NEXT_AFTER_FAILURE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Checksumming {
    is_busy: bool,
    /// The layer whose chunks are being listed, the next map page, and what was found so far.
    listing: Option<(Layer, u64, Extents)>,
    failed: BTreeSet<Layer>,
    /// The oldest failure that still matters.
    first_failure: Option<(Layer, Time)>,
    again: Time,
    next: Time,
}

impl Checksumming {
    pub(super) fn has_failed(&self, layer: Layer) -> bool {
        self.failed.contains(&layer)
    }
}

impl Space {
    pub(super) fn checksum_next_layer(&mut self, turn: &mut Turn, out: &mut Vec<Output>) {
        if self.checksumming.is_busy || turn.now() < self.checksumming.next {
            return;
        }
        if turn.now() >= self.checksumming.again {
            self.checksumming.failed.clear();
        }
        let Some(sum) = self.next_checksum_run(turn) else { return };
        self.checksumming.is_busy = true;
        if turn.breaks(Canary::SumBeforeRecord) {
            return out.push(sum);
        }
        // The layer's closing must be durable first, or a successor could let it be written.
        turn.after_commit(sum);
    }

    /// Lists one more slice of a layer's chunks. A closed layer only loses chunks until it has checksums, so slices of different moments cover all of them.
    fn next_checksum_run(&mut self, turn: &Turn) -> Option<Output> {
        let (layer, page, mut extents) = match self.checksumming.listing.take() {
            Some(listing) => listing,
            None => {
                let is_due = |layer: &Layer| {
                    turn.state().awaits_checksums(*layer) && !self.checksumming.failed.contains(layer)
                };
                let urgent = self.merging.awaits_checksums.filter(is_due);
                (
                    urgent.or_else(|| turn.state().next_unsummed(&self.checksumming.failed))?,
                    0,
                    Extents::default(),
                )
            }
        };
        if self.reclaim.is_removing_layer(layer) {
            return None;
        }
        if layer.epoch == Epoch::BEFORE_ALL {
            return Some(Output::Sum { layer });
        }
        if !turn
            .has_pages_for(Work::Checksums, || turn.state().list_layer(layer, page, &mut Extents::default()))
        {
            self.checksumming.listing = (page > 0).then_some((layer, page, extents));
            return None;
        }
        let Some(next) = turn.state().list_layer(layer, page, &mut extents) else {
            return Some(Output::SumWithin { layer, extents });
        };
        self.checksumming.listing = Some((layer, next, extents));
        None
    }

    /// Whether a failure to checksum a layer matters. A merge may have emptied the layer, which is then removed under its reader.
    pub(crate) fn needs_checksums(&self, turn: &Turn, layer: Layer) -> bool {
        turn.state().awaits_checksums(layer) && !self.reclaim.is_removing_layer(layer)
    }

    pub(crate) fn on_checksummed(&mut self, turn: &mut Turn, layer: Layer, failed: Option<String>) {
        assert!(
            std::mem::take(&mut self.checksumming.is_busy),
            "only a checksum run that was started can end"
        );
        if failed.is_none() {
            turn.record(Record::LayerSummed { layer });
        } else if self.needs_checksums(turn, layer) {
            self.checksumming.failed.insert(layer);
            let first =
                self.checksumming.first_failure.filter(|(first, _)| self.needs_checksums(turn, *first));
            let (_, since) = *self.checksumming.first_failure.insert(first.unwrap_or((layer, turn.now())));
            self.checksumming.again =
                turn.now().after(turn.now().since(since).clamp(2 * NEXT_AFTER_FAILURE, AGAIN_MAX));
            self.checksumming.next = turn.now().after(NEXT_AFTER_FAILURE);
        }
    }
}
