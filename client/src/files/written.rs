//! A head's [map of written regions](csnap_storage::written), as its writers and readers use it.

use std::collections::BTreeSet;
use std::ops::Range;

use csnap_storage::written::{REGION_BYTES, WRITTEN, decode};
use csnap_storage::{Access, BLOCK_BYTES, NO_MORE_DATA, StorageError, VolumeStorage};
use parking_lot::Mutex;

use crate::core::IoFailure;

/// Regions whose marks are read at once: 16 GiB.
const PIECE_REGIONS: u64 = BLOCK_BYTES as u64;

/// An open map.
pub(super) struct WrittenMap<S: VolumeStorage> {
    storage: S,
    file: S::File,
    /// Regions whose mark is known to be durable.
    durable: Mutex<BTreeSet<u64>>,
    /// Held during a write and its sync: the kernel reports a failure to only one of several syncs.
    marking: tokio::sync::Mutex<()>,
}

impl<S: VolumeStorage> WrittenMap<S> {
    /// `None` if the head has no map.
    pub(super) async fn open(storage: &S, path: &str, writes: bool) -> Result<Option<Self>, IoFailure> {
        let file = match storage.open_data(path, if writes { Access::ReadWrite } else { Access::Read }).await
        {
            Err(StorageError::NotFound { .. }) => return Ok(None),
            file => file?,
        };
        let (durable, marking) = Default::default();
        let map = Self { storage: storage.clone(), file, durable, marking };
        if writes {
            let written = map.extents(0..u64::MAX).await?;
            // An earlier writer may have died between its mark and its sync.
            storage.set_bytes_and_sync(&map.file, Vec::new(), WRITTEN).await?;
            map.durable.lock().extend(written.iter().filter(|bytes| !bytes.is_empty()).flat_map(regions_of));
        }
        Ok(Some(map))
    }

    /// Whether these bytes of the head may be written without a call of [`Self::mark`].
    pub(super) fn is_marked(&self, bytes: &Range<u64>) -> bool {
        let durable = self.durable.lock();
        regions_of(bytes).all(|region| durable.contains(&region))
    }

    /// Durably marks the regions of these bytes of the head. Call it before writing there.
    pub(super) async fn mark(&self, bytes: &Range<u64>) -> Result<(), IoFailure> {
        let _marking = self.marking.lock().await;
        let mut new: BTreeSet<u64> = regions_of(bytes).collect();
        new.retain(|region| !self.durable.lock().contains(region));
        if !new.is_empty() {
            self.storage.set_bytes_and_sync(&self.file, new.iter().copied().collect(), WRITTEN).await?;
            self.durable.lock().extend(new);
        }
        Ok(())
    }

    /// The written ranges, as [`VolumeStorage::extents`] lists them. The map is read each time, because other hosts may add marks.
    pub(super) async fn extents(&self, bytes: Range<u64>) -> Result<Vec<Range<u64>>, IoFailure> {
        let (mut first, mut found) = (bytes.start / REGION_BYTES, Vec::new());
        while found.last().is_none_or(|last: &Range<u64>| last.end < bytes.end) {
            let regions = PIECE_REGIONS - first % PIECE_REGIONS;
            let marks = self.storage.read(&self.file, first, super::as_len(regions)).await?;
            decode(&marks, first, &mut found);
            if (marks.len() as u64) < regions {
                found.push(NO_MORE_DATA);
            }
            first += regions;
        }
        found.truncate(found.partition_point(|data| data.end < bytes.end) + 1);
        if let Some(data) = found.first_mut() {
            data.start = data.start.max(bytes.start);
        }
        Ok(found)
    }
}

fn regions_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / REGION_BYTES..bytes.end.div_ceil(REGION_BYTES)
}
