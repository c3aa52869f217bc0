//! Entries as bytes: each as its difference to the one before, and differences that repeat themselves once.
//!
//! Neighbouring entries of a map of chunks are much alike, so one takes two to eight bytes in place of sixteen to eighty, and a run
//! of chunks with one story takes as much as one of them.
//!
//! These bytes are in checkpoints, too: to change what they mean takes another form of those (`Form`).

use csnap_proto::ids::{Epoch, Term};
use csnap_proto::units::{Chunk, Location};

use crate::state::births::{Bits, PAGE_WORDS};
use crate::state::record::Kept;

/// What can be part of an entry.
pub(in crate::state) trait Packed: Copy {
    /// The way from one to the next.
    type Step: Copy + PartialEq + std::fmt::Debug;

    /// Where the way begins.
    const FIRST: Self;

    fn step_to(self, next: Self) -> Self::Step;

    /// So many steps further on, at least one.
    fn after(self, step: Self::Step, times: u64) -> Self;

    /// Whether there is something so many steps further on, and each part only grows, or only shrinks, on the way there.
    fn reaches(self, step: Self::Step, times: u64) -> bool;

    fn push(step: Self::Step, onto: &mut Vec<u8>);

    /// Takes a step off the start of `bytes`, if there is one.
    fn pull(bytes: &mut &[u8]) -> Option<Self::Step>;
}

/// Neighbouring entries, each as far from the one before as the next one is from it.
#[derive(Clone, Copy, Debug)]
pub(in crate::state) struct Run<K, V> {
    pub(in crate::state) first: (K, V),
    pub(in crate::state) last: (K, V),
    pub(in crate::state) entries: u64,
}

/// All of these entries, after how many they are.
pub(super) fn pack<K: Packed, V: Packed>(entries: &[(K, V)]) -> Vec<u8> {
    let mut packed = Vec::with_capacity(8 * entries.len());
    push_number(entries.len() as u64, &mut packed);
    let mut before = <(K, V)>::FIRST;
    let steps = entries.iter().map(|&entry| std::mem::replace(&mut before, entry).step_to(entry));
    let mut steps = steps.peekable();
    while let Some(step) = steps.next() {
        let mut times = 1;
        while steps.next_if(|next| *next == step).is_some() {
            times += 1;
        }
        push_number(times, &mut packed);
        <(K, V)>::push(step, &mut packed);
    }
    packed
}

/// Takes what [`pack`] made of 1 to `most` entries off the start of bytes that may be anything, and returns the first and the last
/// key; `None` if it is something else, if keys do not ascend from the one `before`, or if a run of entries does not fit.
pub(super) fn check<K: Packed + Ord, V: Packed>(
    bytes: &mut &[u8],
    most: usize,
    mut before: Option<K>,
    fits: &mut impl FnMut(Run<K, V>) -> bool,
) -> Option<(K, K)> {
    let mut left = take_number(bytes).filter(|entries| (1..=most as u64).contains(entries))?;
    let mut at = <(K, V)>::FIRST;
    let mut first = None;
    while left > 0 {
        let entries = take_number(bytes).filter(|entries| (1..=left).contains(entries))?;
        let step = <(K, V)>::pull(bytes).filter(|step| at.reaches(*step, entries))?;
        let run = Run { first: at.after(step, 1), last: at.after(step, entries), entries };
        let ascends =
            before.is_none_or(|before| before < run.first.0) && (entries == 1 || run.first.0 < run.last.0);
        if !ascends || !fits(run) {
            return None;
        }
        first = first.or(Some(run.first.0));
        (at, before) = (run.last, Some(run.last.0));
        left -= entries;
    }
    first.zip(before)
}

/// What was packed here, or checked, is whole.
const WHOLE: &str = "packed as a whole";

/// The way back, entry by entry.
#[derive(Clone, Debug)]
pub(super) struct Unpacked<'a, K: Packed, V: Packed> {
    at: (K, V),
    step: <(K, V) as Packed>::Step,
    /// So often again.
    times: u64,
    bytes: &'a [u8],
    /// Entries to come.
    left: usize,
}

