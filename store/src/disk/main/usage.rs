//! The space that the data files take. A file is measured at the start and after each of its syncs.

use std::collections::BTreeMap;

use csnap_storage::VolumeStorage;
use csnap_storage::replicated::protocol::FileId;

use super::{Main, Pair};
use crate::BLOCK;
use crate::disk::Result;

#[derive(Default)]
pub(super) struct Usage {
    of_files: BTreeMap<FileId, u64>,
    total_bytes: u64,
}

impl Usage {
    pub(super) fn remove(&mut self, file: FileId) {
        self.total_bytes -= self.of_files.remove(&file).unwrap_or(0);
    }

    fn set(&mut self, file: FileId, bytes: u64) {
        self.total_bytes += bytes;
        self.total_bytes -= self.of_files.insert(file, bytes).unwrap_or(0);
    }
}

impl<S: VolumeStorage> Main<S> {
    pub(in crate::disk) fn used_bytes(&self) -> u64 {
        self.inner.borrow().usage.total_bytes
    }

    /// The figure only feeds an estimate, so the last one stands after an error.
    pub(super) async fn measure(&self, pair: &Pair<S::File>) {
        if let Ok(bytes) = self.allocated_by(pair).await
            && self.written().files.contains_key(&pair.id)
        {
            self.inner.borrow_mut().usage.set(pair.id, bytes);
        }
    }

    /// The space that a file takes with its checksums. The block of the stamp is left out, so that an empty file takes none.
    pub(in crate::disk) async fn allocated_bytes(&self, file: FileId) -> Result<u64> {
        let Some(pair) = self.pair(file).await? else { return Ok(0) };
        self.allocated_by(&pair).await
    }

    async fn allocated_by(&self, pair: &Pair<S::File>) -> Result<u64> {
        let (data, sums) =
            (self.storage.stat_file(&pair.data).await?, self.storage.stat_file(&pair.sums).await?);
        Ok(data.allocated_bytes + sums.allocated_bytes.saturating_sub(BLOCK))
    }
}
