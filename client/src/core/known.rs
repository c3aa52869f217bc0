//! Where chunks of a snapshot lie, as far as its reader knows.
//!
//! A snapshot does not change, so the places of its chunks stay good; but for those still on the origin, which are never kept here.
//! They count as long as a server has the session: for one that was fenced they may hold something else.
//! What the server takes back ([`super::forget`]) it tells first, and then nothing is known any more. What is not here costs a
//! message, never correctness. (The writer of a thin volume has [`super::layers`], whose chunks are in no store.)

use std::collections::BTreeMap;

use csnap_proto::message::volume::{Extent, Place};
use csnap_proto::{Chunk, ChunkRange, ChunkSize};

/// What a run takes, bytes: its entry in a node that may be half full.
const RUN_BYTES: usize = 96;

/// See the module.
#[derive(Debug)]
pub(super) struct Known {
    runs_max: usize,
    /// Apart from each other, by the first chunk: how many, and where they lie.
    runs: BTreeMap<Chunk, (u64, Place)>,
}

impl Known {
    /// Nothing is known; at most about `limit_bytes` will be.
    pub(super) fn new(limit_bytes: usize) -> Self {
        Self { runs_max: limit_bytes / RUN_BYTES, runs: BTreeMap::new() }
    }

    pub(super) fn forget(&mut self) {
        self.runs.clear();
    }

    /// Takes in what the server said, if it is final.
    pub(super) fn learn(&mut self, extent: &Extent, chunk: ChunkSize) {
        let Extent { mut range, place } = *extent;
        if place == Place::Origin || self.runs_max == 0 {
            return;
        }
        while let Some((&first, &(count, old))) = self.runs.range(..range.end()).next_back()
            && first.0 + count > range.first.0
        {
            self.runs.remove(&first);
            let (end, left) = (first.0 + count, range.first.0.saturating_sub(first.0));
            if end > range.end().0 {
                let right = nth(old, range.end().0 - first.0, chunk);
                self.runs.insert(range.end(), (end - range.end().0, right));
            }
            if left > 0 {
                self.runs.insert(first, (left, old));
            }
        }
        // In a layer, and where there is nothing, a place is the same for all chunks.
        if !matches!(place, Place::Store(_)) {
            if let Some((&first, &(count, before))) = self.runs.range(..range.first).next_back()
                && (first.0 + count, before) == (range.first.0, place)
            {
                range = ChunkRange { first, count: count + range.count };
            }
            if let Some(&(count, after)) = self.runs.get(&range.end())
                && after == place
            {
                self.runs.remove(&range.end());
                range.count += count;
            }
        }
        if self.runs.len() >= self.runs_max {
            self.runs.clear();
        }
        self.runs.insert(range.first, (range.count, place));
    }

    /// The first chunks of `range` that are one run, if they are known.
    pub(super) fn first_run(&self, range: ChunkRange, chunk: ChunkSize) -> Option<Extent> {
        let (&first, &(count, place)) = self.runs.range(..=range.first).next_back()?;
        let before = range.first.0 - first.0;
        (before < count).then(|| Extent {
            range: ChunkRange { count: range.count.min(count - before), ..range },
            place: nth(place, before, chunk),
        })
    }

    /// Extents that cover `range` exactly, in order, if all of it is known.
    pub(super) fn find(&self, range: ChunkRange, chunk: ChunkSize) -> Option<Vec<Extent>> {
        let mut extents = Vec::new();
        let mut at = range.first;
        let (&first, _) = self.runs.range(..=at).next_back()?;
        for (&first, &(count, place)) in self.runs.range(first..range.end()) {
            let end = Chunk(first.0 + count).min(range.end());
            if first > at || end <= at {
                return None;
            }
            let place = nth(place, at.0 - first.0, chunk);
            extents.push(Extent { range: ChunkRange { first: at, count: end.0 - at.0 }, place });
            at = end;
        }
        (at == range.end()).then_some(extents)
    }
}

/// Where the so many-th chunk of a run lies.
fn nth(place: Place, chunks: u64, chunk: ChunkSize) -> Place {
    match place {
        Place::Store(location) => {
            let skipped = u32::try_from(chunks).expect("a run lies in one arena");
            Place::Store(location.plus(skipped * chunk.blocks()))
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::{Epoch, Layer, Location, Term, VolumeId};
    use proptest::prelude::*;

    use super::*;

    const CHUNK: ChunkSize = ChunkSize::THIN;

    fn place(kind: u8, first: u64) -> Place {
        let layer = |epoch| Place::Layer(Layer { volume: VolumeId(7), epoch: Epoch(epoch) });
        let block = u32::try_from(first).expect("small") * CHUNK.blocks();
        match kind {
            0 => Place::Zero,
            1 => Place::Origin,
            2 => Place::Store(Location { term: Term(1), arena: 0, block }),
            _ => layer(u64::from(kind)),
        }
    }

    proptest! {
        #[test]
        fn what_is_found_is_what_was_said_last(
            said in prop::collection::vec((0..200usize, 1..40usize, 0..5u8), 1..40),
            runs_max in 1..64usize,
        ) {
            let mut known = Known::new(runs_max * RUN_BYTES);
            let mut table: Vec<Option<Place>> = vec![None; 240];
            for (at, count, kind) in said {
                let first = at as u64;
                let range = ChunkRange { first: Chunk(first), count: count as u64 };
                let extent = Extent { range, place: place(kind, first) };
                known.learn(&extent, CHUNK);
                if extent.place != Place::Origin {
                    for (chunk, nth) in table[at..][..count].iter_mut().zip(0..) {
                        *chunk = Some(super::nth(extent.place, nth, CHUNK));
                    }
                }
                prop_assert!(known.runs.len() <= runs_max + 1);
                for count in [1, 7, 60] {
                    let range = ChunkRange { first: Chunk(first), count: count.min(240 - first) };
                    let run = known.first_run(range, CHUNK);
                    let Some(found) = known.find(range, CHUNK) else {
                        prop_assert!(run.is_none_or(|run| run.range.count < range.count));
                        continue;
                    };
                    prop_assert_eq!(run.as_ref(), found.first());
                    let places = |extent: &Extent| {
                        let place = extent.place;
                        (0..extent.range.count).map(move |nth| Some(super::nth(place, nth, CHUNK)))
                    };
                    let told: Vec<Option<Place>> = found.iter().flat_map(places).collect();
                    prop_assert_eq!(told.len() as u64, range.count);
                    prop_assert_eq!(&told[..], &table[at..][..told.len()]);
                }
            }
        }
    }

    #[test]
    fn what_was_just_said_is_known() {
        let mut known = Known::new(1 << 20);
        // Two messages may have asked for the same page.
        for page in [3, 1, 2, 2, 1] {
            let range = ChunkRange { first: Chunk(page * 512), count: 512 };
            known.learn(&Extent { range, place: Place::Zero }, CHUNK);
        }
        assert_eq!(known.runs.len(), 1, "neighbours become one");
        assert!(known.find(ChunkRange { first: Chunk(600), count: 1400 }, CHUNK).is_some());
        assert!(known.find(ChunkRange { first: Chunk(500), count: 20 }, CHUNK).is_none());
        known.forget();
        assert!(known.find(ChunkRange { first: Chunk(600), count: 1 }, CHUNK).is_none());
    }
}
