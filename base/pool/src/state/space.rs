//! The snapshot store's space: arenas, who may allocate in them, and what is held.
//!
//! Only the current term's arenas, and those of terms known dead, are allocated from and punched: an older server that
//! may still run may still write in its own. Everything that is given out is backed on disk first, so that a copy-out
//! does not run out of space half-way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use csnap_proto::ids::{FreeBatchId, Name, Term, VolumeId};
use csnap_proto::limits::CHUNK_BYTES_MIN;
use csnap_proto::units::{BLOCKS_PER_ARENA, Location, StoreExtent};

use super::arena::{Arena, GROUP_BLOCKS, Mark};
use super::checkpoint::GroupRow;
use super::free::{Frees, OpenBatch, push_extent};
use super::load::load_groups;
use super::record::{RUNS_PER_RECORD_MAX, extent_fits_arena};
use super::{Corrupt, arena_block};

/// A group with fewer blocks to gain, 1 MiB, is not worth a reservation of its own: the store grows elsewhere.
const GROWTH_BLOCKS_MIN: u32 = 256;

/// Why no places were given out, and what would help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeedSpace {
    /// Chunks that there is no place for; the others could have been had.
    pub missing_chunks: u64,
    /// Reserve this on disk, and record it with `ArenaReserve`.
    pub grow: StoreExtent,
    /// The arena is new: make its file first, exclusively.
    pub new_arena: bool,
}

/// Space that is free, or would be, and must not be used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Bytes.
    pub bytes: u64,
    /// A line a reason, for people.
    pub because: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Space {
    /// The current one; 0 before the first.
    pub(super) term: Term,
    /// Terms that began and are not known dead, the current one included, with their nodes.
    pub(super) alive: BTreeMap<Term, Name>,
    pub(super) arenas: BTreeMap<(Term, u32), Arc<Arena>>,
    /// Those with blocks to give out or to punch. Most are full: a search that looked at them all would cost every first
    /// overwrite more, the larger the store is.
    pub(super) with_room: BTreeSet<(Term, u32)>,
    /// Those that give out no places, so that they get empty ([`super::compact`]).
    pub(super) emptied: BTreeSet<(Term, u32)>,
    pub(super) frees: Frees,
}

impl Space {
    pub(super) fn new() -> Self {
        let frees = Frees::new(FreeBatchId(1));
        let (alive, arenas, with_room, emptied) = Default::default();
        Self { term: Term(0), alive, arenas, with_room, emptied, frees }
    }

    pub(super) fn open_batch(&self) -> &OpenBatch {
        &self.frees.open
    }

    /// Whether space of `term` may be given out and punched: every older server that could do so is dead, which are that
    /// term's own and those after it, for they may have been given the arenas of terms dead before.
    fn is_usable(&self, term: Term) -> bool {
        term == self.term || (term < self.term && self.alive.range(term..self.term).next().is_none())
    }

    pub(super) fn begin_term(&mut self, term: Term, node: Name) -> Result<(), Corrupt> {
        if term <= self.term {
            return Err(Corrupt::new(format!("term {term} begins after term {}", self.term)));
        }
        self.term = term;
        self.alive.insert(term, node);
        self.emptied.clear();
        // What an older server had under way is not ours; its arenas are not either, until it is known dead. What it reserved
        // ahead stays so: we are about to need it.
        for arena in self.arenas.values_mut().filter(|arena| arena.promised() > 0) {
            Arc::make_mut(arena).clear(Mark::Promised);
        }
        let with_room = self.arenas.iter().filter(|(_, arena)| arena.available() > 0);
        self.with_room = with_room.map(|(key, _)| *key).collect();
        Ok(())
    }

