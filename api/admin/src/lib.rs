//! Finds a cluster's daemons and its pool, and talks to them.
//!
//! The crate `csnap` is built on this one, and re-exports its errors. Programs should use `csnap`.

#![allow(missing_docs, reason = "an inner crate")]

pub mod agents;
pub mod binary;
pub mod consent;
mod cure;
pub mod devices;
mod diagnosis;
pub mod error;
pub mod exporters;
pub mod file_system;
pub mod group;
pub mod hosts;
pub mod installed;
pub mod lockds;
pub mod pool;
mod pool_name;
pub mod process;
pub mod scrub;
pub mod store_orders;
pub mod stores;
pub mod text;

pub use csnap_storage::posix::mounts;

pub use self::cure::Cure;
pub use self::pool_name::PoolName;
pub use crate::error::{Code, Error, Reason, Result, code_of, fail, one_line};
