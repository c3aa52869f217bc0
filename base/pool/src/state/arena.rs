//! One arena of the store: which of its blocks are reserved on disk, taken, and promised.
//!
//! An arena is cut into groups of [`GROUP_BLOCKS`], the step in which space is reserved on disk. Groups are shared by
//! clones until they change; those that nothing happened in are one and the same, and so are those that are all taken.
//!
//! A block is *backed* when the file system has set space aside for it, *taken* when a version or a batch of frees
//! holds it, *promised* when a copy-out or a punch is under way there. Taken implies backed; only what is backed, not
//! taken and not promised may be given out. It is *ahead* while it was reserved and never taken since: it is about to be
//! needed, and not punched. Promises and what is ahead are of this server's memory alone: no record, no
//! checkpoint.

use std::sync::{Arc, LazyLock};

use bitvec::array::BitArray;
use bitvec::order::Lsb0;
use csnap_proto::units::BLOCKS_PER_ARENA;

/// Blocks in one group: 16 MiB, so that reserving is rare, and an idle arena holds little.
pub(super) const GROUP_BLOCKS: u32 = 4096;

/// Groups in one arena.
pub(super) const GROUPS: u32 = BLOCKS_PER_ARENA / GROUP_BLOCKS;

/// Words of a group's bitmap.
pub(super) const GROUP_WORDS: usize = GROUP_BLOCKS as usize / 64;

pub(super) type GroupBits = BitArray<[u64; GROUP_WORDS], Lsb0>;

const _: () = assert!(BLOCKS_PER_ARENA.is_multiple_of(GROUP_BLOCKS));

/// What can be said of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    Backed,
    Taken,
    Promised,
    Ahead,
}

#[derive(Clone, Debug)]
struct Group {
    backed: GroupBits,
    taken: GroupBits,
    promised: GroupBits,
    ahead: GroupBits,
    /// Blocks backed, not taken, not promised.
    available: u32,
}

/// As most groups of a large store are.
static ALL_TAKEN: LazyLock<Arc<Group>> = LazyLock::new(|| {
    let (all, none) = (GroupBits::new([u64::MAX; GROUP_WORDS]), GroupBits::new([0; GROUP_WORDS]));
    Arc::new(Group { backed: all, taken: all, promised: none, ahead: none, available: 0 })
});

impl Group {
    fn is_all_taken(&self) -> bool {
        self.available == 0 && self.taken.all() && self.promised.not_any() && self.ahead.not_any()
    }

    fn bits(&self, mark: Mark) -> &GroupBits {
        match mark {
            Mark::Backed => &self.backed,
            Mark::Taken => &self.taken,
            Mark::Promised => &self.promised,
            Mark::Ahead => &self.ahead,
        }
    }

    /// Sets or clears a mark of the blocks from `start` to `end`; returns how many had it.
    fn fill(&mut self, mark: Mark, start: u32, end: u32, value: bool) -> u32 {
        let mut had = 0;
        for (word, mask) in words(start, end) {
            let before = self.available_word(word).count_ones();
            let bits = match mark {
                Mark::Backed => &mut self.backed,
                Mark::Taken => &mut self.taken,
                Mark::Promised => &mut self.promised,
                Mark::Ahead => &mut self.ahead,
            };
            let bits = &mut bits.as_raw_mut_slice()[word as usize];
            had += (*bits & mask).count_ones();
            *bits = if value { *bits | mask } else { *bits & !mask };
            self.available = self.available - before + self.available_word(word).count_ones();
        }
        had
    }

    fn available_word(&self, word: u32) -> u64 {
        let of = |bits: &GroupBits| bits.as_raw_slice()[word as usize];
        of(&self.backed) & !of(&self.taken) & !of(&self.promised)
    }

    /// Of the available ones, those that were used, or that a checkpoint told of.
    fn left_over_word(&self, word: u32) -> u64 {
        self.available_word(word) & !self.ahead.as_raw_slice()[word as usize]
    }

    /// Blocks that a reservation would make available.
    fn obtainable_word(&self, word: u32) -> u64 {
        let of = |bits: &GroupBits| bits.as_raw_slice()[word as usize];
        !of(&self.taken) & !of(&self.promised)
    }
}

/// The words in which the blocks from `start` to `end` lie, each with the bits that are theirs.
fn words(start: u32, end: u32) -> impl Iterator<Item = (u32, u64)> {
    (start / 64..end.div_ceil(64)).map(move |word| {
        let (first, last) = (start.max(word * 64) % 64, (end - 1).min(word * 64 + 63) % 64);
        (word, u64::MAX << first & u64::MAX >> (63 - last))
    })
}

/// Runs of set bits of a group, in order: first block and length.
fn runs(word: impl Fn(u32) -> u64) -> impl Iterator<Item = (u32, u32)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let start = next_bit(&word, at, false)?;
        at = next_bit(&word, start, true).unwrap_or(GROUP_BLOCKS);
        Some((start, at - start))
    })
}

