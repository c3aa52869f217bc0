//! What the map knows about the files of thin volumes: where a layer holds data, how much, and which layers can go as a whole.
//!
//! A layer holds the chunks that were born in its epoch, and its dead chunks until they are punched. Walks over the births go in
//! slices, because the server's only thread must answer pings in between.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use csnap_proto::ids::{Epoch, Term, VolumeId};
use csnap_proto::limits::{CHUNK_BYTES_MIN, CHUNKS_PER_PAGE};
use csnap_proto::message::operate::BirthCursor;
use csnap_proto::units::{Chunk, Layer};

use super::births::Bits;
use super::pending::Chore;
use super::volume::Volume;
use super::{State, runs_of};
use crate::extents::Extents;

/// Map pages whose chunks are listed in one slice: about a millisecond.
const LISTED_PAGES_MAX: usize = 256;

/// Map pages whose chunks are counted in one slice: 64 GiB of 16 KiB chunks in about a millisecond.
const COUNTED_PAGES_MAX: usize = 8192;

/// Chunks of one layer that are examined to tell who needs the layer. Of a larger layer, an even sample is examined.
const EXAMINED_CHUNKS_MAX: u64 = 16384;

/// How far a count of the layers of all volumes is.
#[derive(Clone, Copy, Debug, Default)]
pub struct LayerCount {
    /// The next page to count: its volume, epoch and number.
    next: (u64, u64, u64),
    pub bytes: u64,
}

/// A closed layer of which the live volume reads nothing.
#[derive(Clone, Debug)]
struct Disposable {
    /// The snapshots of these epochs may read it.
    readers: Range<Epoch>,
    bytes: u64,
}

impl State {
    /// Adds to `extents` where a layer other than a head holds data, from map page `page` on. Returns the page at which to go on.
    pub fn list_layer(&self, layer: Layer, page: u64, extents: &mut Extents) -> Option<u64> {
        let volume = self.volumes.get(&layer.volume)?;
        let mut pages: BTreeMap<u64, Bits> = BTreeMap::new();
        for births in [Some(volume.map.births()), volume.layers.as_ref()?.dead.births_of(layer.epoch)] {
            let found = births.into_iter().flat_map(|births| births.pages.from((layer.epoch, page)));
            for ((_, page), bits) in
                found.take_while(|((epoch, _), _)| *epoch == layer.epoch).take(LISTED_PAGES_MAX + 1)
            {
                *pages.entry(page).or_default() |= bits;
            }
        }
        for (page, bits) in pages.iter().take(LISTED_PAGES_MAX) {
            let chunks = bits.iter_ones().map(|bit| Chunk(page * CHUNKS_PER_PAGE + bit as u64));
            runs_of(chunks).for_each(|run| {
                extents.push(volume.chunk.offset_of(run.first)..volume.chunk.offset_of(run.end()))
            });
        }
        pages.keys().nth(LISTED_PAGES_MAX).copied()
    }

    /// Counts one more slice of the bytes in all layers but the heads; `true` when the count is complete.
    pub fn count_layers(&self, count: &mut LayerCount) -> bool {
        let (first, epoch, page) = count.next;
        let mut pages_left = COUNTED_PAGES_MAX;
        for volume in self.volumes.range(VolumeId(first)..).map(|(_, volume)| volume) {
            let Some(layers) = &volume.layers else { continue };
            let resumed = if volume.id.0 == first { (Epoch(epoch), page) } else { (Epoch::BEFORE_ALL, 0) };
            for ((epoch, page), bits) in volume.map.births().pages.from(resumed.max((layers.from, 0))) {
                if pages_left == 0 {
                    count.next = (volume.id.0, epoch.0, page);
                    return false;
                }
                pages_left -= 1;
                count.bytes += bits.count_ones() as u64 * volume.chunk.bytes();
            }
            count.bytes += volume.dead_bytes(0);
        }
        true
    }

