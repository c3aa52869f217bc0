//! An NBD server in front of anything that implements [`Export`].
//!
//! - [`export`]: the traits in front of which it stands, and the words they use;
//! - [`core`]: the protocol as pure code: negotiation, requests, replies, errors, limits;
//! - [`peer`]: the client at the other end of a connection;
//! - [`meter`]: counters of requests; `stall`: why requests get no answer;
//! - [`shell`]: sockets and tasks around it.
//!
//! The crate knows nothing of volumes, snapshots or the server: `csnap-exporter` does.
//!
//! *Architecture Invariants*: only this crate knows NBD. A request that can be answered from memory is answered by the
//! task that read it, without allocation; one that would wait never holds up another of the same connection. What a
//! connection may pin has an upper bound ([`core::limits`]), whatever the client sends or leaves unread.

pub mod core;
pub mod export;
pub mod meter;
pub mod peer;
#[cfg(feature = "shell")]
pub mod shell;
#[cfg(feature = "shell")]
pub mod stall;

pub use export::{
    Attempt, Bitmap, Bitmaps, BlockExtent, ChangedExtent, ErrorKind, Export, ExportError, ExportInfo,
    Exports, Listed, OpenError, Zeroing,
};
