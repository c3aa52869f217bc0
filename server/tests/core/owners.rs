//! A seeded simulation of guests that outlive their exporters, idle, reconnect by name and are started twice, beside renames, deletes,
//! rollbacks, schedules, failovers and fences.
//!
//! It runs the server's core and the exporter's bindings. A volume's content is only the list of who has changed it.

mod node;
mod world;

use std::collections::BTreeSet;

use csnap_server::core::canary::Broken;

use self::world::World;

#[test]
fn no_disk_changes_behind_its_guest() {
    let seeds = std::env::var("CSNAP_SEEDS").map_or(100, |text| text.parse().expect("a number"));
    let mut reached = BTreeSet::new();
    for seed in 0..seeds {
        reached
            .extend(World::run(seed, Broken::default()).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
    }
    for state in [
        "fenced",
        "refused as stale",
        "refused as second",
        "returned after an eviction",
        "returned after a rename",
        "migrated",
    ] {
        assert!(seeds < 100 || reached.contains(state), "no guest was ever {state}");
    }
}

#[cfg(feature = "canary")]
#[test]
fn canary_each_rule_of_ownership() {
    use csnap_server::core::canary::Flaw;
    for flaw in [
        Flaw::AdmitStaleGuest,
        Flaw::AdmitSecondGuest,
        Flaw::AttachBehindOwner,
        Flaw::ChangeBehindOwner,
        Flaw::AttachForFormerOwner,
        Flaw::KeepGenerationForNewGuest,
        Flaw::KeepGenerationForTool,
        Flaw::KeepGenerationOverRollback,
        Flaw::KeepGenerationOverEviction,
        Flaw::FenceForSchedule,
    ] {
        let caught = (0..2000).find_map(|seed| Some((seed, World::run(seed, Broken::flaw(flaw)).err()?)));
        println!("{flaw:?}: {caught:?}");
        assert!(caught.is_some(), "no seed catches {flaw:?}");
    }
}
