//! Stores driven by hand, for what the simulation does not do or see: malformed messages, hung disks, and exact damage.

#![allow(missing_docs, reason = "test functions are named for what they show")]

mod admission;
mod checkpoints;
mod damage;
mod group;
mod pair;
mod reads;
mod recovery;
mod replay;
mod resume;
mod resync;
mod scale;
mod sectors;
mod space;

use bytes::Bytes;
use csnap_storage::replicated::protocol::{Answer, Call, Change, FILE_BYTES_MAX, Query, Refusal};
use csnap_storage::sim::{Fault, FaultError, OperationKind, Rng, SimDisk, executor};
use csnap_store::core::{Input, Output};
use csnap_store::disk::{DiskError, Done, Head, Job};
use csnap_store::message::{Body, Condition, Envelope, Order, Response, Role};
use csnap_store::state::{Effect, State};

use self::group::{Group, QUORUM, SIZES, address_of, open};

#[test]
fn a_change_that_is_sent_again_gets_its_first_outcome_also_after_a_restart() {
    let mut group = Group::new(1);
    let first = group.create(1, "a");
    assert!(matches!(first, Some(Ok(Answer::File(_)))));
    assert_eq!(group.create(3, "early"), None);
    let mut group = Group::on(vec![group.crash()]);
    assert_eq!(group.create(1, "a"), first);
    assert_eq!(group.create(2, "a"), Some(Err(Refusal::Exists)));
    assert!(matches!(group.create(3, "early"), Some(Ok(Answer::File(_)))));
}

#[test]
fn no_name_leaves_the_pool_or_hides_the_replica() {
    let mut group = Group::new(1);
    for (number, path) in (1..).zip(["", "/a", "../a", ".replica", "a\0", &"a".repeat(300)]) {
        assert_eq!(group.create(number, path), Some(Err(Refusal::Invalid)), "{path:?}");
    }
}

fn condition_on(disk: &SimDisk) -> Condition {
    open(&disk.fork(), 0, 1).expect("it opens").1.condition().clone()
}

#[test]
fn damage_makes_a_replica_incomplete_and_is_not_taken_for_a_torn_write() {
    let mut group = Group::new(1);
    group.write_a_file();
    let killed = group.disks[0].fork();
    let last_record = (0..)
        .step_by(4096)
        .take_while(|at| killed.peek_at(".replica/journal/0", *at, 8).unwrap() != [0; 8][..])
        .last();
    assert_eq!(condition_on(&killed), Condition::Complete);
    for (path, offset, says) in [
        (".replica/journal/0", 20, "the journal"),
        (".replica/journal/0", 3 * 4096 + 40, "the journal"),
        (".replica/journal/0", last_record.unwrap() + 40, "the journal"),
        (".replica/progress", 30, "progress"),
        (".replica/checkpoint", 20, "the checkpoint"),
        (".replica/checkpoint", 11, "the checkpoint"),
    ] {
        let disk = killed.fork();
        disk.poke(path, offset, &[disk.peek_at(path, offset, 1).unwrap()[0] ^ 1]).unwrap();
        let condition = condition_on(&disk);
        assert!(
            matches!(&condition, Condition::Incomplete(why) if why.contains(says)),
            "{path} at {offset}: {condition:?}"
        );
    }
}

#[test]
fn a_journal_file_that_ends_within_its_last_record_is_made_whole_and_long() {
    const JOURNAL: &str = ".replica/journal/0";
    let mut group = Group::new(1);
    group.write_a_file();
    let disk = group.disks[0].fork();
    let whole = disk.peek(JOURNAL).unwrap();
    let end = whole.iter().rposition(|byte| *byte != 0).unwrap().next_multiple_of(512);
    disk.put_file(JOURNAL, &whole[..end]).unwrap();
    assert_eq!(open(&disk, 0, 1).unwrap().1.condition(), &Condition::Complete);
    assert!(disk.peek(JOURNAL).unwrap() == whole);
}

#[test]
fn an_older_journal_is_noticed_even_with_its_own_progress_file() {
    let mut group = Group::new(1);
    group.write_a_file();
    let older = group.disks[0].fork();
    assert!(matches!(group.create(6, "g"), Some(Ok(_))));
    group.tick(1000);
    let disk = group.disks[0].fork();
    assert_eq!(condition_on(&disk), Condition::Complete);
    for path in [".replica/journal/0", ".replica/progress"] {
        disk.put_file(path, &older.peek(path).unwrap()).unwrap();
    }
    assert!(matches!(condition_on(&disk), Condition::Incomplete(why) if why.contains("the journal")));
}

