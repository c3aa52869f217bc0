//! Disks of different sizes.

use csnap_storage::replicated::protocol::{Answer, Call, Change, FileId, Query, Refusal};
use csnap_storage::sim::{SimDisk, executor};
use csnap_store::core::Input;
use csnap_store::disk::Job;
use csnap_store::message::{Body, Order};

use crate::group::{Group, QUORUM, SIZES, name};
use crate::pair::order;

const SEGMENT: u64 = SIZES.segment_bytes;

fn free_segments(group: &mut Group) -> u64 {
    let Some(Ok(Answer::FreeBytes(bytes))) = group.call(Call::Query(Query::FreeBytes)) else {
        panic!("it does not say")
    };
    bytes / SEGMENT
}

fn assert_stays_free(group: &mut Group, segments: u64) {
    for tick in 0..200 {
        group.tick(1);
        assert!(free_segments(group) >= segments, "after {tick} ticks");
    }
}

fn write(group: &mut Group, file: FileId, segments: u64) {
    for offset in (0..segments * SEGMENT).step_by(4096) {
        group.write_block(file, offset, 1);
        group.tick(2);
    }
    group.tick(100);
}

fn fill(group: &mut Group, segments: u64) -> FileId {
    let file = group.new_file();
    write(group, file, segments);
    file
}

/// With the seats of the followers.
fn three() -> (Group, usize, usize) {
    QUORUM.set(1);
    let mut group = Group::new(3);
    group.leave_free(1000 * SEGMENT);
    let leader = group.leader().expect("there is a leader");
    (group, (leader + 1) % 3, (leader + 2) % 3)
}

#[test]
fn free_space_is_that_of_the_smallest_disk_whichever_store_is_away() {
    let (mut group, small, other) = three();
    group.leave_free_on([small], 132 * SEGMENT);
    for away in [None, Some(other), None, Some(small)] {
        group.down = away;
        group.tick(100);
        assert!((99..=100).contains(&free_segments(&mut group)), "without {away:?}");
    }
    fill(&mut group, 50);
    assert!((40..=50).contains(&free_segments(&mut group)), "what is written meanwhile must fit later");
}

#[test]
fn other_files_on_the_leaders_disk_are_not_charged_to_an_absent_replica() {
    let (mut group, small, _) = three();
    let file = fill(&mut group, 10);
    group.leave_free_on([small], 132 * SEGMENT);
    group.down = Some(small);
    group.tick(100);
    for _ in 0..4 {
        write(&mut group, file, 10);
        let other = fill(&mut group, 10);
        group.must(Change::SetLen { file: other, len: 0 });
    }
    group.leave_free_on(group.leader(), 500 * SEGMENT);
    group.tick(100);
    assert!((90..=100).contains(&free_segments(&mut group)));
}

#[test]
fn a_replica_that_returns_does_not_fill_the_pool_with_what_was_deleted_meanwhile() {
    for others_restart in [false, true] {
        let (mut group, lost, _) = three();
        let file = fill(&mut group, 60);
        group.leave_free(20 * SEGMENT);
        group.tick(50);
        group.down = Some(lost);
        group.tick(100);
        assert_eq!(free_segments(&mut group), 0);
        group.must(Change::SetLen { file, len: 0 });
        group.tick(100);
        for seat in (0..3).filter(|seat| others_restart && *seat != lost) {
            group.power_cycle(seat, 1);
        }
        group.tick(200);
        group.down = None;
        assert_stays_free(&mut group, 40);
        group.leave_free_on([lost], 20 * SEGMENT);
        assert_eq!(free_segments(&mut group), 0, "its own figure counts again");
    }
}

#[test]
fn what_a_replica_catches_up_is_not_charged_to_an_absent_one() {
    let (mut group, small, behind) = three();
    group.leave_free_on([small], 200 * SEGMENT);
    group.deaf = Some(behind);
    group.misses = |body| !matches!(body, Body::Status(..));
    fill(&mut group, 60);
    let free = free_segments(&mut group);
    (group.down, group.deaf) = (Some(small), None);
    group.tick(400);
    order(&mut group, &Order::Move { node: name(behind.try_into().unwrap()) });
    assert_eq!(group.leader(), Some(behind));
    assert!((free - 10..=free + 10).contains(&free_segments(&mut group)));
}

