//! Damage that looks valid in itself. Random faults rarely make it matter, so each kind is placed on purpose.

use csnap_storage::sim::{SimDisk, executor};
#[cfg(feature = "canary")]
use csnap_store::canary::{FLAW, Flaw};
use csnap_store::disk::{Done, Job};
use csnap_store::message::Condition;
use csnap_store::state::Effect;

use crate::condition_on;
use crate::group::{Group, open};

fn notices_an_older_copy_of_a_file() -> bool {
    let mut group = Group::new(1);
    let file = group.new_file();
    let [older, disk] = [1, 2].map(|byte| {
        group.write_block(file, 0, byte);
        group.tick(200);
        group.disks[0].fork()
    });
    for path in ["files", "sums"].map(|dir| format!(".replica/{dir}/{file}")) {
        disk.put_file(&path, &older.peek(&path).expect("it exists")).expect("it fits");
    }
    condition_on(&disk) != Condition::Complete
}

fn notices_a_lost_last_record() -> bool {
    const JOURNAL: &str = ".replica/journal/0";
    let mut group = Group::new(1);
    group.write_a_file();
    let disk = group.disks[0].fork();
    let has_record = |at: &u64| disk.peek_at(JOURNAL, *at, 8).is_some_and(|id| id != [0; 8][..]);
    let last = (0..).step_by(4096).take_while(has_record).last().expect("there are records");
    disk.poke(JOURNAL, last, &[0; 4096]).expect("it exists");
    condition_on(&disk) != Condition::Complete
}

fn notices_rot_beside_a_replayed_write() -> bool {
    let medium = SimDisk::new(1);
    let (disk, _) = open(&medium, 0, 1).expect("it opens");
    let write = |data: Vec<u8>, is_replay| {
        let effects = vec![(9, Effect::Write { offset: 0, data: data.into() })];
        executor::run(disk.perform(Job::Apply { effects, is_replay }));
    };
    write(vec![1; 4096], false);
    medium.poke(".replica/files/9", 2000, b"rot").expect("it exists");
    write(vec![2; 100], true);
    let read = executor::run(disk.perform(Job::Read { id: 1, file: 9, bytes: 0..4096 }));
    matches!(read, Done::Read { blocks: Some(blocks), .. } if blocks.damaged == [0])
}

#[test]
fn each_kind_is_noticed() {
    assert!(notices_an_older_copy_of_a_file());
    assert!(notices_a_lost_last_record());
    assert!(notices_rot_beside_a_replayed_write());
}

#[test]
#[cfg(feature = "canary")]
fn canary_trust_an_older_copy_of_a_file() {
    FLAW.set(Some(Flaw::TrustOlderFile));
    assert!(!notices_an_older_copy_of_a_file());
}

#[test]
#[cfg(feature = "canary")]
fn canary_take_a_short_journal_for_a_torn_one() {
    FLAW.set(Some(Flaw::TrustShortJournal));
    assert!(!notices_a_lost_last_record());
}

#[test]
#[cfg(feature = "canary")]
fn canary_trust_a_block_in_a_replay() {
    FLAW.set(Some(Flaw::TrustReplayedBlock));
    assert!(!notices_rot_beside_a_replayed_write());
}
