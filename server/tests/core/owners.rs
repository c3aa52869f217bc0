//! A seeded simulation of guests that outlive their exporters, idle, reconnect by name and are started twice, beside renames, deletes,
//! rollbacks, schedules, failovers and fences.
//!
//! It runs the server's core and the exporter's core. A volume's content is only the list of who has changed it.

mod guest;
mod judge;
mod node;
mod tool;
mod world;

use std::collections::BTreeSet;

use self::world::{DEVICES_FROM, Flaws, REMOTE_FROM, World};

#[test]
fn no_disk_changes_behind_its_guest() {
    let seeds = std::env::var("CSNAP_SEEDS").map_or(100, |text| text.parse().expect("a number"));
    let mut reached = BTreeSet::new();
    for seed in (0..seeds).flat_map(|seed| [seed, REMOTE_FROM + seed, DEVICES_FROM + seed]) {
        reached.extend(World::run(seed, Flaws::default()).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
    }
    for state in [
        "fenced",
        "refused as stale",
        "refused as second",
        "returned after an eviction",
        "returned after a rename",
        "migrated",
        "migrated within its node",
        "started before its source",
        "overridden",
        "kept from a tool",
        "spared for lack of consent",
        "returned from afar",
    ] {
        assert!(seeds < 100 || reached.contains(state), "no guest was ever {state}");
    }
}

#[cfg(feature = "canary")]
#[test]
fn canary_each_rule_of_ownership() {
    use csnap_server::core::canary::{Broken, Canary};
    for (flaw, first) in [
        (Canary::AdmitStaleGuest, 3),
        (Canary::AdmitSecondGuest, 2),
        (Canary::AttachBehindOwner, REMOTE_FROM + 153),
        (Canary::ChangeBehindOwner, 12),
        (Canary::AttachForFormerOwner, 4),
        (Canary::KeepGenerationForNewGuest, REMOTE_FROM + 1),
        (Canary::KeepGenerationForTool, REMOTE_FROM + 41),
        (Canary::KeepGenerationOverRollback, REMOTE_FROM + 1),
        (Canary::KeepGenerationOverEviction, DEVICES_FROM + 48),
        (Canary::FenceForSchedule, REMOTE_FROM + 3),
        (Canary::KeepGenerationForCoOwner, 4),
        (Canary::AdmitFencedTool, 92),
        (Canary::AdmitToolAfterOwnersWrite, 92),
        (Canary::JoinAbsentGuest, REMOTE_FROM + 24),
        (Canary::FenceForReadingTool, REMOTE_FROM + 7),
        (Canary::HandOverToTool, 0),
        (Canary::KeepMigrationSource, 4),
        (Canary::EvictWaitingGuest, 28),
        (Canary::EvictForDelete, 0),
        (Canary::RollBackWithoutConsent, REMOTE_FROM + 1),
        (Canary::FenceForSnapshot, REMOTE_FROM + 15),
    ] {
        expect_caught(Flaws { server: Broken::rule(flaw), exporter: None }, first);
    }
}

#[cfg(feature = "canary")]
#[test]
fn canary_each_rule_of_the_exporter() {
    use csnap_exporter::guests::Flaw;
    for (flaw, first) in [
        (Flaw::ForceEveryTool, 0),
        (Flaw::AdmitGuestBesideWritingTool, 111),
        (Flaw::AdmitSecondRemoteGuest, REMOTE_FROM),
        (Flaw::KeepSupersededGuest, 12),
        (Flaw::KeepReaderWaiting, 7),
    ] {
        expect_caught(Flaws { exporter: Some(flaw), ..Flaws::default() }, first);
    }
}

/// The search begins at a seed that is known to catch the flaw.
#[cfg(feature = "canary")]
fn expect_caught(flaws: Flaws, first: u64) {
    let caught = (first..first + 2000).find_map(|seed| Some((seed, World::run(seed, flaws).err()?)));
    println!("{flaws:?}: {caught:?}");
    let (seed, _) = caught.unwrap_or_else(|| panic!("no seed catches {flaws:?}"));
    World::run(seed, Flaws::default()).expect("the world passes without the flaw");
}
