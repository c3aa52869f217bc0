//! All that a repository needs from outside.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::Result;
use crate::error::damage_apart;

/// A row of a listing.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Relative to the repository.
    pub name: String,
    /// The object's length.
    pub bytes: u64,
    /// In milliseconds since 1970.
    pub modified_ms: u64,
}

/// Turns an object, or its absence, into new content. `None` leaves it as it is.
pub type Change<'a> = dyn Fn(Option<Bytes>) -> Option<Bytes> + Sync + 'a;

/// A [`Store::update`] that is not atomic.
pub(crate) async fn read_and_replace(
    store: &(impl Store + ?Sized),
    name: &str,
    change: &Change<'_>,
) -> Result<()> {
    match change(damage_apart(store.get(name, None).await)?.unwrap_or_default()) {
        Some(content) => store.put(name, content).await,
        None => Ok(()),
    }
}

/// An object store. A change is atomic, and durable and visible to all when it succeeds. One that fails may still take effect.
pub trait Store: Send + Sync {
    /// An object, or as much of a range as it has. `None` if it does not exist.
    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<Bytes>>>;

    /// Creates or replaces an object.
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<()>>;

    /// Changes a small object, atomically if the store can. It may call `change` several times.
    fn update<'a>(&'a self, name: &'a str, change: &'a Change<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(read_and_replace(self, name, change))
    }

    /// The objects in a folder. The listing may lack some, or have deleted ones.
    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<Entry>>>;

    /// Deletes those of the objects that exist, in any order.
    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>>;

    /// Whether the location holds nothing at all.
    fn is_empty(&self) -> BoxFuture<'_, Result<bool>>;
}

/// Time, randomness and parallelism.
pub trait Host: Send + Sync {
    /// In milliseconds since 1970. No finished backup depends on it.
    fn now_ms(&self) -> u64;

    /// Fills `bytes` with randomness that is fit for keys.
    fn fill(&self, bytes: &mut [u8]);

    /// Lets `work` run before the returned future is polled. Dropping that future cancels it.
    fn spawn(&self, work: BoxFuture<'static, ()>) -> BoxFuture<'static, ()>;
}

impl dyn Host + '_ {
    pub(crate) fn random<const BYTES: usize>(&self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        self.fill(&mut bytes);
        bytes
    }

    /// As [`Host::spawn`], with a result.
    pub fn start<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let (done, result) = std::sync::mpsc::sync_channel(1);
        let task = self.spawn(Box::pin(async move { drop(done.send(work.await)) }));
        Box::pin(async move {
            task.await;
            result.try_recv().expect("the task has finished")
        })
    }
}
