//! Opens a pool on real storage.

use std::path::Path;

use csnap_storage::pool::PoolStorage;
use csnap_storage::posix::{Backend, PosixOptions, PosixStorage};

use crate::term::{Pool, PoolError, open_pool};

/// Opens the pool in a directory as its own `pool.toml` wants it: buffered, or past this host's page cache where other
/// hosts see it.
///
/// # Errors
/// It cannot be read, or is none.
pub async fn open_pool_at(path: &Path, backend: Backend) -> Result<Pool<PosixStorage>, PoolError> {
    let pool = open_pool(&PosixStorage::open(path, PosixOptions { backend, shared: false })?).await?;
    if !pool.toml.shared {
        return Ok(pool);
    }
    open_pool(&PosixStorage::open(path, PosixOptions { backend, shared: true })?).await
}

/// As [`open_pool_at`], for any kind of location. Whoever reads a pool opens it here.
///
/// # Errors
/// It cannot be read, or is none.
pub async fn open_any_pool(location: &Path, backend: Backend) -> Result<Pool<PoolStorage>, PoolError> {
    if !csnap_storage::pool::is_directory(location) {
        return open_pool(&PoolStorage::open(location, PosixOptions::default()).await?).await;
    }
    let Pool { storage, toml, canaries } = open_pool_at(location, backend).await?;
    Ok(Pool { storage: PoolStorage::Directory(storage), toml, canaries })
}
