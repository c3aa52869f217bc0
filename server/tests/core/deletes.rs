//! Deletes of snapshots: whoever still reads is told, and space comes back when nobody can be reading it.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, RefusalKind, Source};
use csnap_proto::message::volume::{Attach, FromServer, IdentifyOk, ToServer};
use csnap_proto::{Epoch, FreeBatchId, InstanceId, ReadId};
use csnap_server::core::{ConnId, Input};

use crate::desk::Desk;
use crate::words::{create_snapshot, create_volume, name, range, refused, target, token, volume_from};

#[test]
fn a_snapshot_in_use_is_deleted_only_by_force_and_its_readers_are_told() {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    desk.connect(3, 3, Attach::Snapshot(target("v@a")));
    let read = ReadId(1);
    desk.ask(ConnId(3), ToServer::QuerySnapshotRead { read, ranges: vec![range(0, 1)] });
    let delete = |force| OperatorRequest::SnapshotDelete { target: target("v@a"), force };
    let FromServer::Refused(refusal) = desk.operate(1, 3, delete(false)) else { panic!("refused") };
    assert!(refusal.kind == RefusalKind::Busy && refusal.reason.contains("pid 3"), "{}", refusal.reason);
    assert!(matches!(desk.operate(1, 4, delete(true)), FromServer::Operated(OperatorReply::Done)));
    assert!(desk.to(3).contains(&&FromServer::SnapshotGone));
    let finished = desk.ask(ConnId(3), ToServer::FinishSnapshotRead { read });
    assert_eq!(finished, FromServer::Retry { read }, "its mark is broken");
    let next = desk.ask(ConnId(3), ToServer::QuerySnapshotRead { read, ranges: vec![range(0, 1)] });
    assert_eq!(refused(&next), Some(RefusalKind::Gone));
}

#[test]
fn the_files_of_a_deleted_volume_are_emptied_only_if_nobody_has_a_snapshot_of_it_open() {
    for is_read in [false, true] {
        let mut desk = Desk::with_writer();
        desk.snapshot(2, "a");
        if is_read {
            desk.connect(3, 3, Attach::Snapshot(target("v@a")));
        }
        desk.operate(1, 3, OperatorRequest::SnapshotDelete { target: target("v@a"), force: true });
        let looked_at = vec![desk.volume_named("v")];
        desk.operate(1, 4, OperatorRequest::Reaped { instance: InstanceId([2; 16]), looked_at });
        desk.operate(1, 5, OperatorRequest::VolumeDelete { name: name("v") });
        desk.pass(Duration::from_secs(1));
        assert_eq!(desk.removed_while_read, [is_read]);
    }
}

#[test]
fn deleted_volumes_are_removed_one_after_another() {
    let mut desk = Desk::with_writer();
    desk.held.removals = true;
    for nth in 1..=5 {
        desk.operate(1, 10 * nth, create_volume("gone"));
        desk.operate(1, 10 * nth + 1, OperatorRequest::VolumeDelete { name: name("gone") });
    }
    desk.pass(Duration::from_secs(1));
    assert_eq!(desk.waiting.len(), 1);
    desk.release();
    desk.pass(Duration::from_secs(1));
    assert_eq!(desk.removed_while_read, [false; 5]);
    desk.check();
}

#[test]
fn a_reader_that_was_away_when_its_snapshot_went_is_told_and_holds_nothing_any_more() {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    desk.write(0, 4);
    desk.connect(3, 3, Attach::Snapshot(target("v@a")));
    desk.give(Input::Closed { conn: ConnId(3) });
    desk.operate(1, 3, OperatorRequest::SnapshotDelete { target: target("v@a"), force: true });
    let looked_at = vec![desk.volume_named("v")];
    desk.operate(1, 4, OperatorRequest::Reaped { instance: InstanceId([2; 16]), looked_at });
    desk.operate(1, 5, OperatorRequest::VolumeDelete { name: name("v") });
    desk.pass(Duration::from_secs(1));
    assert_eq!(desk.core.state().held().bytes, 4 * 4096, "it may be reading them");
    let welcome = desk.connect(4, 3, Attach::Snapshot(target("v@a")));
    assert!(matches!(welcome, FromServer::IdentifyOk(IdentifyOk { geometry: None, .. })), "{welcome:?}");
    assert_eq!(desk.to(4).last(), Some(&&FromServer::SnapshotGone));
    let told = desk.ask(ConnId(4), ToServer::Renew { forgotten: FreeBatchId(0) });
    let FromServer::Renewed { forget, .. } = told else { panic!("{told:?}") };
    desk.ask(ConnId(4), ToServer::Renew { forgotten: forget[0].batch });
    desk.pass(Duration::from_secs(1));
    assert_eq!(desk.core.state().held().bytes, 0);
    desk.check();
}

