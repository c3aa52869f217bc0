//! Repositories of backups. The crate `csnap-backup` has their format and their protocol; this module joins them to a cluster.
//!
//! - `settings`: the repositories that a host knows; `handle`: one that is open, and its upkeep; `catalog`: finding and forgetting;
//! - `backup`, with `source` and `properties`; `runner`: scheduled backups; `state`: what volumes remember of them;
//! - `restore`: into a cluster, with `fill`; `image`: into a file; `serve`: over NBD.

mod backup;
mod catalog;
mod fill;
mod handle;
mod image;
mod properties;
mod restore;
pub mod runner;
mod serve;
mod settings;
mod source;
pub(crate) mod state;

pub use self::backup::BackedUp;
pub use self::catalog::{StoredBackup, StoredSnapshot};
pub use self::handle::{Repository, RepositoryCheck};
pub use self::restore::{RestoreOptions, Restored};
pub use self::settings::Location;
pub use self::state::LastBackup;
