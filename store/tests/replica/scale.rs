//! What many files and scattered data cost, counted in operations, bytes and ticks; and the monthly scrub.

use csnap_storage::Storage;
use csnap_storage::replicated::protocol::{Answer, Call, Change, FileId, Query};
use csnap_storage::sim::{Fault, FaultError, OperationKind, SimDisk, SimNode, executor};
use csnap_store::core::{Input, Output};
use csnap_store::disk::{Done, Job, Sizes};
use csnap_store::message::{Body, Envelope, Order, Response, Upkeep};
use csnap_store::state::Effect;

use crate::group::{Group, JOURNAL, QUORUM, SIZES, open};

const MIB: u64 = 1 << 20;
const DAY: u64 = 86_400;

fn with_scattered_blocks(count: u64) -> (Group, FileId) {
    QUORUM.set(1);
    let mut group = Group::new(3);
    let file = group.new_file();
    (0..count).for_each(|nth| group.write_block(file, nth * 4 * MIB, 1));
    group.tick(100);
    (group, file)
}

fn write_to_each(files: u64, len: usize) -> Job {
    let effects = (1..=files).map(|file| (file, Effect::Write { offset: 0, data: vec![1; len].into() }));
    Job::Apply { effects: effects.collect(), is_replay: false }
}

#[test]
fn writes_to_many_files_need_no_sync_before_the_checkpoint() {
    JOURNAL.set(Sizes { descriptors: 8192, ..SIZES });
    let medium = SimDisk::new(1);
    let (disk, _) = open(&medium, 0, 1).unwrap();
    medium.fail(Fault::once(OperationKind::Sync, 1, FaultError::Io));
    assert!(matches!(executor::run(disk.perform(write_to_each(1000, 4096))), Done::Applied(_)));
}

#[test]
fn unaligned_writes_to_many_files_are_synced_together() {
    let medium = SimDisk::new(1);
    let (disk, _) = open(&medium, 0, 1).unwrap();
    medium.set_stepped(true);
    let (mut job, mut most) = (executor::Task::new(disk.perform(write_to_each(20, 512))), 0);
    while !job.run_operations(&medium, 1) {
        most =
            medium.pending().iter().filter(|pending| pending.kind == OperationKind::Sync).count().max(most);
    }
    assert_eq!(most, 20);
}

#[test]
fn checksums_of_scattered_blocks_are_small_counted_and_freed() {
    let (mut group, file) = with_scattered_blocks(140);
    let sums_bytes = |group: &Group| {
        let stat = executor::run(
            group.disks[group.leader().unwrap()].storage(SimNode(1)).stat(&format!(".replica/sums/{file}")),
        );
        stat.unwrap().allocated_bytes
    };
    assert_eq!(sums_bytes(&group), 21 * 4096);
    let stat = group.call(Call::Query(Query::Stat { file }));
    assert!(matches!(stat, Some(Ok(Answer::Stat { allocated_bytes, .. })) if allocated_bytes == 160 * 4096));
    group.must(Change::SetLen { file, len: 0 });
    assert_eq!(sums_bytes(&group), 4096);
}

#[test]
fn a_refill_beside_a_guest_costs_its_data_and_takes_no_hole_for_zeros() {
    let (mut group, file) = with_scattered_blocks(600);
    let (leader, new) = (group.leader().unwrap(), group.follower());
    // The leader loses a block together with its list of checksums.
    group.disks[leader].poke(&format!(".replica/files/{file}"), 4 * MIB, &[0; 4096]).unwrap();
    group.disks[leader].poke(&format!(".replica/sums/{file}"), 1024, &[0; 512]).unwrap();
    group.restart(new.try_into().unwrap(), SimDisk::new(9));
    group.said.clear();
    for _ in 0..60 {
        group.write_block(file, 0, 1);
        group.tick(1);
    }
    assert!((0..600).all(|nth| group.byte_at(new, file, nth * 4 * MIB) == Some(1)));
    let heard = group.said.iter().filter(|(to, _)| *to == new).map(|(_, bytes)| postcard::from_bytes(bytes));
    let pieces = heard.filter(|said| matches!(said, Ok(Envelope { body: Body::Fetched { .. }, .. }))).count();
    assert!(pieces < 20, "{pieces} pieces");
    let repaired =
        executor::run(group.disks[leader].storage(SimNode(1)).stat(&format!(".replica/files/{file}")));
    assert_eq!(repaired.unwrap().allocated_bytes, 600 * 4096, "the repair keeps the holes");
}

fn upkeep(group: &mut Group, seat: usize) -> Upkeep {
    group.stores[seat].1.take_in(Input::Order { conn: 0, order: Order::Upkeep });
    match &group.stores[seat].1.settle()[..] {
        [Output::Respond { response: Response::Upkeep(upkeep), .. }] => upkeep.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_replica_scrubs_itself_each_month_and_goes_on_after_a_restart() {
    let (mut group, _) = with_scattered_blocks(0);
    let (seat, files) = (group.follower(), [(); 200].map(|()| group.new_file()));
    files.iter().for_each(|file| group.write_block(*file, 9 * MIB, 1));
    let ends = [files[0], files[199]];
    let rot = |group: &Group, file| {
        group.disks[seat].poke(&format!(".replica/files/{file}"), 9 * MIB, &[7]).unwrap()
    };
    let run = |group: &mut Group, day: u64, ticks| {
        group.stores[seat].1.set_time(day * DAY);
        group.tick(ticks);
        ends.map(|file| group.byte_at(seat, file, 9 * MIB) == Some(1))
    };
    run(&mut group, 100, 100);
    ends.into_iter().for_each(|file| rot(&group, file));
    assert_eq!(run(&mut group, 114, 100), [false, false]);
    assert_eq!(run(&mut group, 130, 150), [true, false], "it takes a tick for each piece");

    rot(&group, ends[0]);
    group.power_cycle(seat, 1);
    assert_eq!(run(&mut group, 131, 300), [false, false], "it waits after a start");
    assert_eq!(run(&mut group, 132, 300), [false, true]);
    let Upkeep { files, scrubbed_at, is_scrubbing, .. } = upkeep(&mut group, seat);
    assert_eq!((files, scrubbed_at, is_scrubbing), ((201, 200_000), Some(132 * DAY), false));
    assert_eq!(run(&mut group, 159, 100), [false, true]);
    assert_eq!(run(&mut group, 160, 100), [true, true]);
}

#[test]
fn removed_files_leave_nothing_behind() {
    let (mut group, kept) = with_scattered_blocks(1);
    for round in 0..300 {
        let path = format!("layer-{round}");
        let Answer::File(file) = group.must(Change::Create { path: path.clone() }) else { panic!() };
        group.write_block(file, round * 300 * MIB, 1);
        group.must(Change::Unlink { path });
        group.must(Change::Free { file });
        group.tick(3);
    }
    for _ in 0..2 {
        group.write_block(kept, 0, 1);
        group.tick(200);
    }
    for disk in &group.disks {
        assert_eq!(executor::run(disk.storage(SimNode(1)).list(".replica/sums")).unwrap().len(), 1);
        assert!(disk.open_files() < 8 && disk.peek(".replica/checkpoint").unwrap().len() < 1000);
        assert!(disk.peek(".replica/deltas").unwrap().len() <= 64 << 10);
    }
}
