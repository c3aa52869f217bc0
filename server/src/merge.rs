//! The copy of a merge round: chunks are read from their layers, verified, and made durable in the target with their checksums.
//!
//! It changes only ranges that nobody reads, and the checksums of those ranges. So it may be cut short anywhere.

mod checksums;
mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use csnap_proto::blob::is_zero;
use csnap_proto::message::merge::{Merge, Stall};
use csnap_proto::sums::{BLOCK_BYTES, COVERED_BYTES, Pages, SUMS_PER_PAGE, Summer};
use csnap_proto::{ChunkSize, Epoch, Layer};
use csnap_storage::{Access, Storage, StorageError};
use futures_util::{StreamExt, stream};

use self::checksums::StoredChecksums;
use self::file::LayerFile;
use crate::core::canary::{Broken, Canary};
use crate::extents::Extents;
use crate::state::{State, Volume};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Enough to hide a network's latency, and few enough to leave the journal its share of the queue.
const OPERATIONS_AT_ONCE: usize = 8;

/// The most that one operation reads or writes.
const PIECE_BYTES: u64 = 1 << 20;

/// A copy that the core has ordered.
#[derive(Clone, Debug)]
pub struct MergeJob {
    merge: Merge,
    chunk: ChunkSize,
    size_bytes: u64,
    /// The target's checksum pages that change, and whether each may cover live data already.
    pages: BTreeMap<u64, bool>,
    /// Where the live data of each source ends.
    ends: Vec<(Layer, u64)>,
    /// The sources whose checksums have yet to be made.
    unsummed: BTreeSet<Layer>,
    /// Without this much free space, the copy may only overwrite.
    free_bytes_min: u64,
}

/// A copy that did not happen.
#[derive(Debug, thiserror::Error)]
#[error("cannot merge {}: {cause}", layer.path())]
pub struct MergeFailure {
    pub(crate) layer: Layer,
    cause: Cause,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("the file is truncated")]
    Truncated,
    #[error("the block at byte {0} fails its checksum")]
    Damaged(u64),
    #[error("its checksums are lost, and new ones could vouch for damaged data")]
    ChecksumsLost,
}

impl MergeFailure {
    pub(crate) fn stall(&self) -> Stall {
        let cure = match self.cause {
            Cause::Storage(StorageError::NoSpace { .. }) => return lack_of_space(),
            Cause::Storage(StorageError::Io { .. }) => "check the pool's storage; the server tries again",
            Cause::ChecksumsLost => {
                "restore the layer's .sums file from a copy of the pool, or copy the volume to a new one"
            }
            _ => "restore the volume from a backup; to list all damage, run csnap check --data",
        };
        Stall { cause: self.to_string(), cure: cure.to_owned() }
    }
}

pub(crate) fn lack_of_space() -> Stall {
    Stall {
        cause: "the pool has too little free space".to_owned(),
        cure: "add space, or delete volumes or snapshots".to_owned(),
    }
}

impl MergeJob {
    pub(crate) fn new(state: &State, volume: &Volume, merge: &Merge, low_bytes: u64) -> Self {
        let (chunk, size_bytes) = (volume.chunk, volume.size_bytes);
        let ends = merge.sources().map(|source| (source, volume.end_of_layer(source.epoch))).collect();
        let unsummed = merge.sources().filter(|source| state.awaits_checksums(*source)).collect();
        let pages = BTreeMap::new();
        let mut job =
            Self { merge: merge.clone(), chunk, size_bytes, pages, ends, unsummed, free_bytes_min: 0 };
        let has_data =
            |page| volume.has_any(merge.target.epoch, chunk.covering(page * COVERED_BYTES, COVERED_BYTES));
        job.pages =
            job.pieces().map(|(_, bytes)| page_of(bytes.start)).map(|page| (page, has_data(page))).collect();
        job.free_bytes_min =
            job.pieces().map(|(_, bytes)| bytes.end - bytes.start).fold(low_bytes, u64::saturating_add);
        job
    }

    /// The chunks that move.
    #[must_use]
    pub fn merge(&self) -> &Merge {
        &self.merge
    }

    /// The byte ranges to copy, each with its source, and each within one checksum page.
    fn pieces(&self) -> impl Iterator<Item = (Layer, Range<u64>)> {
        self.merge.moves().flat_map(|(source, range)| {
            let end = self.chunk.offset_of(range.end());
            let from = move |at: u64| {
                (at < end).then(|| at..end.min(at + PIECE_BYTES).min((page_of(at) + 1) * COVERED_BYTES))
            };
            std::iter::successors(from(self.chunk.offset_of(range.first)), move |last| from(last.end))
                .map(move |bytes| (source, bytes))
        })
    }

    pub(crate) async fn run<S: Storage>(&self, storage: &S, broken: Broken) -> Result<(), MergeFailure> {
        for &(layer, end) in self.ends.iter().filter(|_| !storage.capabilities().punch) {
            file::cut(storage, layer, end).await.map_err(|cause| MergeFailure { layer, cause })?;
        }
        let of_target = |cause| MergeFailure { layer: self.merge.target, cause };
        let (target, stored, pages) = self.open_target(storage).await.map_err(of_target)?;
        if storage.free_bytes().await.map_err(|error| of_target(error.into()))? < self.free_bytes_min {
            self.check_only_overwrites(storage, &pages)?;
        }
        let mut data = Vec::new();
        for layer in self.merge.sources() {
            data.extend(self.read(storage, layer).await.map_err(|cause| MergeFailure { layer, cause })?);
        }
        data.sort_unstable_by_key(|(offset, _)| *offset);
        self.write(&target, data, stored, pages, broken).await.map_err(|error| of_target(error.into()))
    }

