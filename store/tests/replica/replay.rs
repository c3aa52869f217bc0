//! Crashes while blocks are changed in part, and again during the replay.

use csnap_storage::sim::{Rng, SimDisk, SimNode, SimStorage, executor};
use csnap_store::disk::{Disk, Done, Head, Job};
use csnap_store::state::{Effect, State};

use crate::group::open;

const FILE: u64 = 9;
const BYTES: usize = 6 * 4096;

/// Two more blocks overflow the list of checksums.
const FILLED_BYTES: usize = 3 * 4096;

fn apply(effects: &[Effect], is_replay: bool) -> Job {
    Job::Apply { effects: effects.iter().map(|effect| (FILE, effect.clone())).collect(), is_replay }
}

/// With a file of ones in its checkpoint.
fn prepared() -> SimDisk {
    let medium = SimDisk::new(1);
    let (disk, _) = open(&medium, 0, 1).expect("it opens");
    let progress = medium.peek(".replica/progress").expect("it exists");
    let id = u64::from_le_bytes(*progress.first_chunk().expect("it begins with the id"));
    executor::run(disk.perform(apply(
        &[Effect::Create, Effect::Write { offset: 0, data: vec![1; FILLED_BYTES].into() }],
        false,
    )));
    executor::run(disk.perform(Job::Checkpoint(Head { id, ..Head::default() }.encode(&State::default()))));
    medium.fork()
}

async fn apply_in_jobs(disk: &Disk<SimStorage>, effects: &[Effect], each: usize, is_replay: bool) {
    for effects in effects.chunks(each) {
        disk.perform(apply(effects, is_replay)).await;
    }
}

fn ends_whole(medium: &SimDisk, seed: u64) -> bool {
    let (mut rng, mut expected, mut effects) = (Rng::new(seed), vec![1; BYTES], Vec::new());
    expected[FILLED_BYTES..].fill(0);
    let len = if seed.is_multiple_of(2) { FILLED_BYTES } else { BYTES };
    for turn in 2..8 {
        let (start, byte) = (rng.index(len), if rng.chance(0.4) { 0 } else { turn });
        let end = len.min(start + 1 + rng.index(5000));
        expected[start..end].fill(byte);
        effects.push(match byte {
            0 => Effect::Zero(start as u64..end as u64),
            _ => Effect::Write { offset: start as u64, data: vec![byte; end - start].into() },
        });
    }
    for run in 0..3 {
        let (disk, _) = open(medium, 0, 1).expect("it opens");
        medium.set_stepped(true);
        executor::Task::new(apply_in_jobs(&disk, &effects, 1 + rng.index(6), run > 0))
            .run_operations(medium, rng.below(80));
        drop(disk);
        if rng.chance(0.5) {
            medium.power_loss(rng.next_u64())
        } else {
            medium.crash_node(SimNode(1))
        }
        while medium.complete_oldest().is_some() {}
        medium.set_stepped(false);
    }
    let (disk, _) = open(medium, 0, 1).expect("it opens");
    executor::run(apply_in_jobs(&disk, &effects, 1 + rng.index(6), true));
    let read = executor::run(disk.perform(Job::Read { id: 1, file: FILE, bytes: 0..BYTES as u64 }));
    matches!(read, Done::Read { blocks: Some(blocks), .. } if blocks.damaged.is_empty() && blocks.data == expected)
}

fn first_failing_seed() -> Option<u64> {
    let medium = prepared();
    (0..3000).find(|seed| !ends_whole(&medium.fork(), *seed))
}

#[test]
fn partly_written_and_trimmed_blocks_are_whole_after_any_crashes() {
    assert_eq!(first_failing_seed(), None);
}

#[test]
#[cfg(feature = "canary")]
fn canary_replay_over_data_that_is_not_durable() {
    csnap_store::canary::FLAW.set(Some(csnap_store::canary::Flaw::ReplayOverUnsynced));
    assert!(first_failing_seed().is_some());
}

#[test]
#[cfg(feature = "canary")]
fn canary_keep_an_outdated_list() {
    csnap_store::canary::FLAW.set(Some(csnap_store::canary::Flaw::KeepOutdatedList));
    assert!(first_failing_seed().is_some());
}
