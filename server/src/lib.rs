//! The csnap server: owns all metadata of a pool; carries no client data.
//!
//! - [`core`]: decisions, a pure step machine;
//! - [`copy`], `bury`, [`merge`], `measure`, `coherence`, [`work`]: procedures that carry a core's outputs out;
//! - [`origin`]: which files may be adopted;
//! - `migrate`: pools of earlier releases;
//! - `shell`: the daemon.
//!
//! The state, the journal and the other files of a pool are in `csnap-pool`.

mod bury;
mod coherence;
pub mod copy;
pub mod core;
mod measure;
pub mod merge;
#[cfg_attr(not(feature = "shell"), allow(dead_code, reason = "the shell migrates at a takeover"))]
mod migrate;
pub mod origin;
#[cfg(feature = "shell")]
pub mod shell;
pub mod work;

pub use csnap_pool::{arena, check, extents, pages, replay, salvage, state, term};
#[cfg(feature = "shell")]
use csnap_pool::{catalogue, instant};
use csnap_pool::{shelf, sidefile, sums};