#[test]
fn space_that_was_freed_just_before_a_replica_was_lost_is_free() {
    for ticks in 0..25 {
        let (mut group, lost, _) = three();
        group.leave_free(20 * SEGMENT);
        // The replicas do not measure at the same moment.
        for _ in 0..ticks % 10 {
            group.give(lost, Input::Tick);
        }
        group.tick(50);
        group.disks.iter().for_each(|disk| disk.set_capacity(None));
        group.tick(ticks);
        group.down = Some(lost);
        group.tick(100);
        assert!(free_segments(&mut group) > 900, "lost after {ticks} ticks");
    }
}

#[test]
fn a_small_disk_fills_the_pool_but_stops_no_failover() {
    let (mut group, small, _) = three();
    let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
    group.leave_free_on([small], 12 * SEGMENT);
    let write = |is_urgent| Change::Write { file, offset: 0, is_urgent, data: vec![1; 4096].into() };
    assert_eq!(group.change(2, write(false)), Some(Err(Refusal::NoSpace)));
    assert_eq!(group.change(3, write(true)), Some(Ok(Answer::Done)));
}

#[test]
fn one_disk_that_something_else_has_filled_does_not_fill_the_pool() {
    for is_leader in [false, true] {
        let (mut group, follower, _) = three();
        group.leave_free_on(if is_leader { group.leader() } else { Some(follower) }, 0);
        assert!(free_segments(&mut group) > 900);
    }
}

#[test]
fn freeing_some_space_on_such_a_disk_does_not_fill_the_pool() {
    let (mut group, full, _) = three();
    group.leave_free_on([full], 0);
    group.leave_free_on([full], 40 * SEGMENT);
    assert_stays_free(&mut group, 900);
    group.power_cycle(full, 1);
    assert_stays_free(&mut group, 900);
    order(&mut group, &Order::Move { node: name(full.try_into().unwrap()) });
    assert_eq!(group.leader(), Some(full));
    assert_stays_free(&mut group, 900);
    group.leave_free_on([full], 132 * SEGMENT);
    assert!((98..=100).contains(&free_segments(&mut group)), "it counts again");
}

#[test]
fn such_a_disk_counts_again_only_with_its_new_free_space() {
    let (mut group, ..) = three();
    let (full, file) = (group.leader().unwrap(), group.new_file());
    group.leave_free_on([full], 0);
    group.hung = Some(full);
    group.hangs = |job| matches!(job, Job::Measure);
    group.leave_free_on([full], 500 * SEGMENT);
    let measured = executor::run(group.stores[full].0.perform(group.hung_jobs.pop().unwrap().1));
    assert!(!group.stores[full].0.is_overfilled());
    group.write_block(file, 0, 1);
    group.give(full, Input::Done(measured));
    assert!((400..500).contains(&free_segments(&mut group)));
}

#[test]
fn restarting_the_store_of_such_a_disk_does_not_fill_the_pool() {
    let (mut group, full, other) = three();
    group.leave_free_on([full], 0);
    group.down = Some(full);
    group.tick(100);
    group.power_cycle(full, 1);
    (group.down, group.cut) = (None, [vec![full], vec![other]]);
    group.tick(10);
    assert!(free_segments(&mut group) > 900, "before it has heard both others");
    group.cut = Default::default();
    assert_stays_free(&mut group, 900);
}

#[test]
fn a_store_that_starts_on_a_nearly_full_disk_gets_its_ballast() {
    for segments in [30, 60] {
        let disk = SimDisk::new(1);
        disk.set_capacity(Some(segments * SEGMENT));
        let mut group = Group::on(vec![disk]);
        let file = group.new_file();
        group.leave_free(0);
        group.must(Change::Write { file, offset: 0, is_urgent: true, data: vec![1; 4096].into() });
    }
}

#[test]
fn a_standby_that_is_away_still_limits_the_free_space() {
    let mut group = crate::pair::pair();
    group.leave_free(1000 * SEGMENT);
    group.leave_free_on([1], 132 * SEGMENT);
    group.down = Some(1);
    group.tick(100);
    assert!((99..=100).contains(&free_segments(&mut group)));
}
