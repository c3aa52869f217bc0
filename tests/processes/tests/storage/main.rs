//! Two nodes on two independent mounts of a real file system.
//!
//! The scripts in `tests/storage` start a file system and run this program with `CSNAP_MOUNTS=DIR1:DIR2`, or `CSNAP_RADOS`. `tests/suites.toml` chooses
//! the modules that apply to each: `anywhere`, and those named after the file system.

#![allow(clippy::disallowed_methods, reason = "real processes take real time")]
#![allow(clippy::cast_possible_truncation, reason = "patterns and sizes of tests are what they are")]

mod anywhere;
mod image;
mod local;
mod network;
mod nfs;
mod pair;
mod rados;
mod remote;
mod san;
