//! Mirrors volumes to a second site. The server keeps the roles, and the crate `csnap` moves the data.
//!
//! - [`core`] compares the two sites' volumes, and says what to do. It is pure, and the server's tests run it in a model of both sites.
//! - `shell` is the link between the sites: its token, its TLS and its messages.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "this crate is no API"
)]

pub mod core;
#[cfg(feature = "shell")]
pub mod shell;