impl<'a, K: Packed, V: Packed> Unpacked<'a, K, V> {
    pub(super) fn new(mut bytes: &'a [u8]) -> Self {
        let at = <(K, V)>::FIRST;
        let left = usize::try_from(take_number(&mut bytes).expect(WHOLE)).expect("packed from memory");
        Self { at, step: at.step_to(at), times: 0, bytes, left }
    }

    #[inline]
    fn next_run(&mut self) {
        self.times = take_number(&mut self.bytes).expect(WHOLE);
        self.step = <(K, V)>::pull(&mut self.bytes).expect(WHOLE);
    }
}

impl<K: Packed + Ord, V: Packed> Unpacked<'_, K, V> {
    /// Passes over the entries before `key`, however many there are in a run; returns the last of them.
    pub(super) fn pass(&mut self, key: K) -> Option<(K, V)> {
        let mut last = None;
        while self.left > 0 {
            if self.times == 0 {
                self.next_run();
            }
            let (mut before, mut end) = (0, self.times + 1);
            while end - before > 1 {
                let middle = before + (end - before) / 2;
                if self.at.after(self.step, middle).0 < key { before = middle } else { end = middle }
            }
            if before > 0 {
                self.at = self.at.after(self.step, before);
                self.times -= before;
                self.left -= usize::try_from(before).expect("at most all");
                last = Some(self.at);
            }
            if self.times > 0 {
                break;
            }
        }
        last
    }
}

