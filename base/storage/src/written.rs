//! The written-region map of a volume's head file, for storage that does not report holes.
//!
//! The map is a file with one byte for each [`REGION_BYTES`] of the head. A byte other than zero means that the region may hold data.
//! A zero, or a byte past the end of the map, means that the region was never written and reads as zeros. A head without a map may
//! hold data anywhere.
//!
//! Invariant: a region's byte is durable before the first write to that region is issued, and is never cleared. A writer sets single
//! bytes, so writers on several hosts need no lock, and a late write of a fenced host does no harm.

use std::ops::Range;

use crate::{Access, Result, Storage, StorageError};

/// The size of a Ceph object. The map of a 16 TiB volume has at most 4 MiB, and filling a volume costs one sync per region.
pub const REGION_BYTES: u64 = 4 << 20;

/// The byte of a written region.
pub const WRITTEN: u8 = 0xff;

/// Bytes of a map that are read at once: they describe 1 TiB.
const PIECE_BYTES: usize = 256 << 10;

/// Appends to `ranges` the byte ranges of the head that `marks` calls written. `marks` begins at region `first`.
pub fn decode(marks: &[u8], first: u64, ranges: &mut Vec<Range<u64>>) {
    for (region, _) in (first..).zip(marks).filter(|(_, mark)| **mark != 0) {
        let start = region * REGION_BYTES;
        match ranges.last_mut().filter(|last| last.end == start) {
            Some(last) => last.end += REGION_BYTES,
            None => ranges.push(start..start + REGION_BYTES),
        }
    }
}

/// The written byte ranges of a head of `size_bytes`, in order, from its map at `path`. `None` if there is no map.
///
/// # Errors
/// When the storage fails.
pub async fn load<S: Storage>(storage: &S, path: &str, size_bytes: u64) -> Result<Option<Vec<Range<u64>>>> {
    let file = match storage.open(path, Access::Read).await {
        Err(StorageError::NotFound { .. }) => return Ok(None),
        file => file?,
    };
    let mut ranges = Vec::new();
    for first in (0..size_bytes.div_ceil(REGION_BYTES)).step_by(PIECE_BYTES) {
        let marks = storage.read(&file, first, PIECE_BYTES).await?;
        decode(&marks, first, &mut ranges);
        if marks.len() < PIECE_BYTES {
            break;
        }
    }
    Ok(Some(ranges))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_byte_but_zero_marks_its_region_and_neighbours_are_joined() {
        let mut ranges = Vec::new();
        decode(&[0, WRITTEN, 1, 0, WRITTEN], 0, &mut ranges);
        decode(&[WRITTEN, 0], 5, &mut ranges);
        let regions = ranges.iter().map(|range| range.start / REGION_BYTES..range.end / REGION_BYTES);
        assert_eq!(regions.collect::<Vec<_>>(), [1..3, 4..6]);
    }
}