#[test]
fn a_reader_of_a_deleted_snapshot_does_not_pass_for_the_writer() {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    desk.connect(3, 3, Attach::Snapshot(target("v@a")));
    desk.operate(1, 3, OperatorRequest::SnapshotDelete { target: target("v@a"), force: true });
    let shown = desk.operate(1, 4, OperatorRequest::VolumeShow { name: name("v") });
    let FromServer::Operated(OperatorReply::Volume(info)) = shown else { panic!("{shown:?}") };
    let attached: Vec<_> = info.attached.iter().map(|a| (a.pid, a.snapshot.clone())).collect();
    assert_eq!(attached, [(2, None)], "whoever waits for its writer's lock would wait for another's");
}

#[test]
fn deleting_every_snapshot_gives_all_space_back() {
    let mut desk = Desk::with_writer();
    for (sequence, snapshot) in [(2, "a"), (3, "b"), (4, "c")] {
        desk.snapshot(sequence, snapshot);
        desk.write(sequence, 600);
    }
    for (sequence, snapshot) in [(5, "b"), (6, "a"), (7, "c")] {
        let request =
            OperatorRequest::SnapshotDelete { target: target(&format!("v@{snapshot}")), force: false };
        desk.operate(1, sequence, request);
    }
    for _ in 0..20 {
        desk.say(ConnId(2), ToServer::Renew { forgotten: FreeBatchId(0) });
        desk.pass(Duration::from_millis(50));
    }
    assert_eq!(desk.core.state().used_bytes(), 0);
    assert_eq!(desk.core.state().held().bytes, 0);
    desk.check();
}

/// `v@a` with the clone `c`, and nobody has them attached.
fn cloned() -> Desk {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    desk.say(ConnId(2), ToServer::Release);
    let made = desk.operate(1, 3, volume_from(Source::Clone { of: target("v@a") }, "c", 0));
    assert!(matches!(made, FromServer::Operated(OperatorReply::Volume(_))), "{made:?}");
    desk
}

#[test]
fn what_has_clones_gives_its_name_back_and_goes_with_the_last_of_them() {
    let mut desk = cloned();
    let delete = |snapshot| OperatorRequest::SnapshotDelete { target: target(snapshot), force: false };
    let told = desk.operate(1, 4, delete("v@a"));
    let FromServer::Operated(OperatorReply::Snapshot(doomed)) = told else { panic!("{told:?}") };
    assert_eq!(doomed.target, target("v@a.deleted-1"));
    let FromServer::Refused(refusal) = desk.operate(1, 5, delete("v@a.deleted-1")) else { panic!("refused") };
    assert!(refusal.reason.contains("delete or flatten c"), "{}", refusal.reason);
    // The name is free.
    let id = desk.say(ConnId(1), create_snapshot(6, "a"));
    assert!(matches!(desk.answer_to(id), Some(FromServer::Operated(OperatorReply::Snapshot(_)))));
    let delete_volume = |volume| OperatorRequest::VolumeDelete { name: name(volume) };
    assert_eq!(
        refused(&desk.operate(1, 7, delete_volume("v"))),
        Some(RefusalKind::Busy),
        "it has another one"
    );
    assert_eq!(desk.operate(1, 8, delete("v@a")), FromServer::Operated(OperatorReply::Done));
    let told = desk.operate(1, 9, delete_volume("v"));
    let FromServer::Operated(OperatorReply::Volume(doomed)) = told else { panic!("{told:?}") };
    assert_eq!(doomed.name, name("v.deleted-00000001-00000000"));
    assert!(doomed.blocked.is_some_and(|why| why.contains("delete or flatten c")));
    let attach = desk.connect(5, 5, Attach::Writer(doomed.name.clone()));
    assert_eq!(refused(&attach), Some(RefusalKind::Busy), "nobody writes what is deleted");
    let create =
        OperatorRequest::SnapshotCreate { target: target("v.deleted-00000001-00000000@b"), token: token(10) };
    assert_eq!(refused(&desk.operate(1, 10, create)), Some(RefusalKind::Busy));
    desk.check();
    assert_eq!(desk.operate(1, 11, delete_volume("c")), FromServer::Operated(OperatorReply::Done));
    desk.pass(Duration::from_secs(1));
    assert_eq!(desk.core.state().heads().count(), 0, "all of it is gone");
    desk.check();
}

#[test]
fn what_deleting_would_free_is_known_before() {
    let mut desk = Desk::with_writer();
    for (sequence, snapshot) in [(2, "a"), (3, "b"), (4, "c")] {
        desk.snapshot(sequence, snapshot);
        desk.write(0, 10 * sequence);
    }
    let mut weigh = |snapshots: &[&str]| {
        let targets = snapshots.iter().map(|snapshot| target(snapshot)).collect();
        let told = desk.operate(1, 9, OperatorRequest::SnapshotsWeigh { targets });
        let FromServer::Operated(OperatorReply::Bytes(bytes)) = told else { panic!("{told:?}") };
        bytes / 4096
    };
    // 20 chunks only a has, 20 only b, 30 only c; 10 are of a and b, and 10 of all.
    assert_eq!((weigh(&["v@a"]), weigh(&["v@b"]), weigh(&["v@c"])), (20, 20, 30));
    assert_eq!((weigh(&["v@a", "v@b"]), weigh(&["v@b", "v@c"]), weigh(&["v@a", "v@c"])), (50, 50, 50));
    assert_eq!(weigh(&["v@a", "v@b", "v@c"]), 90);
}

