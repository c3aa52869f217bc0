//! Repositories on a simulated object store. `CSNAP_SEEDS` sets the number of random histories.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation, reason = "tests")]

mod bucket;
mod cluster;
mod costs;
mod damage;
mod history;
mod lineage;