    pub(super) fn end_term(&mut self, term: Term) -> Result<(), Corrupt> {
        if term >= self.term {
            return Err(Corrupt::new("the current term is declared dead"));
        }
        if self.alive.remove(&term).is_some() {
            let arenas = self.arenas.range_mut((term, 0)..=(term, u32::MAX));
            arenas.for_each(|(_, arena)| Arc::make_mut(arena).touch_all());
            // One arena's is enough; the rest goes back to the file system.
            let ahead = self.arenas.values_mut().rev().filter(|arena| arena.ahead() > 0);
            ahead.skip(1).for_each(|arena| Arc::make_mut(arena).clear(Mark::Ahead));
        }
        Ok(())
    }

    pub(super) fn is_emptied(&self, at: Location) -> bool {
        self.emptied.contains(&(at.term, at.arena))
    }

    /// The last arena of this term stays, or its number would be given again: clients keep arenas open by it.
    pub(super) fn may_go(&self, (term, arena): (Term, u32)) -> bool {
        self.is_usable(term) && (term < self.term || arena.saturating_add(1) < self.next_arena())
    }

    pub(super) fn remove(&mut self, key: (Term, u32)) -> Result<(), Corrupt> {
        self.emptied.remove(&key);
        let was_bare = self.may_go(key) && self.arenas.remove(&key).is_some_and(|arena| arena.is_bare());
        if was_bare { Ok(()) } else { Err(Corrupt::new("the removed arena still holds data")) }
    }

    pub(super) fn usable(&self) -> impl Iterator<Item = (Location, &Arena)> {
        let usable = self.arenas.iter().filter(|((term, _), _)| self.is_usable(*term));
        usable.map(|(&(term, arena), found)| (Location { term, arena, block: 0 }, &**found))
    }

    /// Those of them in which blocks are available.
    fn usable_with_room(&self) -> impl Iterator<Item = (Location, &Arena)> {
        let usable = self.with_room.iter().filter(|(term, _)| self.is_usable(*term));
        usable.map(|&(term, arena)| (Location { term, arena, block: 0 }, &*self.arenas[&(term, arena)]))
    }

    /// Promises places for `chunks` chunks of `blocks` each, in as few runs as can be: all or none.
    pub(super) fn reserve(&mut self, chunks: u64, blocks: u32) -> Result<Vec<StoreExtent>, NeedSpace> {
        let mut places = Vec::new();
        let mut missing = chunks;
        for whole in [true, false] {
            let open = self.usable_with_room().filter(|(at, _)| !self.is_emptied(*at));
            for (at, arena) in open.filter(|(_, arena)| arena.available() >= blocks) {
                missing -= arena.find(missing, blocks, whole, &mut |block, blocks| {
                    push_extent(&mut places, StoreExtent { at: Location { block, ..at }, blocks });
                });
                if missing == 0 {
                    break;
                }
            }
            if missing == 0 {
                break;
            }
        }
        if missing > 0 {
            return Err(self.growth(missing, blocks));
        }
        places.iter().for_each(|place| self.mark(Mark::Promised, *place, true));
        Ok(places)
    }

    fn growth(&self, missing_chunks: u64, blocks: u32) -> NeedSpace {
        let grown = self.usable().filter(|(at, _)| !self.is_emptied(*at)).find_map(|(at, arena)| {
            let block = arena.growable(GROWTH_BLOCKS_MIN, blocks)?;
            Some(StoreExtent { at: Location { block, ..at }, blocks: GROUP_BLOCKS })
        });
        let fresh = || {
            let at = Location { term: self.term, arena: self.next_arena(), block: 0 };
            StoreExtent { at, blocks: GROUP_BLOCKS }
        };
        NeedSpace { missing_chunks, grow: grown.unwrap_or_else(fresh), new_arena: grown.is_none() }
    }

    /// The number of the next arena of the current term.
    fn next_arena(&self) -> u32 {
        let last = self.arenas.range((self.term, 0)..=(self.term, u32::MAX)).next_back();
        last.map_or(0, |((_, arena), _)| arena.saturating_add(1))
    }

