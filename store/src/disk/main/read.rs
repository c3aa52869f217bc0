//! Reads of the main store, and the search for data.

use std::ops::Range;

use bytes::Bytes;
use csnap_storage::replicated::protocol::{FILE_BYTES_MAX, FileId};
use csnap_storage::{BLOCK_BYTES, NO_MORE_DATA, VolumeStorage};

use super::{Main, Pair, read_exact};
use crate::canary::Flaw;
use crate::disk::Result;
use crate::disk::checksums::{
    self, REGION_SPAN, SECTOR_BYTES, SECTOR_SPAN, SECTORS_PER_REGION, SUMS_PER_SECTOR, UNKNOWN, bytes_of,
    sector_at, spans, sum_of,
};
use crate::{BLOCK, blocks_around, len_of};

/// The most that one read returns.
pub(crate) const READ_BYTES_MAX: u64 = 1 << 20;

/// One search for data looks into at most so many written regions.
const SEARCH_REGIONS: usize = 16;

/// What a read found.
#[derive(Debug)]
pub struct Blocks {
    /// Of the data. The range has only zeros before it.
    pub start: u64,
    /// Whole blocks.
    pub data: Bytes,
    /// The offsets of those that do not match their checksums.
    pub damaged: Vec<u64>,
}

impl<S: VolumeStorage> Main<S> {
    /// Reads all of a short range, or the first data of a long one.
    pub(in crate::disk) async fn read(&self, file: FileId, bytes: Range<u64>) -> Result<Blocks> {
        assert_eq!(bytes, blocks_around(&bytes), "reads are of whole blocks");
        let mut start = bytes.start;
        if bytes.end - start > READ_BYTES_MAX {
            start = self.extents(file, bytes.clone(), 0).await?[0].start.clamp(start, bytes.end);
        }
        let bytes = start..bytes.end.min(start + READ_BYTES_MAX);
        let Some(pair) = self.pair(file).await? else {
            return Ok(Blocks { start, data: vec![0; len_of(bytes)].into(), damaged: Vec::new() });
        };
        let (blocks, _) = self.read_blocks(&pair, bytes).await?;
        self.check_stamp(&pair).await?;
        Ok(blocks)
    }

