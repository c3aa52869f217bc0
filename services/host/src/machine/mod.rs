//! One host: its addresses, its files and its daemons.

pub(crate) mod address;
pub(crate) mod applied;
pub mod child;
pub mod config;
pub(crate) mod dossier;
pub(crate) mod files;
mod log;
pub mod replica_dir;
pub(crate) mod services;
pub(crate) mod shared_pool;
pub mod supervise;
pub mod tell;
pub mod traffic;
pub(crate) mod units;
pub(crate) mod viewer;
