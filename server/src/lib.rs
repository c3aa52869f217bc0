//! The csnap server: owns all metadata of a pool; carries no client data.
//!
//! - [`core`]: decisions, a pure step machine;
//! - [`state`]: what the journal records: volumes, snapshots, the versioned chunk map, store space, sessions;
//! - [`term`]: procedures that make a server a term: journal, gate, seal, takeover, checkpoint;
//! - [`replay`]: the seam between the two; [`pages`]: what both know of the files in which large maps lie;
//! - [`copy`], [`arena`], `sums`, `bury`, [`merge`], `measure`, `coherence`, [`work`]: procedures that carry a core's outputs out;
//! - [`extents`]: where a sparse file holds data;
//! - [`origin`]: adopted origins; `sidefile`: small files beside the journal;
//! - [`check`]: the offline verifier; [`salvage`]: reads a pool without its journal, from the `catalogue`;
//! - `migrate`: pools of earlier releases;
//! - `shell`: the daemon.
//!
//! This is an inner crate of csnap. Programs should use the crate `csnap` instead. Released items here keep working, except that a wire
//! message or a journal record may gain a variant.

pub mod arena;
mod bury;
#[cfg_attr(not(feature = "shell"), allow(dead_code, reason = "the shell writes it"))]
mod catalogue;
pub mod check;
mod coherence;
pub mod copy;
pub mod core;
pub mod extents;
mod instant;
mod measure;
pub mod merge;
#[cfg_attr(not(feature = "shell"), allow(dead_code, reason = "the shell migrates at a takeover"))]
mod migrate;
pub mod origin;
pub mod pages;
pub mod replay;
pub mod salvage;
mod shelf;
#[cfg(feature = "shell")]
pub mod shell;
#[cfg_attr(not(feature = "shell"), allow(dead_code, reason = "the shell creates the secret"))]
mod sidefile;
pub mod state;
mod sums;
pub mod term;
pub mod work;
