//! Brings a pool of an earlier release up to date. The rest of the server knows only pools with every [baseline](Features::BASELINE)
//! feature.
//!
//! A feature only permits new kinds of records and files, so nothing is rewritten. Old checkpoints, pages and checksum files are
//! immutable, and are replaced in the normal course of work. Their readers therefore stay with their formats.

use csnap_proto::{Features, Term};
use csnap_storage::{Storage, StorageError, lengths};

use crate::sidefile::{self, Draft};
use crate::term::{Pool, PoolError, names, open_pool};

/// Runs after a takeover, before the new term records anything. A full pool must still start, so it keeps its old `pool.toml` until a
/// later takeover.
pub(crate) async fn at_takeover<S: Storage>(pool: &Pool<S>, term: Term) -> Result<(), StorageError> {
    if pool.toml.features.contains(Features::BASELINE) {
        return Ok(());
    }
    match add_features(&pool.storage, term, Features::BASELINE).await {
        Err(StorageError::NoSpace { .. }) => Ok(()),
        added => added,
    }
}

/// Adds features to `pool.toml`. The file is read again, because an earlier server or request may have added others.
pub(crate) async fn add_features<S: Storage>(
    storage: &S,
    term: Term,
    features: Features,
) -> Result<(), StorageError> {
    let root = storage.open_dir(names::ROOT).await?;
    let toml = match open_pool(storage).await {
        Ok(pool) => pool.toml.with(features.with(Features::BASELINE)),
        Err(PoolError::Storage(error)) => return Err(error),
        Err(error) => {
            let (path, reason) = (names::POOL_TOML.to_owned(), error.to_string());
            return Err(StorageError::Io { path, what: "read", errno: 5, reason });
        }
    };
    sidefile::directory(storage, lengths::DIRECTORY).await?;
    Draft::begin(storage, names::POOL_TOML, term).await?.replace(toml.to_text().into()).await?;
    storage.sync_dir(&root).await
}
