//! Creates that wait for a writer with much to write out.

use std::time::Duration;

use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::{Attach, FromServer, ToServer};
use csnap_proto::{FreeBatchId, RequestId};
use csnap_server::core::{ConnId, Input};

use crate::desk::Desk;
use crate::together::{create, made, two_writers};
use crate::words::{create_volume, name, refused, token};

const CREATE: u64 = 2;
const BUSY: u64 = 2;
const QUIET: u64 = 3;

/// A create of both volumes, which the busy writer has put off.
fn put_off() -> (Desk, RequestId) {
    let mut desk = two_writers();
    let id = create(&mut desk, CREATE, &["v@a", "w@a"]);
    presyncing(&mut desk, BUSY);
    (desk, id)
}

fn presyncing(desk: &mut Desk, conn: u64) {
    desk.answer_advice(conn, ToServer::Presyncing { advice: token(CREATE) });
}

fn presynced(desk: &mut Desk, conn: u64) {
    desk.answer_advice(conn, ToServer::Presynced { advice: token(CREATE) });
}

/// What a writer was told of creates.
fn told(desk: &Desk, conn: u64) -> Vec<&'static str> {
    let names = desk.to(conn).into_iter().map(FromServer::name);
    names.filter(|name| ["SnapshotAdvice", "Resume"].contains(name)).collect()
}

/// Seconds until the create fails, while all keep their sessions; and why.
fn fails_after(desk: &mut Desk, id: RequestId) -> (u64, String) {
    for second in 1..100 {
        pass(desk, 1);
        if let Some(answer @ FromServer::Refused(refusal)) = desk.answer_to(id) {
            assert_eq!((refused(answer), made(desk)), (Some(RefusalKind::TimedOut), 0));
            return (second, refusal.reason.clone());
        }
    }
    panic!("it waits for ever");
}

fn pass(desk: &mut Desk, seconds: u64) {
    for _ in 0..seconds {
        for conn in [1, BUSY, QUIET] {
            desk.say(ConnId(conn), ToServer::Renew { forgotten: FreeBatchId(0) });
        }
        desk.pass(Duration::from_secs(1));
    }
}

#[test]
fn who_has_drained_goes_on_meanwhile_and_drains_anew() {
    let (mut desk, _) = put_off();
    desk.drained(QUIET, CREATE);
    assert_eq!(told(&desk, QUIET), ["SnapshotAdvice", "Resume"]);
    pass(&mut desk, 25);
    presynced(&mut desk, BUSY);
    assert_eq!(
        (told(&desk, BUSY).len(), told(&desk, QUIET).len()),
        (1, 3),
        "who stops at once is asked last"
    );
    desk.drained(QUIET, CREATE);
    desk.drained(BUSY, CREATE);
    assert_eq!(made(&desk), 2);
}

#[test]
fn nobody_is_stopped_before_the_last_one_is_ready() {
    let (mut desk, _) = put_off();
    presyncing(&mut desk, QUIET);
    presynced(&mut desk, BUSY);
    assert_eq!(told(&desk, BUSY), ["SnapshotAdvice"]);
    presynced(&mut desk, QUIET);
    assert_eq!((told(&desk, BUSY).len(), told(&desk, QUIET).len()), (2, 2));
}

#[test]
fn who_has_become_busy_meanwhile_puts_it_off_again() {
    let (mut desk, id) = put_off();
    desk.drained(QUIET, CREATE);
    presynced(&mut desk, BUSY);
    presyncing(&mut desk, QUIET);
    pass(&mut desk, 20);
    assert_eq!(told(&desk, BUSY), ["SnapshotAdvice"]);
    presynced(&mut desk, QUIET);
    assert_eq!(told(&desk, QUIET), ["SnapshotAdvice", "Resume", "SnapshotAdvice", "SnapshotAdvice"]);
    desk.drained(BUSY, CREATE);
    assert_eq!(fails_after(&mut desk, id).0, 5, "a guest stands still");
}

#[test]
fn who_never_gets_ready_is_named_after_half_a_minute_and_resumed() {
    let (mut desk, id) = put_off();
    desk.drained(QUIET, CREATE);
    let (seconds, why) = fails_after(&mut desk, id);
    assert_eq!((seconds, why.contains("pid 2")), (30, true), "{why}");
    assert_eq!(told(&desk, BUSY), ["SnapshotAdvice", "Resume"]);
}

#[test]
fn who_says_nothing_has_no_more_time_for_it() {
    let (mut desk, id) = put_off();
    let (seconds, why) = fails_after(&mut desk, id);
    assert_eq!((seconds, why.contains("pid 3")), (5, true), "{why}");
}

#[test]
fn who_breaks_off_has_the_usual_time_to_come_back() {
    let broken = || {
        let (mut desk, id) = put_off();
        desk.drained(QUIET, CREATE);
        pass(&mut desk, 20);
        desk.give(Input::Closed { conn: ConnId(BUSY) });
        (desk, id)
    };
    let (mut desk, id) = broken();
    assert_eq!(fails_after(&mut desk, id).0, 5);

    let (mut desk, _) = broken();
    desk.connect(4, 2, Attach::Writer(name("v")));
    desk.drained(4, CREATE);
    desk.drained(QUIET, CREATE);
    assert_eq!(made(&desk), 2);
}

#[test]
fn it_goes_on_when_the_one_that_was_waited_for_leaves() {
    let (mut desk, _) = put_off();
    desk.drained(QUIET, CREATE);
    desk.say(ConnId(BUSY), ToServer::Release);
    desk.drained(QUIET, CREATE);
    assert_eq!(made(&desk), 2);
}

#[test]
fn a_create_behind_it_waits_as_long_and_no_longer() {
    let behind = || {
        let (mut desk, _) = put_off();
        desk.drained(QUIET, CREATE);
        let id = create(&mut desk, CREATE + 1, &["v@b", "w@b"]);
        pass(&mut desk, 20);
        (desk, id)
    };
    let (mut desk, id) = behind();
    presynced(&mut desk, BUSY);
    for create in [CREATE, CREATE + 1] {
        desk.drained(QUIET, create);
        desk.drained(BUSY, create);
    }
    assert_eq!((made(&desk), desk.answer_to(id).and_then(refused)), (4, None));

    let (mut desk, id) = behind();
    assert_eq!(
        fails_after(&mut desk, id).0,
        10 + 5,
        "it begins when the first one fails, and nobody answers"
    );
}

#[test]
fn a_create_behind_a_sync_that_hangs_waits_only_while_another_is_put_off() {
    let (mut desk, _) = put_off();
    desk.drained(QUIET, CREATE);
    desk.operate(1, 101, create_volume("x"));
    desk.operate(1, 102, create_volume("y"));
    desk.held.tasks = true;
    create(&mut desk, 103, &["x@a"]);
    let id = create(&mut desk, 104, &["x@b", "y@b"]);
    pass(&mut desk, 7);
    presynced(&mut desk, BUSY);
    desk.drained(QUIET, CREATE);
    desk.drained(BUSY, CREATE);
    pass(&mut desk, 3);
    assert_eq!(desk.answer_to(id).and_then(refused), Some(RefusalKind::TimedOut));
}
