//! The sorted maps of a volume in a checkpoint: in the leaves in which memory has them, or, if they are large, as where their pages lie.
//!
//! So they are read as fast as bytes are, whatever they say, and of a large map nothing is read before somebody looks there. Each
//! run of entries is checked for what it says by itself, and [`Tally`] for how much all of them say: where an index has more or
//! less than what it indexes, it is made anew. That they agree chunk by chunk only a walk over everything shows, which the
//! offline verifier makes ([`State::check`]); a server ends when it comes upon a place where they do not. A digest tells that the
//! bytes are those that a server wrote.
//!
//! [`State::check`]: super::State::check

use csnap_proto::ids::Epoch;
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::units::StoreExtent;
use serde::{Deserialize, Serialize};

use super::Corrupt;
use super::births::page_end;
use super::leaves::Run;
use super::pages::{Files, Paged};
use super::record::{Kept, extent_fits_arena};
use super::stretches::End;
use super::volume::Volume;

/// Which map. In a checkpoint they are in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Part {
    /// Births of heads, by chunk.
    Heads,
    /// Where older content is kept, by chunk and birth.
    Versions,
    /// Both by birth, as bitmaps.
    Births,
    /// How many chunks of the store each stretch of snapshots reads.
    Stretches,
    /// The same stretches by their youngest readers.
    ByYoungest,
}

/// How much the maps of a volume have, counted while they are read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    /// Heads and versions, but for those born before all.
    born: u64,
    /// Births in the index.
    indexed: u64,
    /// Blocks of versions that are kept in the store.
    pub(super) kept_blocks: u64,
    stretches: u64,
    by_youngest: u64,
    /// Chunks that a live snapshot reads.
    read: u64,
    /// Some of the maps lie in pages.
    is_partial: bool,
}

impl Tally {
    /// Whether what is there twice is there as often, and no more is read than the volume has stored; of what was read of it.
    pub(super) fn agrees(self, stored: u64) -> bool {
        self.is_partial
            || self.born == self.indexed && self.stretches == self.by_youngest && self.read <= stored
    }
}

impl Volume {
    /// Its maps, in the order of a checkpoint.
    pub(super) fn maps(&self) -> [(Part, &dyn Paged); 5] {
        let (map, stretches) = (&self.map, &self.stretches);
        [
            (Part::Heads, &map.heads),
            (Part::Versions, &map.versions),
            (Part::Births, &map.births.pages),
            (Part::Stretches, &stretches.chunks),
            (Part::ByYoungest, &stretches.by_youngest),
        ]
    }

    /// The same, to let memory go.
    pub(super) fn maps_mut(&mut self) -> [&mut dyn Paged; 5] {
        let (map, stretches) = (&mut self.map, &mut self.stretches);
        [
            &mut map.heads,
            &mut map.versions,
            &mut map.births.pages,
            &mut stretches.chunks,
            &mut stretches.by_youngest,
        ]
    }

    /// Takes a row of aliases in: at which end of its stretches, of which snapshot.
    pub(super) fn load_aliases(&mut self, aliases: &[(End, Epoch, Epoch)]) -> Result<(), Corrupt> {
        let is_good = aliases.iter().all(|&(end, snapshot, alias)| {
            let of = (snapshot.max(alias) < self.epoch).then(|| self.snapshots.between(snapshot)).flatten();
            of.is_some_and(|of| self.stretches.load_alias(end, of, alias))
        });
        if is_good {
            Ok(())
        } else {
            Err(Corrupt::new("the list of snapshots that share an epoch is invalid"))
        }
    }

    /// Takes a row of pages in: where they lie.
    pub(super) fn load_pages(
        &mut self,
        part: Part,
        row: &[u8],
        files: &Files,
        tally: &mut Tally,
    ) -> Result<(), Corrupt> {
        tally.is_partial = true;
        let (map, stretches) = (&mut self.map, &mut self.stretches);
        let is_good = match part {
            Part::Heads => map.heads.load_directory(row, files),
            Part::Versions => map.versions.load_directory(row, files),
            Part::Births => map.births.pages.load_directory(row, files),
            Part::Stretches => stretches.chunks.load_directory(row, files),
            Part::ByYoungest => stretches.by_youngest.load_directory(row, files),
        };
        if is_good { Ok(()) } else { Err(Corrupt::new("the list of chunk map pages is invalid")) }
    }

    /// Takes a row of leaves in. The entries of a run lie between its first and its last one in every respect: these two are looked at.
    pub(super) fn load_part(&mut self, part: Part, packed: &[u8], tally: &mut Tally) -> Result<(), Corrupt> {
        // It may have been larger once, and a snapshot that still is keeps what was born there.
        let chunks = self.chunk.chunks_in(VOLUME_BYTES_MAX);
        let (blocks, has_layers) = (self.chunk.blocks(), self.layers.is_some());
        let born = Epoch::FIRST..=self.epoch;
        let (map, stretches) = (&mut self.map, &mut self.stretches);
        let is_good = match part {
            Part::Heads => map.heads.load(packed, |Run { first, last, entries }| {
                tally.born += entries;
                last.0.0 < chunks && born.contains(&first.1) && born.contains(&last.1)
            }),
            Part::Versions => map.versions.load(packed, |Run { first, last, entries }| {
                let before_all = match (first.0.1, last.0.1) {
                    (Epoch::BEFORE_ALL, Epoch::BEFORE_ALL) => entries,
                    (Epoch::BEFORE_ALL, _) | (_, Epoch::BEFORE_ALL) => 1,
                    _ => 0,
                };
                tally.born += entries - before_all;
                map.stored += if first.1.takes_space() { entries } else { 0 };
                let is_kept = |kept| match kept {
                    Kept::Store(at) => extent_fits_arena(StoreExtent { at, blocks }),
                    Kept::Layer | Kept::Hole | Kept::Inherited => has_layers,
                    Kept::Zero => true,
                };
                if let Kept::Store(_) = first.1 {
                    tally.kept_blocks += entries * u64::from(blocks);
                }
                let ended = first.0.1.max(last.0.1) < *born.end();
                last.0.0.0 < chunks && ended && is_kept(first.1) && is_kept(last.1)
            }),
            Part::Births => map.births.pages.load(packed, |Run { first, last, entries }| {
                let ((from, first_page), (until, last_page), bits) = (first.0, last.0, last.1);
                tally.indexed += entries * bits.count_ones() as u64;
                let end = page_end(first_page.max(last_page), bits);
                born.contains(&from) && born.contains(&until) && end.is_some_and(|end| end <= chunks)
            }),
            Part::Stretches => stretches.chunks.load(packed, |Run { first, last, entries }| {
                tally.stretches += entries;
                // A run of numbers, each as much more than the one before.
                let sum = (u128::from(first.1) + u128::from(last.1)) * u128::from(entries) / 2;
                tally.read = tally.read.saturating_add(u64::try_from(sum).unwrap_or(u64::MAX));
                first.1 > 0 && last.1 > 0
            }),
            Part::ByYoungest => stretches.by_youngest.load(packed, |Run { entries, .. }| {
                tally.by_youngest += entries;
                true
            }),
        };
        if is_good { Ok(()) } else { Err(Corrupt::new("a part of the chunk map is invalid")) }
    }
}
