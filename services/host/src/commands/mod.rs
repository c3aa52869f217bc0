//! The work of `csnap cluster`, and of adding and removing pools. Each function returns its result, and reports what it waits for as a notice.

pub mod disk;
pub mod init;
pub mod install;
pub mod join;
mod local;
pub mod members;
pub mod notify;
pub mod online;
pub mod pools;
mod reach;
pub mod reboot;
pub mod recover;
pub mod report;
pub mod repositories;
pub mod show;
pub mod traffic;
pub mod upgrade;
pub mod view;
