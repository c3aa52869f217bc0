//! The parts of a sparse file that may hold data, as csnap's own maps know them.
//!
//! Cost is flat: work on a volume must cost what was written, also where the file system reports no holes. So checksumming and `csnap check`
//! read only these parts. The file system's own answer, where it has one, narrows them further.

use std::ops::Range;

use csnap_proto::VolumeId;
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_storage::{Storage, StorageError, written};

/// Ranges that are kept apart: 4 MiB of memory. Beyond that, near neighbours are joined.
const RANGES_MAX: usize = 1 << 18;

/// The first gap that is then joined over, in bytes.
const GAP_BYTES_MIN: u64 = 64 << 10;

/// Byte ranges, in order and apart. They may cover more than the data, never less.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extents {
    ranges: Vec<Range<u64>>,
    /// Ranges with a gap of at most this many bytes between them are joined.
    gap_bytes: u64,
}

impl Extents {
    /// For a file of which nothing is known.
    pub fn all() -> Self {
        std::iter::once(0..VOLUME_BYTES_MAX).collect()
    }

    /// What the written-region map of a volume's head says; `None` if it has none.
    pub async fn of_head<S: Storage>(storage: &S, volume: VolumeId) -> Result<Option<Self>, StorageError> {
        let ranges = written::load(storage, &volume.written_map_path(), VOLUME_BYTES_MAX).await?;
        Ok(ranges.map(Self::from_iter))
    }

    /// Adds a range that lies behind all others.
    pub(crate) fn push(&mut self, range: Range<u64>) {
        match self.ranges.last_mut().filter(|last| range.start - last.end <= self.gap_bytes) {
            Some(last) => last.end = range.end,
            None => self.ranges.push(range),
        }
        if self.ranges.len() > RANGES_MAX {
            self.gap_bytes = GAP_BYTES_MIN.max(2 * self.gap_bytes);
            std::mem::take(&mut self.ranges).into_iter().for_each(|range| self.push(range));
        }
    }

    /// The parts that lie in `bounds`.
    pub(crate) fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let first = self.ranges.partition_point(|range| range.end <= bounds.start);
        let inside = self.ranges[first..].iter().take_while(move |range| range.start < bounds.end);
        inside.map(move |range| range.start.max(bounds.start)..range.end.min(bounds.end))
    }

    /// The first offset at or after `offset` that may hold data.
    pub fn next(&self, offset: u64) -> Option<u64> {
        self.within(offset..u64::MAX).next().map(|range| range.start)
    }

    /// Their total length within the first `size_bytes`.
    pub fn bytes(&self, size_bytes: u64) -> u64 {
        self.within(0..size_bytes).map(|range| range.end - range.start).sum()
    }
}

impl FromIterator<Range<u64>> for Extents {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut extents = Self::default();
        ranges.into_iter().for_each(|range| extents.push(range));
        extents
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_cut_to_the_bounds() {
        let extents = Extents::from_iter([2..4, 4..6, 10..20]);
        assert_eq!(extents.within(3..12).collect::<Vec<_>>(), [3..6, 10..12]);
        assert_eq!([0, 5, 6, 20].map(|offset| extents.next(offset)), [Some(2), Some(5), Some(10), None]);
        assert_eq!(extents.bytes(15), 9);
    }

    #[test]
    fn too_many_ranges_are_joined_and_none_is_lost() {
        let starts =
            (0..3 * RANGES_MAX as u64 / 2).map(|nth| nth * 3 * GAP_BYTES_MIN + nth % 2 * GAP_BYTES_MIN);
        let extents: Extents = starts.clone().map(|start| start..start + 4096).collect();
        assert!(extents.ranges.len() <= RANGES_MAX);
        assert!(starts.clone().all(|start| extents.next(start) == Some(start)));
        assert!(extents.bytes(u64::MAX) < starts.max().expect("there are many"), "wide gaps stay");
    }
}
