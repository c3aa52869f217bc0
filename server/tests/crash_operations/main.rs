//! Operations of the shipped server under power loss: creating, adopting, renaming and deleting volumes and snapshots,
//! writing with copy-out, working off what deletes leave, checkpoints, takeovers, a full disk; and of thin volumes commits,
//! clones, rollbacks, flattening, sums, merges, and the holes and removals of layers.
//!
//! One process of each sort (operator, writer, server) lives through a history on the simulated disk. After each of its
//! operations the power is lost, with subsets of the sectors, sizes and names that were not synced; from each disk that
//! this leaves, once, the next server takes over. Then
//! - every acknowledged write is there, every snapshot is what it was, sector by sector, and nothing but
//!   what the last servers promised;
//! - the request that was in hand is done, or not at all; sent again, it is done once;
//! - the offline verifier finds no damage, and no leftover but what was being made;
//! - with everything settled, the store's space is what live snapshots reach, layers have no chunk that nobody reaches, and
//!   all sums are right;
//! - recovery that is interrupted in its turn, anywhere, comes to the same.
//!
//! `CSNAP_SEEDS=n` explores more histories; `CSNAP_SEED_FIRST` names the first.

#[cfg(feature = "canary")]
mod canaries;
mod content;
mod explore;
mod frozen;
mod ground;
mod history;
mod late;
mod life;
mod model;
mod overtaken;
#[path = "../seeds/mod.rs"]
mod seeds;
mod server;

use std::sync::atomic::{AtomicU64, Ordering};

use explore::{Options, Seen, explore};
use history::{Step, in_place, merging, thin};
use seeds::seeds;
use server::Broken;

/// States of creating and deleting volumes and snapshots that three histories must come to.
const CREATE_AND_DELETE_MIN: u64 = 2000;

#[test]
fn no_crash_of_an_operation_breaks_a_promise() {
    explore_all(in_place);
}

#[test]
fn no_crash_of_an_operation_on_thin_volumes_breaks_a_promise() {
    explore_all(thin);
}

#[test]
fn no_crash_of_a_merge_breaks_a_promise() {
    explore_all(merging);
}

fn explore_all(history: fn(u64) -> Vec<Step>) {
    let seeds = seeds(1);
    let next = AtomicU64::new(seeds.start);
    let explored = || {
        let options = Options { history, broken: Broken::default(), states: 6, interrupted: 60 };
        let mut seen = Seen::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !seeds.contains(&seed) {
                return seen;
            }
            explore(seed, &options, &mut seen).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        }
    };
    let seen = std::thread::scope(|scope| {
        let other = scope.spawn(explored);
        let mut seen = explored();
        seen.add(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        seen
    });
    let (histories, of_kind) = (seeds.end - seeds.start, seen.of_kind());
    println!("{} distinct crash states of {histories} histories recovered: {of_kind:?}", seen.count());
    let is_wanted = |kind: &str| ["volume", "snapshot", "reap"].iter().any(|word| kind.starts_with(word));
    let wanted: u64 = of_kind.iter().filter(|(kind, _)| is_wanted(kind)).map(|(_, count)| count).sum();
    assert!(wanted >= CREATE_AND_DELETE_MIN || histories < 3, "only {wanted} of creates and deletes");
}

#[test]
fn the_same_seed_is_the_same_history() {
    let history = |seed| in_place(seed).into_iter().take(20).collect();
    let options = Options { history, broken: Broken::default(), states: 1, interrupted: u64::MAX };
    let states = |seed| {
        let mut seen = Seen::default();
        explore(seed, &options, &mut seen).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        seen
    };
    let first = states(1);
    assert_eq!(first, states(1));
    assert_ne!(first, states(2));
}