impl<K: Packed, V: Packed> Iterator for Unpacked<'_, K, V> {
    type Item = (K, V);

    #[inline]
    fn next(&mut self) -> Option<(K, V)> {
        self.left = self.left.checked_sub(1)?;
        if self.times == 0 {
            self.next_run();
        }
        self.times -= 1;
        self.at = self.at.after(self.step, 1);
        Some(self.at)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl<K: Packed, V: Packed> ExactSizeIterator for Unpacked<'_, K, V> {}

/// Seven bits a byte, the lowest first.
pub(super) fn push_number(mut number: u64, onto: &mut Vec<u8>) {
    while number >= 0x80 {
        onto.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    onto.push(number.to_le_bytes()[0]);
}

/// Most numbers are one byte.
#[inline]
pub(super) fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let byte = take_byte(bytes)?;
    if byte < 0x80 { Some(byte.into()) } else { take_rest(byte, bytes) }
}

fn take_rest(first: u8, bytes: &mut &[u8]) -> Option<u64> {
    let (mut byte, mut number, mut shift) = (first, u64::from(first & 0x7f), 0);
    while byte >= 0x80 {
        byte = take_byte(bytes)?;
        shift += 7;
        number |= u64::from(byte & 0x7f).checked_shl(shift)?;
    }
    Some(number)
}

#[inline]
fn take_byte(bytes: &mut &[u8]) -> Option<u8> {
    let (&byte, rest) = bytes.split_first()?;
    *bytes = rest;
    Some(byte)
}

impl Packed for u64 {
    type Step = Self;

    const FIRST: Self = 0;

    fn step_to(self, next: Self) -> Self {
        next.wrapping_sub(self)
    }

    fn after(self, step: Self, times: u64) -> Self {
        self.wrapping_add(step.wrapping_mul(times))
    }

    fn reaches(self, step: Self, times: u64) -> bool {
        let way = i128::from(step.cast_signed()).checked_mul(i128::from(times));
        way.is_some_and(|way| u64::try_from(i128::from(self) + way).is_ok())
    }

    /// Small steps either way are small numbers.
    fn push(step: Self, onto: &mut Vec<u8>) {
        let step = step.cast_signed();
        push_number(((step << 1) ^ (step >> 63)).cast_unsigned(), onto);
    }

    fn pull(bytes: &mut &[u8]) -> Option<Self> {
        let number = take_number(bytes)?;
        Some(((number >> 1).cast_signed() ^ -(number & 1).cast_signed()).cast_unsigned())
    }
}

impl Packed for () {
    type Step = ();

    const FIRST: Self = ();

    fn step_to(self, (): Self) {}

    fn after(self, (): Self, _: u64) {}

    fn reaches(self, (): Self, _: u64) -> bool {
        true
    }

    fn push((): Self, _: &mut Vec<u8>) {}

    fn pull(_: &mut &[u8]) -> Option<()> {
        Some(())
    }
}

impl<A: Packed, B: Packed> Packed for (A, B) {
    type Step = (A::Step, B::Step);

    const FIRST: Self = (A::FIRST, B::FIRST);

    fn step_to(self, next: Self) -> Self::Step {
        (self.0.step_to(next.0), self.1.step_to(next.1))
    }

    fn after(self, step: Self::Step, times: u64) -> Self {
        (self.0.after(step.0, times), self.1.after(step.1, times))
    }

    fn reaches(self, step: Self::Step, times: u64) -> bool {
        self.0.reaches(step.0, times) && self.1.reaches(step.1, times)
    }

    fn push(step: Self::Step, onto: &mut Vec<u8>) {
        A::push(step.0, onto);
        B::push(step.1, onto);
    }

    fn pull(bytes: &mut &[u8]) -> Option<Self::Step> {
        let first = A::pull(bytes)?;
        Some((first, B::pull(bytes)?))
    }
}

/// Packs one type as another one, all of whose values up to `$last` it has.
macro_rules! packed_as {
    ($type:ty, $other:ty, $first:expr, $last:expr, $to:expr, $from:expr) => {
        impl Packed for $type {
            type Step = <$other as Packed>::Step;

            const FIRST: Self = $first;

            fn step_to(self, next: Self) -> Self::Step {
                $to(self).step_to($to(next))
            }

            fn after(self, step: Self::Step, times: u64) -> Self {
                $from($to(self).after(step, times))
            }

            fn reaches(self, step: Self::Step, times: u64) -> bool {
                let from = $to(self);
                from.reaches(step, times) && from.after(step, times) <= $last
            }

            fn push(step: Self::Step, onto: &mut Vec<u8>) {
                <$other>::push(step, onto);
            }

            fn pull(bytes: &mut &[u8]) -> Option<Self::Step> {
                <$other>::pull(bytes)
            }
        }
    };
}

packed_as!(Chunk, u64, Self(0), u64::MAX, |chunk: Self| chunk.0, Self);
packed_as!(Epoch, u64, Self(0), u64::MAX, |epoch: Self| epoch.0, Self);
packed_as!(Term, u64, Self(0), u64::MAX, |term: Self| term.0, Self);
packed_as!(u32, u64, 0, u64::from(Self::MAX), u64::from, |number| {
    Self::try_from(number).expect("packed from as many bits")
});
packed_as!(
    Location,
    (Term, (u32, u32)),
    Self { term: Term(0), arena: 0, block: 0 },
    (Term(u64::MAX), (u32::MAX, u32::MAX)),
    |at: Self| (at.term, (at.arena, at.block)),
    |(term, (arena, block))| Self { term, arena, block }
);

/// The way to where a version is kept, from where the one before is if that is in the store.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::state) enum KeptStep {
    Zero,
    Layer,
    Inherited,
    Hole,
    Store(<Location as Packed>::Step),
}

impl Packed for Kept {
    type Step = KeptStep;

    const FIRST: Self = Self::Zero;

    fn step_to(self, next: Self) -> KeptStep {
        match next {
            Self::Zero => KeptStep::Zero,
            Self::Layer => KeptStep::Layer,
            Self::Hole => KeptStep::Hole,
            Self::Inherited => KeptStep::Inherited,
            Self::Store(at) => KeptStep::Store(place_of(self).step_to(at)),
        }
    }

    fn after(self, step: KeptStep, times: u64) -> Self {
        match step {
            KeptStep::Zero => Self::Zero,
            KeptStep::Layer => Self::Layer,
            KeptStep::Hole => Self::Hole,
            KeptStep::Inherited => Self::Inherited,
            KeptStep::Store(step) => Self::Store(place_of(self).after(step, times)),
        }
    }

