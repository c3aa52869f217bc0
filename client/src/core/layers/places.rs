//! Where the chunks of a thin volume lie, as far as its writer knows.
//!
//! A page has 512 chunks, as runs of one place each: a layer has every chunk as far from its start as it is in the volume. What
//! is not here is merely not known: an evicted page costs a message, never correctness. The writer moves chunks, and hears of merges, so
//! what is known stays true until the volume is rolled back to a snapshot; where there are several, see [`super::multi`].
//!
//! A volume that has just got its first snapshot lies on its head as a whole, and nobody need be asked where: so it is with the
//! *rest*, for as long as no page that says otherwise was evicted.

use std::collections::BTreeMap;
use std::ops::Range;

use bitvec::BitArr;
use bitvec::array::BitArray;
use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::volume::{Extent, Place};
use csnap_proto::{Chunk, ChunkRange};

use crate::core::RequestKey;

/// So many pages stay, however small the cache is to be.
const PAGES_MIN: usize = 32;

/// What a page takes beside its runs, bytes: its entry in a node that may be half full, and the header of an allocation.
const PAGE_BYTES: usize = 224;

#[expect(clippy::cast_possible_truncation, reason = "512")]
const PAGE_END: usize = CHUNKS_PER_PAGE as usize;

#[derive(Debug)]
struct Page {
    /// Looked up since the hand of the clock last passed.
    used: bool,
    /// The chunks with which a run begins; chunk 0 is one. To count them takes one line of the processor's cache, a search nine.
    firsts: BitArr!(for PAGE_END, in u64),
    /// Where each run lies; neighbours differ.
    runs: Vec<Place>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Places {
    limit_bytes: usize,
    bytes: usize,
    pages: BTreeMap<u64, Page>,
    /// Where every chunk lies of which no page speaks, if that is known.
    rest: Option<Place>,
    /// Where the hand of the clock stands.
    hand: u64,
    /// See [`Self::reserve`].
    reserved: Option<(RequestKey, Range<u64>)>,
}

impl Places {
    /// Nothing is known; at most about `limit_bytes` will be.
    pub(super) fn new(limit_bytes: usize) -> Self {
        let (bytes, pages, rest, hand, reserved) = Default::default();
        Self { limit_bytes, bytes, pages, rest, hand, reserved }
    }

    /// Every chunk lies there.
    pub(super) fn start_at(&mut self, place: Place) {
        self.pages.clear();
        (self.bytes, self.rest) = (0, Some(place));
    }

    /// Nothing is known.
    pub(super) fn forget(&mut self) {
        self.pages.clear();
        (self.bytes, self.rest) = (0, None);
    }

    /// Nothing is known of a page.
    pub(super) fn forget_page(&mut self, page: u64) {
        self.bytes -= self.pages.remove(&page).map_or(0, |page| page.bytes());
        self.rest = None;
    }

    /// Keeps the pages of a request from being evicted, unless another request has that right. A request needs all its pages at once;
    /// this way one always gets them, however long it is and however many compete for the cache.
    pub(super) fn reserve(&mut self, key: RequestKey, range: ChunkRange) {
        self.reserved.get_or_insert((key, pages_of(range)));
    }

    pub(super) fn reserved_pages(&self) -> Range<u64> {
        self.reserved.as_ref().map_or(0..0, |(_, pages)| pages.clone())
    }

    /// The request is complete, or waits for something else.
    pub(super) fn end_reservation(&mut self, key: RequestKey) {
        self.reserved.take_if(|(holder, _)| *holder == key);
    }

    /// Where a chunk lies.
    pub(super) fn get(&mut self, chunk: Chunk) -> Option<Place> {
        let Some(page) = self.pages.get_mut(&page_of(chunk)) else { return self.rest };
        page.used = true;
        Some(page.runs[page.run_of(index_of(chunk))])
    }