#[test]
fn a_newer_format_and_a_foreign_directory_are_refused() {
    let newer = Group::new(1).crash();
    let body = newer.peek(".replica/checkpoint").unwrap().slice(16..);
    let sum = crc32c::crc32c(&[&[5], &body[..]].concat()).to_le_bytes();
    newer.poke(".replica/checkpoint", 11, &[&[5], &sum[..]].concat()).unwrap();
    assert_eq!(open(&newer, 0, 1).err(), Some(DiskError::Newer));
    let foreign = SimDisk::new(1);
    foreign.put_file("pool.toml", b"").unwrap();
    assert_eq!(open(&foreign, 0, 1).err(), Some(DiskError::Foreign("pool.toml".to_owned())));
}

#[test]
fn a_follower_whose_disk_hangs_takes_no_more_than_its_window() {
    QUORUM.set(1);
    let mut group = Group::new(3);
    let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
    group.tick(100);
    let follower = group.follower();
    group.hung = Some(follower);
    for number in 2..200 {
        let write = Change::Write { file, offset: 0, is_urgent: false, data: vec![1; 16 << 10].into() };
        assert_eq!(group.change(number, write), Some(Ok(Answer::Done)));
        group.tick(2);
    }
    group.stores[follower].1.take_in(Input::Order { conn: 0, order: Order::Journal { count: 1000 } });
    let rows = group.stores[follower].1.settle().into_iter().find_map(|output| match output {
        Output::Respond { response: Response::Journal(rows), .. } => Some(rows),
        _ => None,
    });
    let held =
        rows.unwrap().iter().filter(|row| row.operation.starts_with("write")).count() as u64 * (16 << 10);
    assert!((1..=12 * SIZES.segment_bytes).contains(&held), "{held} bytes");
}

#[test]
fn a_majority_with_a_slow_disk_elects_a_leader() {
    QUORUM.set(1);
    let mut group = Group::new(3);
    group.tick(100);
    let (lost, slow) = (group.leader().unwrap(), group.follower());
    group.restart(lost.try_into().unwrap(), group.disks[lost].fork());
    (group.down, group.hung) = (Some(lost), Some(slow));
    for _ in 0..20 {
        group.tick(60);
        group.end_hung_jobs();
    }
    assert!(group.leader().is_some());
}

#[test]
fn a_slow_leader_hands_over_only_to_a_faster_majority() {
    QUORUM.set(1);
    let mut group = Group::new(3);
    group.tick(100);
    group.also_hung = vec![0, 1, 2];
    let mut leaders = Vec::new();
    for number in 1..=60 {
        group.create(number, "f");
        group.tick(100);
        group.end_hung_jobs();
        leaders.push(group.leader());
    }
    assert!(leaders[0].is_some() && leaders.iter().all(|leader| *leader == leaders[0]), "{leaders:?}");

    // Only the leader's disk stays slow.
    (group.also_hung, group.hung) = (Vec::new(), leaders[0]);
    for number in 61..=70 {
        group.create(number, "f");
        group.tick(100);
        group.end_hung_jobs();
    }
    assert!(group.leader().is_some_and(|leader| Some(leader) != leaders[0]));
}

#[test]
fn a_leader_whose_checkpoint_holds_writes_up_hands_over() {
    QUORUM.set(1);
    let mut group = Group::new(3);
    let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
    group.tick(100);
    let slow = group.leader();
    group.hung = slow;
    group.hangs = |job| matches!(job, Job::Checkpoint(_));
    let write = || Change::Write { file, offset: 0, is_urgent: false, data: vec![1; 16 << 10].into() };
    let unanswered =
        (2..200).find(|number| group.change(*number, write()).is_none()).expect("the window fills");
    group.tick(200);
    assert!(group.leader().is_some() && group.leader() != slow);
    assert_eq!(group.change(unanswered, write()), Some(Ok(Answer::Done)));
}

#[test]
fn a_leader_whose_data_files_hold_a_query_up_hands_over() {
    QUORUM.set(1);
    let mut group = Group::new(3);
    let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
    group.tick(100);
    let slow = group.leader();
    group.hung = slow;
    group.hangs = |job| matches!(job, Job::Apply { .. });
    let write = Change::Write { file, offset: 0, is_urgent: false, data: Bytes::from_static(b"data") };
    assert_eq!(group.change(2, write), Some(Ok(Answer::Done)));
    assert_eq!(group.call(Call::Query(Query::Stat { file })), None);
    group.tick(400);
    assert!(group.leader().is_some() && group.leader() != slow);
    assert!(matches!(group.call(Call::Query(Query::Stat { file })), Some(Ok(_))));
}

