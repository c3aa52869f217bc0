//! The csnap server: owns all metadata of a pool; carries no client data; writes no head.
//!
//! - [`core`]: decisions, a pure step machine;
//! - [`state`]: what the journal records: volumes, snapshots, the versioned chunk map, store space, sessions;
//! - [`term`]: procedures that make a server a term: journal, gate, seal, takeover, checkpoint;
//! - [`replay`]: the seam between the two; [`pages`]: what both know of the files in which large maps lie;
//! - [`copy`], [`arena`], `sums`, `bury`, `measure`, `coherence`, [`work`]: procedures that carry a core's outputs out;
//! - [`extents`]: where a sparse file holds data;
//! - [`check`]: the offline verifier;
//! - `shell`: the daemon.

pub mod arena;
mod bury;
pub mod check;
mod coherence;
pub mod copy;
pub mod core;
pub mod extents;
mod measure;
pub mod pages;
pub mod replay;
mod shelf;
#[cfg(feature = "shell")]
pub mod shell;
pub mod state;
mod sums;
pub mod term;
pub mod work;