    /// Also returns the target's present checksums. A page that a power cut has torn is made anew.
    async fn open_target<'a, S: Storage>(
        &self,
        storage: &'a S,
    ) -> Result<(LayerFile<'a, S>, StoredChecksums, Pages), Cause> {
        let layer = self.merge.target;
        let (length_min, written) = match layer.epoch {
            Epoch::BEFORE_ALL => (self.size_bytes, Extents::of_head(storage, layer.volume).await?),
            _ => (0, None),
        };
        let target = LayerFile::open(storage, layer, Access::ReadWrite, length_min).await?;
        let (written, blank) = (written.unwrap_or_else(Extents::all), Extents::default());
        let stored = target.stored_checksums(self.pages.keys().copied()).await?;
        let pages = all(&self.pages, async |(&page, &has_data)| {
            if let Some(sums) = stored.page(page) {
                return Ok((page, sums.clone()));
            }
            let sums = target.compute_checksums(page, if has_data { &written } else { &blank }).await?;
            let is_lost = stored.is_absent(page) && self.has_data_beside_copy(page, sums.clone());
            if is_lost { Err(Cause::ChecksumsLost) } else { Ok((page, sums)) }
        });
        let pages = pages.await?.into_iter().collect();
        Ok((target, stored, pages))
    }

    /// An earlier attempt at this round may have copied data without its checksums.
    fn has_data_beside_copy(&self, page: u64, mut sums: Vec<u32>) -> bool {
        for (_, bytes) in self.pieces().filter(|(_, bytes)| page_of(bytes.start) == page) {
            sums[slot_of(bytes.start)..=slot_of(bytes.end - 1)].fill(0);
        }
        sums.iter().any(|sum| *sum != 0)
    }

    /// On storage without holes, a block that once had data is still allocated.
    fn check_only_overwrites<S: Storage>(&self, storage: &S, pages: &Pages) -> Result<(), MergeFailure> {
        let allocates = |(_, bytes): &(Layer, Range<u64>)| {
            let old = &pages[&page_of(bytes.start)][slot_of(bytes.start)..=slot_of(bytes.end - 1)];
            storage.capabilities().punch
                || old.chunks(self.chunk.blocks() as usize).any(|chunk| chunk.iter().all(|sum| *sum == 0))
        };
        self.pieces().find(allocates).map_or(Ok(()), |(layer, _)| {
            Err(MergeFailure {
                layer,
                cause: StorageError::NoSpace { path: self.merge.target.path() }.into(),
            })
        })
    }

    async fn read<S: Storage>(&self, storage: &S, layer: Layer) -> Result<Vec<(u64, Bytes)>, Cause> {
        let source = LayerFile::open(storage, layer, Access::Read, 0).await?;
        let pieces = Vec::from_iter(self.pieces().filter(|(of, _)| *of == layer).map(|(_, bytes)| bytes));
        let stored = source.stored_checksums(pieces.iter().map(|bytes| page_of(bytes.start))).await?;
        all(pieces, async |bytes| {
            let (offset, content) = (bytes.start, source.read(bytes).await?);
            if stored.is_absent(page_of(offset)) && !self.unsummed.contains(&layer) && !is_zero(&content) {
                return Err(Cause::ChecksumsLost);
            }
            let stored = stored.page(page_of(offset)).into_iter().flat_map(|sums| &sums[slot_of(offset)..]);
            match stored
                .zip(Summer::of_layer(layer).sums(offset / BLOCK, &content))
                .position(|(a, b)| *a != b)
            {
                Some(block) => Err(Cause::Damaged(offset + block as u64 * BLOCK)),
                None => Ok((offset, content)),
            }
        })
        .await
    }

    async fn write<S: Storage>(
        &self,
        target: &LayerFile<'_, S>,
        data: Vec<(u64, Bytes)>,
        stored: StoredChecksums,
        mut pages: Pages,
        broken: Broken,
    ) -> Result<(), StorageError> {
        for (offset, content) in &data {
            let sums = Summer::of_layer(self.merge.target).sums(offset / BLOCK, content);
            let page = pages.get_mut(&page_of(*offset)).expect("every piece has its page");
            page[slot_of(*offset)..][..sums.len()].copy_from_slice(&sums);
        }
        target.prepare_for(&data, self.size_bytes).await?;
        all(data, async |(offset, content)| target.write(offset, content, self.chunk).await).await?;
        for writes in stored.replace(pages).into_iter().filter(|writes| !writes.is_empty()) {
            target.store_checksums(writes).await?;
        }
        if broken.breaks(Canary::SwitchBeforeSync) { Ok(()) } else { target.sync().await }
    }
}

fn page_of(offset: u64) -> u64 {
    offset / COVERED_BYTES
}

fn slot_of(offset: u64) -> usize {
    (offset / BLOCK % SUMS_PER_PAGE) as usize
}

/// Does the work for several items at once. It goes on after an error, because an abandoned write could land in a later round.
async fn all<I, T, E>(
    items: impl IntoIterator<Item = I>,
    work: impl AsyncFn(I) -> Result<T, E>,
) -> Result<Vec<T>, E> {
    let results = stream::iter(items).map(|item| work(item)).buffer_unordered(OPERATIONS_AT_ONCE);
    results.collect::<Vec<_>>().await.into_iter().collect()
}

#[cfg(test)]
mod tests;
