//! What a device stands in front of, and how a device fails.

use std::time::Duration;

use bytes::Bytes;

/// A request of the guest. Its range is not empty, and consists of whole blocks, but may lie beyond the end of the disk.
#[derive(Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "offsets and lengths are in bytes")]
pub enum Operation {
    Read { offset: u64, len: usize },
    Write { offset: u64, data: Bytes },
    Flush,
    Discard { offset: u64, len: u64 },
    Zero { offset: u64, len: u64, may_punch: bool },
}

/// What never changes about a disk.
#[derive(Clone, Copy, Debug)]
pub struct Properties {
    /// The guest sees it as the serial number. A guest that reconnects must find the same one.
    pub serial: [u8; 20],
    /// Changes are refused.
    pub read_only: bool,
    /// A power of two, from 512.
    pub block_bytes: u32,
}

/// A volume or a snapshot.
pub trait Disk: Sync {
    /// See [`Properties`].
    fn properties(&self) -> Properties;

    /// It may grow.
    fn size_bytes(&self) -> u64;

    /// Asked before each request but a flush, with the bytes that it transfers.
    ///
    /// # Errors
    /// The disk is over its limit, and is to be asked again after this time.
    fn admit(&self, bytes: u64) -> Result<(), Duration>;

    /// Returns the data of a read, or no bytes. `None` if the request failed. The future is dropped if the hypervisor goes away.
    fn execute(&self, operation: Operation) -> impl Future<Output = Option<Bytes>> + Send;

    /// Whether a request waits for free space. A pause then drops the requests in flight, and the resumed connection repeats them.
    fn waits_for_space(&self) -> bool {
        false
    }

    /// Called regularly with the reason why a queue has failed, or with `None` if all queues work.
    fn report_failed_queue(&self, _why: Option<&str>) {}
}

/// Why a queue or a connection is of no more use.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The guest or the hypervisor has broken a rule.
    #[error("{0}")]
    Violation(&'static str),
    /// The socket or a file has failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

pub(crate) fn require(holds: bool, otherwise: &'static str) -> Result<()> {
    if holds { Ok(()) } else { Err(Error::Violation(otherwise)) }
}
