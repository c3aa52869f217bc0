//! Resyncs that meet late answers, torn blocks, and what a failed conversion has left.

use csnap_storage::replicated::protocol::{Answer, Call, Change, FileId, Query};
use csnap_store::core::Input;
use csnap_store::disk::{Job, Sizes};
use csnap_store::message::{Body, Condition, Envelope, Order};

use crate::group::{Group, JOURNAL, QUORUM, SIZES, name};

/// A group with a file, and a follower that is down.
fn with_one_down() -> (Group, FileId, usize) {
    with_one_down_of(3)
}

fn with_one_down_of(count: u16) -> (Group, FileId, usize) {
    QUORUM.set(1);
    let mut group = Group::new(count);
    let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
    group.tick(100);
    let behind = group.follower();
    group.down = Some(behind);
    (group, file, behind)
}

fn write(group: &mut Group, file: FileId, number: u64, byte: u8) {
    let write = Change::Write { file, offset: 0, is_urgent: false, data: vec![byte; 16 << 10].into() };
    assert_eq!(group.change(number, write), Some(Ok(Answer::Done)));
}

/// Writes more than the journal holds, with the changes from 2 to 99.
fn overflow_journal(group: &mut Group, file: FileId) {
    for number in 2..100 {
        write(group, file, number, 1);
        group.tick(2);
    }
    group.tick(100);
}

fn first_byte(group: &mut Group, file: FileId) -> Option<u8> {
    match group.call(Call::Query(Query::Read { file, offset: 0, len: 1 })) {
        Some(Ok(Answer::Data(data))) => data.first().copied(),
        _ => None,
    }
}

fn restart(group: &mut Group, seat: usize) {
    group.restart(seat.try_into().expect("few"), group.disks[seat].fork());
}

/// Lets the deaf seat run until it has missed the answer to a fetch, and returns that.
fn missed_answer(group: &mut Group) -> Envelope {
    (group.down, group.said) = (None, Vec::new());
    let is_answer = |envelope: &Envelope| matches!(envelope.body, Body::Fetched { piece: Some(_), .. });
    let found = (0..200).find_map(|_| {
        group.tick(1);
        group.said.iter().filter_map(|(_, bytes)| postcard::from_bytes(bytes).ok()).find(is_answer)
    });
    found.expect("it resyncs")
}

/// Returns what the replica then holds: 1 is the overwritten data.
fn resync_with_a_late_answer() -> Option<u8> {
    let (mut group, file, behind) = with_one_down();
    overflow_journal(&mut group, file);
    group.deaf = Some(behind);
    group.misses = |body| matches!(body, Body::Fetched { .. });
    let late = missed_answer(&mut group);
    restart(&mut group, behind);
    group.down = Some(behind);
    write(&mut group, file, 100, 2);
    missed_answer(&mut group);
    group.deaf = None;
    group.give(behind, Input::Peer(late));
    group.tick(200);
    let order = Order::Move { node: name(behind.try_into().expect("few")) };
    group.give(group.leader().expect("there is a leader"), Input::Order { conn: u64::MAX, order });
    group.tick(40);
    assert_eq!(group.leader(), Some(behind));
    first_byte(&mut group, file)
}

#[test]
fn an_answer_to_an_earlier_run_is_ignored() {
    assert_eq!(resync_with_a_late_answer(), Some(2));
}

#[test]
#[cfg(feature = "canary")]
fn canary_trust_a_late_answer() {
    csnap_store::canary::FLAW.set(Some(csnap_store::canary::Flaw::TrustLateAnswer));
    assert_eq!(resync_with_a_late_answer(), Some(1));
}

/// The leader is lost while a replica copies its state. The next leader does not know that this state is agreed, and cannot find out
/// without that replica.
fn read_after_a_lost_source() -> Option<u8> {
    let (mut group, file, behind) = with_one_down();
    overflow_journal(&mut group, file);
    write(&mut group, file, 100, 2);
    let leader = group.leader().expect("there is a leader");
    group.deaf = Some(behind);
    group.misses = |body| matches!(body, Body::Fetched { .. });
    missed_answer(&mut group);
    restart(&mut group, leader);
    restart(&mut group, 3 - leader - behind);
    (group.down, group.deaf) = (Some(leader), None);
    group.tick(600);
    first_byte(&mut group, file)
}

