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
    use csnap_server::core::canary::{Broken, Flaw};
    for (flaw, first) in [
        (Flaw::AdmitStaleGuest, 3),
        (Flaw::AdmitSecondGuest, 2),
        (Flaw::AttachBehindOwner, REMOTE_FROM + 153),
        (Flaw::ChangeBehindOwner, 12),
        (Flaw::AttachForFormerOwner, 4),
        (Flaw::KeepGenerationForNewGuest, REMOTE_FROM + 1),
        (Flaw::KeepGenerationForTool, REMOTE_FROM + 41),
        (Flaw::KeepGenerationOverRollback, REMOTE_FROM + 1),
        (Flaw::KeepGenerationOverEviction, DEVICES_FROM + 75),
        (Flaw::FenceForSchedule, REMOTE_FROM + 3),
        (Flaw::KeepGenerationForCoOwner, 4),
        (Flaw::MigrateFromSilentNode, DEVICES_FROM + 150),
        (Flaw::AdmitFencedTool, 92),
        (Flaw::AdmitToolAfterOwnersWrite, 92),
        (Flaw::JoinAbsentGuest, REMOTE_FROM + 24),
        (Flaw::FenceForReadingTool, REMOTE_FROM + 7),
        (Flaw::HandOverToTool, 0),
        (Flaw::KeepMigrationSource, 4),
        (Flaw::EvictWaitingGuest, 28),
        (Flaw::EvictForDelete, 0),
        (Flaw::RollBackWithoutConsent, REMOTE_FROM + 1),
        (Flaw::FenceForSnapshot, REMOTE_FROM + 15),
    ] {
        expect_caught(Flaws { server: Broken::flaw(flaw), exporter: None }, first);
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
