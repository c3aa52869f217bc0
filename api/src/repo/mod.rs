//! Repositories of backups. The crate `csnap-backup` has their format and their protocol; this module joins them to a cluster.
//!
//! - `settings`: the repositories that a host knows; `sharing`: passing those on; `handle`: one that is open, and its upkeep; `catalog`: finding and forgetting;
//! - `backup`, with `source`, `pace`, `properties` and `census`; `runner`: scheduled backups; `state`: what volumes remember of them, in `records`;
//! - `restore`: into a cluster, with `plan`, `fill` and `reschedule`; `image`: into a file; `serve`: over NBD; all three set `pins`;
//! - `health`.

mod backup;
mod catalog;
mod census;
mod fill;
mod handle;
pub(crate) mod health;
mod image;
mod losses;
mod pace;
mod pins;
mod plan;
mod properties;
mod records;
mod reschedule;
mod restore;
pub mod runner;
mod serve;
mod settings;
pub(crate) mod sharing;
mod source;
pub(crate) mod state;

pub use self::backup::BackedUp;
pub use self::catalog::{StoredBackup, StoredSnapshot};
pub(crate) use self::census::origins_after_move;
pub use self::handle::{Repository, RepositoryCheck};
pub use self::health::LastVerification;
pub(crate) use self::properties::source_of;
pub use self::restore::{RestoreAllOptions, RestoreOptions, Restored};
pub use self::settings::Location;
pub(crate) use self::state::is_about_backups;
pub use self::state::{LastBackup, RunningBackup};
