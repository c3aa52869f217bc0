//! The operator's commands: each calls the library, and prints the result.

pub(crate) mod attach;
pub(crate) mod cert;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod config;
mod difference;
pub(crate) mod du;
pub(crate) mod guest;
pub(crate) mod health;
pub(crate) mod history;
mod label;
mod lineage;
pub(crate) mod lockd;
pub(crate) mod lockspace;
pub(crate) mod manual;
pub(crate) mod node;
pub(crate) mod pool;
pub(crate) mod repo;
pub(crate) mod salvage;
pub(crate) mod schedule;
mod secrets;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod transfer;
pub(crate) mod trash;
pub(crate) mod volume;
