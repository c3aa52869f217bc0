//! Sums of closed layers are made in the background, one layer at a time.

use std::collections::BTreeSet;
use std::time::Duration;

use csnap_proto::{Epoch, Layer, Time};

use super::canary::Canary;
use super::paging::Work;
use super::{Out, Output, ServerCore};
use crate::extents::Extents;
use crate::state::Record;

/// A layer that failed is tried again after as long as the failures have lasted, but at least this often. The pool may have been full.
const AGAIN_MAX: Duration = Duration::from_secs(600);

/// The next layer after one that could not be summed, which may have the same trouble.
const NEXT_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// What is under way.
#[derive(Debug, Default)]
pub(super) struct Summing {
    is_busy: bool,
    /// The layer whose chunks are being listed, the next map page, and what was found so far.
    listing: Option<(Layer, u64, Extents)>,
    failed: BTreeSet<Layer>,
    /// The oldest failure that still matters.
    first_failure: Option<(Layer, Time)>,
    again: Time,
    next: Time,
}

impl Summing {
    pub(super) fn has_failed(&self, layer: Layer) -> bool {
        self.failed.contains(&layer)
    }
}

impl ServerCore {
    pub(super) fn sum_next_layer(&mut self, out: Out) {
        if self.summing.is_busy || self.now < self.summing.next {
            return;
        }
        if self.now >= self.summing.again {
            self.summing.failed.clear();
        }
        let Some(sum) = self.next_sum() else { return };
        self.summing.is_busy = true;
        if self.config.broken.breaks(Canary::SumBeforeRecord) {
            return out.push(sum);
        }
        // That it is closed must be durable: otherwise a successor lets it be written.
        self.pipeline.then(sum);
    }

    /// Lists one more slice of a layer's chunks. A closed layer only loses chunks until it has checksums, so slices of different moments cover all of them.
    fn next_sum(&mut self) -> Option<Output> {
        let (layer, page, mut extents) = match self.summing.listing.take() {
            Some(listing) => listing,
            None => {
                let is_due = |layer: &Layer| {
                    self.state.awaits_checksums(*layer) && !self.summing.failed.contains(layer)
                };
                let urgent = self.merging.awaits_checksums.filter(is_due);
                (urgent.or_else(|| self.state.next_unsummed(&self.summing.failed))?, 0, Extents::default())
            }
        };
        if self.reclaim.is_removing_layer(layer) {
            return None;
        }
        if layer.epoch == Epoch::BEFORE_ALL {
            return Some(Output::Sum { layer });
        }
        if !self
            .has_pages_for(Work::Checksums, || self.state.list_layer(layer, page, &mut Extents::default()))
        {
            self.summing.listing = (page > 0).then_some((layer, page, extents));
            return None;
        }
        let Some(next) = self.state.list_layer(layer, page, &mut extents) else {
            return Some(Output::SumWithin { layer, extents });
        };
        self.summing.listing = Some((layer, next, extents));
        None
    }

    /// Whether a failure to checksum a layer matters. A merge may have emptied the layer, which is then removed under its reader.
    pub(crate) fn needs_checksums(&self, layer: Layer) -> bool {
        self.state.awaits_checksums(layer) && !self.reclaim.is_removing_layer(layer)
    }

    pub(super) fn on_summed(&mut self, layer: Layer, failed: Option<String>) {
        self.summing.is_busy = false;
        if failed.is_none() {
            self.record(Record::LayerSummed { layer });
        } else if self.needs_checksums(layer) {
            self.summing.failed.insert(layer);
            let first = self.summing.first_failure.filter(|(first, _)| self.needs_checksums(*first));
            let (_, since) = *self.summing.first_failure.insert(first.unwrap_or((layer, self.now)));
            self.summing.again =
                self.now.after(self.now.since(since).clamp(2 * NEXT_AFTER_FAILURE, AGAIN_MAX));
            self.summing.next = self.now.after(NEXT_AFTER_FAILURE);
        }
    }
}
