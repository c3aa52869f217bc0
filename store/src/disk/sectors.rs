//! An unreadable sector reads as zeros. That is ordinary damage, which checksums find and the other replicas repair.
//!
//! Invariants:
//! - a read never changes the disk, because the sector may be the last copy, and readable later;
//! - a sector is bad only if it fails twice while the device reads other files. Any other error fails the whole disk, so that an outage
//!   of storage that the replicas share is a pause.

use std::ops::Range;

use bytes::Bytes;
use csnap_storage::{Access, BLOCK_BYTES, Result, StorageError, VolumeStorage};

use super::{checkpoint, journal, private};
use crate::{BLOCK, blocks_around, len_of};

const EIO: i32 = 5;

/// Also returns the error of a bad sector.
pub(super) async fn read<S: VolumeStorage>(
    storage: &S,
    file: &S::File,
    bytes: Range<u64>,
) -> Result<(Bytes, Option<StorageError>)> {
    match storage.read(file, bytes.start, len_of(bytes.clone())).await {
        Ok(data) => Ok((data, None)),
        Err(error) => Box::pin(read_by_blocks(storage, file, bytes, error)).await,
    }
}

async fn read_by_blocks<S: VolumeStorage>(
    storage: &S,
    file: &S::File,
    bytes: Range<u64>,
    error: StorageError,
) -> Result<(Bytes, Option<StorageError>)> {
    if !is_of_one_sector(storage, &error).await {
        return Err(error);
    }
    let (mut data, mut bad) = (Vec::new(), None);
    for at in blocks_around(&bytes).step_by(BLOCK_BYTES) {
        match storage.read(file, at, BLOCK_BYTES).await {
            Err(error) if is_of_one_sector(storage, &error).await => {
                data.extend([0; BLOCK_BYTES]);
                bad = Some(error);
            }
            Ok(last) if last.len() < BLOCK_BYTES => {
                data.extend(last);
                break;
            }
            block => data.extend(block?),
        }
    }
    let start = len_of(0..bytes.start % BLOCK);
    data.truncate(start + len_of(bytes));
    Ok((data.split_off(start.min(data.len())).into(), bad))
}

/// Makes a change of `bytes`. The kernel must read a block to change part of it, so a bad one at either end is overwritten first.
pub(super) async fn change<S: VolumeStorage>(
    storage: &S,
    file: &S::File,
    bytes: Range<u64>,
    change: impl AsyncFn() -> Result<()>,
) -> Result<()> {
    let Err(error) = change().await else { return Ok(()) };
    let clear_and_repeat = async {
        let mut is_cleared = false;
        for edge in [bytes.start, bytes.end].into_iter().filter(|at| at % BLOCK != 0) {
            // The edge itself may be the end of the file, where no read fails.
            let at = edge - edge % BLOCK;
            if read(storage, file, at..at + BLOCK).await?.1.is_some() {
                storage.write(file, at, vec![0; BLOCK_BYTES].into()).await?;
                is_cleared = true;
            }
        }
        if is_cleared { change().await } else { Err(error) }
    };
    Box::pin(clear_and_repeat).await
}

/// See [`change`].
pub(super) async fn write<S: VolumeStorage>(
    storage: &S,
    file: &S::File,
    offset: u64,
    data: Bytes,
) -> Result<()> {
    let bytes = offset..offset + data.len() as u64;
    change(storage, file, bytes, async || storage.write(file, offset, data.clone()).await).await
}

/// Reads a file that has no dirty pages, which would not be evicted. The checkpoint itself is read only while the journal is idle.
async fn is_of_one_sector(storage: &impl VolumeStorage, error: &StorageError) -> bool {
    let StorageError::Io { errno: EIO, path, .. } = error else { return false };
    let other =
        if path.ends_with(checkpoint::FILE) { journal::path_of(0) } else { private(checkpoint::FILE) };
    let Ok(file) = storage.open(&other, Access::Read).await else { return false };
    storage.evict(&file).await;
    storage.read(&file, 0, 1).await.is_ok()
}
