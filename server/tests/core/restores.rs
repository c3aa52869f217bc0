//! Volumes that an operator's process resizes or sets back: nobody else has them meanwhile.

use std::time::Duration;

use csnap_proto::message::operate::{Fenced, OperatorReply, OperatorRequest, RefusalKind};
use csnap_proto::message::volume::{Attach, FromServer, ToServer};
use csnap_proto::{Epoch, InstanceId, Term, VolumeId};
use csnap_server::core::ConnId;

use crate::desk::Desk;
use crate::words::{create_snapshot, import_volume, name, refused, target, token};

const DONE: FromServer = FromServer::Operated(OperatorReply::Done);

fn restore(keep: &str, number: u64) -> OperatorRequest {
    restore_to("v@a", Epoch(1), keep, number)
}

fn restore_to(snapshot: &str, epoch: Epoch, keep: &str, number: u64) -> OperatorRequest {
    let first = VolumeId::new(Term(1), 0).expect("it fits");
    let (target, identity, keep) = (target(snapshot), (first, epoch), name(keep));
    OperatorRequest::VolumeRestore { target, identity, anew: false, keep, token: token(number) }
}

fn restored() -> OperatorRequest {
    OperatorRequest::VolumeRestored { name: name("v"), forget: false }
}

fn snapshots(desk: &Desk) -> Vec<String> {
    let volume = desk.volume_named("v");
    desk.core.state().snapshots(volume).map(|snapshot| snapshot.name.to_string()).collect()
}

/// `v@a`, and nobody has `v` attached.
fn at_rest() -> Desk {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    desk.say(ConnId(2), ToServer::Release);
    desk
}

#[test]
fn a_volume_that_is_rolled_back_is_for_nobody_else_until_it_is_done() {
    let mut desk = at_rest();
    assert!(matches!(
        desk.operate(1, 3, restore("kept", 3)),
        FromServer::Operated(OperatorReply::Snapshot(_))
    ));
    assert_eq!(snapshots(&desk), ["a", "kept"]);
    assert_eq!(refused(&desk.connect(3, 3, Attach::Writer(name("v")))), Some(RefusalKind::Busy));
    assert!(matches!(desk.connect_of(1, 4, 4, Attach::Writer(name("v"))), FromServer::IdentifyOk(_)));
    let delete = OperatorRequest::SnapshotDelete { target: target("v@a"), force: true };
    assert_eq!(refused(&desk.operate(1, 4, delete)), Some(RefusalKind::Busy), "it is being read");
    let again = desk.say(ConnId(1), create_snapshot(5, "half"));
    assert_eq!(
        desk.answer_to(again).and_then(refused),
        Some(RefusalKind::Busy),
        "of what is half rolled back"
    );
    desk.say(ConnId(4), ToServer::Release);
    assert_eq!(desk.operate(1, 6, restored()), DONE);
    assert!(matches!(desk.connect(5, 5, Attach::Writer(name("v"))), FromServer::IdentifyOk(_)));
}

fn borrow() -> OperatorRequest {
    OperatorRequest::VolumeBorrow { target: target("v@a") }
}

fn rollback(keep: &str, number: u64) -> OperatorRequest {
    let OperatorRequest::VolumeRestore { target, identity, keep, token, .. } = restore(keep, number) else {
        unreachable!("it is one")
    };
    OperatorRequest::VolumeRestore { target, identity, anew: true, keep, token }
}

fn is_welcome(answer: FromServer) -> bool {
    matches!(answer, FromServer::IdentifyOk(_))
}

/// `v@a`; the writer, process 2, was asked for `v` and has lent it, by a session on connection 20.
fn lent() -> (Desk, Attach) {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    let volume = desk.volume_named("v");
    assert_eq!(desk.operate(1, 3, borrow()), FromServer::Operated(OperatorReply::Asked));
    assert_eq!(desk.to(2).last(), Some(&&FromServer::Wanted));
    assert!(!is_welcome(desk.connect(21, 21, Attach::Lender(volume))), "it is not that one's to lend");
    assert!(is_welcome(desk.connect_of(2, 20, 20, Attach::Lender(volume))));
    desk.say(ConnId(2), ToServer::Release);
    assert_eq!(desk.operate(1, 4, borrow()), FromServer::Operated(OperatorReply::Lent));
    (desk, Attach::Lent(volume))
}