    /// With their stored checksums.
    pub(super) async fn read_blocks(
        &self,
        pair: &Pair<S::File>,
        bytes: Range<u64>,
    ) -> Result<(Blocks, Vec<u32>)> {
        let unwritten: Vec<u64> =
            spans(&bytes, REGION_SPAN).filter(|region| !self.has_region(pair.id, *region)).collect();
        let sums = self.sums_of(pair, &bytes).await?;
        let mut data = read_exact(&self.storage, &pair.data, bytes.clone()).await?;
        for region in unwritten.into_iter().map(bytes_of) {
            let mut zeroed = Vec::from(data);
            zeroed[len_of(bytes.start..region.start)..len_of(bytes.start..region.end.min(bytes.end))].fill(0);
            data = zeroed.into();
        }
        let blocks = bytes.clone().step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES).zip(&sums));
        let damaged = blocks.filter(|(_, (block, sum))| sum_of(block) != **sum).map(|(at, _)| at).collect();
        Ok((Blocks { start: bytes.start, data, damaged }, sums))
    }

    /// The stored checksums of whole blocks.
    async fn sums_of(&self, pair: &Pair<S::File>, bytes: &Range<u64>) -> Result<Vec<u32>> {
        let sectors = spans(bytes, SECTOR_SPAN);
        let skipped = len_of(sectors.start * SECTOR_SPAN..bytes.start) / BLOCK_BYTES;
        let sums = self.read_sectors(pair, sectors).await?;
        Ok(sums.into_iter().skip(skipped).take(len_of(bytes.clone()) / BLOCK_BYTES).collect())
    }

    /// Their checksums: zeros outside the written regions, and [`UNKNOWN`] for a damaged sector.
    pub(super) async fn read_sectors(&self, pair: &Pair<S::File>, sectors: Range<u64>) -> Result<Vec<u32>> {
        let are_written: Vec<bool> =
            sectors.clone().map(|sector| self.has_region(pair.id, sector / SECTORS_PER_REGION)).collect();
        let mut sums = vec![0; are_written.len() * SUMS_PER_SECTOR];
        let mut needs_read = are_written.contains(&true);
        // A read can race with a write of the same sector, so a damaged one is read again.
        for _ in 0..2 {
            if !std::mem::take(&mut needs_read) {
                break;
            }
            let found =
                read_exact(&self.storage, &pair.sums, sector_at(sectors.start)..sector_at(sectors.end))
                    .await?;
            let each = sectors.clone().zip(found.chunks(SECTOR_BYTES)).zip(sums.chunks_mut(SUMS_PER_SECTOR));
            for (((sector, bytes), sums), _) in each.zip(&are_written).filter(|(_, is_written)| **is_written)
            {
                match checksums::decode(pair.id, sector, bytes) {
                    Some(decoded) => sums.iter_mut().zip(decoded).for_each(|(sum, decoded)| *sum = decoded),
                    None => {
                        sums.fill(UNKNOWN);
                        needs_read = true;
                    }
                }
            }
        }
        Ok(sums)
    }

    /// The ranges that may hold data, as [`VolumeStorage::extents`] lists them. There is at least one. With `most` 0, only
    /// its start counts.
    pub(in crate::disk) async fn extents(
        &self,
        file: FileId,
        bytes: Range<u64>,
        most: usize,
    ) -> Result<Vec<Range<u64>>> {
        let Some(pair) = self.pair(file).await? else { return Ok(vec![NO_MORE_DATA]) };
        let start = bytes.start.min(FILE_BYTES_MAX);
        let next = |written: &mut checksums::WrittenFile| {
            Vec::from_iter(written.from(start / REGION_SPAN).take(SEARCH_REGIONS + 1))
        };
        let (mut found, regions) = (Vec::<Range<u64>>::new(), self.with_file(file, next).unwrap_or_default());
        let mut rest = Some(NO_MORE_DATA);
        for (turn, region) in regions.into_iter().map(bytes_of).enumerate() {
            let region = region.start.max(start)..region.end;
            if turn == SEARCH_REGIONS || region.start >= bytes.end || found.len() > most {
                rest = (found.is_empty() || region.start >= bytes.end).then_some(region);
                break;
            }
            for block in self.blocks_with_data(&pair, blocks_around(&region)).await? {
                match found.last_mut() {
                    Some(last) if last.end == block => last.end += BLOCK,
                    _ => found.push(block.max(start)..block + BLOCK),
                }
            }
        }
        self.check_stamp(&pair).await?;
        found.extend(rest);
        found.truncate(most.clamp(1, 1 + found.partition_point(|extent| extent.end < bytes.end)));
        Ok(found)
    }

    /// The offsets of blocks in a written region. A block is a hole only if its checksum and the file system both say so.
    async fn blocks_with_data(&self, pair: &Pair<S::File>, bytes: Range<u64>) -> Result<Vec<u64>> {
        let mut sums = self.sums_of(pair, &bytes).await?;
        if Flaw::TrustHoles.is_on() {
            sums.fill(0);
        }
        let mut allocated = Vec::new();
        if sums.contains(&0) && !Flaw::TrustZeroedChecksums.is_on() {
            allocated = self.storage.extents(&pair.data, bytes.clone(), sums.len()).await?;
        }
        let is_allocated = |block: u64| {
            let after = allocated.partition_point(|extent| extent.end <= block);
            allocated.get(after).is_some_and(|extent| extent.start < block + BLOCK)
        };
        let blocks = bytes.step_by(BLOCK_BYTES).zip(sums);
        Ok(blocks.filter(|(block, sum)| *sum != 0 || is_allocated(*block)).map(|(block, _)| block).collect())
    }

    /// The space that a file takes.
    pub(in crate::disk) async fn allocated_bytes(&self, file: FileId) -> Result<u64> {
        let Some(pair) = self.pair(file).await? else { return Ok(0) };
        Ok(self.storage.stat_file(&pair.data).await?.allocated_bytes)
    }
}
