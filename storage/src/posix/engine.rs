//! The way to the kernel that a storage was opened with.

use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::io::Errno;

use super::Backend;
use super::operation::{Finished, Operation};
use super::threads::Pool;
use super::uring::Ring;

/// A backend.
pub(super) enum Engine {
    /// Everything on threads.
    Threads(Pool),
    /// What io_uring can do, there; the rest on threads, which are started when first needed. Writes with their sync have
    /// threads of their own: guests wait for them, and not for the listing of a directory.
    Uring { ring: Ring, pool: Pool, commits: Pool },
}

impl Engine {
    /// The backend that was asked for.
    ///
    /// # Errors
    /// If io_uring was asked for and is not to be had.
    pub(super) fn new(backend: Backend) -> Result<Self, Errno> {
        let ring = match backend {
            Backend::Threads => return Ok(Self::Threads(Pool::new())),
            Backend::Auto | Backend::Uring => Ring::new(),
        };
        match ring {
            Ok(ring) => Ok(Self::Uring { ring, pool: Pool::new(), commits: Pool::new() }),
            Err(errno) if backend == Backend::Auto => {
                tracing::info!(%errno, "io_uring is not to be had; file operations go to threads");
                Ok(Self::Threads(Pool::new()))
            }
            Err(errno) => Err(errno),
        }
    }

    /// Does an operation. It owns what the kernel looks at, and is finished even if this future is dropped.
    pub(super) async fn submit(&self, operation: Operation) -> Finished {
        match self {
            Self::Uring { ring, .. } if operation.fits_ring() => ring.submit(operation).await,
            Self::Uring { commits, .. } if matches!(operation, Operation::WriteAndSync(_)) => {
                commits.submit(operation).await
            }
            Self::Threads(pool) | Self::Uring { pool, .. } => pool.submit(operation).await,
        }
    }

    /// Closes a descriptor without waiting.
    pub(super) fn close(&self, fd: OwnedFd) {
        match self {
            Self::Threads(pool) => pool.close(fd),
            Self::Uring { ring, .. } => ring.close(fd),
        }
    }

    /// See [`Storage::keep_open`](crate::Storage::keep_open). A thread that is in the kernel keeps its process from ending.
    pub(super) fn keep_open(&self, fd: BorrowedFd<'_>) -> Result<(), Errno> {
        match self {
            Self::Threads(_) => Ok(()),
            Self::Uring { ring, .. } => ring.keep_open(fd),
        }
    }

    pub(super) fn is_uring(&self) -> bool {
        matches!(self, Self::Uring { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::super::loop_device::{LoopDevice, Medium};
    use super::super::{PosixOptions, PosixStorage};
    use super::*;
    use crate::{Access, BLOCK_BYTES, Storage};

    #[tokio::test]
    async fn a_write_with_its_sync_gets_past_the_cache() {
        for backend in [Backend::Threads, Backend::Uring] {
            let medium = Medium::new(1 << 20);
            let Some(device) = LoopDevice::on(medium.path(), 512) else { return };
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