#[test]
fn nobody_comes_between_a_lender_and_its_volume() {
    let (mut desk, back) = lent();
    let (busy, stranger) = (Some(RefusalKind::Busy), || Attach::Writer(name("v")));
    assert_eq!(refused(&desk.connect_of(2, 3, 3, back.clone())), busy, "the operator has yet to begin");
    assert_eq!(refused(&desk.connect(4, 4, Attach::Multi(name("v")))), busy);
    assert_eq!(refused(&desk.operate(1, 5, restore("kept", 3))), busy, "nor does a stream");
    desk.operate(1, 6, rollback("kept", 4));
    assert!(is_welcome(desk.connect_of(1, 5, 5, stranger())));
    desk.say(ConnId(5), ToServer::Release);
    desk.pass(Duration::from_secs(2));
    assert_eq!(refused(&desk.connect_of(2, 6, 6, back.clone())), busy, "it is half rolled back");
    assert_eq!(desk.operate(1, 7, restored()), DONE);

    // However long the lender stays away, and whoever serves.
    let mut desk = Desk::over(Term(2), desk.core.state().clone());
    desk.pass(Duration::from_secs(700));
    assert_eq!(refused(&desk.connect(7, 7, stranger())), busy);
    assert!(is_welcome(desk.connect_of(2, 8, 8, back)));
    desk.check();
}

#[test]
fn a_lender_has_its_volume_back_when_the_operator_never_begins() {
    let (mut desk, back) = lent();
    desk.pass(Duration::from_secs(2));
    assert!(is_welcome(desk.connect_of(2, 3, 3, back)));
}

#[test]
fn a_lender_that_was_fenced_does_not_go_on() {
    let (mut desk, back) = lent();
    let lender = desk.core.state().lender_of(desk.volume_named("v")).expect("it is lent").id;
    assert_eq!(desk.operate(1, 5, OperatorRequest::Fence { whom: Fenced::Session(lender) }), DONE);
    assert!(is_welcome(desk.connect(3, 3, Attach::Writer(name("v")))));
    desk.say(ConnId(3), ToServer::Release);
    assert_eq!(refused(&desk.connect_of(2, 4, 4, back)), Some(RefusalKind::Invalid));
}

#[test]
fn what_was_interrupted_is_finished_by_somebody_else_and_kept_once() {
    let mut desk = at_rest();
    desk.operate(1, 3, restore("kept", 3));
    desk.connect(3, 3, Attach::Operator);
    assert_eq!(refused(&desk.operate(3, 1, restore("again", 4))), Some(RefusalKind::Busy), "it is at work");
    let dead = OperatorRequest::Reaped { instance: InstanceId([1; 16]), looked_at: Vec::new() };
    assert_eq!(desk.operate(3, 2, dead), DONE);
    let attach = desk.connect(4, 4, Attach::Writer(name("v")));
    let FromServer::Refused(refusal) = attach else { panic!("refused") };
    assert!(refusal.reason.contains("csnap snapshot rollback v@a"), "{}", refusal.reason);
    let FromServer::Operated(OperatorReply::Snapshot(kept)) = desk.operate(3, 3, restore("again", 5)) else {
        panic!("taken over")
    };
    assert_eq!(kept.target, target("v@kept"), "what it held before all this");
    assert_eq!(snapshots(&desk), ["a", "kept"]);
    assert_eq!(desk.operate(3, 4, restored()), DONE);
}

#[test]
fn a_volume_that_is_attached_is_not_rolled_back() {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    let FromServer::Refused(refusal) = desk.operate(1, 3, restore("kept", 3)) else { panic!("refused") };
    assert!(refusal.reason.contains("attached on node n1 (pid 2)"), "{}", refusal.reason);
    // Nor one that somebody attaches while it is synced.
    desk.say(ConnId(2), ToServer::Release);
    desk.held.tasks = true;
    let request = restore("kept", 4);
    let id = desk.start(1, 4, request);
    desk.connect(3, 3, Attach::Writer(name("v")));
    desk.release();
    desk.drained(3, 4);
    assert_eq!(desk.answer_to(id).and_then(refused), Some(RefusalKind::Busy));
    assert_eq!(snapshots(&desk), ["a"]);
}

#[test]
fn a_volume_is_resized_by_whoever_has_it() {
    let mut desk = Desk::with_writer();
    let resize = |size_bytes| OperatorRequest::VolumeResize { name: name("v"), size_bytes };
    assert_eq!(refused(&desk.operate(1, 2, resize(8192))), Some(RefusalKind::Busy), "another has it");
    desk.say(ConnId(2), ToServer::Release);
    assert_eq!(refused(&desk.operate(1, 3, resize(8192))), Some(RefusalKind::Invalid), "nobody has it");
    desk.connect_of(1, 3, 3, Attach::Writer(name("v")));
    assert_eq!(refused(&desk.operate(1, 4, resize(0))), Some(RefusalKind::Invalid));
    assert_eq!(refused(&desk.operate(1, 5, resize(u64::MAX))), Some(RefusalKind::Invalid));
    assert_eq!(desk.operate(1, 6, resize(8192)), DONE);
    desk.say(ConnId(3), ToServer::Release);
    let FromServer::IdentifyOk(welcome) = desk.connect(4, 4, Attach::Writer(name("v"))) else {
        panic!("free")
    };
    assert_eq!(welcome.geometry.map(|geometry| geometry.size_bytes), Some(8192));
}

