//! Salvages an image by stacking layers. Each chunk comes from the newest layer that the image reads and whose index has the chunk;
//! the rest comes from the clone's parent in the same way, or from the head file.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use bitvec::array::BitArray;
use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::{Chunk, ChunkSize, Epoch};
use csnap_storage::Storage;

use super::copier::{Copier, File};
use super::{Image, Salvage};
use crate::catalogue::{self, IndexPage, VolumeEntry};

pub(super) const UNFINISHED: &str = "an import, a receive or a rollback was unfinished";

type Bits = BitArray<catalogue::PageBits>;

/// The chunks that a newer layer has supplied.
struct Supplied {
    chunk: ChunkSize,
    pages: BTreeMap<u64, Bits>,
}

impl Supplied {
    fn add(&mut self, chunk: Chunk) {
        self.pages
            .entry(chunk.0 / CHUNKS_PER_PAGE)
            .or_default()
            .set((chunk.0 % CHUNKS_PER_PAGE) as usize, true);
    }

    fn has(&self, chunk: Chunk) -> bool {
        self.pages
            .get(&(chunk.0 / CHUNKS_PER_PAGE))
            .is_some_and(|bits| bits[(chunk.0 % CHUNKS_PER_PAGE) as usize])
    }

    /// The byte ranges below `size_bytes` of those of `chunks`, which ascend, that are still missing.
    fn missing(&self, chunks: impl Iterator<Item = Chunk>, size_bytes: u64) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let end = Chunk(self.chunk.chunks_in(size_bytes));
        for chunk in chunks.filter(|chunk| *chunk < end && !self.has(*chunk)) {
            let start = self.chunk.offset_of(chunk);
            let end = size_bytes.min(start + self.chunk.bytes());
            match ranges.last_mut().filter(|last| last.end == start) {
                Some(last) => last.end = end,
                None => ranges.push(start..end),
            }
        }
        ranges
    }
}

impl<S: Storage> Salvage<S> {
    pub(super) async fn copy_by_catalogue(
        &self,
        image: &Image,
        copier: &mut Copier<'_, S>,
    ) -> io::Result<()> {
        let Some(mut volume) = self.volumes.get(&image.volume) else { return Ok(()) };
        if self.guessed.contains(&volume.id) {
            copier.doubt("the catalogue does not know this volume; if it is a clone, what it had of its parent may be missing");
        } else if let Some(why) = self.stale {
            copier.doubt(why);
        }
        if image.epoch.is_none() && volume.is_unfinished {
            copier.doubt(UNFINISHED);
        }
        let (mut epoch, mut size_bytes) = (image.epoch, image.size_bytes);
        let mut supplied = Supplied { chunk: volume.chunk, pages: BTreeMap::new() };
        loop {
            for (layer, is_indexed) in self.layers_of(volume, epoch, copier).into_iter().rev() {
                let index = if is_indexed {
                    catalogue::read(&self.storage, &volume.index_name(layer)).await
                } else {
                    None
                };
                let file = File::Layer(volume.layer(layer));
                match index {
                    Some(index) => copy_indexed(index, file, size_bytes, &mut supplied, copier).await?,
                    None => {
                        copier.doubt(
                            "a layer has no index, so older data may show where it was trimmed or zeroed",
                        );
                        copier.allow_holes(file.clone());
                        copy_rest(file, size_bytes, &mut supplied, copier).await?;
                    }
                }
            }
            let Some((parent, of)) = volume.parent else {
                let head = File::head(volume.id, &volume.origin);
                copier.expect_size(&head, size_bytes).await;
                return copy_rest(head, size_bytes, &mut supplied, copier).await;
            };
            // Parents are older than their clones, so this ends.
            let parent = self.volumes.get(&parent).filter(|parent| parent.id < volume.id);
            let snapshot =
                parent.and_then(|parent| parent.snapshots.iter().find(|snapshot| snapshot.epoch == of));
            let Some((parent, snapshot)) = parent.zip(snapshot) else {
                copier.doubt("the snapshot that it was cloned from is missing");
                return Ok(());
            };
            if snapshot.needs_store {
                copier.doubt("it was cloned from an in-place volume, whose later writes show through");
            }
            (volume, epoch, size_bytes) = (parent, Some(of), size_bytes.min(snapshot.size_bytes));
        }
    }

    /// The layers that a snapshot or the live volume reads, oldest first, and whether each should have an index.
    fn layers_of(
        &self,
        volume: &VolumeEntry,
        snapshot: Option<Epoch>,
        copier: &mut Copier<'_, S>,
    ) -> Vec<(Epoch, bool)> {
        let on_disk = || self.layers.get(&volume.id).into_iter().flatten().copied();
        let until = snapshot.unwrap_or(volume.epoch);
        let known = if self.guessed.contains(&volume.id) {
            on_disk().collect()
        } else {
            Vec::from_iter(volume.indexed())
        };
        let mut layers: BTreeMap<Epoch, bool> =
            volume.visible(known, until).into_iter().map(|layer| (layer, true)).collect();
        if snapshot.is_none() && (volume.is_attached || self.stale.is_some()) {
            // Writers may have added to the open layer, and to layers that the catalogue has not heard of.
            layers.extend(on_disk().filter(|layer| *layer >= volume.epoch).map(|layer| (layer, false)));
            if volume.layers_from.is_some() && volume.is_attached {
                copier.doubt("the thin volume was attached when the catalogue was written");
            }
        }
        layers.into_iter().collect()
    }
}

async fn copy_indexed<S: Storage>(
    index: Vec<IndexPage>,
    file: File,
    size_bytes: u64,
    supplied: &mut Supplied,
    copier: &mut Copier<'_, S>,
) -> io::Result<()> {
    for (page, words) in index {
        let bits = Bits::new(words);
        let chunks = bits
            .iter_ones()
            .map(|bit| Chunk(page.saturating_mul(CHUNKS_PER_PAGE).saturating_add(bit as u64)));
        for range in supplied.missing(chunks, size_bytes) {
            copier.copy(file.clone(), range.start, range).await?;
        }
        *supplied.pages.entry(page).or_default() |= bits;
    }
    Ok(())
}

/// Copies every chunk that is still missing and not zeros in `file`.
async fn copy_rest<S: Storage>(
    file: File,
    size_bytes: u64,
    supplied: &mut Supplied,
    copier: &mut Copier<'_, S>,
) -> io::Result<()> {
    let (chunk, mut at) = (supplied.chunk, 0);
    while let Some(data) = copier.next_data(&file, at).await.filter(|data| *data < size_bytes) {
        let first = chunk.chunk_at(data).0;
        let chunks = first..first + CHUNKS_PER_PAGE;
        at = chunk.offset_of(Chunk(chunks.end));
        for range in supplied.missing(chunks.map(Chunk), size_bytes) {
            let mut found = |offset| supplied.add(chunk.chunk_at(offset));
            copier.copy_noting(file.clone(), range.start, range, &mut found).await?;
        }
    }
    Ok(())
}
