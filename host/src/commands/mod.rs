//! The work of `csnap cluster`. Each function returns its result, and reports what it waits for as a notice.

pub mod init;
pub mod install;
pub mod join;
mod local;
pub mod members;
pub mod online;
pub mod show;
pub mod upgrade;
