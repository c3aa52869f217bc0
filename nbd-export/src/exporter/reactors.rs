//! The threads that volumes live on: at most one for each core, each with one io_uring.
//!
//! In a shared pool, a volume and its connections run on one of these threads, where a request is parsed, decided, submitted and
//! answered. Nothing there blocks.
//!
//! In a single-host pool, writes into the page cache run on the connection's thread and may block. So volumes stay on the main runtime,
//! whose other threads then serve on, and one of these threads only drives the ring for reads that miss the cache, and for syncs.

use std::convert::Infallible;
use std::sync::Arc;

use csnap_client::{Reactor, RequestError};
use csnap_storage::posix::Backend;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Mutex, oneshot};

/// See the module. A thread is started when all others have a volume, and ends with this.
pub(super) struct Reactors {
    backend: Backend,
    is_shared: bool,
    threads: Mutex<Vec<(Arc<Reactor>, oneshot::Sender<Infallible>)>>,
}

impl Reactors {
    pub(super) fn new(backend: Backend, is_shared: bool) -> Self {
        Self { backend, is_shared, threads: Mutex::default() }
    }

    /// The reactor with the fewest volumes. The caller counts as one of them for as long as it holds the result.
    pub(super) async fn assign(&self) -> Result<Arc<Reactor>, RequestError> {
        let mut threads = self.threads.lock().await;
        let most =
            if self.is_shared { std::thread::available_parallelism().map_or(1, usize::from) } else { 1 };
        let least_used =
            threads.iter().map(|(reactor, _)| reactor).min_by_key(|reactor| Arc::strong_count(reactor));
        if let Some(reactor) =
            least_used.filter(|reactor| Arc::strong_count(reactor) == 1 || threads.len() >= most)
        {
            return Ok(Arc::clone(reactor));
        }
        let (stop, stopped) = oneshot::channel();
        let mut reactor = start(self.backend, stopped).await?;
        if !self.is_shared {
            reactor.runtime = Handle::current();
        }
        let reactor = Arc::new(reactor);
        threads.push((Arc::clone(&reactor), stop));
        Ok(reactor)
    }
}

async fn start(backend: Backend, stopped: oneshot::Receiver<Infallible>) -> Result<Reactor, RequestError> {
    let cannot =
        |error: std::io::Error| RequestError::Media(format!("cannot start a thread for I/O: {error}"));
    let (started, reactor) = oneshot::channel();
    let run = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(async {
            let _ = started.send(Reactor::current(backend));
            let _ = stopped.await;
        }),
        Err(error) => drop(started.send(Err(cannot(error)))),
    };
    std::thread::Builder::new().name("csnap-io".to_owned()).spawn(run).map_err(cannot)?;
    reactor.await.expect("the thread answers before it ends")
}