/// The first block at or after `at` whose bit is set, or clear if `inverted`.
fn next_bit(word: &impl Fn(u32) -> u64, at: u32, inverted: bool) -> Option<u32> {
    let flip = if inverted { u64::MAX } else { 0 };
    let mut index = at / 64;
    let mut mask = u64::MAX << (at % 64);
    while index < GROUP_BLOCKS / 64 {
        let found = (word(index) ^ flip) & mask;
        if found != 0 {
            return Some(index * 64 + found.trailing_zeros());
        }
        mask = u64::MAX;
        index += 1;
    }
    None
}

#[derive(Clone, Debug)]
pub(super) struct Arena {
    groups: Vec<Arc<Group>>,
    /// The blocks below were used once: what is free of them goes back to the file system. The ones above were
    /// reserved ahead and stay, unless the arena is empty.
    touched: u32,
    taken: u32,
    promised: u32,
    ahead: u32,
    available: u32,
    backed: u32,
}

impl Default for Arena {
    fn default() -> Self {
        let none = GroupBits::new([0; GROUP_WORDS]);
        let empty = Arc::new(Group { backed: none, taken: none, promised: none, ahead: none, available: 0 });
        Self {
            groups: vec![empty; GROUPS as usize],
            touched: 0,
            taken: 0,
            promised: 0,
            ahead: 0,
            available: 0,
            backed: 0,
        }
    }
}

impl Arena {
    /// Blocks of versions and of batches.
    pub(super) fn taken(&self) -> u32 {
        self.taken
    }

    /// Blocks that may be given out, as far as the arena is concerned.
    pub(super) fn available(&self) -> u32 {
        self.available
    }

    /// Blocks that take space on disk and hold nothing.
    pub(super) fn idle(&self) -> u32 {
        self.backed - self.taken
    }

    /// It takes no space on disk, and nothing is under way there.
    pub(super) fn is_bare(&self) -> bool {
        self.backed == 0 && self.promised == 0
    }

    pub(super) fn touched(&self) -> u32 {
        self.touched
    }

    /// Whether every block of the run has the mark (`want`), or none has it.
    pub(super) fn all(&self, mark: Mark, block: u32, blocks: u32, want: bool) -> bool {
        parts(block, blocks).all(|(group, start, end)| {
            let bits = self.groups[group].bits(mark).as_raw_slice();
            words(start, end).all(|(word, mask)| bits[word as usize] & mask == if want { mask } else { 0 })
        })
    }

    /// Sets or clears a mark of the run.
    pub(super) fn mark(&mut self, mark: Mark, block: u32, blocks: u32, value: bool) {
        for (group, start, end) in parts(block, blocks) {
            let shared = &mut self.groups[group];
            let before = shared.available;
            let had = Arc::make_mut(shared).fill(mark, start, end, value);
            self.available = self.available - before + shared.available;
            if shared.is_all_taken() {
                *shared = Arc::clone(&ALL_TAKEN);
            }
            let count = match mark {
                Mark::Backed => &mut self.backed,
                Mark::Taken => &mut self.taken,
                Mark::Promised => &mut self.promised,
                Mark::Ahead => &mut self.ahead,
            };
            *count = *count - had + if value { end - start } else { 0 };
        }
        if mark == Mark::Taken && value {
            self.touched = self.touched.max(block + blocks);
        }
        if self.backed == 0 {
            self.touched = 0;
        }
    }

    /// Treats every block as used once: nobody knows what a dead server wrote ahead.
    pub(super) fn touch_all(&mut self) {
        if self.backed > 0 {
            self.touched = BLOCKS_PER_ARENA;
        }
    }

    /// Blocks on which a copy-out or a punch is under way.
    pub(super) fn promised(&self) -> u32 {
        self.promised
    }

    /// Blocks that were reserved and never taken since.
    pub(super) fn ahead(&self) -> u32 {
        self.ahead
    }

    /// Runs of them that are not promised: first block and length.
    pub(super) fn free_ahead(&self) -> impl Iterator<Item = (u32, u32)> {
        self.runs_where(|group, word| group.available_word(word) & !group.left_over_word(word))
    }

    /// Runs of the blocks of versions and of batches: first block and length.
    pub(super) fn taken_runs(&self) -> impl Iterator<Item = (u32, u32)> {
        self.runs_where(|group, word| group.taken.as_raw_slice()[word as usize])
    }

    fn runs_where(&self, bits: fn(&Group, u32) -> u64) -> impl Iterator<Item = (u32, u32)> {
        self.groups.iter().zip((0..).step_by(GROUP_BLOCKS as usize)).flat_map(move |(group, first)| {
            runs(move |word| bits(group, word)).map(move |(start, len)| (first + start, len))
        })
    }

    /// Clears a mark everywhere.
    pub(super) fn clear(&mut self, mark: Mark) {
        for group in 0..GROUPS {
            if self.groups[group as usize].bits(mark).any() {
                self.mark(mark, group * GROUP_BLOCKS, GROUP_BLOCKS, false);
            }
        }
    }

