//! What a daemon shares with the programs that administer it: its settings, and the client of its control protocol.

#![allow(missing_docs, reason = "some items are public only for their daemon")]

#[cfg(feature = "shell")]
pub mod exporter;
#[cfg(feature = "shell")]
pub mod lockd;
pub mod node;
pub mod store;
