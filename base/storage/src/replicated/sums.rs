//! The layout of a replica's checksum files. The store writes them, and direct reads verify data with them.
//!
//! The file begins with its stamp. A *region* of the data has its checksums in a *page* of eight sectors with 127 each. While few of
//! its blocks have data, it has only a *list* of those, in one sector. Every sector has its own checksum, which is bound to the file
//! and the region. A power loss tears no sector, so a sector whose own checksum is wrong is damaged.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::canary::Flaw;
use super::protocol::{FileId, ReplicaId};
use crate::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;

pub const SECTOR_BYTES: usize = 512;
pub const SUMS_PER_SECTOR: usize = 127;
pub const SECTORS_PER_REGION: u64 = 8;

/// The data that one sector of checksums covers, and one page.
pub const SECTOR_SPAN: u64 = SUMS_PER_SECTOR as u64 * BLOCK;
pub const REGION_SPAN: u64 = SECTORS_PER_REGION * SECTOR_SPAN;

/// The checksum of a block whose content is not known. No content matches it.
pub const UNKNOWN: u32 = u32::MAX;

/// The checksum of a block: 0 for zeros, and never `u32::MAX`.
#[must_use]
pub fn sum_of(block: &[u8]) -> u32 {
    if *block == [0; BLOCK_BYTES] { 0 } else { crc32c::crc32c(block).clamp(1, UNKNOWN - 1) }
}

/// The numbers of the spans that these bytes touch.
pub fn spans(bytes: &Range<u64>, span: u64) -> Range<u64> {
    if bytes.is_empty() { 0..0 } else { bytes.start / span..bytes.end.div_ceil(span) }
}

/// The data of a region.
pub fn bytes_of(region: u64) -> Range<u64> {
    region * REGION_SPAN..(region + 1) * REGION_SPAN
}

/// The most checksums in a list: six bytes each, beside their count and the sector's own checksum.
pub const LISTED_MAX: usize = (SECTOR_BYTES - 8) / 6;

/// So many regions have their lists in one block, which precedes their pages. Its first sector is left for the stamp.
const GROUP_REGIONS: u64 = 7;

/// In place of a list's count: the checksums are in the region's page.
const MOVED: u32 = u32::MAX;

/// The checksums of the blocks that are not zeros, by offset and in order.
pub type Sums = Vec<(u64, u32)>;

/// A *zone* is so many neighbouring regions, and covers so much data.
pub const ZONE_REGIONS: u64 = 64;
pub const ZONE_SPAN: u64 = ZONE_REGIONS * REGION_SPAN;

/// Where a written region has its checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// In its list, unless the list says that they have moved.
    List,
    Page,
}

/// The forms of a zone's regions, with a bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forms {
    pub written: u64,
    pub paged: u64,
}

impl Forms {
    /// `None` for a region that is not written.
    pub fn of(self, region: u64) -> Option<Form> {
        let bit = 1 << (region % ZONE_REGIONS);
        (self.written & bit != 0).then_some(if self.paged & bit == 0 { Form::List } else { Form::Page })
    }
}

/// How a checksum file is arranged. That never changes while the file exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// Of a file that was created before format 3.
    Pages,
    #[default]
    ListsAndPages,
}

impl Layout {
    pub fn page_at(self, region: u64) -> u64 {
        match self {
            Self::Pages => (1 + region) * BLOCK,
            Self::ListsAndPages => lists_at(region) + (1 + region % GROUP_REGIONS) * BLOCK,
        }
    }

    pub fn sector_at(self, sector: u64) -> u64 {
        self.page_at(sector / SECTORS_PER_REGION) + sector % SECTORS_PER_REGION * SECTOR_BYTES as u64
    }

