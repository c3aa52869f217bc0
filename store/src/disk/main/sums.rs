//! Reads and writes the checksums of regions.
//!
//! A region begins with a list, and moves to its page when the list is full. The move needs no sync: until a checkpoint records it, a
//! restart goes on from the list, and the replay heals the blocks that entries have covered whole. Before part of a block is changed,
//! the page is synced, and then the list is made to say that the checksums have moved.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use csnap_storage::replicated::protocol::FILE_BYTES_MAX;
use csnap_storage::{BLOCK_BYTES, VolumeStorage};

use super::{Main, Pair};
use crate::disk::{Result, sectors};
use crate::{BLOCK, len_of};
use csnap_storage::replicated::sums::Form;
use csnap_storage::replicated::sums::{
    self as checksums, Layout, REGION_SPAN, SECTOR_BYTES, SECTOR_SPAN, SECTORS_PER_REGION, SUMS_PER_SECTOR,
    Sums, UNKNOWN, bytes_of, list_at, spans,
};

/// Checksums to store, by the offset of their block.
pub(super) type NewSums = BTreeMap<u64, u32>;

/// A read can race with a write of the same sector, so a damaged one is read so often.
const READS_MAX: usize = 2;

impl<S: VolumeStorage> Main<S> {
    /// The stored checksums of whole blocks. Those of a damaged sector are [`UNKNOWN`].
    pub(super) async fn sums_of(&self, pair: &Pair<S::File>, bytes: &Range<u64>) -> Result<Sums> {
        let mut sums = Sums::new();
        for region in spans(bytes, REGION_SPAN).filter(|region| self.has_region(pair.id, *region)) {
            let part = bytes.start.max(bytes_of(region).start)..bytes.end.min(bytes_of(region).end);
            if let Some(listed) = self.listed(pair, region).await? {
                sums.extend(listed.into_iter().filter(|(at, _)| part.contains(at)));
            } else {
                let paged = self.read_sectors(pair, spans(&part, SECTOR_SPAN)).await?;
                let paged = paged.into_iter().skip(len_of(0..part.start % SECTOR_SPAN / BLOCK));
                sums.extend(part.step_by(BLOCK_BYTES).zip(paged).filter(|(_, sum)| *sum != 0));
            }
        }
        Ok(sums)
    }

    /// The checksums of a written region; `None` if they are in its page.
    async fn listed(&self, pair: &Pair<S::File>, region: u64) -> Result<Option<Sums>> {
        let form = self.written().form(pair.id, region);
        if form == Some(Form::Page) { Ok(None) } else { self.read_list(pair, region).await }
    }

    async fn read_list(&self, pair: &Pair<S::File>, region: u64) -> Result<Option<Sums>> {
        let at = list_at(region);
        for _ in 0..READS_MAX {
            let found = self.read_part(pair, &pair.sums, at..at + SECTOR_BYTES as u64).await?;
            if let Some(list) = checksums::decode_list(pair.id, region, &found) {
                return Ok(list);
            }
        }
        Ok(Some(bytes_of(region).step_by(BLOCK_BYTES).map(|at| (at, UNKNOWN)).collect()))
    }

    /// All checksums in these sectors of one page.
    async fn read_sectors(&self, pair: &Pair<S::File>, sectors: Range<u64>) -> Result<Vec<u32>> {
        let at = self.written().layout(pair.id).sector_at(sectors.start);
        let (len, mut sums) = ((sectors.end - sectors.start) * SECTOR_BYTES as u64, Vec::new());
        for _ in 0..READS_MAX {
            let found = self.read_part(pair, &pair.sums, at..at + len).await?;
            sums.clear();
            for (sector, bytes) in sectors.clone().zip(found.chunks(SECTOR_BYTES)) {
                match checksums::decode(pair.id, sector, bytes) {
                    Some(decoded) => sums.extend(decoded),
                    None => sums.extend([UNKNOWN; SUMS_PER_SECTOR]),
                }
            }
            if !sums.contains(&UNKNOWN) {
                break;
            }
        }
        Ok(sums)
    }

    pub(super) async fn write_sums(&self, pair: &Pair<S::File>, sums: &NewSums) -> Result<()> {
        let all = Vec::from_iter(sums.iter().map(|(at, sum)| (*at, *sum)));
        for new in all.chunk_by(|a, b| a.0 / REGION_SPAN == b.0 / REGION_SPAN) {
            let region = new[0].0 / REGION_SPAN;
            assert!(self.has_region(pair.id, region), "checksums lie in written regions");
            if let Some(mut listed) = self.listed(pair, region).await? {
                listed.retain(|(at, _)| !sums.contains_key(at));
                listed.extend(new.iter().filter(|(_, sum)| *sum != 0));
                listed.sort();
                self.write_region(pair, region, &listed).await?;
                continue;
            }
            self.change_page(pair, region, new).await?;
            self.note_form(pair, region, Form::Page);
        }
        Ok(())
    }

