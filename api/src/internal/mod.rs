//! Finds a cluster's daemons and its pool, and talks to them.
//!
//! Not part of the API: this is visible only because the `csnap` binary also starts and administers those daemons.

pub mod agents;
pub mod binary;
mod cure;
pub mod devices;
mod diagnosis;
pub mod exporters;
pub(crate) mod file_system;
pub mod group;
pub mod hosts;
pub mod installed;
pub mod lockds;
pub mod pool;
mod pool_name;
pub mod process;
pub mod random;
pub mod reservation;
pub mod scrub;
pub mod scrubber;
pub mod store_orders;
pub mod stores;
pub mod text;

pub use csnap_storage::posix::mounts;

pub use self::cure::Cure;
pub use self::pool_name::PoolName;
pub use crate::backup::record_as_raw;
pub use crate::error::{code_of, fail, one_line};
pub use crate::repo::sharing::{RepositorySummary, SharedRepository};
