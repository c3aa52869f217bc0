//! Turns the index of a base into that of a snapshot, region by region.
//!
//! Invariant: an index is written only after all its packs are stored.

use std::sync::Arc;

use csnap_proto::blob::is_zero;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::cached::encode_needs;
use super::packer::Packer;
use super::plan::{Edit, Plan};
use super::repository::{Repository, damaged};
use super::source::Content;
use crate::error::damage_apart;
use crate::format::{
    BLOCK, BLOCK_BYTES, Frame, Index, IndexName, Map, Place, REGION_BYTES, Stage, Usage, compress, folder,
    narrow,
};
use crate::{ErrorKind, Result};

const FRAMES_AT_ONCE: usize = 16;
const READS_PER_FRAME_AT_ONCE: usize = 4;

/// A checkpoint also shows a prune that the backup is alive.
const CHECKPOINT_EVERY_MS: u64 = 60_000;

/// Checkpoints take at most this part of what is uploaded.
const CHECKPOINT_SHARE: u64 = 100;

pub(super) struct Builder<'a> {
    pub(super) repository: &'a Repository,
    pub(super) packer: &'a mut Packer,
    pub(super) content: Arc<dyn Content>,
    pub(super) index: Index,
    pub(super) plan: Plan,
}

impl Builder<'_> {
    /// Stores the snapshot under `name`. The changes before the region `done` are in the index already.
    pub(super) async fn build(mut self, name: IndexName, done: u64) -> Result<Index> {
        let Repository { host, tuning, .. } = self.repository;
        let regions = self.plan.regions(&self.index).into_iter();
        let regions: Vec<_> = regions.map(|region| (region, self.index.maps.get(&region).copied())).collect();
        let mut span = None;
        let (mut saved_ms, mut saved_at, mut index_bytes) = (host.now_ms(), self.packer.added_bytes, 0);
        for (nth, &(region, old)) in regions.iter().enumerate() {
            let unsaved = self.packer.added_bytes - saved_at;
            let is_due =
                unsaved >= tuning.checkpoint_bytes || host.now_ms().abs_diff(saved_ms) >= CHECKPOINT_EVERY_MS;
            if is_due && region > done && unsaved > index_bytes * CHECKPOINT_SHARE {
                index_bytes = self.save(IndexName { stage: Stage::Checkpoint(region), ..name }).await?;
                (saved_ms, saved_at) = (host.now_ms(), self.packer.added_bytes);
            }
            let mut map = Map::default();
            if let Some(place) = old {
                let next = &mut regions[nth..].iter().filter_map(place_of);
                let found = damage_apart(self.repository.map(&mut span, place, next).await)?;
                if found.is_err() {
                    self.repository.put_empty(place.pack.under(folder::DAMAGED)).await?;
                }
                map = found?;
            }
            self.update(region, old, map).await?;
        }
        let bytes = self.save(name).await?;
        self.repository.keep_copy_of_new(name.path(), bytes, &encode_needs(&self.index)).await;
        Ok(self.index)
    }

    async fn save(&mut self, name: IndexName) -> Result<u64> {
        self.packer.flush().await?;
        self.repository.put(name.path(), self.index.encode()).await
    }

    async fn update(&mut self, region: u64, old: Option<Place>, mut map: Map) -> Result<()> {
        let Repository { host, tuning, .. } = self.repository;
        let Edit { cleared, mut stored } = self.plan.edit(region, &map, tuning.runs_max);
        let (start, size_bytes) = (region * REGION_BYTES, self.index.size_bytes);
        stored.retain(|block| start + u64::from(*block) * BLOCK < size_bytes);
        if cleared.is_empty() && stored.is_empty() && old.is_none_or(|old| !self.plan.vacates(old.pack)) {
            return Ok(());
        }
        for (pack, amount) in map.clear(&cleared).into_iter().chain(old.map(|old| (old.pack, old.length))) {
            self.index.release(pack, amount).ok_or_else(|| damaged("the index of the last backup"))?;
        }
        let (content, frames) =
            (self.content.clone(), stored.chunks(tuning.frame_blocks).map(<[u16]>::to_vec));
        let mut frames = stream::iter(Vec::from_iter(frames))
            .map(|blocks| host.start(read_frame(content.clone(), start, blocks, size_bytes)))
            .buffered(FRAMES_AT_ONCE);
        while let Some((blocks, packed)) = frames.try_next().await? {
            let Some(last) = blocks.last() else { continue };
            content.on_progress(start + u64::from(last + 1) * BLOCK, packed.len() as u64).await;
            let place = self.packer.add(false, &packed).await?;
            self.count(region, place, false, narrow(blocks.len()));
            map.add(place, &blocks);
        }
        if map.is_empty() {
            self.index.maps.remove(&region);
        } else {
            let place = self.packer.add(true, &compress(&map.encode())).await?;
            self.count(region, place, true, place.length);
            self.index.maps.insert(region, place);
        }
        Ok(())
    }

    fn count(&mut self, region: u64, place: Place, holds_maps: bool, amount: u32) {
        let new = Usage { holds_maps, first_region: region, ..Usage::default() };
        let usage = self.index.packs.entry(place.pack).or_insert(new);
        assert_eq!(usage.bytes, place.offset, "a pack belongs to one snapshot");
        usage.bytes += place.length;
        usage.total += amount;
        usage.live += amount;
        usage.last_region = region;
    }
}

fn place_of((_, place): &(u64, Option<Place>)) -> Option<Place> {
    *place
}

/// Reads blocks of the region at `start`. Returns those that are not zeros, and their compressed frame.
async fn read_frame(
    content: Arc<dyn Content>,
    start: u64,
    blocks: Vec<u16>,
    size_bytes: u64,
) -> Result<(Vec<u16>, Vec<u8>)> {
    let extents: Vec<_> = blocks.chunk_by(|a, b| a + 1 == *b).map(|run| (run[0], run.len() as u64)).collect();
    let content = &content;
    let read = |(first, count): (u16, u64)| async move {
        let offset = start + u64::from(first) * BLOCK;
        let end = (offset + count * BLOCK).min(size_bytes);
        match content.read(offset..end).await? {
            data if data.len() as u64 == end - offset => Ok((first, data)),
            _ => Err(ErrorKind::Source.because("the snapshot is shorter than its size")),
        }
    };
    let mut extents = stream::iter(extents).map(read).buffered(READS_PER_FRAME_AT_ONCE);
    let mut frame = Frame::with_capacity(blocks.len());
    while let Some((first, data)) = extents.try_next().await? {
        for (number, block) in (first..).zip(data.chunks(BLOCK_BYTES)).filter(|(_, block)| !is_zero(block)) {
            frame.push(number, block);
        }
    }
    let (blocks, plain) = frame.encode();
    Ok((blocks, compress(&plain)))
}
