//! Snapshots of several volumes: of one instant, all or none.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, RefusalKind, Source};
use csnap_proto::message::volume::{Attach, FromServer, ToServer};
use csnap_proto::{Epoch, FreeBatchId, RequestId};
use csnap_server::core::{ConnId, Input, Output, Task, TaskDone};
use csnap_server::state::Record;

use crate::desk::Desk;
use crate::words::{create_snapshot, create_volume, name, range, refused, target, token, volume_from};

/// An operator on connection 1, volumes `v` and `w` with their writers on connections 2 and 3.
pub(crate) fn two_writers() -> Desk {
    let mut desk = Desk::with_writer();
    desk.operate(1, 100, create_volume("w"));
    assert!(matches!(desk.connect(3, 3, Attach::Writer(name("w"))), FromServer::IdentifyOk(_)));
    desk
}

pub(crate) fn create(desk: &mut Desk, number: u64, targets: &[&str]) -> RequestId {
    let targets = targets.iter().map(|text| target(text)).collect();
    desk.start(1, number, OperatorRequest::SnapshotsCreate { targets, token: token(number) })
}

pub(crate) fn made(desk: &Desk) -> usize {
    desk.journal.iter().filter(|record| matches!(record, Record::SnapshotCreate { .. })).count()
}

fn was_resumed(desk: &Desk, conn: u64) -> bool {
    desk.to(conn).iter().any(|message| matches!(message, FromServer::Resume { .. }))
}

#[test]
fn nobody_goes_on_before_all_have_drained() {
    let mut desk = two_writers();
    let id = create(&mut desk, 2, &["v@a", "w@a"]);
    desk.drained(2, 2);
    assert_eq!((made(&desk), was_resumed(&desk, 2)), (0, false));
    desk.drained(3, 2);
    assert_eq!(desk.answer_to(id), Some(&FromServer::Operated(OperatorReply::Done)));
    assert_eq!((made(&desk), was_resumed(&desk, 2), was_resumed(&desk, 3)), (2, true, true));
}

#[test]
fn one_that_does_not_drain_fails_all_and_everybody_goes_on() {
    let mut desk = two_writers();
    let id = create(&mut desk, 2, &["v@a", "w@a"]);
    desk.drained(2, 2);
    for _ in 0..6 {
        desk.say(ConnId(2), ToServer::Renew { forgotten: FreeBatchId(0) });
        desk.say(ConnId(3), ToServer::Renew { forgotten: FreeBatchId(0) });
        desk.pass(Duration::from_secs(1));
    }
    let Some(FromServer::Refused(refusal)) = desk.answer_to(id) else { panic!("refused") };
    assert_eq!(refusal.kind, RefusalKind::TimedOut);
    assert!(refusal.reason.contains("pid 3"), "whoever it was is named: {}", refusal.reason);
    assert_eq!((made(&desk), was_resumed(&desk, 2), was_resumed(&desk, 3)), (0, true, true));
}

#[test]
fn a_writer_that_drained_and_broke_off_is_drained_anew() {
    let mut desk = two_writers();
    let id = create(&mut desk, 2, &["v@a", "w@a"]);
    desk.drained(2, 2);
    desk.give(Input::Closed { conn: ConnId(2) });
    desk.drained(3, 2);
    assert_eq!((desk.answer_to(id), made(&desk)), (None, 0), "it may have written since");
    desk.connect(4, 2, Attach::Writer(name("v")));
    assert_eq!(desk.answer_to(id), None);
    desk.drained(4, 2);
    assert_eq!((desk.answer_to(id).is_some(), made(&desk)), (true, 2));
}

#[test]
fn a_writer_that_left_meanwhile_leaves_its_volume_to_the_server() {
    let mut desk = two_writers();
    let id = create(&mut desk, 2, &["v@a", "w@a"]);
    desk.drained(2, 2);
    desk.say(ConnId(2), ToServer::Release);
    desk.say(ConnId(3), ToServer::Release);
    assert_eq!((desk.answer_to(id).is_some(), made(&desk)), (true, 2));
}