    pub(super) fn back(&mut self, extent: StoreExtent) -> Result<(), Corrupt> {
        let key = (extent.at.term, extent.at.arena);
        let new = extent.at.term == self.term && extent.at.arena == self.next_arena();
        if !extent_fits_arena(extent) || !self.is_usable(key.0) || !(new || self.arenas.contains_key(&key)) {
            return Err(Corrupt::new("space is reserved in an arena that belongs to another term"));
        }
        self.arenas.entry(key).or_default();
        self.mark(Mark::Backed, extent, true);
        self.mark(Mark::Ahead, extent, true);
        Ok(())
    }

    /// Gives a promise back.
    pub(super) fn unreserve(&mut self, extent: StoreExtent) {
        if extent_fits_arena(extent) && self.arenas.contains_key(&(extent.at.term, extent.at.arena)) {
            self.mark(Mark::Promised, extent, false);
        }
    }

    /// A version is kept here from now on.
    pub(super) fn take(&mut self, extent: StoreExtent) -> Result<(), Corrupt> {
        if !self.is_usable(extent.at.term) {
            return Err(Corrupt::new("a chunk is stored in an arena that belongs to another term"));
        }
        self.load_taken(extent)?;
        self.mark(Mark::Promised, extent, false);
        Ok(())
    }

    /// Marks a place taken, wherever it is: once only.
    pub(super) fn load_taken(&mut self, extent: StoreExtent) -> Result<(), Corrupt> {
        let arena = self.arenas.get(&(extent.at.term, extent.at.arena));
        let free = arena.filter(|_| extent_fits_arena(extent)).is_some_and(|arena| {
            arena.all(Mark::Backed, extent.at.block, extent.blocks, true)
                && arena.all(Mark::Taken, extent.at.block, extent.blocks, false)
        });
        if !free {
            return Err(Corrupt::new(format!(
                "{} is allocated twice, or was not reserved",
                arena_block(extent.at)
            )));
        }
        self.mark(Mark::Taken, extent, true);
        self.mark(Mark::Ahead, extent, false);
        Ok(())
    }

    /// No version is kept here any more: to the open batch.
    pub(super) fn free(&mut self, volume: VolumeId, extents: &[StoreExtent]) {
        self.frees.open.add(volume, extents);
    }

    pub(super) fn release(&mut self, batch: FreeBatchId) -> Result<(), Corrupt> {
        let freed = self.frees.release(batch)?;
        for extent in freed.values().flatten() {
            if !self.is_taken(*extent) {
                return Err(Corrupt::new(format!(
                    "{} is freed, but was not allocated",
                    arena_block(extent.at)
                )));
            }
            self.mark(Mark::Taken, *extent, false);
        }
        Ok(())
    }

    /// Whether all of an extent is a version's or a batch's.
    pub(super) fn is_taken(&self, extent: StoreExtent) -> bool {
        let arena = self.arenas.get(&(extent.at.term, extent.at.arena)).filter(|_| extent_fits_arena(extent));
        arena.is_some_and(|arena| arena.all(Mark::Taken, extent.at.block, extent.blocks, true))
    }

    /// See [`State::next_punch`](super::State::next_punch).
    pub(super) fn next_punch(
        &mut self,
        extents: usize,
        mut blocks_left: u64,
        only_emptied: bool,
    ) -> Option<Vec<StoreExtent>> {
        let extents = extents.clamp(1, RUNS_PER_RECORD_MAX);
        let (mut found, mut goes_on) = (Vec::new(), true);
        // Arenas that are being emptied first: their space is of use to nobody, and compaction waits for it.
        let emptied = self.usable_with_room().filter(|(at, _)| self.is_emptied(*at));
        let others = self.usable_with_room().filter(|(at, _)| !only_emptied && !self.is_emptied(*at));
        for (at, arena) in emptied.chain(others) {
            arena.punchable(&mut |block, blocks| {
                push_extent(&mut found, StoreExtent { at: Location { block, ..at }, blocks });
                blocks_left = blocks_left.saturating_sub(blocks.into());
                goes_on = found.len() < extents && blocks_left > 0;
                goes_on
            });
            if !goes_on {
                break;
            }
        }
        found.iter().for_each(|extent| self.mark(Mark::Promised, *extent, true));
        (!found.is_empty()).then_some(found)
    }