    /// The parts of the file that become free when these regions are dropped. `are_unused` says whether none of some regions is written.
    pub fn freed_by(self, regions: Range<u64>, are_unused: impl Fn(Range<u64>) -> bool) -> [Range<u64>; 2] {
        let (first, last) = (regions.start, regions.end - 1);
        let pages = self.page_at(first)..self.page_at(last) + BLOCK;
        if self == Self::Pages {
            return [pages, 0..0];
        }
        let frees_lists = |region: u64| {
            let group = region - region % GROUP_REGIONS;
            group > 0 && are_unused(group..group + GROUP_REGIONS)
        };
        let start = if frees_lists(first) { lists_at(first) } else { pages.start };
        if lists_at(last) < start || frees_lists(last) {
            [start..pages.end, 0..0]
        } else {
            [start..lists_at(last), lists_at(last) + BLOCK..pages.end]
        }
    }
}

/// Where the block with a region's list lies.
fn lists_at(region: u64) -> u64 {
    region / GROUP_REGIONS * (GROUP_REGIONS + 1) * BLOCK
}

pub fn list_at(region: u64) -> u64 {
    lists_at(region) + (1 + region % GROUP_REGIONS) * SECTOR_BYTES as u64
}

/// Which checksum of its sector belongs to the block at this offset.
pub fn index_in_sector(offset: u64) -> usize {
    usize::try_from(offset % SECTOR_SPAN / BLOCK).expect("a sector is short")
}

/// Never 0, so that zeros are not valid anywhere.
fn seal(file: FileId, place: u64, content: &[u8]) -> [u8; 4] {
    let place = crc32c::crc32c([file, place].map(u64::to_le_bytes).as_flattened());
    crc32c::crc32c_append(place, content).max(1).to_le_bytes()
}

/// The sectors from `first` on, with these checksums.
pub fn encode(file: FileId, first: u64, sums: &[u32]) -> Vec<u8> {
    assert!(sums.len().is_multiple_of(SUMS_PER_SECTOR), "sectors are written whole");
    let mut bytes = Vec::with_capacity(sums.len() / SUMS_PER_SECTOR * SECTOR_BYTES);
    for (sector, sums) in (first..).zip(sums.chunks(SUMS_PER_SECTOR)) {
        let start = bytes.len();
        bytes.extend(sums.iter().flat_map(|sum| sum.to_le_bytes()));
        bytes.extend(seal(file, Layout::Pages.sector_at(sector), &bytes[start..]));
    }
    bytes
}

/// The content of a sector; `None` if it is damaged.
fn unseal(file: FileId, place: u64, bytes: &[u8]) -> Option<&[u8]> {
    let (content, found) = bytes.split_last_chunk()?;
    let is_trusted = Flaw::TrustZeroedChecksums.is_on() && *bytes == [0; SECTOR_BYTES];
    (*found == seal(file, place, content) || is_trusted).then_some(content)
}

/// The checksums of one sector of a page; `None` if it is damaged.
pub fn decode(file: FileId, sector: u64, bytes: &[u8]) -> Option<impl Iterator<Item = u32>> {
    let content = unseal(file, Layout::Pages.sector_at(sector), bytes)?;
    Some(content.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum)))
}

/// Replaces some checksums in one sector of a page. If it was damaged, the others become [`UNKNOWN`].
pub fn change(file: FileId, sector: u64, bytes: &mut [u8], new: &[(u64, u32)]) {
    let place = Layout::Pages.sector_at(sector);
    let is_damaged = unseal(file, place, bytes).is_none();
    let (content, sealed) = bytes.split_last_chunk_mut().expect("it is a sector");
    let sums = content.as_chunks_mut().0;
    if is_damaged {
        sums.fill(UNKNOWN.to_le_bytes());
    }
    for (at, sum) in new {
        sums[index_in_sector(*at)] = sum.to_le_bytes();
    }
    *sealed = seal(file, place, content);
}

