//! The member record, and the decisions about it. Time and the state of the groups are arguments.
//!
//! The record says what should be. The Raft groups of lockd and of the stores say what is, and refuse an unsafe change themselves. So a
//! stale record can delay a change, but cannot cost a quorum or a copy.

pub(crate) mod changes;
pub(crate) mod detour;
pub(crate) mod host;
pub(crate) mod incidents;
pub(crate) mod pools;
pub(crate) mod reboot;
pub(crate) mod record;
pub(crate) mod recovery;
pub(crate) mod service;
pub(crate) mod sizing;
pub(crate) mod steps;
#[cfg(test)]
mod tests;
