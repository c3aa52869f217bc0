//! Two nodes on two independent mounts of a real file system.
//!
//! The scripts in `tests/storage` start a file system and run this program with `CSNAP_MOUNTS=DIR1:DIR2`, or `CSNAP_RADOS`. `./test --systems` chooses
//! the modules that apply to each: `anywhere`, and those named after the file system.

#![allow(clippy::disallowed_methods, reason = "real processes take real time")]
#![allow(clippy::cast_possible_truncation, reason = "patterns and sizes of tests are what they are")]

#[allow(dead_code, reason = "shared with the tests of whole processes")]
#[path = "../process/cluster.rs"]
mod cluster;
#[allow(dead_code, reason = "shared with the tests of whole processes")]
#[path = "../process/disk.rs"]
mod disk;
#[allow(dead_code, reason = "shared with the tests of whole processes")]
#[path = "../process/nbd.rs"]
mod nbd;
#[allow(dead_code, reason = "shared with the tests of whole processes")]
#[path = "../process/strace.rs"]
mod strace;
#[allow(dead_code, reason = "shared with the tests of whole processes")]
#[path = "../process/writer.rs"]
mod writer;

mod anywhere;
mod image;
mod local;
mod network;
mod nfs;
mod pair;
mod rados;
mod remote;
mod san;