#[test]
fn a_leader_whose_data_files_hold_a_repair_up_hands_over() {
    QUORUM.set(1);
    let mut group = Group::new(3);
    group.write_a_file();
    group.tick(200);
    let Some(Ok(Answer::File(file))) = group.call(Call::Query(Query::Look { path: "f".to_owned() })) else {
        panic!("it is not found")
    };
    let slow = group.leader().unwrap();
    group.disks[slow].poke(&format!(".replica/files/{file}"), 2 << 12, b"rot").unwrap();
    group.hung = Some(slow);
    group.hangs = |job| matches!(job, Job::Apply { .. });
    let write = Change::Write { file, offset: 0, is_urgent: false, data: Bytes::from_static(b"more") };
    assert_eq!(group.change(6, write), Some(Ok(Answer::Done)));
    assert_eq!(group.read_first_write(), None);
    group.tick(400);
    assert_ne!(group.leader(), Some(slow));
    assert_eq!(group.read_first_write(), Some(Ok(Answer::Data(Bytes::from_static(b"data")))));
}

#[test]
fn a_checkpoint_that_hangs_fails_the_disk() {
    let mut group = Group::new(3);
    let follower = group.follower();
    group.hung = Some(follower);
    group.hangs = |job| matches!(job, Job::Checkpoint(_));
    group.write_a_file();
    group.tick(1400);
    assert!(
        matches!(&group.failures[..], [(seat, why)] if *seat == follower && why.contains("has not answered"))
    );
}

#[test]
fn a_replica_that_reports_but_takes_no_entries_is_not_shown_as_a_follower() {
    QUORUM.set(1);
    let mut group = Group::new(3);
    let (leader, follower) = (group.leader().unwrap(), group.follower());
    group.write_a_file();
    group.deaf = Some(follower);
    assert!(matches!(group.create(6, "g"), Some(Ok(_))));
    group.tick(200);
    assert_eq!(group.stores[leader].1.view().members[follower].role, Role::Resyncing);
    group.deaf = None;
    group.tick(40);
    assert_eq!(group.stores[leader].1.view().members[follower].role, Role::Follower);
    assert_eq!(group.read_first_write(), Some(Ok(Answer::Data(Bytes::from_static(b"data")))));
}

#[test]
fn no_malformed_message_ends_a_store() {
    let (mut rng, mut delivered) = (Rng::new(1), 0);
    for _ in 0..100 {
        let mut group = Group::new(3);
        group.write_a_file();
        for _ in 0..100 {
            let (seat, mut bytes) = group.said[rng.index(group.said.len())].clone();
            for _ in 0..=rng.below(2) {
                let at = rng.index(bytes.len());
                bytes[at] = [0, 1, 0x7f, bytes[at] ^ 1, bytes[at].wrapping_add(3)][rng.index(5)];
            }
            if let Ok(envelope) = postcard::from_bytes::<Envelope>(&bytes) {
                group.give(seat, Input::Peer(envelope));
                group.tick(1);
                delivered += 1;
            }
        }
    }
    assert!(delivered > 5000, "only {delivered} messages decoded");
}

#[test]
fn every_request_is_answered_whatever_its_range() {
    let edges = [0, 1, 4096, 4097, FILE_BYTES_MAX - 1, FILE_BYTES_MAX, FILE_BYTES_MAX + 1, u64::MAX];
    for (start, end) in edges.into_iter().flat_map(|start| edges.map(|end| (start, end))) {
        let mut group = Group::new(1);
        let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
        let write = |offset| Change::Write { file, offset, is_urgent: false, data: Bytes::from_static(b"x") };
        let changes = [
            write(5000),
            write(start),
            Change::Punch { file, bytes: start..end },
            Change::Extend { file, len: end },
            Change::SetLen { file, len: start },
        ];
        for (number, change) in (2..).zip(changes) {
            assert!(group.change(number, change.clone()).is_some(), "{change:?}");
            for query in [
                Query::Read { file, offset: start, len: u32::try_from(end).unwrap_or(u32::MAX) },
                Query::Extents { file, bytes: start..end, most: u32::try_from(start).unwrap_or(u32::MAX) },
            ] {
                assert!(group.call(Call::Query(query.clone())).is_some(), "{query:?} after {change:?}");
            }
            let order = Order::Sums { file, bytes: start..end, at_least: 0 };
            group.give(0, Input::Order { conn: u64::MAX, order });
        }
        group.tick(100);
        assert!(matches!(group.create(7, "g"), Some(Ok(_))), "{start}..{end}");
    }
}

