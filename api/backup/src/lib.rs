//! Repositories: backups of snapshots, as immutable objects in a bucket or a directory. `docs/internals/repository.md` has the format
//! and the protocol.
//!
//! - [`mod@format`]: the names and the bytes of objects;
//! - [`core`]: backing up, reading, pruning and verifying. It reaches outside only through [`Store`] and [`Host`], so the simulation
//!   runs this very code;
//! - `shell`: S3 and directories.

pub mod core;
mod error;
pub mod format;
mod outside;
#[cfg(feature = "shell")]
pub mod shell;

#[doc(hidden)]
pub use self::error::unless_full;
pub use self::error::{Error, ErrorKind, Result};
pub use self::outside::{Change, Entry, Host, Store};
