//! What the agent reads of the pool. The pool is opened anew for each use, because it may be mounted later than the agent starts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap_proto::Term;
use csnap_storage::pool::PoolStorage;
use csnap_storage::{Access, Storage, StorageError};
use tokio::sync::Semaphore;

/// Every pool has this file. A directory without it is most likely a mount point with nothing mounted.
pub(super) const SETTINGS_FILE: &str = "pool.toml";

const SETTINGS_BYTES_MAX: usize = 64 << 10;

/// Wait before the terms of an unreadable pool are read again.
const READ_AGAIN: Duration = Duration::from_secs(1);

/// Opens the pool, with direct I/O if `shared`.
pub(super) async fn open(pool: &Path, shared: bool) -> Result<PoolStorage, StorageError> {
    PoolStorage::open_briefly(pool, shared).await
}

/// `None` while `pool.toml` cannot be read. The server reports why.
pub(super) async fn settings(pool: &Path) -> Option<toml::Table> {
    let storage = open(pool, false).await.ok()?;
    let file = storage.open(SETTINGS_FILE, Access::Read).await.ok()?;
    str::from_utf8(&storage.read(&file, 0, SETTINGS_BYTES_MAX).await.ok()?).ok()?.parse().ok()
}

/// The highest term in the pool, once that can be read. A lock service that is new, or was restored from a backup, would otherwise
/// hand out a term that the pool refuses.
pub(super) async fn highest_term(pool: PathBuf) -> Term {
    loop {
        if let Ok(names) = async { open(&pool, false).await?.list("term").await }.await {
            return names.iter().filter_map(|name| name.parse().ok()).map(Term).max().unwrap_or_default();
        }
        tokio::time::sleep(READ_AGAIN).await;
    }
}

/// Runs `work` to its end, even if the caller gives up. On a mount that hangs each call keeps a thread, so only a few run at once.
pub(super) async fn bounded<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> anyhow::Result<T> {
    static RUNNING: Semaphore = Semaphore::const_new(4);
    let permit = RUNNING
        .try_acquire()
        .context("earlier looks at the pool have not come back; does its mount hang?")?;
    Ok(tokio::spawn(async move { (work.await, permit).0 }).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_highest_number_counts_and_not_the_last_name() {
        let pool = tempfile::tempdir().expect("a directory");
        for name in ["0", "9", "10", "lost+found"] {
            std::fs::create_dir_all(pool.path().join("term").join(name)).expect("fresh");
        }
        assert_eq!(highest_term(pool.path().to_owned()).await, Term(10));
    }
}
