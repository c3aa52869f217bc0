//! Versions of thin volumes that take no space: the chunk had never been written, or was trimmed.
//!
//! A writer punches and fills what is its own without a word, so only the layer's file tells. A version counts as a whole chunk
//! until somebody has looked there. Nothing but these counts depends on it.

use std::collections::{BTreeMap, VecDeque};

use csnap_proto::ids::{Epoch, VolumeId};
use csnap_proto::limits::RANGES_PER_MESSAGE_MAX;
use csnap_proto::message::operate::BirthCursor;
use csnap_proto::units::{Chunk, ChunkRange, ChunkSize, Layer};

use super::reap::READS_PER_SLICE_MAX;
use super::record::Kept;
use super::{Corrupt, State, Volume, runs_of};

/// Chunks of one slice: a record takes them though no two are neighbours.
const CHUNKS_PER_SLICE: usize = RANGES_PER_MESSAGE_MAX;

/// Layers of one slice, each of which is opened.
const LAYERS_PER_SLICE: usize = 64;

/// Map pages that a sweep lists at once.
const PAGES_PER_SLICE: usize = 16;

/// Chunks that a writer raised, so that what they were may be versions now.
#[derive(Clone, Copy, Debug)]
pub struct RaisedRun {
    pub volume: VolumeId,
    pub epoch: Epoch,
    pub range: ChunkRange,
}

impl RaisedRun {
    /// Takes so many chunks off the front of `runs`.
    pub fn drop_chunks(runs: &mut VecDeque<Self>, mut chunks: u64) {
        while let Some(run) = runs.pop_front_if(|run| run.range.count <= chunks) {
            chunks -= run.range.count;
        }
        if let Some(Self { range, .. }) = runs.front_mut() {
            *range = ChunkRange { first: Chunk(range.first.0 + chunks), count: range.count - chunks };
        }
    }
}

/// Versions of one birth that stayed in their layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerVersions {
    /// Where they are.
    pub layer: Layer,
    /// When they were written.
    pub birth: Epoch,
    /// Of their volume.
    pub chunk: ChunkSize,
    /// Which.
    pub chunks: Vec<Chunk>,
}

impl Volume {
    /// The newest snapshot that was taken before this epoch began.
    #[must_use]
    pub fn snapshot_before(&self, epoch: Epoch) -> Option<Epoch> {
        self.snapshots.youngest_before(epoch)
    }
}

impl State {
    /// Some of the chunks that were ever copied up in a volume, and where to go on. Every version lies below one of them.
    pub fn raised_from(
        &self,
        volume: VolumeId,
        from: BirthCursor,
    ) -> (VecDeque<RaisedRun>, Option<BirthCursor>) {
        let Some(of) = self.volume(volume).filter(|of| of.map.stored() > 0) else {
            return (VecDeque::new(), None);
        };
        let mut pages = of.map.births().pages(from, of.epoch);
        let runs = pages.by_ref().take(PAGES_PER_SLICE).flat_map(|(BirthCursor { epoch, .. }, chunks)| {
            runs_of(chunks).map(move |range| RaisedRun { volume, epoch, range })
        });
        (runs.collect(), pages.next().map(|(next, _)| next))
    }

    /// Looks at a slice from the front of `raised`. Returns the versions that it left behind and that count as taking space, and the
    /// number of chunks in the slice.
    pub fn superseded_by(&self, raised: impl Iterator<Item = RaisedRun>) -> (Vec<LayerVersions>, u64) {
        let mut found: BTreeMap<(VolumeId, Epoch), LayerVersions> = BTreeMap::new();
        let (read, mut chunks) = (self.paging.read_since(), 0);
        for (run, first) in
            raised.flat_map(|run| run.range.chunks().map(move |chunk| (run, chunk))).take(CHUNKS_PER_SLICE)
        {
            chunks += 1;
            if let Some(volume) = self.volume(run.volume)
                && let Some(layers) = &volume.layers
                && let Some((birth, Kept::Layer)) = volume.map.version_before(first, run.epoch)
            {
                let layer = layers.of(volume.id, birth);
                let none = LayerVersions { layer, birth, chunk: volume.chunk, chunks: Vec::new() };
                found.entry((volume.id, birth)).or_insert(none).chunks.push(first);
            }
            if found.len() == LAYERS_PER_SLICE || read() > READS_PER_SLICE_MAX {
                break;
            }
        }
        (found.into_values().collect(), chunks)
    }

    pub(super) fn apply_holes(
        &mut self,
        id: VolumeId,
        birth: Epoch,
        ranges: &[ChunkRange],
    ) -> Result<(), Corrupt> {
        let volume = self.any_volume_mut(id)?;
        for chunk in ranges.iter().flat_map(|range| range.chunks()) {
            if volume.map.mark_hole(chunk, birth) {
                volume.count_out(chunk, birth, volume.map.end_of(chunk, birth));
            }
        }
        Ok(())
    }
}
