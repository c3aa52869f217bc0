//! Lookups and reads that do not trust this host's cache.
//!
//! The client of a network file system remembers for seconds that a name does not exist, and how long a file is. Another host may
//! have created or extended the file since. The real and the simulated storage both go through these functions, so the simulation
//! tests them against a disk that serves stale answers.

use bytes::Bytes;

use crate::{Result, Storage, StorageError};

/// A storage behind a cache that other hosts' changes do not invalidate.
pub(crate) trait HostCache: Storage {
    /// Whether there is such a cache. If not, the other two methods are never called.
    fn may_be_stale(&self) -> bool;
    /// Makes later lookups in `dir` see every change that was complete before this call.
    fn refresh_dir(&self, dir: &str) -> impl Future<Output = Result<()>>;
    /// Fetches the current size of `file`, in bytes; later reads see that size.
    fn refresh_size(&self, file: &Self::File) -> impl Future<Output = Result<u64>>;
}

/// Call before any operation that looks up `path`.
///
/// Only the last directory is refreshed, unless that directory is itself cached as missing. A failure is left for the operation to
/// report.
pub(crate) async fn before_lookup<S: HostCache>(storage: &S, path: &str) {
    if !storage.may_be_stale() {
        return;
    }
    let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
    if let Err(StorageError::NotFound { .. }) = storage.refresh_dir(dir).await {
        let mut end = 0;
        for name in dir.split('/') {
            let _ = storage.refresh_dir(&dir[..end]).await;
            end += name.len() + usize::from(end > 0);
        }
        let _ = storage.refresh_dir(dir).await;
    }
}

/// Runs `read`, which reads `len` bytes at `offset`, and runs it again if it stopped at a cached end of file.
pub(crate) async fn read<S: HostCache, F: Future<Output = Result<Bytes>>>(
    storage: &S,
    file: &S::File,
    (offset, len): (u64, usize),
    read: impl Fn() -> F,
) -> Result<Bytes> {
    let bytes = read().await?;
    let is_short = bytes.len() < len && storage.may_be_stale();
    if is_short && storage.refresh_size(file).await? > offset + bytes.len() as u64 {
        return read().await;
    }
    Ok(bytes)
}