    /// Bytes that nobody reads any more, in the files of one volume or of all. Chunks that were never written count as dead in a head
    /// too, so `head_bytes` bounds them by what that file holds.
    pub fn dead_in_files(&self, only: Option<VolumeId>, head_bytes: impl Fn(VolumeId) -> u64) -> u64 {
        let volumes = self.pending(Chore::Bury).filter(|volume| only.is_none_or(|only| only == volume.id));
        volumes.map(|volume| volume.dead_bytes(head_bytes(volume.id))).fold(0, u64::saturating_add)
    }

    /// The runs of blocks of an arena that hold data.
    pub(crate) fn taken_in(&self, term: Term, arena: u32) -> impl Iterator<Item = Range<u64>> {
        let runs = self.space.arenas.get(&(term, arena)).into_iter().flat_map(|arena| arena.taken_runs());
        runs.map(|(block, blocks)| block.into()..(block + blocks).into())
    }

    /// Bytes of the store that held snapshot data, are free, and still take space.
    pub fn freed_store_bytes(&self) -> u64 {
        let blocks = self.space.usable().map(|(_, arena)| arena.available().saturating_sub(arena.ahead()));
        blocks.map(u64::from).sum::<u64>() * CHUNK_BYTES_MIN
    }

    /// What deleting the snapshots of these `epochs` frees without punching holes: the bytes of the layers that are then removed, and
    /// those of the snapshots that must go for it.
    pub fn freed_as_files(&self, volume: VolumeId, epochs: &BTreeSet<Epoch>) -> (u64, BTreeSet<Epoch>) {
        let (mut bytes, mut needed) = (0, BTreeSet::new());
        let kept: BTreeSet<Epoch> = self
            .snapshots(volume)
            .map(|snapshot| snapshot.epoch)
            .filter(|epoch| !epochs.contains(epoch))
            .collect();
        for layer in self.volume(volume).into_iter().flat_map(Volume::disposable_layers) {
            if kept.range(layer.readers.clone()).next().is_none()
                && epochs.range(layer.readers.clone()).next().is_some()
            {
                bytes += layer.bytes;
                needed.extend(epochs.range(layer.readers));
            }
        }
        (bytes, needed)
    }
}

impl Volume {
    fn dead_bytes(&self, head_bytes: u64) -> u64 {
        let Some(layers) = &self.layers else { return 0 };
        let in_head = layers.dead.chunks_of(Epoch::BEFORE_ALL);
        let bytes = |chunks: u64| chunks.saturating_mul(self.chunk.bytes());
        bytes(layers.dead.chunks() - in_head).saturating_add(bytes(in_head).min(head_bytes))
    }

    fn disposable_layers(&self) -> impl Iterator<Item = Disposable> {
        let epochs = self.layers.iter().flat_map(|layers| self.map.births().epochs_from(layers.from));
        epochs.take_while(|epoch| *epoch < self.epoch).filter_map(|epoch| self.disposable(epoch))
    }

    /// `None` as soon as a chunk is found that the live volume may read.
    fn disposable(&self, epoch: Epoch) -> Option<Disposable> {
        let births = self.map.births();
        let pages = || births.pages(BirthCursor { epoch, page: 0 }, epoch);
        let left = self.lineage.left_in(epoch);
        let read_until = |chunk| match self.map.end_of(chunk, epoch) {
            end if end == epoch => left,
            // What replaced the chunk was rolled back.
            end if left.is_none() && self.lineage.left_in(end).is_some() => None,
            end => Some(self.read_until(epoch, end)),
        };
        // Most layers are decided by their first chunk, before the others are counted.
        let mut until = read_until(pages().flat_map(|(_, chunks)| chunks).next()?)?;
        let chunks = births.count(epoch, epoch);
        let step = usize::try_from(chunks.div_ceil(EXAMINED_CHUNKS_MAX)).ok()?;
        for chunk in pages().step_by(step).flat_map(|(_, chunks)| chunks) {
            until = until.max(read_until(chunk)?);
        }
        Some(Disposable { readers: epoch..until.max(epoch), bytes: chunks * self.chunk.bytes() })
    }
}
