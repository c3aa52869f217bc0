//! Small entries that cost much space or time in the data files.

use csnap_storage::replicated::protocol::{Answer, Call, Change, FileId, Query, Refusal, Request};
use csnap_storage::sim::SimDisk;
use csnap_store::core::Input;
use csnap_store::disk::{Job, Sizes};

use crate::group::{Group, JOURNAL, QUORUM, SIZES};

const MIB: u64 = 1 << 20;

/// Segments hold many records here, as real ones do. The first free number of a change is 3.
fn with_a_large_file() -> (Group, FileId) {
    QUORUM.set(1);
    JOURNAL.set(Sizes { segment_bytes: MIB, ..SIZES });
    let mut group = Group::new(3);
    let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
    assert_eq!(group.change(2, Change::Extend { file, len: 1 << 40 }), Some(Ok(Answer::Done)));
    group.hangs = |job| matches!(job, Job::Apply { .. });
    (group, file)
}

fn send_at_once(group: &mut Group, count: u64, change: impl Fn(u64) -> Change) {
    let (leader, conn) = (group.leader().expect("there is a leader"), u64::MAX);
    group.give(leader, Input::Client { conn, session: 1 });
    for number in 3..3 + count {
        let call = Call::Change { number, answered: number - 1, change: change(number) };
        group.stores[leader].1.take_in(Input::Request { conn, request: Request { id: number, call } });
    }
    group.tick(1);
}

#[test]
fn scattered_small_writes_are_refused_before_a_disk_is_full() {
    for slow_seats in [vec![], vec![0, 1, 2]] {
        let (mut group, file) = with_a_large_file();
        group.leave_free(34 * MIB);
        group.also_hung = slow_seats;
        send_at_once(&mut group, 8000, |nth| Change::Write {
            file,
            offset: nth * 4 * MIB,
            is_urgent: false,
            data: vec![1; 512].into(),
        });
        group.tick(600);
        group.also_hung.clear();
        group.end_hung_jobs();
        group.tick(200);
        assert_eq!(group.failures, []);
        assert_eq!(group.outcomes.len(), 8000);
        assert_eq!(group.outcomes.last(), Some(&Err(Refusal::NoSpace)));
    }
}

#[test]
fn a_slow_follower_takes_on_few_trims_at_a_time() {
    let (mut group, file) = with_a_large_file();
    let (leader, slow) = (group.leader().unwrap(), group.follower());
    let index = |group: &Group, seat: usize| group.stores[seat].1.state().index;
    let before = index(&group, leader);
    group.hung = Some(slow);
    send_at_once(&mut group, 1000, |nth| Change::Punch {
        file,
        bytes: nth * 8 * MIB + 512..nth * 8 * MIB + 5 * MIB,
    });
    group.tick(20);
    assert_eq!(group.outcomes.len(), 1000);
    let mut applied = before;
    for _ in 0..20 {
        let [(_, Job::Apply { effects, .. })] = &group.hung_jobs[..] else { panic!("it does not apply") };
        assert!(effects.len() <= 8, "each of {} trims needs a sync", effects.len());
        assert!(index(&group, slow) - applied < 200);
        applied += effects.len() as u64;
        group.end_hung_jobs();
        group.tick(4);
    }
    group.hung = None;
    group.end_hung_jobs();
    group.tick(100);
    assert_eq!(index(&group, slow), index(&group, leader));
}

#[test]
fn writes_gather_for_a_tick_and_are_read_meanwhile() {
    JOURNAL.set(Sizes { segment_bytes: 8 * MIB, ..SIZES });
    let mut group = Group::new(1);
    let file = group.new_file();
    (1..=20).for_each(|byte| group.write_block(file, u64::from(byte) * MIB, byte));
    assert_eq!(group.byte_at(0, file, 20 * MIB), None);
    let read = group.call(Call::Query(Query::Read { file, offset: 20 * MIB, len: 1 }));
    assert_eq!(read, Some(Ok(Answer::Data(vec![20].into()))));

    group.hung = Some(0);
    group.hangs = |job| matches!(job, Job::Apply { .. });
    group.tick(1);
    assert!(matches!(&group.hung_jobs[..], [(_, Job::Apply { effects, .. })] if effects.len() == 20));
    group.end_hung_jobs();
    assert_eq!(group.byte_at(0, file, 20 * MIB), Some(20));
}

#[test]
fn a_journal_that_does_not_fit_leaves_the_reserve_alone() {
    QUORUM.set(1);
    JOURNAL.set(Sizes { segments: 1000, ..SIZES });
    let disks = Vec::from_iter((0..3).map(SimDisk::new));
    disks.iter().for_each(|disk| disk.set_capacity(Some(100 * SIZES.segment_bytes)));
    let mut group = Group::on(disks);
    let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
    group.down = Some(group.follower());
    for number in 2..2000 {
        let change = Change::Write { file, offset: 0, is_urgent: true, data: vec![1; 512].into() };
        assert_eq!(group.call(Call::Change { number, answered: number - 1, change }), Some(Ok(Answer::Done)));
        group.tick(2);
    }
}