#[test]
fn a_resync_begins_again_when_its_source_is_lost() {
    assert_eq!(read_after_a_lost_source(), Some(2));
}

#[test]
#[cfg(feature = "canary")]
fn canary_resync_waits_for_its_lost_source() {
    csnap_store::canary::FLAW.set(Some(csnap_store::canary::Flaw::WaitForSource));
    assert_eq!(read_after_a_lost_source(), None);
}

#[test]
fn a_torn_block_of_a_new_leader_does_not_stop_the_resync_that_it_needs() {
    let (mut group, file, behind) = with_one_down();
    overflow_journal(&mut group, file);
    write(&mut group, file, 100, 2);
    let leader = group.leader().unwrap();
    group.disks[leader].poke(&format!(".replica/files/{file}"), 0, &[1; 512]).unwrap();
    restart(&mut group, leader);
    let lost = 3 - leader - behind;
    restart(&mut group, lost);
    group.down = Some(lost);
    group.tick(400);
    assert_eq!(first_byte(&mut group, file), Some(2));
}

#[test]
fn checksums_of_a_failed_conversion_do_not_return_after_a_refill() {
    let (mut group, file, behind) = with_one_down();
    write(&mut group, file, 2, 1);
    let damaged = group.disks[behind].fork();
    damaged.put_file(&format!(".replica/sums/{file}.new"), b"").unwrap();
    damaged.poke(".replica/checkpoint", 20, b"rot").unwrap();
    group.restart(behind.try_into().unwrap(), damaged);
    group.down = None;
    group.tick(200);
    restart(&mut group, behind);
    assert_eq!(*group.stores[behind].1.condition(), Condition::Complete);
}

/// Damages a block on the leader and on the largest minority, and cuts them off from the good copies. Only the replica that needs
/// that block for its resync reaches both sides. Returns the seconds until the block can be read.
fn seconds_without_service(count: u16, sync_ticks: usize) -> Option<usize> {
    let (mut group, file, behind) = with_one_down_of(count);
    overflow_journal(&mut group, file);
    let count = usize::from(count);
    let mut good: Vec<_> = (1..count).map(|step| (behind + step) % count).collect();
    let damaged = good.split_off(count / 2);
    assert!(group.leader().is_some_and(|leader| damaged.contains(&leader)));
    for seat in &damaged {
        group.disks[*seat].poke(&format!(".replica/files/{file}"), 0, b"rot").expect("it exists");
    }
    (group.hung, group.also_hung) = (Some(behind), good.clone());
    group.hangs = |job| matches!(job, Job::Append { .. } | Job::Checkpoint(_));
    (group.down, group.cut) = (None, [damaged, good]);
    let served = (0..600 * 40).step_by(sync_ticks).find(|_| {
        group.tick(sync_ticks);
        group.end_hung_jobs();
        first_byte(&mut group, file) == Some(1)
    });
    served.map(|ticks| ticks / 40)
}

#[test]
fn damaged_replicas_that_reach_no_good_copy_leave_the_lead_to_the_others() {
    for count in [3, 5] {
        for sync_ticks in [1, 40, 100, 200] {
            let seconds = seconds_without_service(count, sync_ticks);
            println!("{count} replicas, syncs of {sync_ticks} ticks: {seconds:?} s");
            assert!(seconds.is_some());
        }
    }
}

#[test]
fn no_replica_is_removed_while_a_resync_may_need_its_copy() {
    let (mut group, file, behind) = with_one_down();
    overflow_journal(&mut group, file);
    let leader = group.leader().unwrap();
    let remove = |group: &mut Group| {
        let order = Order::Remove { node: name((3 - leader - behind).try_into().unwrap()) };
        group.give(leader, Input::Order { conn: u64::MAX, order });
        group.tick(1);
        group.stores[leader].1.state().members.0.len()
    };
    (group.down, group.deaf) = (None, Some(behind));
    group.misses = |body| matches!(body, Body::Fetched { .. });
    for _ in 0..100 {
        assert_eq!(remove(&mut group), 3);
    }
    group.deaf = None;
    group.tick(200);
    assert_eq!(remove(&mut group), 2);
}

