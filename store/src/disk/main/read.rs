//! Reads of the main store, and the search for data.

use std::ops::Range;

use bytes::Bytes;
use csnap_storage::replicated::protocol::{FILE_BYTES_MAX, FileId};
use csnap_storage::{BLOCK_BYTES, NO_MORE_DATA, VolumeStorage};

use super::{Main, Pair, padded};
use crate::canary::Flaw;
use crate::disk::{Result, sectors};
use crate::{BLOCK, blocks_around, len_of};
use csnap_storage::replicated::sums::{REGION_SPAN, bytes_of, spans, sum_of};

/// The most that one read returns.
pub(crate) const READ_BYTES_MAX: u64 = 1 << 20;

/// One search for data looks into at most so many written regions: enough to fill a read if each has one block.
const SEARCH_REGIONS: usize = 256;

/// It looks into no further region once it has found so many blocks for each extent that was asked for.
const SEARCH_BLOCKS_PER_EXTENT: usize = 4;

/// Adds a range to a sorted list, joined with the last if they touch.
fn push_joined(ranges: &mut Vec<Range<u64>>, next: Range<u64>) {
    match ranges.last_mut() {
        _ if next.is_empty() => {}
        Some(last) if last.end >= next.start => last.end = last.end.max(next.end),
        _ => ranges.push(next),
    }
}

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

    /// An error is left to the read that follows.
    pub(in crate::disk) async fn evict(&self, file: FileId) {
        if let Ok(Some(pair)) = self.pair(file).await {
            self.storage.evict(&pair.data).await;
            self.storage.evict(&pair.sums).await;
        }
    }

    /// Reads one file of `pair`. Bad sectors and bytes beyond the end are zeros.
    pub(super) async fn read_part(
        &self,
        pair: &Pair<S::File>,
        file: &S::File,
        bytes: Range<u64>,
    ) -> Result<Bytes> {
        let (found, bad_sector) = sectors::read(&self.storage, file, bytes.clone()).await?;
        self.inner.borrow_mut().unreadable.extend(bad_sector.map(|error| (pair.id, error)));
        Ok(padded(found, len_of(bytes)))
    }

    /// Fails if a repair has left these blocks unreadable. Their readers would otherwise wait for one repair after another.
    pub(super) async fn check_repair(&self, pair: &Pair<S::File>, runs: Vec<Range<u64>>) -> Result<()> {
        if self.inner.borrow_mut().unreadable.remove(&pair.id).is_none() {
            return Ok(());
        }
        for run in runs {
            self.read_blocks(pair, run).await?;
        }
        self.inner.borrow_mut().unreadable.remove(&pair.id).map_or(Ok(()), |error| Err(error.into()))
    }

    /// With their stored checksums.
    pub(super) async fn read_blocks(
        &self,
        pair: &Pair<S::File>,
        bytes: Range<u64>,
    ) -> Result<(Blocks, Vec<u32>)> {
        let unwritten: Vec<u64> =
            spans(&bytes, REGION_SPAN).filter(|region| !self.has_region(pair.id, *region)).collect();
        let mut sums = vec![0; len_of(bytes.clone()) / BLOCK_BYTES];
        for (at, sum) in self.sums_of(pair, &bytes).await? {
            sums[len_of(bytes.start..at) / BLOCK_BYTES] = sum;
        }
        let mut data = self.read_part(pair, &pair.data, bytes.clone()).await?;
        for region in unwritten.into_iter().map(bytes_of) {
            let mut zeroed = Vec::from(data);
            zeroed[len_of(bytes.start..region.start)..len_of(bytes.start..region.end.min(bytes.end))].fill(0);
            data = zeroed.into();
        }
        let blocks = bytes.clone().step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES).zip(&sums));
        let damaged = blocks.filter(|(_, (block, sum))| sum_of(block) != **sum).map(|(at, _)| at).collect();
        Ok((Blocks { start: bytes.start, data, damaged }, sums))
    }

    /// The ranges that may hold data, as [`VolumeStorage::extents`] lists them. There is at least one. With `most` 0, only
    /// its start counts. In a written region, a block is a hole only if its checksum and the file system both say so.
    pub(in crate::disk) async fn extents(
        &self,
        file: FileId,
        bytes: Range<u64>,
        most: usize,
    ) -> Result<Vec<Range<u64>>> {
        let Some(pair) = self.pair(file).await? else { return Ok(vec![NO_MORE_DATA]) };
        let start = bytes.start.min(FILE_BYTES_MAX);
        let (mut data, mut zeros, mut blocks, mut at) = (Vec::new(), Vec::new(), 0, start - start % BLOCK);
        let next = |at: u64| {
            let region = self.written().regions(file, at / REGION_SPAN..u64::MAX).next();
            region.map(bytes_of).map_or(NO_MORE_DATA, |region| region.start.max(at)..region.end)
        };
        let mut region = next(at);
        for _ in 0..SEARCH_REGIONS {
            if region.start >= bytes.end || data.len() > most || blocks / SEARCH_BLOCKS_PER_EXTENT > most {
                break;
            }
            at = region.start;
            for (block, _) in
                self.sums_of(&pair, &region).await?.into_iter().filter(|_| !Flaw::TrustHoles.is_on())
            {
                push_joined(&mut zeros, at..block);
                (at, blocks) = (block + BLOCK, blocks + 1);
                push_joined(&mut data, block..at);
            }
            push_joined(&mut zeros, at..region.end);
            region = next(region.end);
        }
        if !zeros.is_empty() && !Flaw::TrustZeroedChecksums.is_on() {
            data.extend(self.allocated_in(&pair, zeros).await?);
            data.sort_by_key(|extent| extent.start);
        }
        self.check_stamp(&pair).await?;
        let mut found = Vec::new();
        data.into_iter().for_each(|extent| push_joined(&mut found, extent));
        if found.is_empty() || region.start >= bytes.end {
            found.push(region);
        }
        found[0].start = found[0].start.max(start);
        found.truncate(most.clamp(1, 1 + found.partition_point(|extent| extent.end < bytes.end)));
        Ok(found)
    }

    /// The blocks of these ranges in which the file system has data.
    pub(super) async fn allocated_in(
        &self,
        pair: &Pair<S::File>,
        ranges: Vec<Range<u64>>,
    ) -> Result<Vec<Range<u64>>> {
        let starts = ranges.iter().map(|bytes| bytes.start).collect();
        let (firsts, mut found) = (self.storage.next_data_each(&pair.data, starts).await?, Vec::new());
        for (bytes, first) in ranges.into_iter().zip(firsts) {
            let Some(first) = first.filter(|first| *first < bytes.end) else { continue };
            let extents = self.storage.extents(&pair.data, first..bytes.end, usize::MAX).await?;
            let within = extents.into_iter().filter(|extent| extent.start < bytes.end);
            found.extend(within.map(|extent| blocks_around(&(extent.start..extent.end.min(bytes.end)))));
        }
        Ok(found)
    }
}
