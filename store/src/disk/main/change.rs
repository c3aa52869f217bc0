//! Changes of the main store.
//!
//! A crash can leave a block and its checksum of different ages. The replay heals a block that an entry covers whole. For a block
//! that entries change in part, the new checksum is synced *before* the data is written. So the checksum on disk is never older
//! than the data, and the replay arrives at a content that matches it, unless the rest of the block is damaged.
//!
//! A replay lays old entries over newer data, so its checksums are of mixtures. The next replay arrives at the same mixture only
//! if that data is durable, so it is synced first.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use csnap_storage::replicated::protocol::{FILE_BYTES_MAX, FileId};
use csnap_storage::{BLOCK_BYTES, VolumeStorage};

use super::sums::NewSums;
use super::{Main, Pair, read_exact};
use crate::canary::Flaw;
use crate::disk::{Result, sectors};
use crate::message::Piece;
use crate::state::Effect;
use crate::{BLOCK, blocks_around, len_of};
use csnap_storage::replicated::sums::{REGION_SPAN, UNKNOWN, bytes_of, spans, sum_of};

/// A resync syncs after so many bytes, so that no sync takes long enough to pass for a hung disk.
const PATCHED_BYTES_MAX: u64 = 64 << 20;

/// Effects on one file that share their syncs with those on other files.
struct Batch<'a, F> {
    pair: &'a Pair<F>,
    effects: Vec<Effect>,
    sums: NewSums,
    /// The regions in which blocks are changed in part.
    edge_regions: BTreeSet<u64>,
}

/// A block that an effect changes in part. Its new checksum comes from this copy: a second read could return damage, and hide it.
struct Edge {
    content: Vec<u8>,
    stored_sum: u32,
    is_verified: bool,
}

/// The offsets of the blocks that an effect changes in part.
pub(crate) fn edges_of(effect: &Effect) -> impl Iterator<Item = u64> + use<> {
    let bytes = effect.bytes();
    [bytes.start, bytes.end].into_iter().filter(|at| at % BLOCK != 0).map(|at| at - at % BLOCK)
}

/// Whether an effect can share a sync with its neighbours. One that may drop a region cannot.
pub(crate) fn is_batched(effect: &Effect) -> bool {
    match effect {
        Effect::Write { .. } => true,
        Effect::Zero(bytes) => bytes.end - bytes.start < REGION_SPAN,
        Effect::Create | Effect::Resize(_) | Effect::Remove => false,
    }
}

/// The whole blocks inside a range.
fn blocks_within(bytes: &Range<u64>) -> Range<u64> {
    bytes.start.next_multiple_of(BLOCK)..bytes.end - bytes.end % BLOCK
}

impl<S: VolumeStorage> Main<S> {
    /// Returns the blocks that were damaged, and that an effect changed only in part.
    pub(in crate::disk) async fn apply(
        &self,
        mut effects: Vec<(FileId, Effect)>,
        is_replay: bool,
    ) -> Result<Vec<(FileId, u64)>> {
        self.unlink_released().await?;
        let removals = effects.iter().filter(|(_, effect)| *effect == Effect::Remove);
        for removed in Vec::from_iter(removals.map(|(file, _)| *file)) {
            effects.retain(|(file, _)| *file != removed);
            self.remove(removed).await?;
        }
        let mut damaged = Vec::new();
        for effects in effects.chunk_by(|a, b| is_batched(&a.1) && is_batched(&b.1)) {
            let (mut by_file, mut pairs, mut batches) =
                (BTreeMap::<_, Vec<_>>::new(), Vec::new(), Vec::new());
            effects.iter().for_each(|(file, effect)| by_file.entry(*file).or_default().push(effect.clone()));
            for file in by_file.keys() {
                pairs.push(self.pair_to_change(*file).await?);
            }
            for (pair, effects) in pairs.iter().zip(by_file.into_values()) {
                batches.push(self.prepare(pair, effects, is_replay).await?);
            }
            self.write_batches(&batches, is_replay).await?;
            for Batch { pair, sums, .. } in batches {
                damaged
                    .extend(sums.into_iter().filter(|(_, sum)| *sum == UNKNOWN).map(|(at, _)| (pair.id, at)));
                self.stamp(pair).await?;
            }
        }
        Ok(damaged)
    }

