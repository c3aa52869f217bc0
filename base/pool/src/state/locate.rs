//! Where chunks lie: those of a snapshot, and those of a thin volume as it is.
//!
//! A clone has of its parent what it never wrote, and the parent may be a clone, to any depth. A look-up goes down that chain once for
//! its whole range, and ends where nothing is left that is inherited. Clients keep the answer, so depth costs them nothing afterwards.

use csnap_proto::ids::{Epoch, VolumeId};
use csnap_proto::message::volume::{Base, Extent, Place};
use csnap_proto::units::{Chunk, ChunkRange, Layer};

use super::map::push_extent;
use super::record::Kept;
use super::volume::Volume;
use super::{State, clip};

impl State {
    /// Where the chunks of `range` lie in a live snapshot, in order, neighbours merged. What lies beyond the
    /// snapshot's end is zeros; its last chunk may be partial. Empty if there is no such snapshot.
    #[must_use]
    pub fn locate(&self, volume: VolumeId, epoch: Epoch, range: ChunkRange) -> Vec<Extent> {
        let Some(volume) = self.volume(volume) else { return Vec::new() };
        let Some(snapshot) = volume.snapshots.get(epoch) else { return Vec::new() };
        let (inside, beyond) = split(range, volume.chunk.chunks_in(snapshot.size_bytes));
        let (mut extents, blocks) = (Vec::new(), volume.chunk.blocks());
        match inside {
            Some(inside) if volume.is_layered() => extents = self.locate_layered(volume, epoch, inside),
            Some(inside) => volume.map.locate(inside, epoch, blocks, &mut extents),
            None => {}
        }
        if let Some(range) = beyond {
            push_extent(&mut extents, Extent { range, place: Place::Zero }, blocks);
        }
        extents
    }

    /// Where the current content of the part of `range` lies that is in the volume, in order; of a layered one.
    #[must_use]
    pub fn head_map(&self, volume: VolumeId, range: ChunkRange) -> Vec<Extent> {
        let Some(volume) = self.volume(volume).filter(|volume| volume.is_layered()) else {
            return Vec::new();
        };
        let inside = clip(range, volume.chunks());
        inside.map_or_else(Vec::new, |range| self.locate_layered(volume, volume.epoch, range))
    }

    /// The first chunks of `range` that have no entry in the map of the volume or of an ancestor, and where they lie in a snapshot, or
    /// else in the live thin volume. The cost does not depend on their number.
    #[must_use]
    pub fn unmapped(&self, id: VolumeId, snapshot: Option<Epoch>, range: ChunkRange) -> Option<Extent> {
        let volume = self.volume(id)?;
        let ancestry = std::iter::successors(Some(volume), |clone| self.volume(clone.parent()?.0));
        let end = ancestry.filter_map(|volume| volume.map.first_head_from(range.first)).min();
        let range = clip(range, end.map_or(u64::MAX, |end| end.0))?;
        match snapshot {
            Some(epoch) => self.locate(id, epoch, range).first().copied(),
            None if volume.is_layered() => self.head_map(id, range).first().copied(),
            None => Some(Extent { range, place: Place::Layer(Layer::head(id)) }),
        }
    }

    /// Where the chunks of `range` lay at the end of an epoch.
    fn locate_layered(&self, volume: &Volume, until: Epoch, range: ChunkRange) -> Vec<Extent> {
        let mut found = Vec::new();
        let mut inherited = volume.find(until, &[range], &mut found);
        let mut below = volume.parent();
        while let Some((parent, epoch)) = below.filter(|_| !inherited.is_empty())
            && let Some(of) = self.volume(parent)
            && let Some(snapshot) = of.snapshots.get(epoch)
        {
            if !of.is_settled(epoch) {
                // Its chunks may still move: the clone must ask with each read.
                let place = Place::Base(Base { volume: parent, epoch });
                found.extend(inherited.iter().map(|&range| Extent { range, place }));
                break;
            }
            let chunks = of.chunk.chunks_in(snapshot.size_bytes);
            let beyond = inherited.iter().filter_map(|range| split(*range, chunks).1);
            found.extend(beyond.map(|range| Extent { range, place: Place::Zero }));
            let inside: Vec<ChunkRange> = inherited.iter().filter_map(|range| clip(*range, chunks)).collect();
            (inherited, below) = (of.find(epoch, &inside, &mut found), of.parent());
        }
        found.sort_by_key(|extent| extent.range.first);
        let mut extents = Vec::new();
        found.into_iter().for_each(|extent| push_extent(&mut extents, extent, volume.chunk.blocks()));
        extents
    }
}