    fn reaches(self, step: KeptStep, times: u64) -> bool {
        match step {
            KeptStep::Zero | KeptStep::Layer | KeptStep::Hole | KeptStep::Inherited => true,
            KeptStep::Store(step) => place_of(self).reaches(step, times),
        }
    }

    fn push(step: KeptStep, onto: &mut Vec<u8>) {
        match step {
            KeptStep::Zero => onto.push(0),
            KeptStep::Layer => onto.push(1),
            KeptStep::Inherited => onto.push(2),
            KeptStep::Hole => onto.push(4),
            KeptStep::Store(step) => {
                onto.push(3);
                Location::push(step, onto);
            }
        }
    }

    fn pull(bytes: &mut &[u8]) -> Option<KeptStep> {
        match take_byte(bytes)? {
            0 => Some(KeptStep::Zero),
            1 => Some(KeptStep::Layer),
            2 => Some(KeptStep::Inherited),
            3 => Location::pull(bytes).map(KeptStep::Store),
            4 => Some(KeptStep::Hole),
            _ => None,
        }
    }
}

fn place_of(kept: Kept) -> Location {
    if let Kept::Store(at) = kept { at } else { Location::FIRST }
}

/// Each for itself. Only what is set takes space: a page of which one chunk was written takes three bytes.
impl Packed for Bits {
    type Step = Self;

    const FIRST: Self = Self::ZERO;

    fn step_to(self, next: Self) -> Self {
        next
    }

    fn after(self, step: Self, _: u64) -> Self {
        step
    }

    fn reaches(self, _: Self, _: u64) -> bool {
        true
    }

    fn push(step: Self, onto: &mut Vec<u8>) {
        let words = step.into_inner();
        onto.push(which(words.map(|word| word != 0)));
        for word in words.into_iter().filter(|word| *word != 0) {
            let bytes = word.to_le_bytes();
            onto.push(which(bytes.map(|byte| byte != 0)));
            onto.extend(bytes.into_iter().filter(|byte| *byte != 0));
        }
    }

    fn pull(bytes: &mut &[u8]) -> Option<Self> {
        let mut words = [0; PAGE_WORDS];
        let set = take_byte(bytes)?;
        for (_, word) in words.iter_mut().enumerate().filter(|(nth, _)| set & (1 << nth) != 0) {
            let (set, mut of_word) = (take_byte(bytes)?, [0; 8]);
            for (_, byte) in of_word.iter_mut().enumerate().filter(|(nth, _)| set & (1 << nth) != 0) {
                *byte = take_byte(bytes)?;
            }
            *word = u64::from_le_bytes(of_word);
        }
        Some(Self::new(words))
    }
}

