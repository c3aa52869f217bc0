//! An NBD server in front of anything that implements [`Export`].
//!
//! - [`export`]: the traits in front of which it stands, and the words they use;
//! - [`core`]: the protocol as pure code: negotiation, requests, replies, errors, limits;
//! - [`guests`]: the exporter's decisions about guests and tools, as pure code;
//! - [`meter`]: counters of requests; `stall`: why requests get no answer;
//! - [`shell`]: sockets and tasks around it;
//! - [`exporter`]: the daemon, with volumes and snapshots as exports.
//!
//! What it is not: all but [`exporter`] and [`guests`] know nothing of snapshots, terms or the server.
//!
//! *Architecture Invariants*: only this crate knows NBD. A request that can be answered from memory is answered by the
//! task that read it, without allocation; one that would wait never holds up another of the same connection. What a
//! connection may pin has an upper bound ([`core::limits`]), whatever the client sends or leaves unread.
//!
//! This is an inner crate of csnap. Programs should use the crate `csnap` instead. Released items here keep working, except that a wire
//! message or a journal record may gain a variant.

pub mod core;
pub mod export;
#[cfg(feature = "shell")]
pub mod exporter;
pub mod guests;
pub mod meter;
#[cfg(feature = "shell")]
pub mod shell;
#[cfg(feature = "shell")]
mod stall;

pub use export::{
    Attempt, Bitmap, Bitmaps, BlockExtent, ChangedExtent, ErrorKind, Export, ExportError, ExportInfo,
    Exports, Listed, OpenError, Zeroing,
};
#[cfg(feature = "shell")]
pub use exporter::{ExportConfig, LocalAccess, run, run_boxed, run_with, runtime, take_over};
