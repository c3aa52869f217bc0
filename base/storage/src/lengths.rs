//! Length records: how long each head file and layer is known to have been. A file that is shorter than its record was truncated.
//!
//! The map cannot tell that. A layer may be older than its volume's last growth, and then has trimmed chunks beyond its end.
//!
//! A record is a file without data, with one byte of length for each sector. So it takes no space, and changes atomically.
//!
//! Invariant: a length is recorded only after it is durable. So a record that is old, lost or missing never fails a sound file, and
//! needs no sync. The exception is a layer that a merge shortens: its record is lowered first, and durably.

use csnap_proto::Layer;

use crate::{Access, Result, Storage, StorageError, VolumeStorage};

/// Only a pool with the feature `length-records` has this directory.
pub const DIRECTORY: &str = "length";

const SECTOR_BYTES: u64 = 512;

/// The path of a layer's record.
#[must_use]
pub fn path(layer: Layer) -> String {
    format!("{DIRECTORY}/{}.{}", layer.volume.file_name(), layer.epoch)
}

/// The recorded length in bytes, or 0. Call this before measuring the layer, which a writer may be extending.
///
/// # Errors
/// The storage failed.
pub async fn recorded<S: Storage>(storage: &S, layer: Layer) -> Result<u64> {
    match storage.stat(&path(layer)).await {
        Err(StorageError::NotFound { .. }) => Ok(0),
        stat => Ok(stat?.size_bytes.saturating_mul(SECTOR_BYTES)),
    }
}

/// Records a durable length, unless a greater one is on record.
///
/// # Errors
/// The storage failed, or the pool keeps no records.
pub async fn record<S: VolumeStorage>(storage: &S, layer: Layer, bytes: u64) -> Result<()> {
    let (path, sectors) = (path(layer), bytes / SECTOR_BYTES);
    let file = match storage.create_data(&path).await {
        Err(StorageError::Exists { .. }) if storage.stat(&path).await?.size_bytes >= sectors => return Ok(()),
        Err(StorageError::Exists { .. }) => storage.open_data(&path, Access::ReadWrite).await?,
        created => created?,
    };
    storage.set_len(&file, sectors).await
}

/// Sets the record of a closed layer, durably. The server calls this after it has extended the layer, or before it shortens it.
///
/// # Errors
/// As [`record`].
pub async fn record_of_closed<S: Storage>(storage: &S, layer: Layer, bytes: u64) -> Result<()> {
    let file = match storage.open(&path(layer), Access::ReadWrite).await {
        Err(StorageError::NotFound { .. }) => storage.create(&path(layer)).await?,
        opened => opened?,
    };
    storage.set_len(&file, bytes / SECTOR_BYTES).await?;
    storage.sync(&file).await
}
