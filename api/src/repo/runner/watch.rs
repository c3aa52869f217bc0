//! Notices a job that makes no progress: the repository answers none of its requests, and it reads nothing from the pool.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use csnap_backup::{Change, Entry, Result, Store};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::Stalled;
use crate::event::Event;
use crate::repo::handle::Repository;
use crate::repo::pace::Pace;

/// Longer than the upload of a pack at the lowest rate.
const SILENCE_MAX: Duration = Duration::from_secs(900);

#[derive(Clone)]
pub(super) struct Watch(Arc<Mutex<Seen>>);

struct Seen {
    alive_at: Instant,
    /// The bytes that are done, and their total.
    progress: (u64, u64),
}

impl Watch {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Seen { alive_at: Instant::now(), progress: (0, 0) })))
    }

    fn on_alive(&self, at: Instant) {
        let mut seen = self.0.lock();
        seen.alive_at = seen.alive_at.max(at);
    }

    pub(super) fn progress(&self) -> (u64, u64) {
        self.0.lock().progress
    }

    /// The same repository, which reports to this watch, and limits its downloads.
    pub(super) fn over(&self, repository: Repository, downloads: Pace) -> Repository {
        let watch = self.clone();
        let cluster = repository.cluster.on_event(move |event| {
            if let Event::Progress { done_bytes, total_bytes } = event {
                watch.on_alive(Instant::now());
                watch.0.lock().progress = (done_bytes, total_bytes);
            }
        });
        let core =
            repository.core.through(|store| Arc::new(Watched { store, watch: self.clone(), downloads }));
        Repository { cluster, core, ..repository }
    }

    pub(super) async fn unless_stalled(
        &self,
        mut work: impl Future<Output = anyhow::Result<()>> + Unpin,
    ) -> anyhow::Result<()> {
        loop {
            let deadline = self.0.lock().alive_at + SILENCE_MAX;
            anyhow::ensure!(deadline > Instant::now(), Stalled(SILENCE_MAX));
            if let Ok(done) = tokio::time::timeout_at(deadline, &mut work).await {
                return done;
            }
        }
    }
}

struct Watched {
    store: Arc<dyn Store>,
    watch: Watch,
    downloads: Pace,
}

impl Watched {
    fn note<'a, T: 'a>(&'a self, request: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        request.inspect(|_| self.watch.on_alive(Instant::now())).boxed()
    }
}

impl Store for Watched {
    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<Bytes>>> {
        Box::pin(async move {
            let found = self.note(self.store.get(name, range)).await?;
            if let Some(until) =
                found.as_ref().and_then(|content| self.downloads.charge(content.len() as u64))
            {
                self.watch.on_alive(until);
                sleep_until(until).await;
            }
            Ok(found)
        })
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<()>> {
        self.note(self.store.put(name, content))
    }

    fn update<'a>(&'a self, name: &'a str, change: &'a Change<'a>) -> BoxFuture<'a, Result<()>> {
        self.note(self.store.update(name, change))
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<Entry>>> {
        self.note(self.store.list(folder))
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        const NAMES_PER_STEP: usize = 1000;
        Box::pin(async move {
            for some in names.chunks(NAMES_PER_STEP) {
                self.note(self.store.delete(some)).await?;
            }
            Ok(())
        })
    }

    fn is_empty(&self) -> BoxFuture<'_, Result<bool>> {
        self.note(self.store.is_empty())
    }
}
