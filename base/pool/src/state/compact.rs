//! Emptying arenas: which are worth it, what is still kept in them, and the records that move it.
//!
//! An arena that is being *emptied* gives out no places. Like promises, that is of this server's memory alone. There is no index by
//! place, so what lies there is found by one pass over the maps, for all such arenas together.

use std::collections::BTreeSet;

use csnap_proto::ids::{Epoch, Term, VolumeId};
use csnap_proto::limits::CHUNK_BYTES_MIN;
use csnap_proto::units::{BLOCKS_PER_ARENA, Chunk, Location, StoreExtent};

use super::record::{Kept, Move, StoredVersion};
use super::{Corrupt, State};

/// An arena with no more in it is emptied, if the others then still have as much room: so three blocks at least were freed for
/// each that is moved out of one that was full.
const SPARSE_BLOCKS: u32 = BLOCKS_PER_ARENA / 4;

/// Versions that one slice looks at: a few pages of the map, a fraction of a millisecond.
const VERSIONS_PER_SLICE: usize = 4096;

/// Blocks that one slice moves, unless a chunk is larger: 1 MiB.
pub const BLOCKS_PER_SLICE: u32 = 256;

/// The next version that a pass over all maps looks at.
#[derive(Clone, Copy, Debug)]
pub struct MapCursor {
    volume: VolumeId,
    version: (Chunk, Epoch),
}

impl MapCursor {
    /// Before all.
    pub const START: Self = Self { volume: VolumeId(0), version: (Chunk(0), Epoch::BEFORE_ALL) };
}

/// What one slice of a pass found in arenas that are being emptied.
#[derive(Debug)]
pub struct Remnants {
    /// Whose.
    pub volume: VolumeId,
    /// Blocks of each.
    pub blocks: u32,
    /// By birth and chunk: what is read together, and dies together, comes to lie together. Perhaps none.
    pub versions: Vec<StoredVersion>,
    /// Where the pass goes on.
    pub next: MapCursor,
}

impl State {
    /// Chooses the arenas to empty: those that are so, and if anything `may_move` the sparsest. Whether there are any.
    pub fn begin_emptying(&mut self, may_move: bool) -> bool {
        let mut arenas: Vec<_> =
            self.space.usable().map(|(at, arena)| (arena.taken(), (at.term, at.arena))).collect();
        arenas.sort_unstable();
        let mut room: u64 = arenas.iter().map(|(taken, _)| u64::from(BLOCKS_PER_ARENA - taken)).sum();
        let mut chosen = BTreeSet::new();
        for (taken, key) in arenas.into_iter().filter(|(_, key)| self.space.may_go(*key)) {
            room = room.saturating_sub(BLOCKS_PER_ARENA.into());
            if taken == 0 || (may_move && taken <= SPARSE_BLOCKS && room >= SPARSE_BLOCKS.into()) {
                chosen.insert(key);
            }
        }
        self.space.emptied = chosen;
        self.is_emptying()
    }

    /// Whether any of them is still there.
    #[must_use]
    pub fn is_emptying(&self) -> bool {
        !self.space.emptied.is_empty()
    }

    /// Those that are left are used again.
    pub fn end_emptying(&mut self) {
        self.space.emptied.clear();
    }

    /// Whether a version or a batch of frees has a place in one of them.
    #[must_use]
    pub fn has_remnants(&self) -> bool {
        self.space.emptied.iter().any(|key| self.space.arenas[key].taken() > 0)
    }

    /// The next slice of the pass; `None` when it is over.
    #[must_use]
    pub fn remnants(&self, from: MapCursor) -> Option<Remnants> {
        let volume = self.volumes.range(from.volume..).map(|(_, volume)| volume).find(|volume| {
            let was_in_place =
                volume.layers.as_ref().is_none_or(|layers| layers.in_place > Epoch::BEFORE_ALL);
            was_in_place && !volume.deleted && volume.map.stored() > 0
        })?;
        let first = if volume.id == from.volume { from } else { MapCursor::START }.version;
        let (blocks, mut versions) = (volume.chunk.blocks(), Vec::new());
        let mut next = MapCursor { volume: VolumeId(volume.id.0 + 1), ..MapCursor::START };
        for (looked, ((chunk, birth), kept)) in volume.map.versions.from(first).enumerate() {
            if looked == VERSIONS_PER_SLICE || versions.len() == BLOCKS_PER_SLICE.div_ceil(blocks) as usize {
                next = MapCursor { volume: volume.id, version: (chunk, birth) };
                break;
            }
            if let Kept::Store(at) = kept
                && self.space.is_emptied(at)
            {
                versions.push(StoredVersion { chunk, birth, at });
            }
        }
        versions.sort_unstable_by_key(|version| (version.birth, version.chunk));
        Some(Remnants { volume: volume.id, blocks, versions, next })
    }

    /// Whether a volume has this version, at this place.
    #[must_use]
    pub fn keeps(&self, volume: VolumeId, StoredVersion { chunk, birth, at }: StoredVersion) -> bool {
        self.volume(volume)
            .is_some_and(|volume| volume.map.versions.get((chunk, birth)) == Some(Kept::Store(at)))
    }

    /// Bytes of places that were freed and that a reader may still know.
    #[must_use]
    pub fn unconfirmed_bytes(&self) -> u64 {
        self.space.frees.blocks() * CHUNK_BYTES_MIN
    }

    /// An arena that was emptied and has given all its space back: to be recorded as `ArenaRemoved`.
    #[must_use]
    pub fn next_bare_arena(&self) -> Option<(Term, u32)> {
        self.space.emptied.iter().copied().find(|key| self.space.arenas[key].is_bare())
    }

    pub(super) fn apply_moved(&mut self, id: VolumeId, moves: &[Move]) -> Result<(), Corrupt> {
        let blocks = self.volume_mut(id)?.chunk.blocks();
        let extent = |at: Location| StoreExtent { at, blocks };
        for &Move { version, to } in moves {
            if !self.keeps(id, version) {
                return Err(Corrupt::new("the compacted chunk is not in the map at its old location"));
            }
            self.space.take(extent(to))?;
            self.volume_mut(id)?.map.versions.insert((version.chunk, version.birth), Kept::Store(to));
            self.space.free(id, &[extent(version.at)]);
        }
        Ok(())
    }
}
