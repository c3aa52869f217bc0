//! Disks of different sizes.

use csnap_storage::replicated::protocol::{Answer, Call, Change, Query, Refusal};
use csnap_storage::sim::SimDisk;
use csnap_store::core::Input;

use crate::group::{Group, QUORUM, SIZES};

const SEGMENT: u64 = SIZES.segment_bytes;

fn free_segments(group: &mut Group) -> u64 {
    let Some(Ok(Answer::FreeBytes(bytes))) = group.call(Call::Query(Query::FreeBytes)) else {
        panic!("it does not say")
    };
    bytes / SEGMENT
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
    group.leave_free_on([group.leader().unwrap()], 950 * SEGMENT);
    assert!((48..=50).contains(&free_segments(&mut group)), "what is written meanwhile must fit later");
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
fn a_store_that_starts_on_a_nearly_full_disk_gets_its_ballast() {
    let disk = SimDisk::new(1);
    disk.set_capacity(Some(60 * SEGMENT));
    let mut group = Group::on(vec![disk]);
    let file = group.new_file();
    group.leave_free(0);
    group.must(Change::Write { file, offset: 0, is_urgent: true, data: vec![1; 4096].into() });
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
