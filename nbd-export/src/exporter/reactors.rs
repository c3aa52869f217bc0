//! The threads that volumes live on. A request is parsed, decided, submitted and answered on its volume's thread.
//!
//! In a shared pool nothing blocks, so there is at most one thread for each core, each with one io_uring.
//!
//! In a single-host pool, a write into the page cache may block. So each writable volume has a thread to itself. One further thread
//! drives the ring for all of them. Snapshots never block, and stay on the main runtime.

use std::convert::Infallible;
use std::sync::Arc;

use csnap_client::{Reactor, RequestError};
use csnap_storage::posix::{Backend, Engine};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Mutex, OnceCell, oneshot};

/// A thread ends when the sender is dropped.
type Thread = (Arc<Reactor>, oneshot::Sender<Infallible>);

/// See the module. A thread is started when all others have a volume, and ends with this.
pub(super) struct Reactors {
    backend: Backend,
    is_shared: bool,
    threads: Mutex<Vec<Thread>>,
    /// In a single-host pool, the thread with the ring.
    ring: OnceCell<Thread>,
}

impl Reactors {
    pub(super) fn new(backend: Backend, is_shared: bool) -> Self {
        Self { backend, is_shared, threads: Mutex::default(), ring: OnceCell::new() }
    }

    /// A reactor for one more volume or snapshot. The caller counts as its user for as long as it holds the result.
    pub(super) async fn assign(&self, is_writable: bool) -> Result<Arc<Reactor>, RequestError> {
        let backend = self.backend;
        let with_ring = move || {
            let engine = Engine::sole(backend).map_err(|error| RequestError::Media(error.to_string()))?;
            Ok(Reactor { runtime: Handle::current(), engine })
        };
        if self.is_shared {
            return self
                .least_used(std::thread::available_parallelism().map_or(1, usize::from), with_ring)
                .await;
        }
        let engine = self.ring.get_or_try_init(|| start(with_ring)).await?.0.engine.clone();
        let without_ring = move || Ok(Reactor { runtime: Handle::current(), engine });
        if is_writable {
            self.least_used(usize::MAX, without_ring).await
        } else {
            without_ring().map(Arc::new)
        }
    }

    /// Returns once every thread has run a task.
    pub(super) async fn ping(&self) {
        let ping = |(reactor, _): &Thread| reactor.runtime.spawn(async {});
        let tasks: Vec<_> = self.threads.lock().await.iter().chain(self.ring.get()).map(ping).collect();
        futures_util::future::join_all(tasks).await;
    }

    async fn least_used(
        &self,
        threads_max: usize,
        new: impl FnOnce() -> Result<Reactor, RequestError> + Send + 'static,
    ) -> Result<Arc<Reactor>, RequestError> {
        let mut threads = self.threads.lock().await;
        let least_used =
            threads.iter().map(|(reactor, _)| reactor).min_by_key(|reactor| Arc::strong_count(reactor));
        if let Some(reactor) =
            least_used.filter(|reactor| Arc::strong_count(reactor) == 1 || threads.len() >= threads_max)
        {
            return Ok(Arc::clone(reactor));
        }
        let (reactor, stop) = start(new).await?;
        threads.push((Arc::clone(&reactor), stop));
        Ok(reactor)
    }
}

/// Starts a thread with a runtime, in which it calls `new`.
async fn start(
    new: impl FnOnce() -> Result<Reactor, RequestError> + Send + 'static,
) -> Result<Thread, RequestError> {
    let (stop, stopped) = oneshot::channel();
    let cannot =
        |error: std::io::Error| RequestError::Media(format!("cannot start a thread for I/O: {error}"));
    let (started, reactor) = oneshot::channel();
    let run = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(async {
            let reactor =
                new().inspect(|reactor| csnap_storage::replicated::take_shortcuts(reactor.engine.clone()));
            let _ = started.send(reactor);
            let _ = stopped.await;
        }),
        Err(error) => drop(started.send(Err(cannot(error)))),
    };
    std::thread::Builder::new().name("csnap-io".to_owned()).spawn(run).map_err(cannot)?;
    Ok((Arc::new(reactor.await.expect("the thread answers before it ends")?), stop))
}