#[test]
fn creates_that_want_the_same_volumes_wait_for_each_other_and_not_in_a_circle() {
    let mut desk = two_writers();
    let first = create(&mut desk, 2, &["v@a", "w@a"]);
    let second = create(&mut desk, 3, &["w@b", "v@b"]);
    let third = desk.say(ConnId(1), create_snapshot(4, "c"));
    for number in [2, 3] {
        desk.drained(3, number);
        desk.drained(2, number);
    }
    desk.drained(2, 4);
    for id in [first, second, third] {
        assert!(matches!(desk.answer_to(id), Some(FromServer::Operated(_))));
    }
    assert_eq!(made(&desk), 5);
}

#[test]
fn what_cannot_be_made_of_one_is_made_of_none() {
    let mut desk = two_writers();
    desk.snapshot(2, "a");
    let before = made(&desk);
    for (number, targets, kind) in [
        (3, ["w@a", "v@a"], RefusalKind::Exists),
        (4, ["w@a", "x@a"], RefusalKind::NotFound),
        (5, ["w@a", "w@a"], RefusalKind::Invalid),
        (6, ["w@a", "v"], RefusalKind::Invalid),
    ] {
        let id = create(&mut desk, number, &targets);
        assert_eq!(desk.answer_to(id).and_then(refused), Some(kind), "{targets:?}");
    }
    assert_eq!(made(&desk), before);
    // Two names for one instant are no mistake.
    create(&mut desk, 7, &["w@a", "w@b"]);
    desk.drained(3, 7);
    assert_eq!(made(&desk), before + 2);
}

/// The syncs that are under way; `held.tasks` keeps them so.
fn syncs(desk: &Desk) -> usize {
    let is_sync = |output: &&Output| matches!(output, Output::Start { what: Task::SyncHead { .. }, .. });
    desk.waiting.iter().filter(is_sync).count()
}

/// Ends the oldest task that is under way.
fn end_task(desk: &mut Desk, done: TaskDone) {
    let Output::Start { task, .. } = desk.waiting.remove(0) else { panic!("a task") };
    desk.give(Input::TaskEnded { task, done });
}

/// An operator on connection 1, and a thin volume `t` that nobody has; syncs stay under way.
fn with_thin() -> Desk {
    let mut desk = Desk::new();
    desk.connect(1, 1, Attach::Operator);
    desk.operate(1, 1, volume_from(Source::Thin, "t", 128 * 4096));
    desk.held.tasks = true;
    desk
}

#[test]
fn a_thin_volume_is_synced_unless_nothing_was_raised_in_its_layer() {
    let mut desk = with_thin();
    create(&mut desk, 2, &["t@a"]);
    assert_eq!((syncs(&desk), made(&desk)), (1, 0), "of writes before the first snapshot nothing is said");
    end_task(&mut desk, TaskDone::Done);
    create(&mut desk, 3, &["t@b"]);
    assert_eq!((syncs(&desk), made(&desk)), (0, 2));

    desk.connect(2, 2, Attach::Writer(name("t")));
    let commit = ToServer::Commit { epoch: Epoch(3), raised: vec![range(7, 1)] };
    assert_eq!(desk.ask(ConnId(2), commit), FromServer::Committed);
    desk.say(ConnId(2), ToServer::Release);
    create(&mut desk, 4, &["t@c"]);
    assert_eq!((syncs(&desk), made(&desk)), (1, 2));
}

#[test]
fn a_queue_of_creates_that_have_nothing_to_sync_is_not_one_step() {
    let mut desk = with_thin();
    for number in 2..6 {
        create(&mut desk, number, &[&format!("t@s{number}")]);
    }
    for ended in 1..=4 {
        end_task(&mut desk, TaskDone::Done);
        assert_eq!(made(&desk), ended);
    }
}

#[test]
fn a_head_is_synced_once_at_a_time_and_a_failure_counts_for_whoever_waits() {
    let mut desk = two_writers();
    desk.say(ConnId(2), ToServer::Release);
    desk.held.tasks = true;
    let both = create(&mut desk, 2, &["v@a", "w@a"]);
    for _ in 0..6 {
        desk.say(ConnId(3), ToServer::Renew { forgotten: FreeBatchId(0) });
        desk.pass(Duration::from_secs(1));
    }
    assert_eq!(desk.answer_to(both).and_then(refused), Some(RefusalKind::TimedOut));
    let alone = create(&mut desk, 3, &["v@a", "v@b"]);
    assert_eq!(syncs(&desk), 1, "the kernel tells one of two what was lost");
    end_task(&mut desk, TaskDone::SyncFailed { reason: "lost".to_owned() });
    assert_eq!(desk.answer_to(alone).and_then(refused), Some(RefusalKind::Media));
    assert_eq!(made(&desk), 0);
}

