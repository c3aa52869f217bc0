//! Space for an operator to give back, by deleting one file.
//!
//! Guests write without asking, and may take every block that a term frees before it has provided for its successors. So a pool
//! that stays full is left without a server after some takeovers, and only a server deletes snapshots. No daemon gives this space
//! back: guests would take it, too.

use csnap_storage::{Access, Result, Storage, StorageError};

use super::pace::PIECE_BYTES;

/// Its name in the pool.
pub const BALLAST: &str = "emergency-ballast";

/// First segments of some terms, and a checkpoint, bytes.
const BALLAST_BYTES: u64 = 32 << 20;

/// It is made only where so many times as much is free.
const FREE_TIMES: u64 = 8;

/// Makes it, if it is not there and nobody will miss the space.
///
/// # Errors
/// When the medium fails.
pub async fn keep<S: Storage>(storage: &S) -> Result<()> {
    let is_there = storage.stat(BALLAST).await.is_ok_and(|found| found.allocated_bytes >= BALLAST_BYTES);
    if is_there || storage.free_bytes().await? < FREE_TIMES * BALLAST_BYTES {
        return Ok(());
    }
    let file = match storage.create(BALLAST).await {
        Err(StorageError::Exists { .. }) => storage.open(BALLAST, Access::ReadWrite).await?,
        file => file?,
    };
    if storage.capabilities().reserve {
        storage.set_len(&file, BALLAST_BYTES).await?;
        return storage.reserve(&file, 0, BALLAST_BYTES).await;
    }
    // Bytes that no file system can compress or deduplicate.
    let mut noise = blake3::Hasher::new().finalize_xof();
    for offset in (0..BALLAST_BYTES).step_by(PIECE_BYTES) {
        let mut piece = vec![0; PIECE_BYTES];
        noise.fill(&mut piece);
        storage.write(&file, offset, piece.into()).await?;
    }
    storage.sync(&file).await
}
