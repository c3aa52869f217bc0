//! Installs hosts, and keeps the members of a cluster. `docs/internals/members.md` has the design.
//!
//! Each module uses only those above it:
//!
//! - `core`: the member record and the decisions about it, without I/O;
//! - [`machine`]: one host's files and daemons;
//! - [`ca`]: certificates; `bundle`, `token` and `plan`: what a new host is given; `authority`: the directory that signs for the members;
//! - `notify`: the receivers of notifications, and how news gets to them;
//! - `wire`: the host daemon's protocol; `groups`: the Raft groups of lockd and of the stores;
//! - [`daemon`]: keeps the record on each host, and makes the host agree with it;
//! - [`commands`]: what `csnap cluster` does.
//!
//! This crate offers no API to other programs. They use the crate `csnap`.
#![allow(missing_docs, reason = "it is no API")]

mod authority;
mod bundle;
pub mod ca;
pub mod commands;
mod core;
pub mod daemon;
mod groups;
pub mod machine;
mod notify;
mod plan;
mod token;
mod wire;

pub use self::core::host::Host;
pub use self::wire::fuzz_request;