    /// Writes what another replica has sent. The blocks that were damaged there are damaged here too.
    pub(in crate::disk) async fn patch(&self, pieces: Vec<(FileId, Piece)>) -> Result<()> {
        self.revoke_all();
        self.unlink_released().await?;
        for (file, piece) in pieces {
            let pair = self.pair_to_change(file).await?;
            for hole in self.holes_to_punch(file, &piece).await? {
                self.write_batches(&[self.prepare(&pair, vec![Effect::Zero(hole)], false).await?], false)
                    .await?;
            }
            self.inner.borrow_mut().patched_bytes +=
                piece.runs.iter().map(|(_, data)| data.len() as u64).sum::<u64>();
            let runs = piece.runs.iter().map(|(offset, data)| *offset..offset + data.len() as u64).collect();
            let writes = piece.runs.into_iter().map(|(offset, data)| Effect::Write { offset, data });
            let mut batch = self.prepare(&pair, writes.collect(), false).await?;
            for block in piece.damaged {
                batch.sums.entry(block).and_modify(|sum| *sum = UNKNOWN);
            }
            self.write_batches(&[batch], false).await?;
            self.stamp(&pair).await?;
            self.check_repair(&pair, runs).await?;
        }
        let is_due = self.inner.borrow().patched_bytes >= PATCHED_BYTES_MAX;
        if is_due { self.sync().await } else { Ok(()) }
    }

    /// The holes of a piece. If they are many, one search leaves out those that the file has already.
    async fn holes_to_punch(&self, file: FileId, piece: &Piece) -> Result<Vec<Range<u64>>> {
        let mut holes = Vec::from_iter(piece.holes());
        if holes.len() > 2 {
            let extents = self.extents(file, piece.bytes.clone(), 2 * holes.len()).await?;
            holes.retain(|hole| {
                let next = extents.get(extents.partition_point(|extent| extent.end <= hole.start));
                next.is_none_or(|extent| extent.start < hole.end)
            });
        }
        Ok(holes)
    }

