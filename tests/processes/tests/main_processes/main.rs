//! The process tests that `./test` runs. They are a small program of their own, so that `./test` need not compile all the others.

#![allow(clippy::disallowed_methods, reason = "real processes take real time")]
#![allow(clippy::cast_possible_truncation, reason = "patterns and sizes of tests are what they are")]

mod failover;
mod freeze;
mod lifecycle;
mod placement;
mod story;