    pub(super) fn punched(&mut self, extents: &[StoreExtent]) -> Result<(), Corrupt> {
        for extent in extents {
            let arena = self.arenas.get(&(extent.at.term, extent.at.arena));
            let free =
                arena.is_some_and(|arena| arena.all(Mark::Taken, extent.at.block, extent.blocks, false));
            if !free || !self.is_usable(extent.at.term) {
                return Err(Corrupt::new("the reclaimed arena blocks are not free"));
            }
            self.mark(Mark::Promised, *extent, false);
            self.mark(Mark::Backed, *extent, false);
            self.mark(Mark::Ahead, *extent, false);
        }
        Ok(())
    }

    fn mark(&mut self, mark: Mark, extent: StoreExtent, value: bool) {
        let key = (extent.at.term, extent.at.arena);
        let arena = self.arenas.get_mut(&key).expect("callers looked it up");
        let had_room = arena.available() > 0;
        Arc::make_mut(arena).mark(mark, extent.at.block, extent.blocks, value);
        match (had_room, arena.available() > 0) {
            (false, true) => drop(self.with_room.insert(key)),
            (true, false) => drop(self.with_room.remove(&key)),
            _ => {}
        }
    }

    /// Bytes of versions.
    pub(super) fn used_bytes(&self) -> u64 {
        (self.taken_blocks() - self.frees.blocks()) * CHUNK_BYTES_MIN
    }

    /// Bytes that may be given out without reserving any.
    pub(super) fn unused_bytes(&self) -> u64 {
        self.usable_with_room().map(|(_, arena)| u64::from(arena.available())).sum::<u64>() * CHUNK_BYTES_MIN
    }

    /// Blocks of versions, and of batches of frees.
    pub(super) fn taken_blocks(&self) -> u64 {
        self.arenas.values().map(|arena| u64::from(arena.taken())).sum()
    }

    /// Bytes of arenas that may not be used because their server may live, by term.
    pub(super) fn held_by_terms(&self) -> BTreeMap<Term, u64> {
        let mut held = BTreeMap::new();
        for ((term, _), arena) in self.arenas.iter().filter(|((term, _), _)| !self.is_usable(*term)) {
            *held.entry(*term).or_default() += u64::from(arena.idle()) * CHUNK_BYTES_MIN;
        }
        held.retain(|_, bytes| *bytes > 0);
        held
    }

    /// Loading: an arena with what is reserved of it on disk.
    pub(super) fn load_arena(&mut self, term: Term, number: u32, arena: Arena) -> Result<(), Corrupt> {
        let good = term <= self.term && term > Term(0) && arena.touched() <= BLOCKS_PER_ARENA;
        if arena.available() > 0 {
            self.with_room.insert((term, number));
        }
        if !good || self.arenas.insert((term, number), Arc::new(arena)).is_some() {
            return Err(Corrupt::new("an arena in the checkpoint is listed twice, or is invalid"));
        }
        Ok(())
    }

    /// Loading: what is taken of an arena.
    pub(super) fn load_taken_groups(&mut self, key: (Term, u32), groups: &[GroupRow]) -> Result<(), Corrupt> {
        let bad = || Corrupt::new("the checkpoint has data in arena blocks that were not reserved");
        let arena = Arc::make_mut(self.arenas.get_mut(&key).ok_or_else(bad)?);
        load_groups(arena, Mark::Taken, groups)?;
        if arena.available() == 0 {
            self.with_room.remove(&key);
        }
        if arena.is_backed() { Ok(()) } else { Err(bad()) }
    }
}