    /// Takes a damaged file as it is, because no other copy is left. Data whose checksums are gone gets new ones. Other blocks are
    /// readable as far as they match their checksums.
    pub(in crate::disk) async fn accept(&self, file: FileId) -> Result<()> {
        let pair = self.open(file, true).await?;
        let size = self.storage.stat_file(&pair.data).await?.size_bytes;
        let regions = Vec::from_iter(self.written().regions(file, spans(&(0..size), REGION_SPAN)));
        for bytes in regions.into_iter().map(bytes_of) {
            let blocks = bytes.clone().step_by(BLOCK_BYTES);
            if self.sums_of(&pair, &bytes).await?.into_iter().eq(blocks.clone().map(|at| (at, UNKNOWN))) {
                let mut sums = NewSums::from_iter(blocks.map(|at| (at, 0)));
                for extent in self.allocated_in(&pair, vec![bytes]).await? {
                    let data = read_exact(&self.storage, &pair.data, extent.clone()).await?;
                    sums.extend(extent.step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES).map(sum_of)));
                }
                self.write_sums(&pair, &sums).await?;
            }
        }
        self.stamp(&pair).await
    }

    /// Begins and drops regions, and works out the new checksums.
    async fn prepare<'a>(
        &self,
        pair: &'a Pair<S::File>,
        effects: Vec<Effect>,
        is_replay: bool,
    ) -> Result<Batch<'a, S::File>> {
        let writes = effects.iter().filter(|effect| matches!(effect, Effect::Write { .. }));
        self.begin_regions(pair, writes.flat_map(|write| spans(&write.bytes(), REGION_SPAN)).collect())
            .await?;
        let mut sums = NewSums::new();
        for effect in &effects {
            let whole = blocks_within(&effect.bytes());
            if let Effect::Write { offset, data } = effect {
                let blocks = data.get(len_of(*offset..whole.start)..).unwrap_or_default().chunks(BLOCK_BYTES);
                sums.extend(whole.step_by(BLOCK_BYTES).zip(blocks.map(sum_of)));
            } else {
                assert!(effects.len() == 1 || is_batched(effect), "no region is dropped within a batch");
                self.clear_sums(pair, whole, &mut sums).await?;
            }
        }
        let edge_regions = self.sum_edges(pair, &effects, is_replay, &mut sums).await?;
        Ok(Batch { pair, effects, sums, edge_regions })
    }

    /// Writes the checksums and the data of different files, in the order that the module describes.
    async fn write_batches(&self, batches: &[Batch<'_, S::File>], is_replay: bool) -> Result<()> {
        let sync = async |files: Vec<_>| {
            if files.is_empty() { Ok(()) } else { self.track(self.sync_files(files)).await }
        };
        let with_edges = || batches.iter().filter(|batch| !batch.edge_regions.is_empty());
        if is_replay && !Flaw::ReplayOverUnsynced.is_on() {
            sync(with_edges().map(|batch| batch.pair.data.clone()).collect()).await?;
        }
        for batch in batches {
            self.write_sums(batch.pair, &batch.sums).await?;
        }
        sync(with_edges().map(|batch| batch.pair.sums.clone()).collect()).await?;
        let mut retired = BTreeMap::new();
        for Batch { pair, edge_regions, .. } in with_edges().filter(|_| !Flaw::KeepOutdatedList.is_on()) {
            for region in edge_regions {
                if self.retire_list(pair, *region).await? {
                    retired.insert(pair.id, pair.sums.clone());
                }
            }
        }
        sync(retired.into_values().collect()).await?;
        for Batch { pair, effects, .. } in batches {
            for effect in effects {
                let write = async || self.write_data(pair, effect, is_replay).await;
                sectors::change(&self.storage, &pair.data, effect.bytes(), write).await?;
            }
        }
        Ok(())
    }

    /// Notes the checksums of the blocks that the effects change in part. Returns the regions of those blocks.
    async fn sum_edges(
        &self,
        pair: &Pair<S::File>,
        effects: &[Effect],
        is_replay: bool,
        sums: &mut NewSums,
    ) -> Result<BTreeSet<u64>> {
        let mut edges = BTreeMap::new();
        for at in effects.iter().flat_map(edges_of).filter(|at| self.has_region(pair.id, at / REGION_SPAN)) {
            if let std::collections::btree_map::Entry::Vacant(place) = edges.entry(at) {
                let (block, stored) = self.read_blocks(pair, at..at + BLOCK).await?;
                let is_verified = block.damaged.is_empty() || is_replay && Flaw::TrustReplayedBlock.is_on();
                place.insert(Edge { content: block.data.into(), stored_sum: stored[0], is_verified });
            }
        }
        for effect in effects.iter().filter(|effect| !effect.bytes().is_empty()) {
            for (at, edge) in edges.range_mut(blocks_around(&effect.bytes())) {
                effect.lay_over(&mut edge.content, *at);
                edge.is_verified = edge.is_verified
                    || blocks_within(&effect.bytes()).contains(at)
                    || is_replay && sum_of(&edge.content) == edge.stored_sum;
            }
        }
        for (at, edge) in &edges {
            // In a replay, a later entry may still arrive at the stored checksum.
            if edge.is_verified || !is_replay {
                sums.insert(*at, if edge.is_verified { sum_of(&edge.content) } else { UNKNOWN });
            }
        }
        Ok(edges.keys().map(|at| at / REGION_SPAN).collect())
    }

    async fn write_data(
        &self,
        pair: &Pair<S::File>,
        effect: &Effect,
        is_replay: bool,
    ) -> csnap_storage::Result<()> {
        match effect {
            Effect::Write { offset, data } => self.storage.write(&pair.data, *offset, data.clone()).await?,
            Effect::Zero(bytes) => self.punch(&pair.data, bytes.clone()).await?,
            Effect::Create | Effect::Resize(_) | Effect::Remove => {
                // A failed sync can leave the file short, with old bytes beyond its end. Only cutting it again zeroes them.
                for len in is_replay.then_some(FILE_BYTES_MAX).into_iter().chain([effect.bytes().start]) {
                    self.storage.set_len(&pair.data, len).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn punch(&self, file: &S::File, bytes: Range<u64>) -> csnap_storage::Result<()> {
        if !bytes.is_empty() {
            self.storage.punch(file, bytes.start, bytes.end - bytes.start).await?;
        }
        Ok(())
    }

    /// Makes the data files fit to be read without this module, durably: each gets its size, and zeros outside its written regions.
    pub(in crate::disk) async fn make_plain(&self, sizes: impl Iterator<Item = (FileId, u64)>) -> Result<()> {
        for (file, size) in sizes {
            let pair = self.pair_to_change(file).await?;
            let mut is_changed = self.storage.stat_file(&pair.data).await?.size_bytes != size;
            if is_changed {
                self.storage.set_len(&pair.data, size).await?;
            }
            let mut at = 0;
            while let Some(data) = self.storage.next_data(&pair.data, at).await? {
                let region = data / REGION_SPAN;
                let first = (region..).find(|next| !self.has_region(file, *next)).expect("a file ends");
                at = bytes_of(first.max(region + 1)).start;
                if first == region {
                    self.punch(&pair.data, data..at.min(size)).await?;
                    is_changed = true;
                }
            }
            if is_changed {
                self.stamp(&pair).await?;
            }
        }
        self.sync().await
    }
}