/// A region's list. Without checksums, it says that they have moved to the page.
pub fn encode_list(file: FileId, region: u64, sums: Option<&[(u64, u32)]>) -> Vec<u8> {
    assert!(sums.unwrap_or_default().len() <= LISTED_MAX, "a list fits its sector");
    let mut bytes = Vec::with_capacity(SECTOR_BYTES);
    bytes.extend(sums.map_or(MOVED, |sums| sums.len().try_into().expect("it fits")).to_le_bytes());
    for (at, sum) in sums.unwrap_or_default() {
        bytes.extend(u16::try_from(at % REGION_SPAN / BLOCK).expect("a region is short").to_le_bytes());
        bytes.extend(sum.to_le_bytes());
    }
    bytes.resize(SECTOR_BYTES - 4, 0);
    bytes.extend(seal(file, !region, &bytes));
    bytes
}

/// What [`encode_list`] was given; `None` if the list is damaged.
pub fn decode_list(file: FileId, region: u64, bytes: &[u8]) -> Option<Option<Sums>> {
    let (count, rows) = unseal(file, !region, bytes)?.split_first_chunk()?;
    let (count, data) = (u32::from_le_bytes(*count), bytes_of(region));
    if count == MOVED {
        return Some(None);
    }
    let row = |&[low, high, ref sum @ ..]: &[u8; 6]| {
        (data.start + u64::from(u16::from_le_bytes([low, high])) * BLOCK, u32::from_le_bytes(*sum))
    };
    let sums = Sums::from_iter(rows.as_chunks().0.get(..count as usize)?.iter().map(row));
    let is_valid = sums.is_sorted_by(|a, b| a.0 < b.0) && sums.last().is_none_or(|(at, _)| *at < data.end);
    is_valid.then_some(Some(sums))
}

pub const STAMP_BYTES: usize = 12;
/// Each run of a store has so many stamps, above those of all earlier runs.
pub const STAMPS_PER_RUN: u64 = 1 << 40;

/// Stamps of different replicas cannot be compared, so each is bound to its own.
pub fn encode_stamp(id: ReplicaId, file: FileId, stamp: u64) -> Vec<u8> {
    [&stamp.to_le_bytes()[..], &seal(file, id, &stamp.to_le_bytes())].concat()
}

pub fn decode_stamp(id: ReplicaId, file: FileId, bytes: &[u8]) -> Option<u64> {
    let (stamp, found) = bytes.split_first_chunk()?;
    (*found == seal(file, id, stamp)).then_some(u64::from_le_bytes(*stamp))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sector_is_valid_only_in_its_own_place() {
        let sector = encode(7, 3, &[0; SUMS_PER_SECTOR]);
        assert!(decode(7, 3, &sector).unwrap().eq([0; SUMS_PER_SECTOR]));
        assert!(decode(8, 3, &sector).is_none() && decode(7, 4, &sector).is_none());
        assert!(decode(7, 3, &[0; SECTOR_BYTES]).is_none());
    }

    #[test]
    fn a_list_is_valid_only_in_its_own_place() {
        let full =
            Sums::from_iter((0..).map(|block| (3 * REGION_SPAN + 12 * block * BLOCK, 9)).take(LISTED_MAX));
        for sums in [None, Some(Vec::new()), Some(full)] {
            let list = encode_list(7, 3, sums.as_deref());
            assert_eq!(decode_list(7, 3, &list), Some(sums));
            assert!(decode_list(8, 3, &list).is_none() && decode_list(7, 4, &list).is_none());
        }
        assert!(decode_list(7, 3, &[0; SECTOR_BYTES]).is_none());
    }

    #[test]
    fn dropped_regions_free_their_checksums_and_no_others() {
        let layout = Layout::ListsAndPages;
        for dropped in (0..30).flat_map(|start| (start + 1..30).map(move |end| start..end)) {
            for kept in (0..30).filter(|kept| !dropped.contains(kept)) {
                let freed = layout.freed_by(dropped.clone(), |regions| !regions.contains(&kept));
                let is_freed = |at: u64| freed.iter().any(|bytes| bytes.contains(&at));
                assert!(![0, list_at(kept), layout.page_at(kept)].into_iter().any(is_freed));
                for region in dropped.clone() {
                    assert!(is_freed(layout.page_at(region)));
                    assert!(is_freed(list_at(region)) || [0, lists_at(kept)].contains(&lists_at(region)));
                }
            }
        }
    }
}