    /// The first chunks of `range` that lie in one place, within one page; if that is known.
    pub(super) fn first_run(&mut self, range: ChunkRange) -> Option<Extent> {
        let index = index_of(range.first);
        let end = index_of(Chunk(range.end().min(page_range(page_of(range.first)).end()).0 - 1)) + 1;
        let (more, place) = match self.pages.get_mut(&page_of(range.first)) {
            None => (end - index - 1, self.rest?),
            Some(page) => {
                page.used = true;
                (page.firsts[index + 1..end].leading_zeros(), page.runs[page.run_of(index)])
            }
        };
        Some(Extent { range: ChunkRange { count: 1 + more as u64, ..range }, place })
    }

    /// Whether all chunks of `range` are known to lie there.
    pub(super) fn all_at(&mut self, mut range: ChunkRange, place: Place) -> bool {
        while range.count > 0 {
            let Some(run) = self.first_run(range).filter(|run| run.place == place) else { return false };
            range = ChunkRange { first: run.range.end(), count: range.count - run.range.count };
        }
        true
    }

    /// The runs of one place each that `range` has; `None` if not all of them are known.
    pub(super) fn runs(&mut self, mut range: ChunkRange) -> Option<Vec<(ChunkRange, Place)>> {
        let mut runs: Vec<(ChunkRange, Place)> = Vec::new();
        while range.count > 0 {
            let Extent { range: run, place } = self.first_run(range)?;
            match runs.last_mut() {
                Some((last, before)) if *before == place => last.count += run.count,
                _ => runs.push((run, place)),
            }
            range = ChunkRange { first: run.end(), count: range.count - run.count };
        }
        Some(runs)
    }

    /// Takes in what the server said of a whole page, or of its part that is in the volume.
    pub(super) fn learn(&mut self, page: u64, extents: &[Extent]) {
        let runs = extents.iter().filter(|extent| extent.range.count > 0);
        self.insert(page, Page::of(runs.map(|extent| (index_of(extent.range.first), extent.place))));
        self.evict();
    }

    /// These chunks lie there from now on, where it is known what was before.
    pub(super) fn set(&mut self, range: ChunkRange, place: Place) {
        for number in pages_of(range) {
            let whole = page_range(number);
            if !self.pages.contains_key(&number) {
                let Some(rest) = self.rest else { continue };
                self.insert(number, Page::of([(0, rest)]));
            }
            let page = self.pages.get_mut(&number).expect("just looked up");
            let before = page.bytes();
            let last = Chunk(range.end().min(whole.end()).0 - 1);
            page.set(index_of(whole.first.max(range.first)), index_of(last) + 1, place);
            self.bytes = self.bytes - before + page.bytes();
        }
        self.evict();
    }

    fn insert(&mut self, number: u64, page: Page) {
        self.bytes += page.bytes();
        if let Some(old) = self.pages.insert(number, page) {
            self.bytes -= old.bytes();
        }
    }

    /// Lets pages go that were not looked up for a while.
    fn evict(&mut self) {
        let reserved = self.reserved_pages();
        let pages_min = PAGES_MIN + reserved.clone().count();
        while self.bytes > self.limit_bytes && self.pages.len() > pages_min {
            let Some((&number, page)) = self.pages.range_mut(self.hand..).next() else {
                self.hand = 0;
                continue;
            };
            self.hand = number + 1;
            if !std::mem::take(&mut page.used) && !reserved.contains(&number) {
                self.bytes -= page.bytes();
                self.pages.remove(&number);
                self.rest = None;
            }
        }
    }
}

impl Page {
    /// Of runs in order, each by its first chunk.
    fn of(runs: impl IntoIterator<Item = (usize, Place)>) -> Self {
        let mut page = Self { used: true, firsts: BitArray::ZERO, runs: Vec::new() };
        for (first, place) in runs {
            page.firsts.set(first, true);
            page.runs.push(place);
        }
        debug_assert!(page.firsts[0]);
        page.runs.shrink_to_fit();
        page
    }

    fn bytes(&self) -> usize {
        PAGE_BYTES + self.runs.capacity() * size_of::<Place>()
    }