#[test]
fn a_quorum_of_all_does_not_wait_for_the_first_copy_of_a_new_replica() {
    let mut group = Group::new(3);
    group.stores.push(open(&SimDisk::new(3), 3, 4).unwrap());
    group.hung = Some(3);
    let leader = group.leader().unwrap();
    let order = Order::Add { node: "n3".parse().unwrap(), address: address_of(3) };
    group.give(leader, Input::Order { conn: u64::MAX, order });
    group.tick(60);
    let members = &group.stores[leader].1.state().members;
    assert_eq!((members.ids().count(), members.voters().count()), (4, 3));
    assert!(matches!(group.create(1, "a"), Some(Ok(_))));
    group.hung = Some((leader + 1) % 3);
    assert_eq!(group.create(2, "b"), None);
}

#[test]
fn a_store_that_first_ran_under_a_wrong_name_joins_under_the_right_one() {
    let mut group = Group::new(3);
    group.stores.push(open(&SimDisk::new(3), 3, 4).unwrap());
    group.said.clear();
    group.give(3, Input::Tick);
    let mut early: Envelope = postcard::from_bytes(&group.said[0].1).unwrap();
    let Body::Status(report, _) = &mut early.body else { panic!("it does not report") };
    report.replica.node = "a-typo".parse().unwrap();
    let leader = group.leader().unwrap();
    group.give(leader, Input::Peer(early));
    let order = Order::Add { node: "n3".parse().unwrap(), address: address_of(3) };
    group.give(leader, Input::Order { conn: u64::MAX, order });
    group.tick(100);
    assert_eq!(group.stores[leader].1.view().members[3].role, Role::Follower);
}

#[test]
fn a_block_that_rots_while_part_of_it_is_written_gets_no_matching_checksum() {
    let apply = |effects: Vec<Effect>| Job::Apply {
        effects: effects.into_iter().map(|effect| (9, effect)).collect(),
        is_replay: false,
    };
    for operations in 0.. {
        let medium = SimDisk::new(1);
        let (disk, _) = open(&medium, 0, 1).unwrap();
        executor::run(
            disk.perform(apply(vec![
                Effect::Create,
                Effect::Write { offset: 0, data: vec![1; 4096].into() },
            ])),
        );
        medium.set_stepped(true);
        let mut write = executor::Task::new(
            disk.perform(apply(vec![Effect::Write { offset: 0, data: vec![2; 100].into() }])),
        );
        let has_ended = write.run_operations(&medium, operations);
        medium.poke(".replica/files/9", 2000, b"rot").unwrap();
        assert!(write.run_operations(&medium, u64::MAX));
        medium.set_stepped(false);
        let read = executor::run(disk.perform(Job::Read { id: 1, file: 9, bytes: 0..4096 }));
        let Done::Read { blocks: Some(blocks), .. } = read else { panic!("{read:?}") };
        assert_eq!(blocks.damaged, [0], "after {operations} operations");
        if has_ended {
            break;
        }
    }
}

#[test]
fn a_replayed_truncation_zeroes_what_a_failed_sync_has_brought_back() {
    let apply = |effect: Effect, is_replay| Job::Apply { effects: vec![(9, effect)], is_replay };
    let write = |offset| Effect::Write { offset, data: vec![1; 8192].into() };
    let medium = SimDisk::new(1);
    let (disk, _) = open(&medium, 0, 1).unwrap();
    let id = u64::from_le_bytes(medium.peek(".replica/progress").unwrap()[..8].try_into().unwrap());
    let sync = || Job::Checkpoint(Head { id, ..Head::default() }.encode(&State::default()));
    for job in
        [apply(Effect::Create, false), apply(write(0), false), sync(), apply(Effect::Resize(100), false)]
    {
        executor::run(disk.perform(job));
    }
    medium.fail(Fault { persistent: true, ..Fault::once(OperationKind::Sync, 1, FaultError::Io) });
    assert!(matches!(executor::run(disk.perform(sync())), Done::Failed(_)));
    medium.heal();
    drop(disk);
    let (disk, _) = open(&medium, 0, 1).unwrap();
    for job in [apply(Effect::Resize(100), true), apply(write(8192), false)] {
        executor::run(disk.perform(job));
    }
    assert_eq!(medium.peek_at(".replica/files/9", 100, 8092).unwrap(), vec![0; 8092]);
}