#[test]
fn a_sync_that_began_before_a_create_does_not_count_for_it() {
    let mut desk = two_writers();
    desk.say(ConnId(2), ToServer::Release);
    desk.held.tasks = true;
    let first = create(&mut desk, 2, &["v@a"]);
    // Somebody comes while the head is synced, writes, and goes.
    desk.connect(4, 4, Attach::Writer(name("v")));
    desk.say(ConnId(4), ToServer::Release);
    end_task(&mut desk, TaskDone::Done);
    assert_eq!((desk.answer_to(first), syncs(&desk)), (None, 1));
    end_task(&mut desk, TaskDone::Done);
    assert_eq!((desk.answer_to(first).is_some(), made(&desk)), (true, 1));
}

#[test]
fn a_disk_that_hangs_keeps_only_its_own_volume_from_having_snapshots() {
    let mut desk = two_writers();
    desk.say(ConnId(2), ToServer::Release);
    desk.held.tasks = true;
    let hangs = create(&mut desk, 2, &["v@a"]);
    let both = create(&mut desk, 3, &["v@b", "w@b"]);
    let other = create(&mut desk, 4, &["w@c"]);
    for _ in 0..6 {
        desk.say(ConnId(3), ToServer::Renew { forgotten: FreeBatchId(0) });
        desk.pass(Duration::from_secs(1));
    }
    assert_eq!(desk.answer_to(both).and_then(refused), Some(RefusalKind::TimedOut));
    desk.drained(3, 4);
    assert!(desk.answer_to(other).is_some(), "its disk is well");
    assert_eq!(desk.answer_to(hangs), None, "nobody stands still for it");
}

#[test]
fn snapshots_that_are_made_together_are_not_taken_for_each_other() {
    let mut desk = two_writers();
    create(&mut desk, 2, &["v@a", "w@a"]);
    desk.drained(2, 2);
    desk.drained(3, 2);
    let known_by = |desk: &Desk, volume: &str| {
        let (volume, a) = (desk.volume_named(volume), name("a"));
        desk.core.state().snapshot_by_name(volume, &a).map(|snapshot| snapshot.token)
    };
    assert_ne!(
        known_by(&desk, "v"),
        known_by(&desk, "w"),
        "copies of one would pass for copies of the other"
    );
    // A resend still finds them.
    let again = create(&mut desk, 3, &["x@a"]);
    assert_eq!(desk.answer_to(again).and_then(refused), Some(RefusalKind::NotFound));
    let targets = vec![target("v@a"), target("w@a")];
    let id = desk.start(1, 4, OperatorRequest::SnapshotsCreate { targets, token: token(2) });
    assert_eq!(desk.answer_to(id), Some(&FromServer::Operated(OperatorReply::Done)));
}

#[test]
fn a_flush_after_each_write_soon_causes_no_search_for_holes_of_its_own() {
    let mut desk = with_thin();
    create(&mut desk, 2, &["t@a"]);
    end_task(&mut desk, TaskDone::Done);
    desk.connect(2, 2, Attach::Writer(name("t")));
    let searched = |desk: &Desk| {
        desk.waiting.iter().find_map(|output| match output {
            Output::Start { what: Task::FindHoles { among }, .. } => Some(among[0].chunks.len()),
            _ => None,
        })
    };
    for chunk in 0..108 {
        desk.ask(ConnId(2), ToServer::Commit { epoch: Epoch(2), raised: vec![range(chunk, 1)] });
        assert_eq!(searched(&desk), (chunk < 100).then_some(1));
        if chunk < 100 {
            end_task(&mut desk, TaskDone::Holes(Vec::new()));
        }
    }
    desk.pass(Duration::from_millis(50));
    assert_eq!(searched(&desk), Some(8));
}