    /// Finds places for up to `slots` slots of `slot` blocks each, aligned to that; `whole` asks for one run that has
    /// them all. Calls `give` with first block and number of blocks of each run; returns how many slots were found.
    pub(super) fn find(&self, slots: u64, slot: u32, whole: bool, give: &mut dyn FnMut(u32, u32)) -> u64 {
        let mut found = 0;
        for (group, first) in self.groups.iter().zip((0..).step_by(GROUP_BLOCKS as usize)) {
            let least = if whole { slots.saturating_mul(slot.into()) } else { slot.into() };
            if found == slots || u64::from(group.available) < least {
                continue;
            }
            for (start, len) in runs(|word| group.available_word(word)) {
                let (aligned, fit) = aligned(start, len, slot);
                if fit == 0 || (whole && u64::from(fit) < slots) {
                    continue;
                }
                let take = u32::try_from(slots - found).unwrap_or(u32::MAX).min(fit);
                give(first + aligned, take * slot);
                found += u64::from(take);
                if found == slots {
                    return found;
                }
            }
        }
        found
    }

    /// The first group whose reservation would add at least `least` blocks and make a slot of `slot` blocks: its first
    /// block.
    pub(super) fn growable(&self, least: u32, slot: u32) -> Option<u32> {
        if BLOCKS_PER_ARENA - self.backed < least {
            return None; // As most arenas of a large store.
        }
        let grows = |group: &Group| {
            let missing = GROUP_BLOCKS as usize - group.backed.count_ones();
            let fits = |(start, len)| aligned(start, len, slot).1 > 0;
            missing >= least as usize && runs(|word| group.obtainable_word(word)).any(fits)
        };
        let at = self.groups.iter().position(|group| grows(group))?;
        Some(u32::try_from(at).expect("an arena has few groups") * GROUP_BLOCKS)
    }

    /// Calls `give` with runs that take space on disk and will not be needed soon, until it declines.
    pub(super) fn punchable(&self, give: &mut dyn FnMut(u32, u32) -> bool) {
        let is_empty = self.taken == 0 && self.promised == 0;
        let below = if is_empty { BLOCKS_PER_ARENA } else { self.touched };
        for (group, first) in self.groups.iter().zip((0..).step_by(GROUP_BLOCKS as usize)) {
            if first >= below || group.available == 0 {
                continue;
            }
            let unneeded =
                |word| if is_empty { group.available_word(word) } else { group.left_over_word(word) };
            for (start, len) in runs(unneeded) {
                let end = (first + start + len).min(below);
                if first + start < end && !give(first + start, end - first - start) {
                    return;
                }
            }
        }
    }

    /// The blocks of each group that have a mark, for a checkpoint.
    pub(super) fn groups(&self, mark: Mark) -> impl Iterator<Item = &GroupBits> {
        self.groups.iter().map(move |group| group.bits(mark))
    }

    /// Loading: which blocks have a mark of the group that begins at block `first`.
    pub(super) fn load_group(&mut self, mark: Mark, first: u32, bits: GroupBits) {
        for (start, len) in runs(|word| bits.as_raw_slice()[word as usize]) {
            self.mark(mark, first + start, len, true);
        }
    }

    /// Whether space is reserved for all that is taken.
    pub(super) fn is_backed(&self) -> bool {
        self.groups.iter().all(|group| (group.taken & !group.backed).not_any())
    }

    /// Loading: how far it was used.
    pub(super) fn load_touched(&mut self, touched: u32) {
        self.touched = touched;
    }
}

/// The slots of `slot` blocks, aligned to that, in a run: first block and number.
fn aligned(start: u32, len: u32, slot: u32) -> (u32, u32) {
    let first = start.next_multiple_of(slot);
    let fit = (start + len).saturating_sub(first) / slot;
    (first, fit)
}

/// A run of blocks, cut by groups: group, first and end in the group.
fn parts(block: u32, blocks: u32) -> impl Iterator<Item = (usize, u32, u32)> {
    let end = block + blocks;
    let mut at = block;
    std::iter::from_fn(move || {
        if at >= end {
            return None;
        }
        let group = at / GROUP_BLOCKS;
        let start = at % GROUP_BLOCKS;
        let stop = GROUP_BLOCKS.min(start + (end - at));
        at += stop - start;
        Some((group as usize, start, stop))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_have_exactly_the_blocks_of_a_run() {
        for (start, end) in (0..200).flat_map(|start| (start..200).map(move |end| (start, end))) {
            let mut blocks = Vec::new();
            for (word, mask) in words(start, end) {
                blocks.extend((0..64).filter(|bit| mask >> bit & 1 == 1).map(|bit| word * 64 + bit));
            }
            assert_eq!(blocks, (start..end).collect::<Vec<_>>());
        }
    }
}