#[test]
fn what_is_doomed_stays_while_its_volume_is_rolled_back_to_it() {
    let mut desk = cloned();
    desk.operate(1, 4, OperatorRequest::SnapshotDelete { target: target("v@a"), force: false });
    let doomed = target("v@a.deleted-1");
    let rename = OperatorRequest::SnapshotRename { target: doomed.clone(), to: name("a") };
    assert_eq!(
        refused(&desk.operate(1, 5, rename)),
        Some(RefusalKind::Busy),
        "it would vanish under that name"
    );
    let identity = (desk.volume_named("v"), Epoch(1));
    let restore = OperatorRequest::VolumeRestore {
        target: doomed,
        identity,
        anew: false,
        keep: name("kept"),
        token: token(6),
    };
    assert!(matches!(desk.operate(1, 6, restore), FromServer::Operated(OperatorReply::Snapshot(_))));
    desk.operate(1, 7, OperatorRequest::SnapshotDelete { target: target("v@kept"), force: false });
    let delete = OperatorRequest::VolumeDelete { name: name("v") };
    assert_eq!(refused(&desk.operate(1, 8, delete)), Some(RefusalKind::Busy), "it is being rolled back");
    desk.operate(1, 9, OperatorRequest::VolumeDelete { name: name("c") });
    desk.pass(Duration::from_secs(1));
    let volume = desk.volume_named("v");
    assert_eq!(desk.core.state().snapshot_count(volume), 1);
    let restored = OperatorRequest::VolumeRestored { name: name("v"), forget: false };
    assert_eq!(desk.operate(1, 10, restored), FromServer::Operated(OperatorReply::Done));
    desk.pass(Duration::from_secs(1));
    assert_eq!(desk.core.state().snapshot_count(volume), 0, "now it may go");
    desk.check();
}

#[test]
fn many_go_with_one_request_up_to_the_first_that_is_refused() {
    let mut desk = Desk::with_writer();
    (2..6).for_each(|number| desk.snapshot(number, &format!("s{number}")));
    desk.read_from_node(3, "s4", "n1");
    let delete = |force| OperatorRequest::SnapshotsDelete {
        targets: (2..6).map(|number| target(&format!("v@s{number}"))).collect(),
        force,
    };
    assert_eq!(refused(&desk.operate(1, 6, delete(false))), Some(RefusalKind::Busy));
    let names = |desk: &Desk| -> Vec<String> {
        desk.core
            .state()
            .snapshots(desk.volume_named("v"))
            .map(|snapshot| snapshot.name.to_string())
            .collect()
    };
    assert_eq!(names(&desk), ["s4", "s5"]);
    let rest =
        OperatorRequest::SnapshotsDelete { targets: vec![target("v@s4"), target("v@s5")], force: true };
    assert_eq!(desk.operate(1, 7, rest), FromServer::Operated(OperatorReply::Renamed(vec![])));
    assert!(names(&desk).is_empty());
}

#[test]
fn a_request_whose_deletes_would_keep_others_waiting_is_done_in_parts() {
    const COUNT: u64 = 80;
    let mut desk = Desk::with_writer();
    // Every two snapshots, with those between them, share a chunk that nobody else reads.
    let chunk = |oldest: u64, youngest: u64| youngest * (youngest + 1) / 2 + oldest;
    for nth in 0..COUNT {
        (nth..COUNT).for_each(|youngest| drop(desk.write(chunk(nth, youngest), 1)));
        desk.snapshot(2 + nth, &format!("s{nth}"));
        desk.write(chunk(0, nth), nth + 1);
    }
    let all: Vec<_> = (0..COUNT).map(|nth| target(&format!("v@s{nth}"))).collect();
    let delete =
        |from: usize| OperatorRequest::SnapshotsDelete { targets: all[from..].to_vec(), force: false };
    let answer = desk.operate(1, 100, delete(0));
    let FromServer::Operated(OperatorReply::Partly { done, .. }) = answer else { panic!("{answer:?}") };
    assert_eq!(desk.operate(1, 100, delete(0)), answer, "who asks again learns the same");
    let (volume, done) = (desk.volume_named("v"), done as usize);
    assert_eq!(desk.core.state().snapshot_count(volume), all.len() - done);
    assert_eq!(desk.operate(1, 101, delete(done)), FromServer::Operated(OperatorReply::Renamed(vec![])));
    assert_eq!(desk.core.state().snapshot_count(volume), 0);
    desk.check();
}
