//! What the tests with real processes share: the launcher of clusters, an NBD client, the verifying guest, and outside programs.

#![allow(clippy::disallowed_methods, reason = "real processes take real time")]
#![allow(clippy::cast_possible_truncation, reason = "patterns and sizes of tests are what they are")]
#![allow(missing_docs, reason = "only tests use these modules")]

pub mod cluster;
pub mod disk;
pub mod fio;
pub mod guest;
pub mod nbd;
pub mod programs;
pub mod story;
pub mod strace;
pub mod writer;
