//! How operations reach the kernel: an [`Engine`] that storages share, and the [`Queue`] of each storage.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::io::Errno;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Backend;
use super::operation::{Finished, Operation};
use super::perform::perform;
use super::threads::Lane;
use super::uring::{Pinned, Ring, WORKERS_MAX, WORKERS_MIN};
use crate::errno::storage_error;

const FINAL_READ_THREADS: usize = 16;

/// The io_uring of one thread, if there is one. All storages that are opened on an engine submit their operations together.
#[derive(Clone, derive_more::Debug)]
#[debug("Engine {{ has_ring: {}, .. }}", ring.is_some())]
pub struct Engine {
    ring: Option<Arc<Ring>>,
    backend: Backend,
}

impl Engine {
    /// An engine whose ring is driven by the current tokio runtime.
    ///
    /// # Errors
    /// If io_uring was asked for and is not available.
    pub fn new(backend: Backend) -> crate::Result<Self> {
        Self::with_workers(backend, WORKERS_MAX)
    }

    /// The only engine of a runtime with one thread. It needs far fewer of the kernel's threads.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn sole(backend: Backend) -> crate::Result<Self> {
        Self::with_workers(backend, WORKERS_MIN)
    }

    fn with_workers(backend: Backend, workers: u32) -> crate::Result<Self> {
        let ring = match (backend != Backend::Threads).then(|| Ring::new(workers)).transpose() {
            Ok(ring) => ring.map(Arc::new),
            Err(errno) if backend == Backend::Auto => {
                tracing::info!(%errno, "io_uring is not available; file operations use threads");
                None
            }
            Err(errno) => return Err(storage_error("io_uring", "setup", errno)),
        };
        Ok(Self { ring, backend })
    }

    /// The same kind of engine, but its ring has a thread of its own, because submitting to a hung disk can sleep. The thread ends
    /// with the engine. Without that thread, the engine uses the pool of threads.
    pub(crate) async fn apart(&self) -> Self {
        let ring = if self.ring.is_some() { Ring::on_own_thread().await } else { None };
        Self { ring: ring.map(Arc::new), backend: self.backend }
    }

    /// Whether the ring is to be used on a file system that `has_server`, or has none. See [`Backend::Auto`].
    pub(super) fn uses_ring(&self, has_server: bool) -> bool {
        self.ring.is_some() && (self.backend == Backend::Uring || !has_server)
    }
}

/// The operations of one storage. Their number is bounded, so a storage that hangs holds only so much of what all share.
pub(super) struct Queue {
    ring: Option<Arc<Ring>>,
    slots: Arc<Semaphore>,
    threads: Lane,
    /// For writes with their sync. Guests wait for those, and must not wait behind the listing of a directory.
    commits: Lane,
    /// For reads of final files, such as pages of the map. However slow those are, other operations find a thread.
    finals: Lane,
}

impl Queue {
    pub(super) fn new(engine: &Engine, operations_max: usize, threads_max: usize) -> Self {
        let (slots, ring) = (Arc::new(Semaphore::new(operations_max)), engine.ring.clone());
        Self {
            ring,
            slots,
            threads: Lane::new(threads_max),
            commits: Lane::new(threads_max),
            finals: Lane::new(FINAL_READ_THREADS),
        }
    }

    async fn slot(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.slots).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Does an operation, on the ring if `on_ring` and there is one. If the future is dropped while it waits for a slot, the
    /// operation never happens. If it is dropped later, the operation completes.
    pub(super) async fn submit(&self, operation: Operation, on_ring: bool) -> Finished {
        match self.ring.as_ref().filter(|_| on_ring) {
            Some(ring) => ring.submit(operation, self.slot().await).await,
            None => self.blocking(move || perform(operation)).await,
        }
    }

    /// The same for a file that was opened with [`Access::ReadFinal`](crate::Access::ReadFinal).
    pub(super) async fn submit_final(&self, operation: Operation, on_ring: bool) -> Finished {
        if on_ring {
            return self.submit(operation, on_ring).await;
        }
        let slot = self.slot().await;
        self.finals.run(move || (perform(operation), slot).0).await
    }

    /// The same for system calls that the ring does not have.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> Result<T, Errno> + Send + 'static,
    ) -> Result<T, Errno> {
        let slot = self.slot().await;
        self.threads.run(move || (call(), slot).0).await
    }

    /// A write and then a sync, on one thread. The ring would hand each to a worker of its own, which is two more wake-ups, and a
    /// FUSE daemon may ignore `RWF_DSYNC`.
    pub(super) async fn commit(&self, write: Operation, sync: Operation) -> Finished {
        self.commits.run(move || perform(write).and_then(|_| perform(sync))).await
    }

    /// Closes a descriptor without waiting. Closing may write back, or free the space of an unlinked file.
    pub(super) fn close(&self, fd: OwnedFd) {
        self.threads.spawn(move || drop(fd));
    }

    /// See [`Pinned`]. Threads need no such thing: a thread that is in the kernel keeps its process from ending.
    pub(super) fn pin(&self, fd: BorrowedFd<'_>) -> Result<Option<Pinned>, Errno> {
        self.ring.as_ref().map(|ring| ring.pin(fd)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::CStr;

    use rustix::fs::{Mode, OFlags};

    use super::super::loop_device::{LoopDevice, Medium};
    use super::super::{PosixOptions, PosixStorage};
    use super::*;
    use crate::{Access, BLOCK_BYTES, Storage};

    /// With `O_CREAT`, the kernel opens a FIFO on a worker, which sleeps until the FIFO has a writer.
    #[tokio::test]
    async fn operations_that_hang_on_all_workers_leave_further_workers_to_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = Arc::new(OwnedFd::from(std::fs::File::open(dir.path()).expect("it exists")));
        rustix::fs::mkfifoat(&root, "fifo", Mode::RWXU).expect("a FIFO");
        let queue = Queue::new(&Engine::sole(Backend::Uring).expect("a ring"), 256, 1);
        let open = |path: &CStr| {
            let (root, flags) = (Arc::clone(&root), OFlags::RDONLY | OFlags::CREATE);
            queue.submit(Operation::Open { root, path: path.to_owned(), flags }, true)
        };
        let hung = futures_util::future::join_all((0..4 * WORKERS_MIN).map(|_| open(c"fifo")));
        let healthy = async {
            let opened = tokio::time::timeout(std::time::Duration::from_secs(20), open(c"file")).await;
            (opened, std::fs::File::options().read(true).write(true).open(dir.path().join("fifo")))
        };
        let (hung, (healthy, _writer)) = tokio::join!(biased; hung, healthy);
        assert!(matches!(healthy, Ok(Ok(_))) && hung.iter().all(Result::is_ok));
    }

    #[tokio::test]
    async fn a_write_with_its_sync_gets_past_the_cache() {
        for backend in [Backend::Threads, Backend::Uring] {
            let medium = Medium::new(1 << 20);
            let device = LoopDevice::on(medium.path(), 512);
            let options = PosixOptions { shared: false, backend };
            let storage = PosixStorage::open(&std::env::temp_dir(), options).expect("opens");
            let file = storage.open_absolute(device.path(), Access::ReadWrite).await.expect("opens");
            let block = || vec![1; BLOCK_BYTES].into();
            storage.write_and_sync(&file, 0, block()).await.expect("the medium is well");
            medium.take_no_more();
            storage.write(&file, 0, block()).await.expect("the cache takes it");
            storage.write_and_sync(&file, 0, block()).await.expect_err("the medium does not");
        }
    }
}
