//! A csnap volume as an asynchronous API: caches, resends, four-message reads.
//!
//! - [`core`]: every decision, pure: one [`core::ClientCore`] an attachment;
//! - [`changes`]: what was written between two snapshots;
//! - `files`: the data path, on any storage driver (feature `shell`, as what follows);
//! - `shell`: sockets and tasks, and the API: [`Volume`] for exporters and the command line, [`Operator`] for operators.

pub mod changes;
pub mod core;
#[cfg(feature = "shell")]
pub mod files;
#[cfg(feature = "shell")]
mod shell;

pub use changes::{Changed, Diff};
pub use core::{ErrnoClass, RequestError};
#[cfg(feature = "shell")]
pub use csnap_storage::posix::INLINE_WRITES_MAX;
#[cfg(feature = "shell")]
pub use files::BlockRun;
#[cfg(feature = "shell")]
pub use shell::{
    ClientConfig, HELD_BYTES_MAX, LinkError, Loan, Moment, Operator, OperatorError, Reactor, ServerSource,
    SessionTicket, Sharing, SpareHead, Volume,
};
