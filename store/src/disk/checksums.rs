//! The layout of a checksum file, and the record of which parts of it are in use.
//!
//! The first page of the file holds its stamp. Each further page holds the checksums of one *region* of the data, in eight sectors.
//! A sector has 127 checksums and its own, which is bound to the file and the place. A power loss tears no sector, so a sector
//! whose own checksum is wrong is damaged.

use std::collections::BTreeMap;
use std::ops::Range;

use csnap_storage::BLOCK_BYTES;
use csnap_storage::replicated::protocol::FileId;
use serde::{Deserialize, Serialize};

use crate::canary::Flaw;
use crate::{BLOCK, ReplicaId};

pub(super) const SECTOR_BYTES: usize = 512;
pub(super) const SUMS_PER_SECTOR: usize = 127;
pub(super) const SECTORS_PER_REGION: u64 = 8;

/// The data that one sector of checksums covers, and one page.
pub(super) const SECTOR_SPAN: u64 = SUMS_PER_SECTOR as u64 * BLOCK;
pub(super) const REGION_SPAN: u64 = SECTORS_PER_REGION * SECTOR_SPAN;

/// The checksum of a block whose content is not known. No content matches it.
pub(super) const UNKNOWN: u32 = u32::MAX;

/// The checksum of a block: 0 for zeros, and never `u32::MAX`.
#[must_use]
pub fn sum_of(block: &[u8]) -> u32 {
    if *block == [0; BLOCK_BYTES] { 0 } else { crc32c::crc32c(block).clamp(1, UNKNOWN - 1) }
}

/// The numbers of the spans that these bytes touch.
pub(super) fn spans(bytes: &Range<u64>, span: u64) -> Range<u64> {
    if bytes.is_empty() { 0..0 } else { bytes.start / span..bytes.end.div_ceil(span) }
}

/// The data of a region.
pub(super) fn bytes_of(region: u64) -> Range<u64> {
    region * REGION_SPAN..(region + 1) * REGION_SPAN
}

/// Where a sector lies in the checksum file.
pub(super) fn sector_at(sector: u64) -> u64 {
    BLOCK + sector * SECTOR_BYTES as u64
}

/// Where a region's page lies in the checksum file.
pub(super) fn page_at(region: u64) -> u64 {
    sector_at(region * SECTORS_PER_REGION)
}

/// Never 0, so that zeros are not valid anywhere.
fn seal(file: FileId, place: u64, content: &[u8]) -> [u8; 4] {
    let place = crc32c::crc32c([file, place].map(u64::to_le_bytes).as_flattened());
    crc32c::crc32c_append(place, content).max(1).to_le_bytes()
}

/// The sectors from `first` on, with these checksums.
pub(super) fn encode(file: FileId, first: u64, sums: &[u32]) -> Vec<u8> {
    assert!(sums.len().is_multiple_of(SUMS_PER_SECTOR), "sectors are written whole");
    let mut bytes = Vec::with_capacity(sums.len() / SUMS_PER_SECTOR * SECTOR_BYTES);
    for (sector, sums) in (first..).zip(sums.chunks(SUMS_PER_SECTOR)) {
        let start = bytes.len();
        bytes.extend(sums.iter().flat_map(|sum| sum.to_le_bytes()));
        bytes.extend(seal(file, sector_at(sector), &bytes[start..]));
    }
    bytes
}

/// The checksums of one sector; `None` if it is damaged.
pub(super) fn decode(file: FileId, sector: u64, bytes: &[u8]) -> Option<impl Iterator<Item = u32>> {
    let (content, found) = bytes.split_last_chunk()?;
    let is_trusted = Flaw::TrustZeroedChecksums.is_on() && *bytes == [0; SECTOR_BYTES];
    (*found == seal(file, sector_at(sector), content) || is_trusted)
        .then(|| content.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum)))
}

pub(super) const STAMP_BYTES: usize = 12;

/// Stamps of different replicas cannot be compared, so each is bound to its own.
pub(super) fn encode_stamp(id: ReplicaId, file: FileId, stamp: u64) -> Vec<u8> {
    [&stamp.to_le_bytes()[..], &seal(file, id, &stamp.to_le_bytes())].concat()
}

pub(super) fn decode_stamp(id: ReplicaId, file: FileId, bytes: &[u8]) -> Option<u64> {
    let (stamp, found) = bytes.split_first_chunk()?;
    (*found == seal(file, id, stamp)).then_some(u64::from_le_bytes(*stamp))
}

/// What the replica knows of its files without asking them. A file that is not here is empty.
pub(super) type Written = BTreeMap<FileId, WrittenFile>;

/// See [`Written`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct WrittenFile {
    /// Every change raises it. A checksum file with a lower stamp is an older copy.
    pub(super) stamp: u64,
    /// A bit for each region whose page of checksums is in use, 64 to a word. All other regions are zeros.
    regions: BTreeMap<u64, u64>,
}

impl WrittenFile {
    pub(super) fn data_bytes(&self) -> u64 {
        self.regions.values().map(|word| u64::from(word.count_ones()) * REGION_SPAN).sum()
    }

    pub(super) fn has(&self, region: u64) -> bool {
        self.regions.get(&(region / 64)).is_some_and(|word| word >> (region % 64) & 1 == 1)
    }

    /// The regions in use, from `first` on.
    pub(super) fn from(&self, first: u64) -> impl Iterator<Item = u64> {
        let set = |(at, word): (&u64, &u64)| {
            let (at, word) = (*at, *word);
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| at * 64 + bit)
        };
        self.regions.range(first / 64..).flat_map(set).skip_while(move |region| *region < first)
    }

    pub(super) fn add(&mut self, region: u64) {
        *self.regions.entry(region / 64).or_default() |= 1 << (region % 64);
    }

    /// Returns whether any of them was in use.
    pub(super) fn remove(&mut self, regions: Range<u64>) -> bool {
        let used: Vec<u64> = self.from(regions.start).take_while(|region| *region < regions.end).collect();
        for region in &used {
            let word = self.regions.get_mut(&(region / 64)).expect("it was just found");
            *word &= !(1 << (region % 64));
            if *word == 0 {
                self.regions.remove(&(region / 64));
            }
        }
        !used.is_empty()
    }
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
    fn regions_are_added_listed_and_removed_across_words() {
        let mut file = WrittenFile::default();
        [0, 63, 64, 200].into_iter().for_each(|region| file.add(region));
        assert!(file.from(1).eq([63, 64, 200]));
        assert!(file.remove(63..200) && !file.remove(1..200));
        assert!(file.from(0).eq([0, 200]) && !file.has(64));
    }
}
