//! The space that a replica gives up when other files fill its disk.
//!
//! It is taken as early as possible, also in part, but at least one segment short until the disk has room for guests again. So its length records across
//! restarts that the disk is overfilled.

use csnap_storage::VolumeStorage;

use super::{Disk, Result, if_found, open_or_create, private, sync_dir};
use crate::state::PRIVATE;

/// The whole ballast. Even when it is short, it is more than a replica can have left to apply.
const SEGMENTS: u64 = 16;

/// An overfilled disk counts again once so many segments are free beside the whole ballast.
pub(crate) const COUNTS_AGAIN_SEGMENTS: u64 = 40;

/// A short ballast leaves this much free, which is between the level at which it is given up and its own whole length.
const LEFT_FREE_SEGMENTS: u64 = 12;

/// 0 if there is none.
pub(super) async fn len<S: VolumeStorage>(storage: &S) -> Result<u64> {
    Ok(if_found(storage.stat(&private("ballast")).await)?.map_or(0, |stat| stat.size_bytes))
}

impl<S: VolumeStorage> Disk<S> {
    /// Whether other files have filled it, and too little was freed since. The pool's own writes stop before that.
    pub fn is_overfilled(&self) -> bool {
        self.ballast_bytes.get() < SEGMENTS * self.sizes.segment_bytes
    }

    /// Gives up or takes back the ballast, and returns the free space.
    pub(super) async fn measure(&self) -> Result<u64> {
        let (segment, held) = (self.sizes.segment_bytes, self.ballast_bytes.get());
        let (whole, free_bytes) = (SEGMENTS * segment, self.storage.free_bytes().await?);
        let wanted = if free_bytes < whole / 2 {
            0
        } else if free_bytes.saturating_add(held) >= whole + COUNTS_AGAIN_SEGMENTS * segment {
            whole
        } else {
            let spare = free_bytes.saturating_add(held).saturating_sub(LEFT_FREE_SEGMENTS * segment);
            (spare - spare % segment).min(whole - segment).max(held)
        };
        if wanted == held {
            return Ok(free_bytes);
        }
        let path = private("ballast");
        if wanted == 0 {
            if_found(self.storage.unlink(&path).await)?;
            sync_dir(&self.storage, PRIVATE).await?;
        } else {
            let file = open_or_create(&self.storage, &path).await?;
            self.storage.set_len(&file, wanted).await?;
            self.storage.reserve(&file, 0, wanted).await?;
        }
        self.ballast_bytes.set(wanted);
        Ok(self.storage.free_bytes().await?)
    }
}
