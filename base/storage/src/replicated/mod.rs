//! [`ReplicatedStorage`]: the storage traits on a group of `csnap store` daemons. `docs/internals/store.md` describes the other side.
//!
//! - [`protocol`]: requests and replies; [`frame`]: their frames; [`wire`]: connections;
//! - [`Session`]: a process's calls in flight; [`Link`]: which replica it talks to, without I/O; `carrier`: that I/O;
//! - `connection`: the thread that runs the carriers; `shortcut`: threads that do without it;
//! - `storage`: the traits; `horizon`: what a local read must not be older than;
//! - `direct`: reads from the files of this host's replica, by the [`board`], the [`sums`] and the `recent` changes; `lent`: their I/O.
//!
//! Invariants: every change is durable on a quorum when it returns, so a sync has nothing to do. Changes take effect once, in the order in
//! which they were first polled. While there is no leader, calls wait. The futures are `Send`, and need no runtime.

pub mod board;
pub mod canary;
pub mod frame;
#[allow(missing_docs, reason = "the module describes its items")]
pub mod payload;
pub mod protocol;
#[cfg(feature = "shell")]
mod shell;
pub mod shown_notes;
#[allow(missing_docs, clippy::must_use_candidate, reason = "the module describes its items")]
pub mod sums;

#[cfg(feature = "shell")]
pub use self::shell::*;
