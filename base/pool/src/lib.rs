//! A pool's files: their formats, and the procedures that read and write them. The server, the library and the offline tools share it.
//!
//! - [`state`]: what the journal records: volumes, snapshots, the versioned chunk map, store space, sessions;
//! - [`term`]: `pool.toml`, and the procedures that make a server a term: journal, gate, seal, takeover, checkpoint;
//! - [`replay`]: the seam between the two; [`pages`]: what both know of the files in which large maps lie;
//! - [`arena`], [`sums`], [`extents`], [`shelf`]: data files, their checksums, their allocated ranges, and a cache of open files;
//! - [`origin`]: adoption files; [`sidefile`]: small files beside the journal;
//! - [`check`]: the offline verifier; [`salvage`]: reads a pool without its journal, from the [`catalogue`].

#![allow(missing_docs, reason = "many items are public only for the server")]

pub mod arena;
pub mod catalogue;
pub mod check;
pub mod extents;
pub mod instant;
#[cfg(feature = "shell")]
mod open;
pub mod origin;
pub mod pages;
pub mod replay;
pub mod salvage;
pub mod shelf;
pub mod sidefile;
pub mod state;
pub mod sums;
pub mod term;

#[cfg(feature = "shell")]
pub use open::{open_any_pool, open_pool_at};
