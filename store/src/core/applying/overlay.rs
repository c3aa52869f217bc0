//! The effects of agreed entries, in memory. An effect stays until it is applied, and no read in flight can have missed it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use csnap_storage::replicated::protocol::{FileId, PIECE_BYTES};

use crate::core::consensus::cost;
use crate::state::Effect;

/// Writes are indexed by the stripe in which they begin. No write is longer than a stripe.
const STRIPE: u64 = PIECE_BYTES as u64;

/// The stripe of all other effects.
const ANYWHERE: u64 = u64::MAX;

/// See the module.
#[derive(Default)]
pub(crate) struct Overlay {
    /// By index.
    effects: BTreeMap<u64, (FileId, Effect)>,
    /// File, stripe and index.
    places: BTreeSet<(FileId, u64, u64)>,
}

fn stripe_of(effect: &Effect) -> u64 {
    if let Effect::Write { offset, .. } = effect { offset / STRIPE } else { ANYWHERE }
}

pub(super) fn cost_of(effect: &Effect) -> u64 {
    cost(if let Effect::Write { data, .. } = effect { data } else { &[] })
}

impl Overlay {
    pub(super) fn push(&mut self, index: u64, file: FileId, effect: Effect) {
        self.places.insert((file, stripe_of(&effect), index));
        self.effects.insert(index, (file, effect));
    }

    pub(super) fn drop_up_to(&mut self, last: u64) {
        while let Some(oldest) = self.effects.first_entry().filter(|oldest| *oldest.key() <= last) {
            let (index, (file, effect)) = oldest.remove_entry();
            self.places.remove(&(file, stripe_of(&effect), index));
        }
    }

    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = (u64, &(FileId, Effect))> {
        self.effects.range(index + 1..).map(|(index, effect)| (*index, effect))
    }

    /// The effects after entry `after` that overlap these bytes, in order.
    pub(crate) fn touching(&self, file: FileId, bytes: &Range<u64>, after: u64) -> Vec<&Effect> {
        let stripes = [((bytes.start / STRIPE).saturating_sub(1), bytes.end / STRIPE), (ANYWHERE, ANYWHERE)];
        let places = stripes
            .into_iter()
            .flat_map(|(first, last)| self.places.range((file, first, 0)..=(file, last, u64::MAX)));
        let mut indexes: Vec<u64> = places.map(|(.., index)| *index).filter(|index| *index > after).collect();
        indexes.sort_unstable();
        let effects = indexes.iter().map(|index| &self.effects[index].1);
        effects.filter(|effect| !overlap(&effect.bytes(), bytes).is_empty()).collect()
    }
}

pub(crate) fn overlap(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}
