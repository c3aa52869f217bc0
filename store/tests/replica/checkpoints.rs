//! Deltas of the checkpoint: their size, their content, and what crashes and damage do to them.

use csnap_storage::Fate;
use csnap_storage::replicated::protocol::Change;
use csnap_storage::sim::{SimNode, executor};
use csnap_store::disk::{Job, Sizes};
use csnap_store::message::Condition;

use crate::condition_on;
use crate::group::{Group, JOURNAL, SIZES, open};

const DELTAS: &str = ".replica/deltas";

#[test]
fn a_checkpoint_stores_what_changed_and_damage_to_that_is_noticed() {
    JOURNAL.set(Sizes { segment_bytes: 1 << 20, ..SIZES });
    let mut group = Group::new(1);
    let [file, ..] = [(); 1000].map(|()| group.new_file());
    group.tick(100);
    let files =
        |group: &Group| [".replica/checkpoint", DELTAS].map(|path| group.disks[0].peek(path).unwrap());
    for change in [
        Change::Write { file, offset: 1 << 30, is_urgent: false, data: vec![1; 100].into() },
        Change::Link { from: "file-0".into(), to: "a".into() },
        Change::Rename { from: "a".into(), to: "file-1".into() },
        Change::Free { file: file + 1 },
        Change::SetLen { file, len: 5 },
        Change::Register { run: [1; 16] },
        Change::Fence { run: [1; 16], fate: Fate::Lost },
    ] {
        let before = files(&group);
        group.must(change);
        group.tick(80);
        let after = files(&group);
        assert!(after[0] == before[0] && after[1].len() == before[1].len() + 4096);
        let ((disk, store), running) = (open(&group.disks[0].fork(), 0, 1).unwrap(), &group.stores[0]);
        assert!(postcard::to_stdvec(store.state()) == postcard::to_stdvec(running.1.state()));
        assert_eq!(disk.data_bytes(), running.0.data_bytes());
    }
    for offset in [0, files(&group)[1].len() as u64 - 4096] {
        let disk = group.disks[0].fork();
        disk.poke(DELTAS, offset, &[0; 4096]).unwrap();
        assert!(matches!(condition_on(&disk), Condition::Incomplete(why) if why.contains("deltas")));
    }
}

/// Kills a store at each step of a delta, starts it, and cuts the power.
fn survives_every_interrupted_delta() -> bool {
    (0..)
        .map_while(|operations| {
            let mut group = Group::new(1);
            group.write_a_file();
            group.hung = Some(0);
            group.hangs = |job| matches!(job, Job::Checkpoint(_));
            group.tick(100);
            let ((_, job), medium) = (group.hung_jobs.remove(0), group.disks[0].clone());
            medium.set_stepped(true);
            let has_ended =
                executor::Task::new(group.stores[0].0.perform(job)).run_operations(&medium, operations);
            medium.crash_node(SimNode(1));
            let medium = medium.fork();
            open(&medium, 0, 1).expect("it opens");
            (!has_ended)
                .then(|| medium.crash_states(8, 1).all(|disk| condition_on(&disk) == Condition::Complete))
        })
        .all(|is_complete| is_complete)
}

#[test]
fn an_interrupted_delta_is_not_taken_for_damage() {
    assert!(survives_every_interrupted_delta());
}

#[test]
#[cfg(feature = "canary")]
fn canary_trust_an_unsynced_delta() {
    csnap_store::canary::FLAW.set(Some(csnap_store::canary::Flaw::TrustUnsyncedDelta));
    assert!(!survives_every_interrupted_delta());
}
