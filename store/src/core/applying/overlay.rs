//! The effects of agreed entries, in memory. An effect stays until it is applied, and no read in flight can have missed it.

use std::collections::{BTreeSet, VecDeque};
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
    /// In order, each with the index of its entry.
    effects: VecDeque<(u64, FileId, Effect)>,
    /// The number of effects that have been dropped, which is also the number of the first that is left.
    dropped: usize,
    /// File, stripe and number.
    places: BTreeSet<(FileId, u64, usize)>,
}

fn stripe_of(effect: &Effect) -> u64 {
    if let Effect::Write { offset, .. } = effect { offset / STRIPE } else { ANYWHERE }
}

pub(super) fn cost_of(effect: &Effect) -> u64 {
    cost(if let Effect::Write { data, .. } = effect { data } else { &[] })
}

impl Overlay {
    pub(super) fn push(&mut self, index: u64, file: FileId, effect: Effect) {
        self.places.insert((file, stripe_of(&effect), self.dropped + self.effects.len()));
        self.effects.push_back((index, file, effect));
    }

    pub(super) fn drop_up_to(&mut self, last: u64) {
        while let Some((_, file, effect)) = self.effects.pop_front_if(|(index, ..)| *index <= last) {
            self.places.remove(&(file, stripe_of(&effect), self.dropped));
            self.dropped += 1;
        }
    }

    fn count_up_to(&self, last: u64) -> usize {
        self.effects.partition_point(|(index, ..)| *index <= last)
    }

    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = &(u64, FileId, Effect)> {
        self.effects.range(self.count_up_to(index)..)
    }

    /// The effects after entry `after` that overlap these bytes, in order.
    pub(crate) fn touching(&self, file: FileId, bytes: &Range<u64>, after: u64) -> Vec<&Effect> {
        let stripes = [((bytes.start / STRIPE).saturating_sub(1), bytes.end / STRIPE), (ANYWHERE, ANYWHERE)];
        let places = stripes
            .into_iter()
            .flat_map(|(first, last)| self.places.range((file, first, 0)..=(file, last, usize::MAX)));
        let first = self.dropped + self.count_up_to(after);
        let mut numbers =
            Vec::from_iter(places.map(|(.., number)| *number).filter(|number| *number >= first));
        numbers.sort_unstable();
        let effects = numbers.iter().map(|number| &self.effects[number - self.dropped].2);
        effects.filter(|effect| !overlap(&effect.bytes(), bytes).is_empty()).collect()
    }
}

pub(crate) fn overlap(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}
