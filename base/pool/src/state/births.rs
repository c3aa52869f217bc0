//! The index by birth: which chunks have a version, or a head, that was born in an epoch.
//!
//! It is what makes deleting and diffing cost what changed: between two neighbouring snapshots, exactly the chunks with
//! a birth between them changed. Births "before all" are not in it. Kept as one bitmap a page of
//! [`CHUNKS_PER_PAGE`] chunks, under the epoch.

use bitvec::array::BitArray;
use bitvec::order::Lsb0;
use csnap_proto::ids::Epoch;
use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::operate::BirthCursor;
use csnap_proto::message::volume::PAGE_BITS_BYTES;
use csnap_proto::units::{Chunk, ChunkRange};

use super::leaves::Leaves;

/// Words of a page's bitmap.
pub(super) const PAGE_WORDS: usize = PAGE_BITS_BYTES / 8;

pub(super) type Bits = BitArray<[u64; PAGE_WORDS], Lsb0>;

/// Looks of [`Births::page_after`]: usually two do, for only the current epoch is younger than the youngest snapshot.
const LOOKS_MAX: usize = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct Births {
    pub(super) pages: Leaves<(Epoch, u64), Bits>,
}

impl Births {
    /// From now on so many bytes stay open.
    pub(super) fn keep_open(&mut self, bytes: usize) {
        self.pages.keep_open(bytes);
    }

    /// Notes that something of `chunk` was born in `epoch`; whether that was news.
    pub(super) fn add(&mut self, epoch: Epoch, chunk: Chunk) -> bool {
        let (key, bit) = place(epoch, chunk);
        if let Some(was) = self.pages.update(key, |bits| bits.replace(bit, true)) {
            return !was;
        }
        let mut bits = Bits::default();
        bits.set(bit, true);
        self.pages.insert(key, bits);
        true
    }

    /// The same of a run of chunks; of how many that was news.
    pub(super) fn add_run(&mut self, epoch: Epoch, range: ChunkRange) -> u64 {
        let mut news = 0;
        for (page, mask) in masks(range) {
            let key = (epoch, page);
            let before = self.pages.get(key).unwrap_or_default();
            news += (mask & !before).count_ones() as u64;
            self.pages.insert(key, before | mask);
        }
        news
    }

    /// Nothing of a run of chunks that was born in `epoch` is left.
    pub(super) fn take_run(&mut self, epoch: Epoch, range: ChunkRange) {
        for (page, mask) in masks(range) {
            let key = (epoch, page);
            let Some(bits) = self.pages.get(key) else { continue };
            let left = bits & !mask;
            if left.any() {
                self.pages.insert(key, left);
            } else {
                self.pages.remove(key);
            }
        }
    }

    /// Nothing of `chunk` that was born in `epoch` is left; whether there was something.
    pub(super) fn take(&mut self, epoch: Epoch, chunk: Chunk) -> bool {
        let (key, bit) = place(epoch, chunk);
        let Some(mut bits) = self.pages.get(key) else { return false };
        let was = bits.replace(bit, false);
        if bits.any() {
            self.pages.insert(key, bits);
        } else {
            self.pages.remove(key);
        }
        was
    }

    /// The chunks of a page of which something was born after `epoch`; `None` if too many epochs would have to be looked at.
    pub(super) fn page_after(&self, epoch: Epoch, page: u64) -> Option<Bits> {
        let mut found = Bits::default();
        let mut key = (epoch.next(), page);
        for _ in 0..LOOKS_MAX {
            let Some((at, bits)) = self.pages.from(key).next() else { return Some(found) };
            if at == key {
                found |= bits;
            }
            // That page in the epoch that was met, or if it lies behind, in the one after.
            key.0 = if at.0 > key.0 && at.1 <= page { at.0 } else { at.0.next() };
        }
        None
    }

