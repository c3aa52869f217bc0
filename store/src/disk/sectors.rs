//! Turns an unreadable sector into zeros. That is ordinary damage, which checksums find and the other replicas repair.
//!
//! A sector counts as bad only if it fails twice while the disk reads other files. Any other error fails the whole disk, and changes
//! nothing: an outage of storage that several replicas share must not damage them all.

use std::ops::Range;

use bytes::Bytes;
use csnap_storage::{Access, BLOCK_BYTES, Result, StorageError, VolumeStorage};

use super::{checkpoint, private, progress};
use crate::{BLOCK, blocks_around, len_of};

const EIO: i32 = 5;

/// For a file that is written in whole blocks, which makes the disk replace a bad sector.
pub(super) async fn read<S: VolumeStorage>(storage: &S, file: &S::File, bytes: Range<u64>) -> Result<Bytes> {
    match storage.read(file, bytes.start, len_of(bytes.clone())).await {
        Err(error) => Ok(Box::pin(read_by_blocks(storage, file, bytes, error)).await?.0),
        read => read,
    }
}

/// Also overwrites the bad blocks, because a later write to part of one would have to read the rest.
pub(super) async fn read_and_clear<S: VolumeStorage>(
    storage: &S,
    file: &S::File,
    bytes: Range<u64>,
) -> Result<Bytes> {
    let read = || storage.read(file, bytes.start, len_of(bytes.clone()));
    let error = match read().await {
        Err(error) => error,
        found => return found,
    };
    let clear = async {
        for at in read_by_blocks(storage, file, bytes.clone(), error).await?.1 {
            storage.write(file, at, vec![0; BLOCK_BYTES].into()).await?;
        }
        // If this fails too, so would every repair.
        read().await
    };
    Box::pin(clear).await
}

/// Repeats a read that has failed with `error`. Also returns the offsets of the bad blocks.
async fn read_by_blocks<S: VolumeStorage>(
    storage: &S,
    file: &S::File,
    bytes: Range<u64>,
    error: StorageError,
) -> Result<(Bytes, Vec<u64>)> {
    if !matches!(error, StorageError::Io { errno: EIO, .. }) || !reads_other_files(storage).await {
        return Err(error);
    }
    let (mut data, mut bad) = (Vec::new(), Vec::new());
    for at in blocks_around(&bytes).step_by(BLOCK_BYTES) {
        match storage.read(file, at, BLOCK_BYTES).await {
            Err(StorageError::Io { errno: EIO, .. }) if reads_other_files(storage).await => {
                data.extend([0; BLOCK_BYTES]);
                bad.push(at);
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

/// The bad sector may lie in one of the two.
async fn reads_other_files(storage: &impl VolumeStorage) -> bool {
    for name in [checkpoint::FILE, progress::FILE] {
        if let Ok(file) = storage.open(&private(name), Access::Read).await {
            storage.evict(&file).await;
            if storage.read(&file, 0, 1).await.is_ok() {
                return true;
            }
        }
    }
    false
}
