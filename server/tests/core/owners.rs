//! A seeded simulation of guests that outlive their exporters, idle, reconnect by name and are started twice, beside renames, deletes,
//! rollbacks, schedules, failovers and fences.
//!
//! It runs the server's core and the exporter's bindings. A volume's content is only the list of who has changed it.

mod node;
mod tool;
mod world;

use std::collections::BTreeSet;

use csnap_server::core::canary::Broken;

use self::world::{REMOTE_FROM, World};

#[test]
fn no_disk_changes_behind_its_guest() {
    let seeds = std::env::var("CSNAP_SEEDS").map_or(100, |text| text.parse().expect("a number"));
    let mut reached = BTreeSet::new();
    // In the last world, a movable tool leaves the volume of an absent guest just before a rollback.
    for seed in (0..seeds).flat_map(|seed| [seed, REMOTE_FROM + seed]).chain([REMOTE_FROM + 510]) {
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
        "returned from afar",
    ] {
        assert!(seeds < 100 || reached.contains(state), "no guest was ever {state}");
    }
}

#[cfg(feature = "canary")]
#[test]
fn canary_each_rule_of_ownership() {
    use csnap_server::core::canary::Flaw;
    // The search begins at a seed that is known to catch the flaw.
    for (flaw, first) in [
        (Flaw::AdmitStaleGuest, 1),
        (Flaw::AdmitSecondGuest, 2),
        (Flaw::AttachBehindOwner, 19),
        (Flaw::ChangeBehindOwner, 5),
        (Flaw::AttachForFormerOwner, 63),
        (Flaw::KeepGenerationForNewGuest, 0),
        (Flaw::KeepGenerationForTool, 11),
        (Flaw::KeepGenerationOverRollback, 1),
        (Flaw::KeepGenerationOverEviction, 168),
        (Flaw::FenceForSchedule, 0),
        (Flaw::KeepGenerationForCoOwner, 33),
        (Flaw::MigrateFromSilentNode, 318),
        (Flaw::AdmitFencedTool, 36),
        (Flaw::AdmitToolAfterOwnersWrite, REMOTE_FROM + 829),
        (Flaw::JoinAbsentGuest, REMOTE_FROM + 26),
    ] {
        let caught =
            (first..first + 2000).find_map(|seed| Some((seed, World::run(seed, Broken::flaw(flaw)).err()?)));
        println!("{flaw:?}: {caught:?}");
        let (seed, _) = caught.unwrap_or_else(|| panic!("no seed catches {flaw:?}"));
        World::run(seed, Broken::default()).expect("the world passes without the flaw");
    }
}