    fn run_of(&self, index: usize) -> usize {
        self.firsts[..=index].count_ones() - 1
    }

    /// The chunks from `first` up to, not including, `end` lie there.
    fn set(&mut self, first: usize, end: usize, place: Place) {
        // The runs that begin in the range or right behind it give way; a new one begins only where the place changes.
        let last = end.min(PAGE_END - 1);
        let (from, to) = (self.firsts[..first].count_ones(), self.run_of(last));
        let own = Some(place).filter(|place| self.runs[..from].last() != Some(place));
        let behind = Some(self.runs[to]).filter(|behind| end < PAGE_END && *behind != place);
        self.firsts[first..=last].fill(false);
        self.firsts.set(last, behind.is_some());
        self.firsts.set(first, own.is_some());
        self.runs.splice(from..to + 1, own.into_iter().chain(behind));
    }
}

fn page_of(chunk: Chunk) -> u64 {
    chunk.0 / CHUNKS_PER_PAGE
}

fn index_of(chunk: Chunk) -> usize {
    usize::try_from(chunk.0 % CHUNKS_PER_PAGE).expect("below 512")
}

/// The chunks of a page.
pub(super) fn page_range(page: u64) -> ChunkRange {
    ChunkRange { first: Chunk(page * CHUNKS_PER_PAGE), count: CHUNKS_PER_PAGE }
}

/// The pages that a range touches.
pub(super) fn pages_of(range: ChunkRange) -> Range<u64> {
    page_of(range.first)..range.end().0.div_ceil(CHUNKS_PER_PAGE)
}

#[cfg(test)]
mod tests {
    use csnap_proto::{Epoch, Layer, VolumeId};
    use proptest::prelude::*;

    use super::*;

    fn layer(epoch: u64) -> Place {
        Place::Layer(Layer { volume: VolumeId(7), epoch: Epoch(epoch) })
    }

    #[test]
    fn an_evicted_page_makes_the_rest_unknown() {
        let mut places = Places::new(6000);
        places.start_at(layer(0));
        for page in 0..90 {
            if page <= PAGES_MIN as u64 {
                assert_eq!(places.get(Chunk(1 << 20)), Some(layer(0)));
            }
            places.set(ChunkRange { count: 2, ..page_range(page) }, layer(2));
        }
        assert!(places.pages.len() <= PAGES_MIN + 8, "{}", places.pages.len());
        assert_eq!(places.get(Chunk(1 << 20)), None);
    }

    proptest! {
        #[test]
        fn runs_say_what_a_table_of_all_chunks_says(
            steps in prop::collection::vec((0..1000usize, 1..400usize, 0..4u64), 1..60),
        ) {
            let mut places = Places::new(1 << 20);
            places.start_at(layer(0));
            let mut table = vec![layer(0); 1536];
            for (first, count, epoch) in steps {
                let range = ChunkRange { first: Chunk(first as u64), count: count as u64 };
                places.set(range, layer(epoch));
                table[first..][..count].fill(layer(epoch));
                for (chunk, place) in (0..).zip(&table) {
                    prop_assert_eq!(places.get(Chunk(chunk)), Some(*place), "chunk {}", chunk);
                }
                let runs = places.runs(ChunkRange { first: Chunk(first as u64 / 2), count: 800 }).expect("known");
                let told = runs.iter().flat_map(|(range, place)| range.chunks().map(move |chunk| (chunk.0, *place)));
                let (from, to) = (first / 2, first / 2 + 800);
                prop_assert!(told.eq((from..to).map(|chunk| (chunk as u64, table[chunk]))));
                prop_assert!(runs.windows(2).all(|pair| pair[0].1 != pair[1].1));
                for range in [range, ChunkRange { count: 3, ..range }, ChunkRange { count: 1, ..range }] {
                    let runs = places.runs(range).expect("known");
                    prop_assert_eq!(places.all_at(range, runs[0].1), runs.len() == 1);
                }
            }
        }
    }
}
