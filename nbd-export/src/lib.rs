//! The daemon that serves a node's volumes and snapshots over NBD and vhost-user.
//!
//! - [`guests`]: which guest or tool may open and write which disk, as pure code;
//! - `exporter`: the daemon around it.

#[cfg(feature = "shell")]
mod exporter;
pub mod guests;

#[cfg(feature = "shell")]
pub use exporter::*;
