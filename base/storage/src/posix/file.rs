//! An open file or directory of a [`PosixStorage`](super::PosixStorage).

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::Advice;
use rustix::io::Errno;

use super::data::Data;
use super::engine::Queue;
use super::operation::{Operation, Outcome};
use crate::errno::storage_error;
use crate::{Access, Result};

/// An open file description. Operations under way hold it too, so that it is closed, and its lock given up, only
/// after the last of them returned.
#[derive(Clone)]
pub struct PosixFile(Arc<OpenFile>);

/// An open directory: the kernel keeps for its descriptor what syncs of others failed since.
#[derive(Clone)]
pub struct PosixDir(pub(super) PosixFile);

/// How the I/O of a file is done.
#[derive(Clone, Copy)]
pub(super) struct IoMode {
    pub(super) direct: bool,
    pub(super) on_ring: bool,
    /// Every write is durable when it returns.
    pub(super) synchronous: bool,
}

struct OpenFile {
    /// Taken by the drop alone.
    file: Option<File>,
    /// Relative to the root; for messages.
    path: String,
    mode: IoMode,
    /// The lock was taken through it at some time.
    locked: AtomicBool,
    is_final: AtomicBool,
    queue: Arc<Queue>,
    data: Option<Data>,
}

impl PosixFile {
    pub(super) fn new(fd: OwnedFd, path: &str, mode: IoMode, queue: Arc<Queue>, data: Option<Data>) -> Self {
        let (file, path, locked) = (Some(fd.into()), path.to_owned(), AtomicBool::new(false));
        Self(Arc::new(OpenFile { file, path, mode, locked, is_final: AtomicBool::new(false), queue, data }))
    }

    /// The descriptor, for reads that must not wait (`RWF_NOWAIT`) and for handing to other processes.
    #[must_use]
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.as_file().as_fd()
    }

    pub(super) fn as_file(&self) -> &File {
        self.0.file.as_ref().expect("only the drop takes it")
    }

    /// Whether it takes aligned offsets, lengths and memory only.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.0.mode.direct
    }

    pub(crate) fn is_on_ring(&self) -> bool {
        self.0.mode.on_ring
    }

    pub(super) fn is_synchronous(&self) -> bool {
        self.0.mode.synchronous
    }

    /// The extra state of a data file.
    pub(super) fn data(&self) -> Option<&Data> {
        self.0.data.as_ref()
    }

    /// Takes note that the lock is held: the next holder must not have to wait for a queue when this file goes.
    pub(super) fn note_locked(&self) {
        self.0.locked.store(true, Ordering::Relaxed);
    }

    /// Tells the kernel how it will be read, which costs no I/O. A file system that does not know the advice reads as usual.
    pub(super) fn expect_access(&self, access: Access) {
        self.0.is_final.store(access == Access::ReadFinal, Ordering::Relaxed);
        if matches!(access, Access::ReadScattered | Access::ReadFinal) {
            let _ = rustix::fs::fadvise(self.fd(), 0, None, Advice::Random);
        }
    }

    pub(super) fn path(&self) -> &str {
        &self.0.path
    }

    /// Does an operation on this file. `what` names it in an error.
    pub(super) async fn submit(&self, what: &'static str, operation: Operation) -> Result<Outcome> {
        let finished = match self.0.is_final.load(Ordering::Relaxed) {
            true => Box::pin(self.0.queue.submit_final(operation, self.0.mode.on_ring)).await,
            false => self.0.queue.submit(operation, self.0.mode.on_ring).await,
        };
        finished.map_err(|errno| storage_error(self.path(), what, errno))
    }

    /// The same for system calls that need a thread.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        what: &'static str,
        call: impl FnOnce(&Self) -> std::result::Result<T, Errno> + Send + 'static,
    ) -> Result<T> {
        let file = self.clone();
        let finished = self.0.queue.blocking(move || call(&file)).await;
        finished.map_err(|errno| storage_error(self.path(), what, errno))
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if let Some(file) = self.file.take()
            && !self.locked.load(Ordering::Relaxed)
        {
            self.queue.close(file.into());
        }
    }
}