#[test]
fn a_resync_frees_trimmed_space_before_it_needs_it() {
    let (mut group, file, behind) = with_one_down();
    let fill = |group: &mut Group, first_number: u64, start: u64| {
        for nth in 0..400 {
            let (offset, data) = (start + nth * (32 << 10), vec![7; 16 << 10].into());
            let write = Change::Write { file, offset, is_urgent: false, data };
            assert_eq!(group.change(first_number + nth, write), Some(Ok(Answer::Done)));
            group.tick(2);
        }
        group.tick(100);
    };
    group.down = None;
    fill(&mut group, 2, 1 << 30);
    group.leave_free(40 * SIZES.segment_bytes);
    group.down = Some(behind);
    assert_eq!(group.change(402, Change::Punch { file, bytes: 1 << 30..2 << 30 }), Some(Ok(Answer::Done)));
    fill(&mut group, 403, 0);
    group.down = None;
    group.tick(400);
    assert_eq!(group.failures, []);
    let path = format!(".replica/files/{file}");
    assert_eq!(group.disks[behind].peek_at(&path, 399 * (32 << 10), 1).unwrap(), [7][..]);
    assert_eq!(group.stores[behind].1.state().index, group.stores[group.leader().unwrap()].1.state().index);
}

/// Of five replicas, two have a damaged block, one needs it for a resync, and one is lost. The fifth returns late, without so many trims.
fn with_the_good_copy_back(missed: u64) -> (Group, FileId, usize) {
    let (mut group, file, behind) = with_one_down_of(5);
    overflow_journal(&mut group, file);
    let [lost, good, second, leader] = [1, 2, 3, 4].map(|step| (behind + step) % 5);
    group.cut = [vec![good], vec![lost, second, leader, behind]];
    for number in 100..100 + missed {
        assert_eq!(group.change(number, Change::Punch { file, bytes: 4096..8192 }), Some(Ok(Answer::Done)));
    }
    group.tick(100);
    for seat in [leader, second] {
        group.disks[seat].poke(&format!(".replica/files/{file}"), 0, b"rot").expect("it exists");
    }
    group.down = Some(lost);
    group.tick(4000);
    assert_eq!(first_byte(&mut group, file), None);
    group.cut = Default::default();
    (group, file, good)
}

#[test]
fn replicas_that_stand_back_return_to_the_election_with_the_good_copy() {
    let (mut group, file, _) = with_the_good_copy_back(1);
    group.tick(200);
    assert_eq!(first_byte(&mut group, file), Some(1));
}

#[test]
fn a_leader_does_not_stand_back_while_the_good_copy_catches_up() {
    JOURNAL.set(Sizes { segments: 24, ..SIZES });
    let (mut group, file, good) = with_the_good_copy_back(200);
    group.hung = Some(good);
    group.hangs = |job| matches!(job, Job::Apply { .. });
    for _ in 0..20 {
        group.tick(50);
        group.end_hung_jobs();
    }
    assert_eq!(first_byte(&mut group, file), Some(1));
}

#[test]
fn a_repair_takes_a_late_copy_and_keeps_what_was_written_meanwhile() {
    for damaged_followers in [0, 1] {
        let (mut group, file, follower) = with_one_down_of(5);
        let leader = group.leader().unwrap();
        group.down = None;
        write(&mut group, file, 2, 1);
        group.tick(100);
        for seat in [leader, follower].into_iter().take(1 + damaged_followers) {
            group.disks[seat].poke(&format!(".replica/files/{file}"), 0, b"rot").unwrap();
        }
        group.deaf = Some(leader);
        group.misses =
            |body| matches!(body, Body::Fetched { piece: Some(piece), .. } if piece.damaged.is_empty());
        assert_eq!(first_byte(&mut group, file), None);
        let mut said = group
            .said
            .iter()
            .filter(|(to, _)| *to == leader)
            .filter_map(|(_, bytes)| postcard::from_bytes::<Envelope>(bytes).ok());
        let late = said.rfind(|envelope| (group.misses)(&envelope.body)).unwrap();
        for number in 3..50 {
            let (offset, len) = if number == 3 { (1, 1) } else { (1 << 20, 16 << 10) };
            let write = Change::Write { file, offset, is_urgent: false, data: vec![2; len].into() };
            assert_eq!(group.change(number, write), Some(Ok(Answer::Done)));
            group.tick(1);
        }
        group.deaf = None;
        group.give(leader, Input::Peer(late));
        group.deaf = Some(leader);
        let read = group.call(Call::Query(Query::Read { file, offset: 0, len: 3 }));
        assert_eq!(read, Some(Ok(Answer::Data(vec![1, 2, 1].into()))));
    }
}