/// One bit for each that is set.
fn which(set: [bool; 8]) -> u8 {
    set.into_iter().rev().fold(0, |bits, set| bits << 1 | u8::from(set))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn kept() -> impl Strategy<Value = Kept> {
        let at = (0..3u64, 0..3u32, any::<u32>()).prop_map(|(term, arena, block)| Location {
            term: Term(term),
            arena,
            block,
        });
        prop_oneof![
            Just(Kept::Zero),
            Just(Kept::Layer),
            Just(Kept::Hole),
            Just(Kept::Inherited),
            at.prop_map(Kept::Store)
        ]
    }

    fn comes_back<K, V>(entries: &[(K, V)])
    where
        K: Packed + PartialEq + std::fmt::Debug,
        V: Packed + PartialEq + std::fmt::Debug,
    {
        let packed = pack(entries);
        let unpacked: Vec<(K, V)> = Unpacked::new(&packed).collect();
        assert_eq!(unpacked, entries);
    }

    /// What is packed is good, and nothing that it begins with is.
    fn is_whole<V: Packed>(entries: &[(u64, V)]) {
        let packed = pack(entries);
        let ends = |mut bytes: &[u8]| {
            let ends = check::<u64, V>(&mut bytes, entries.len(), None, &mut |_| true);
            ends.map(|ends| (ends, bytes.len()))
        };
        let keys = entries.first().zip(entries.last()).map(|(first, last)| (first.0, last.0));
        assert_eq!(ends(&packed), keys.map(|keys| (keys, 0)));
        (0..packed.len()).for_each(|length| assert_eq!(ends(&packed[..length]), None));
    }

    fn passes<V: Packed + PartialEq + std::fmt::Debug>(entries: &[(u64, V)]) {
        let packed = pack(entries);
        for key in (0..entries.last().map_or(1, |last| last.0 + 2)).step_by(3) {
            let (before, from) = entries.split_at(entries.partition_point(|entry| entry.0 < key));
            let mut unpacked = Unpacked::new(&packed);
            assert_eq!(unpacked.pass(key), before.last().copied());
            assert_eq!(unpacked.collect::<Vec<_>>(), from);
        }
    }

    proptest! {
        #[test]
        fn what_is_packed_comes_back(
            numbers in prop::collection::vec((any::<u64>(), 0..3u64), 0..60),
            versions in prop::collection::vec(((0..9u64, any::<u64>()), kept()), 0..60),
            words in prop::collection::vec(any::<[u64; PAGE_WORDS]>(), 0..9),
            masks in prop::collection::vec(any::<[u8; PAGE_WORDS]>(), 9),
        ) {
            comes_back(&numbers);
            let version = |&((chunk, birth), kept): &((u64, u64), Kept)| ((Chunk(chunk), Epoch(birth)), kept);
            let runs = numbers.iter().flat_map(|(number, _)| std::iter::repeat_n(number % 5, 1 + (number % 40) as usize));
            let ascending = runs.scan(0, |key, step| { *key += step + 1; Some((*key, *key / 50)) });
            let ascending: Vec<(u64, u64)> = ascending.collect();
            passes(&ascending);
            is_whole(&ascending);
            comes_back(&versions.iter().map(version).collect::<Vec<_>>());
            // Few bits, as most pages have.
            let sparse = words.iter().zip(&masks).map(|(words, masks)| {
                std::array::from_fn(|nth| if masks[nth] < 64 { words[nth] & words[0] & words[1] } else { 0 })
            });
            let pages = words.iter().copied().chain(sparse).zip(0..);
            comes_back(&pages.map(|(words, page)| (page, Bits::new(words))).collect::<Vec<(u64, Bits)>>());
        }
    }

    #[test]
    fn keys_that_do_not_ascend_are_refused() {
        let ends = |entries: &[(u64, ())], before| {
            check::<u64, ()>(&mut &*pack(entries), 9, before, &mut |run| run.last.0 < 1000)
        };
        assert_eq!(ends(&[(5, ()), (6, ()), (9, ())], Some(4)), Some((5, 9)));
        assert_eq!(ends(&[(5, ()), (6, ()), (9, ())], Some(5)), None);
        assert_eq!(ends(&[(5, ()), (4, ())], None), None);
        assert_eq!(ends(&[(5, ()), (5, ())], None), None);
        assert_eq!(ends(&[(5, ()), (1000, ())], None), None, "it does not fit");
        assert_eq!(ends(&[(1, ()); 10], None), None, "too many");
        // Twice half of all numbers further on is where it began.
        assert_eq!(ends(&[(1, ()), (1 + (1 << 63), ()), (1, ())], None), None);
    }

    #[test]
    fn a_run_takes_as_much_as_a_chunk_or_two() {
        let run: Vec<(Chunk, Epoch)> = (1000..1500).map(|chunk| (Chunk(chunk), Epoch(77))).collect();
        assert!(pack(&run).len() < 12, "{:?}", pack(&run));
        let page = |page| ((Epoch(9), page), Bits::new([u64::MAX; PAGE_WORDS]));
        assert!(pack(&(0..200u64).map(page).collect::<Vec<_>>()).len() < 240);
    }
}
