//! The process tests that `./test` runs. They are a small program of their own, so that `./test` need not compile all the others.

#![allow(clippy::disallowed_methods, reason = "real processes take real time")]
#![allow(clippy::cast_possible_truncation, reason = "patterns and sizes of tests are what they are")]

mod failover;
mod freeze;
mod lifecycle;
mod placement;
mod story;

#[allow(dead_code, reason = "shared with the other process tests")]
#[path = "../process/cluster.rs"]
mod cluster;
#[allow(dead_code, reason = "shared with the other process tests")]
#[path = "../process/disk.rs"]
mod disk;
#[allow(dead_code, reason = "shared with the other process tests")]
#[path = "../process/fio.rs"]
mod fio;
#[allow(dead_code, reason = "shared with the other process tests")]
#[path = "../process/guest.rs"]
mod guest;
#[allow(dead_code, reason = "shared with the other process tests")]
#[path = "../process/nbd.rs"]
mod nbd;
#[allow(dead_code, reason = "shared with the other process tests")]
#[path = "../process/programs.rs"]
mod programs;
#[allow(dead_code, reason = "shared with the other process tests")]
#[path = "../process/strace.rs"]
mod strace;
#[allow(dead_code, reason = "shared with the other process tests")]
#[path = "../process/writer.rs"]
mod writer;
