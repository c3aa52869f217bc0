//! Places in the layers of a thin volume that nobody needs, on their way back to the file system.
//!
//! Kept as a bitmap a page of chunks, as [`Births`] are, and apart for each layer: to forget a layer as a whole costs the same
//! however much of it was dead.

use std::collections::BTreeMap;
use std::sync::Arc;

use csnap_proto::ids::Epoch;
use csnap_proto::message::operate::BirthCursor;
use csnap_proto::units::{Chunk, ChunkRange};

use super::births::{Births, PAGE_WORDS};

/// See the module.
#[derive(Clone, Debug, Default)]
pub(super) struct Dead {
    /// By the epoch of the layer: which chunks, and how many.
    layers: Arc<BTreeMap<Epoch, (Births, u64)>>,
    chunks: u64,
}

/// Dead chunks of one page of a layer.
pub(super) type DeadPage = (Epoch, u64, [u64; PAGE_WORDS]);

impl Dead {
    pub(super) fn add(&mut self, layer: Epoch, chunk: Chunk) {
        self.add_run(layer, ChunkRange::one(chunk));
    }

    /// The same of a run of chunks.
    pub(super) fn add_run(&mut self, layer: Epoch, range: ChunkRange) {
        let (of_layer, count) = Arc::make_mut(&mut self.layers).entry(layer).or_default();
        let news = of_layer.add_run(layer, range);
        *count += news;
        self.chunks += news;
    }

    /// A run is not dead any more, but gone or in use; `false`, without a change, unless all of it was dead.
    pub(super) fn take_run(&mut self, layer: Epoch, range: ChunkRange) -> bool {
        let Some((of_layer, count)) = Arc::make_mut(&mut self.layers).get_mut(&layer) else { return false };
        if of_layer.runs_within(layer, range).map(|run| run.count).sum::<u64>() < range.count {
            return false;
        }
        of_layer.take_run(layer, range);
        *count -= range.count;
        self.chunks -= range.count;
        if *count == 0 {
            self.take_all(layer);
        }
        true
    }

    /// The layer is gone.
    pub(super) fn take_all(&mut self, layer: Epoch) {
        self.chunks -= Arc::make_mut(&mut self.layers).remove(&layer).map_or(0, |(_, count)| count);
    }

    /// How many there are, holes included.
    pub(super) fn chunks(&self) -> u64 {
        self.chunks
    }

    /// How many there are in one layer.
    pub(super) fn chunks_of(&self, layer: Epoch) -> u64 {
        self.layers.get(&layer).map_or(0, |(_, count)| *count)
    }

    /// Those of one layer, under its epoch.
    pub(super) fn births_of(&self, layer: Epoch) -> Option<&Births> {
        self.layers.get(&layer).map(|(of_layer, _)| of_layer)
    }

    /// Layers that have any, oldest first.
    pub(super) fn layers(&self) -> impl Iterator<Item = Epoch> {
        self.layers.keys().copied()
    }

    /// Those of one layer, in order.
    pub(super) fn of(&self, layer: Epoch) -> impl Iterator<Item = Chunk> {
        let start = BirthCursor { epoch: layer, page: 0 };
        let pages = self.layers.get(&layer).map(|(of_layer, _)| of_layer.pages(start, layer));
        pages.into_iter().flatten().flat_map(|(_, chunks)| chunks)
    }

    /// All, for a checkpoint.
    pub(super) fn pages(&self) -> impl Iterator<Item = DeadPage> + '_ {
        self.layers.values().flat_map(|(of_layer, _)| of_layer.words())
    }

    /// Loading: whether that is a page of its own, with something in it, of a volume that never had more than so many `chunks`.
    pub(super) fn load(&mut self, (layer, page, words): DeadPage, chunks: u64) -> bool {
        let (of_layer, count) = Arc::make_mut(&mut self.layers).entry(layer).or_default();
        let news: u64 = words.iter().map(|word| u64::from(word.count_ones())).sum();
        *count += news;
        self.chunks += news;
        of_layer.load_words((layer, page), words, chunks)
    }
}