#[test]
fn a_volume_is_not_blocked_for_somebody_who_is_gone() {
    let mut desk = at_rest();
    desk.connect(3, 3, Attach::Operator);
    desk.held.tasks = true;
    desk.start(1, 3, restore("kept", 3));
    let dead = OperatorRequest::Reaped { instance: InstanceId([1; 16]), looked_at: Vec::new() };
    assert_eq!(desk.operate(3, 1, dead), DONE);
    desk.release();
    assert_eq!(snapshots(&desk), ["a"]);
    assert!(matches!(desk.connect(4, 4, Attach::Writer(name("v"))), FromServer::IdentifyOk(_)));
}

#[test]
fn a_volume_that_is_rolled_back_keeps_its_name() {
    let mut desk = at_rest();
    desk.operate(1, 3, restore("kept", 3));
    let rename = OperatorRequest::VolumeRename { from: name("v"), to: name("w") };
    assert_eq!(refused(&desk.operate(1, 4, rename)), Some(RefusalKind::Busy));
    let rename = OperatorRequest::SnapshotRename { target: target("v@a"), to: name("b") };
    assert_eq!(refused(&desk.operate(1, 5, rename)), Some(RefusalKind::Busy), "and so does its snapshot");
}

#[test]
fn a_snapshot_that_got_anothers_name_is_not_what_was_meant() {
    let mut desk = at_rest();
    let delete = OperatorRequest::SnapshotDelete { target: target("v@a"), force: false };
    assert_eq!(desk.operate(1, 3, delete), DONE);
    let made = desk.say(ConnId(1), create_snapshot(4, "a"));
    assert!(matches!(desk.answer_to(made), Some(FromServer::Operated(_))));
    assert_eq!(refused(&desk.operate(1, 5, restore("kept", 5))), Some(RefusalKind::NotFound));
}

#[test]
fn what_was_received_is_a_snapshot_in_the_step_in_which_it_is_everybodys() {
    let mut desk = at_rest();
    let received = |text: &str, number| {
        let (target, token) = (target(text), token(number));
        OperatorRequest::VolumeReceived { target, token, forget: true }
    };
    assert_eq!(
        refused(&desk.operate(1, 3, received("v@b", 3))),
        Some(RefusalKind::Invalid),
        "nobody sent anything"
    );
    desk.operate(1, 4, restore("kept", 4));
    let made = desk.operate(1, 5, received("v@b", 5));
    assert!(matches!(made, FromServer::Operated(OperatorReply::Snapshot(_))), "{made:?}");
    assert_eq!(snapshots(&desk), ["a", "b"], "what it held before was of no use");
    // The same again is not taken for a resend: the volume would stay blocked.
    desk.operate(1, 10, restore("kept-again", 10));
    assert_eq!(refused(&desk.operate(1, 11, received("v@b", 5))), Some(RefusalKind::Exists));
    assert_eq!(desk.operate(1, 12, restored()), DONE);
    desk.operate(1, 7, import_volume("i"));
    let made = desk.operate(1, 8, received("i@a", 8));
    assert!(matches!(made, FromServer::Operated(OperatorReply::Snapshot(_))), "{made:?}");
    assert!(matches!(desk.connect(4, 4, Attach::Writer(name("i"))), FromServer::IdentifyOk(_)));
}

#[test]
fn who_goes_on_from_one_snapshot_does_not_end_what_was_to_bring_back_another() {
    let mut desk = at_rest();
    desk.say(ConnId(1), create_snapshot(3, "b"));
    desk.operate(1, 4, restore("kept", 4));
    let dead = OperatorRequest::Reaped { instance: InstanceId([1; 16]), looked_at: Vec::new() };
    desk.connect(3, 3, Attach::Operator);
    assert_eq!(desk.operate(3, 1, dead), DONE);
    assert_eq!(
        refused(&desk.operate(3, 2, restore_to("v@b", Epoch(2), "again", 5))),
        Some(RefusalKind::Busy)
    );
    let same = desk.operate(3, 3, restore("again", 6));
    assert!(matches!(same, FromServer::Operated(OperatorReply::Snapshot(_))), "{same:?}");
}