impl Volume {
    /// Appends where those of the `wanted` chunks lay at the end of an epoch that are its own; the others, which it had of its parent.
    /// Both are in order and apart.
    fn find(&self, until: Epoch, mut wanted: &[ChunkRange], found: &mut Vec<Extent>) -> Vec<ChunkRange> {
        let mut inherited: Vec<ChunkRange> = Vec::new();
        let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else { return inherited };
        let all = ChunkRange { first: first.first, count: last.end().0 - first.first.0 };
        self.each_run(until, all, |run, place| {
            while let [passed, rest @ ..] = wanted
                && passed.end() <= run.first
            {
                wanted = rest;
            }
            for range in wanted.iter().map_while(|wanted| wanted.meet(run)) {
                match (place, inherited.last_mut()) {
                    (Some(place), _) => push_extent(found, Extent { range, place }, self.chunk.blocks()),
                    (None, Some(last)) if last.end() == range.first => last.count += range.count,
                    (None, _) => inherited.push(range),
                }
            }
        });
        inherited
    }

    /// Tells in order where the chunks of `range` lay at the end of an epoch; no place of what it had of its parent. What lies in the
    /// store is told chunk by chunk.
    fn each_run(&self, until: Epoch, range: ChunkRange, mut each: impl FnMut(ChunkRange, Option<Place>)) {
        let Some(layers) = &self.layers else { return };
        let place = |birth: Epoch, kept: Kept| match kept {
            Kept::Inherited if layers.parent.is_some() => None,
            Kept::Layer | Kept::Hole | Kept::Inherited => Some(Place::Layer(layers.of(self.id, birth))),
            Kept::Store(at) => Some(Place::Store(at)),
            Kept::Zero => Some(Place::Zero),
        };
        self.map.each_head_run(range, |run, birth| {
            if self.lineage.sees(until, birth) {
                let kept = if layers.is_inherited(birth) { Kept::Inherited } else { Kept::Layer };
                return each(run, place(birth, kept));
            }
            for chunk in run.chunks() {
                // A chunk whose head is younger than a live snapshot has a version for it.
                let (birth, kept) =
                    self.version_seen(chunk, until).unwrap_or((Epoch::BEFORE_ALL, Kept::Zero));
                each(ChunkRange::one(chunk), place(birth, kept));
            }
        });
    }

    /// The youngest version of a chunk that one sees from an epoch.
    fn version_seen(&self, chunk: Chunk, from: Epoch) -> Option<(Epoch, Kept)> {
        let mut until = from;
        loop {
            let (birth, kept) = self.map.version_before(chunk, until.next())?;
            // What is seen from there is seen from `from`.
            let seen = self.lineage.seen_up_to(birth, until);
            if seen == birth {
                return Some((birth, kept));
            }
            until = seen;
        }
    }
}

/// The chunks of `range` below `end`, and the others.
fn split(range: ChunkRange, end: u64) -> (Option<ChunkRange>, Option<ChunkRange>) {
    let inside = clip(range, end);
    let count = inside.map_or(0, |inside| inside.count);
    let beyond = ChunkRange { first: Chunk(range.first.0 + count), count: range.count - count };
    (inside, Some(beyond).filter(|beyond| beyond.count > 0))
}