    /// Pages with births in the epochs from the cursor's to `until`, in order: the page's own cursor and its chunks.
    pub(super) fn pages(
        &self,
        from: BirthCursor,
        until: Epoch,
    ) -> impl Iterator<Item = (BirthCursor, impl Iterator<Item = Chunk> + use<>)> + '_ {
        let pages = self.pages.from((from.epoch, from.page));
        pages.take_while(move |((epoch, _), _)| *epoch <= until).map(|((epoch, page), bits)| {
            // Of a page that was damaged on purpose it may be anything.
            let first = page.saturating_mul(CHUNKS_PER_PAGE);
            (BirthCursor { epoch, page }, ones(bits).map(move |bit| Chunk(first.saturating_add(bit))))
        })
    }

    /// Every epoch in which something was born, from this one on, in order.
    pub(super) fn epochs_from(&self, epoch: Epoch) -> impl Iterator<Item = Epoch> + '_ {
        let from = |epoch: Epoch| self.pages.from((epoch, 0)).next().map(|((epoch, _), _)| epoch);
        std::iter::successors(from(epoch), move |epoch| from(epoch.next()))
    }

    /// The last epoch before this one in which something was born.
    pub(super) fn last_before(&self, epoch: Epoch) -> Option<Epoch> {
        self.pages.last_before((epoch, 0)).map(|((epoch, _), _)| epoch)
    }

    /// Whether something of `chunk` was born in that epoch.
    pub(super) fn contains(&self, epoch: Epoch, chunk: Chunk) -> bool {
        let (key, bit) = place(epoch, chunk);
        self.pages.get(key).is_some_and(|bits| bits[bit])
    }

    /// The parts of a range that were born in `epoch`.
    pub(super) fn runs_within(&self, epoch: Epoch, range: ChunkRange) -> impl Iterator<Item = ChunkRange> {
        masks(range).flat_map(move |(page, mask)| {
            runs_in(page, self.pages.get((epoch, page)).unwrap_or_default() & mask)
        })
    }

    /// The runs that were born in `epoch`, the last first. None reaches over the end of a page.
    pub(super) fn runs_from_end(&self, epoch: Epoch) -> impl Iterator<Item = ChunkRange> {
        let before =
            move |page| self.pages.last_before((epoch, page)).filter(|((found, _), _)| *found == epoch);
        let pages = std::iter::successors(before(u64::MAX), move |((_, page), _)| before(*page));
        pages.flat_map(|((_, page), bits)| Vec::from_iter(runs_in(page, bits)).into_iter().rev())
    }

    /// How many chunks were born in the epochs from one to another, both included.
    pub(super) fn count(&self, from: Epoch, until: Epoch) -> u64 {
        let pages = self.pages.from((from, 0)).take_while(|((epoch, _), _)| *epoch <= until);
        pages.map(|(_, bits)| bits.count_ones() as u64).sum()
    }

    /// Whether something was born in that epoch.
    pub(super) fn has(&self, epoch: Epoch) -> bool {
        self.pages.from((epoch, 0)).next().is_some_and(|((found, _), _)| found == epoch)
    }

    /// The bitmaps themselves, in order.
    pub(super) fn words(&self) -> impl Iterator<Item = (Epoch, u64, [u64; PAGE_WORDS])> + '_ {
        self.pages.iter().map(|((epoch, page), bits)| (epoch, page, bits.into_inner()))
    }

    /// Loading: whether that is a page of its own, with something in it, all of which lies below chunk `end`.
    pub(super) fn load_words(&mut self, key: (Epoch, u64), words: [u64; PAGE_WORDS], end: u64) -> bool {
        let bits = Bits::new(words);
        page_end(key.1, bits).is_some_and(|found| found <= end) && self.pages.insert(key, bits).is_none()
    }

    /// Every (epoch, chunk), in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Epoch, Chunk)> + '_ {
        let start = BirthCursor { epoch: Epoch(0), page: 0 };
        self.pages(start, Epoch(u64::MAX)).flat_map(|(at, chunks)| chunks.map(move |chunk| (at.epoch, chunk)))
    }
}

/// The pages in which the chunks of a range lie, each with the bits that are theirs.
fn masks(range: ChunkRange) -> impl Iterator<Item = (u64, Bits)> {
    let (first, end) = (range.first.0, range.end().0);
    (first / CHUNKS_PER_PAGE..end.div_ceil(CHUNKS_PER_PAGE)).map(move |page| {
        let start = page * CHUNKS_PER_PAGE;
        let mut bits = Bits::default();
        bits[index(first.max(start) - start)..index(end.min(start + CHUNKS_PER_PAGE) - start)].fill(true);
        (page, bits)
    })
}

/// The end of the last chunk that is set in a page, if there are both.
pub(super) fn page_end(page: u64, bits: Bits) -> Option<u64> {
    let first = page.checked_mul(CHUNKS_PER_PAGE)?;
    first.checked_add(bits.last_one()? as u64 + 1)
}

fn place(epoch: Epoch, chunk: Chunk) -> ((Epoch, u64), usize) {
    ((epoch, chunk.0 / CHUNKS_PER_PAGE), index(chunk.0 % CHUNKS_PER_PAGE))
}

fn runs_in(page: u64, bits: Bits) -> impl Iterator<Item = ChunkRange> {
    super::runs_of(ones(bits).map(move |bit| Chunk(page.saturating_mul(CHUNKS_PER_PAGE).saturating_add(bit))))
}

/// The bits that are set, in order.
fn ones(bits: Bits) -> impl Iterator<Item = u64> {
    bits.into_inner().into_iter().zip((0u64..).step_by(64)).flat_map(|(word, first)| {
        let set = std::iter::successors(Some(word), |word| Some(word & word.wrapping_sub(1)));
        set.take_while(|word| *word != 0).map(move |word| first + u64::from(word.trailing_zeros()))
    })
}

pub(super) fn index(bit: u64) -> usize {
    usize::try_from(bit).expect("a page has few bits")
}
