//! One unreadable sector is repaired wherever it lies, and an unreadable disk is left as it is.

use csnap_storage::replicated::protocol::{Answer, Call, Change, FileId, Query};
use csnap_storage::sim::{Fault, FaultError, OperationKind};
use csnap_store::message::Condition;

use crate::group::{Group, open};

/// Every write waits for all three replicas.
fn with_a_block() -> (Group, FileId) {
    let mut group = Group::new(3);
    let file = group.new_file();
    group.write_block(file, 0, 1);
    group.tick(200);
    (group, file)
}

fn write_part(group: &mut Group, file: FileId) {
    group.must(Change::Write { file, offset: 512, is_urgent: false, data: vec![2; 512].into() });
    group.tick(200);
}

#[test]
fn a_read_of_a_bad_sector_is_answered_after_its_repair() {
    let (mut group, file) = with_a_block();
    let leader = group.leader().unwrap();
    for repairs in 1..10 {
        group.disks[leader].spoil_block(&format!(".replica/files/{file}"), 0);
        let read = group.call(Call::Query(Query::Read { file, offset: 0, len: 1 }));
        assert_eq!(read, Some(Ok(Answer::Data(vec![1].into()))));
        assert_eq!((group.report_of(leader).repaired_blocks, group.failures.len()), (repairs, 0));
    }
}

#[test]
fn a_write_to_part_of_a_bad_sector_keeps_the_replica_in_the_quorum() {
    let (mut group, file) = with_a_block();
    let seat = group.follower();
    group.disks[seat].spoil_block(&format!(".replica/files/{file}"), 0);
    write_part(&mut group, file);
    assert_eq!(group.failures, []);
    assert_eq!([0, 512].map(|at| group.byte_at(seat, file, at)), [Some(1), Some(2)]);
}

#[test]
fn a_bad_sector_in_any_other_file_gets_the_replica_refilled() {
    for name in ["sums", "journal/0", "checkpoint", "progress"] {
        let (mut group, file) = with_a_block();
        let seat = group.follower();
        let path = if name == "sums" { format!(".replica/sums/{file}") } else { format!(".replica/{name}") };
        group.write_block(file, 4096, 3);
        let disk = group.disks[seat].fork();
        disk.spoil_block(&path, 0);
        group.restart(seat.try_into().unwrap(), disk);
        assert!(matches!(group.stores[seat].1.condition(), Condition::Incomplete(_)), "{name}");
        group.tick(400);
        write_part(&mut group, file);
        assert_eq!(group.failures, [], "{name}");
        assert_eq!([0, 512].map(|at| group.byte_at(seat, file, at)), [Some(1), Some(2)], "{name}");
    }
}

#[test]
fn a_read_leaves_the_last_copy_of_a_bad_sector_as_it_is() {
    for dir in ["files", "sums"] {
        let mut group = Group::new(1);
        let file = group.new_file();
        group.write_block(file, 0, 1);
        group.tick(200);
        group.disks[0].spoil_block(&format!(".replica/{dir}/{file}"), 0);
        let read = || Call::Query(Query::Read { file, offset: 0, len: 1 });
        assert!(!matches!(group.call(read()), Some(Ok(_))));
        group.tick(200);
        let mut group = Group::on(vec![group.crash()]);
        assert_eq!(group.call(read()), Some(Ok(Answer::Data(vec![1].into()))), "{dir}");
    }
}

#[test]
fn a_disk_that_reads_nothing_fails_and_keeps_its_data() {
    let (mut group, file) = with_a_block();
    let seat = group.follower();
    group.disks[seat].fail(Fault { persistent: true, ..Fault::once(OperationKind::Read, 1, FaultError::Io) });
    write_part(&mut group, file);
    assert!(group.failures.iter().any(|(failed, why)| *failed == seat && why.contains("errno 5")));
    group.disks[seat].heal();
    let (_, store) = open(&group.disks[seat].fork(), seat.try_into().unwrap(), 3).unwrap();
    assert_eq!((store.condition(), group.byte_at(seat, file, 0)), (&Condition::Complete, Some(1)));
}

#[test]
fn a_sector_that_a_write_does_not_heal_fails_the_disk() {
    let (mut group, file) = with_a_block();
    let (leader, path_prefix) = (group.leader().unwrap(), format!(".replica/files/{file}"));
    let fault = Fault::once(OperationKind::Read, 1, FaultError::Io);
    group.disks[leader].fail(Fault { path_prefix, persistent: true, ..fault });
    group.call(Call::Query(Query::Read { file, offset: 0, len: 1 }));
    group.tick(100);
    assert!(group.failures.iter().any(|(seat, why)| *seat == leader && why.contains("errno 5")));
}