    /// Stores all checksums of a region that does not use its page yet.
    async fn write_region(&self, pair: &Pair<S::File>, region: u64, sums: &[(u64, u32)]) -> Result<()> {
        let is_listed =
            sums.len() <= self.listed_max && self.written().layout(pair.id) == Layout::ListsAndPages;
        if is_listed {
            self.write_list(pair, region, Some(sums)).await?;
        } else {
            let mut all = vec![0; len_of(0..REGION_SPAN / BLOCK)];
            sums.iter().for_each(|(at, sum)| all[len_of(0..at % REGION_SPAN / BLOCK)] = *sum);
            let (at, first) = (self.written().layout(pair.id).page_at(region), region * SECTORS_PER_REGION);
            self.storage.write(&pair.sums, at, checksums::encode(pair.id, first, &all).into()).await?;
        }
        self.note_form(pair, region, if is_listed { Form::List } else { Form::Page });
        Ok(())
    }

    fn note_form(&self, pair: &Pair<S::File>, region: u64, form: Form) {
        if self.written().form(pair.id, region) != Some(form) {
            self.inner.borrow().permits.revoke_regions(pair.id, [region]);
            self.note_change(pair, |written| written.add(pair.id, region, form));
        }
    }

    async fn write_list(&self, pair: &Pair<S::File>, region: u64, sums: Option<&[(u64, u32)]>) -> Result<()> {
        let list = checksums::encode_list(pair.id, region, sums);
        Ok(sectors::write(&self.storage, &pair.sums, list_at(region), list.into()).await?)
    }

    /// Puts checksums into a region's page, with one read and one write. The other checksums of a damaged sector become [`UNKNOWN`].
    async fn change_page(&self, pair: &Pair<S::File>, region: u64, new: &[(u64, u32)]) -> Result<()> {
        let at = self.written().layout(pair.id).page_at(region);
        let mut page = self.read_part(pair, &pair.sums, at..at + BLOCK).await?.to_vec();
        for new in new.chunk_by(|a, b| a.0 / SECTOR_SPAN == b.0 / SECTOR_SPAN) {
            let sector = new[0].0 / SECTOR_SPAN;
            let bytes = &mut page[len_of(0..sector % SECTORS_PER_REGION) * SECTOR_BYTES..][..SECTOR_BYTES];
            checksums::change(pair.id, sector, bytes, new);
        }
        Ok(self.storage.write(&pair.sums, at, page.into()).await?)
    }

    /// Makes the list of a region that uses its page say so. The page must be synced. Returns whether the list has changed.
    pub(super) async fn retire_list(&self, pair: &Pair<S::File>, region: u64) -> Result<bool> {
        let has_both = self.written().form(pair.id, region) == Some(Form::Page)
            && self.written().layout(pair.id) == Layout::ListsAndPages;
        if !has_both || self.read_list(pair, region).await?.is_none() {
            return Ok(false);
        }
        self.write_list(pair, region, None).await.map(|()| true)
    }

    fn are_unwritten(&self, pair: &Pair<S::File>, regions: Range<u64>) -> bool {
        self.written().regions(pair.id, regions).next().is_none()
    }

    /// Makes regions written, and all zeros, that were not.
    pub(super) async fn begin_regions(&self, pair: &Pair<S::File>, regions: BTreeSet<u64>) -> Result<()> {
        let new = Vec::from_iter(regions.into_iter().filter(|region| !self.has_region(pair.id, *region)));
        for run in new.chunk_by(|a, b| self.are_unwritten(pair, *a..*b)) {
            // They may have data from after the checkpoint.
            let end = bytes_of(run[run.len() - 1]).end.min(FILE_BYTES_MAX);
            self.punch(&pair.data, bytes_of(run[0]).start..end).await?;
            for region in run {
                self.write_region(pair, *region, &[]).await?;
            }
        }
        Ok(())
    }

    /// Drops the regions that these blocks cover, and notes checksums of zeros for the rest.
    pub(super) async fn clear_sums(
        &self,
        pair: &Pair<S::File>,
        blocks: Range<u64>,
        sums: &mut NewSums,
    ) -> Result<()> {
        let regions = blocks.start.div_ceil(REGION_SPAN)..blocks.end / REGION_SPAN;
        let removed = self.inner.borrow_mut().written.remove(pair.id, regions.clone());
        if !removed.is_empty() {
            self.inner.borrow().permits.revoke_regions(pair.id, removed);
            let layout = self.written().layout(pair.id);
            for bytes in layout.freed_by(regions, |regions| self.are_unwritten(pair, regions)) {
                self.punch(&pair.sums, bytes).await?;
            }
        }
        let ends = [blocks.start / REGION_SPAN, blocks.end / REGION_SPAN];
        for region in ends.into_iter().filter(|region| self.has_region(pair.id, *region)).map(bytes_of) {
            let cleared = region.start.max(blocks.start)..region.end.min(blocks.end);
            sums.extend(cleared.step_by(BLOCK_BYTES).map(|at| (at, 0)));
        }
        Ok(())
    }
}
