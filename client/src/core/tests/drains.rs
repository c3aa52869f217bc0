//! Stopping for a snapshot create.

use super::*;

const PRESYNC: IoOp = IoOp::HeadSync { in_pieces: true };

/// Until the fast path is stopped: the fast path's I/O and the pre-sync.
fn advise(rig: &mut Rig, advice: u8) -> IoId {
    let (sync, op) =
        one_io(&rig.frame(RequestId(0), FromServer::SnapshotAdvice { advice: RequestToken([advice; 16]) }));
    assert!(matches!(op, IoOp::HeadSync { .. }));
    sync
}

#[test]
fn the_first_sync_of_a_drain_leaves_room_for_others() {
    let advice = FromServer::SnapshotAdvice { advice: RequestToken([1; 16]) };
    assert_eq!(one_io(&writer(true).frame(RequestId(0), advice)).1, PRESYNC);
}

#[test]
fn an_advice_is_answered_after_stop_drain_and_sync() {
    let mut rig = writer(true);
    let sync = advise(&mut rig, 1);
    let (late, _) = one_io(&rig.write(1, 1));
    let (stop, op) = one_io(&rig.done(sync));
    assert_eq!(op, IoOp::StopFast);
    assert_eq!(rig.write(2, 1), []);
    assert_eq!(ios(&rig.done(stop)), []);
    let (last, op) = one_io(&rig.done(late));
    assert_eq!(op, IoOp::SYNC);
    let (_, message) = one_sent(&rig.done(last));
    assert_eq!(message, ToServer::SnapshotAdviceOk { advice: RequestToken([1; 16]) });
    assert_eq!(rig.write(3, 1), []);
    let resume = FromServer::Resume { advice: RequestToken([1; 16]), epoch: Epoch(2), all_unique: false };
    let out = rig.frame(RequestId(0), resume);
    let (_, message) = one_sent(&out);
    assert_eq!(message, ToServer::QueryWrite { ranges: vec![range(2, 2)] });
}

#[test]
fn grants_that_arrive_during_a_drain_are_thrown_away() {
    let mut rig = writer(false);
    let (id, _) = one_sent(&rig.write(3, 1));
    let sync = advise(&mut rig, 1);
    assert_eq!(rig.grant(id, 1, &[3]), []);
    let stop = one_io(&rig.done(sync)).0;
    let last = one_io(&rig.done(stop)).0;
    rig.done(last);
    let resume = FromServer::Resume { advice: RequestToken([1; 16]), epoch: Epoch(1), all_unique: false };
    assert!(matches!(one_sent(&rig.frame(RequestId(0), resume)).1, ToServer::QueryWrite { .. }));
}

#[test]
fn a_known_advice_is_drained_anew() {
    let mut rig = writer(true);
    for _ in 0..2 {
        let sync = advise(&mut rig, 1);
        let stop = one_io(&rig.done(sync)).0;
        let last = one_io(&rig.done(stop)).0;
        one_sent(&rig.done(last));
        let resume = FromServer::Resume { advice: RequestToken([1; 16]), epoch: Epoch(1), all_unique: true };
        rig.frame(RequestId(0), resume);
        let io = one_io(&rig.write(1, 1)).0;
        rig.done(io);
    }
}

#[test]
fn told_that_an_advice_follows_the_client_writes_nothing_until_resumed() {
    let mut rig = Rig::new(writer_config());
    rig.attach(identify_ok(1, true, true));
    assert_eq!(rig.write(1, 1), []);
    let last = advise(&mut rig, 1);
    one_sent(&rig.done(last));
    assert_eq!(rig.write(2, 1), []);
    let resume = FromServer::Resume { advice: RequestToken([1; 16]), epoch: Epoch(2), all_unique: false };
    one_sent(&rig.frame(RequestId(0), resume));
}

#[test]
fn an_unanswered_advice_dies_with_its_connection() {
    let mut rig = writer(true);
    let sync = advise(&mut rig, 1);
    let stop = one_io(&rig.done(sync)).0;
    let last = one_io(&rig.done(stop)).0;
    rig.step(Input::Disconnected { conn: ConnId(1) });
    assert_eq!(sent(&rig.done(last)), []);
    assert_eq!(rig.write(1, 1), []);
    rig.term = 2;
    let out = rig.attach(identify_ok(1, true, false));
    assert!(ios(&out).iter().any(|(_, op)| matches!(op, IoOp::HeadWrite { .. })));
}

/// A writer in the first sync of a drain, whose guest has just written what the medium takes in an eighth of a second: a whole
/// second of its share. One write waits. Gives that sync.
fn braked(rig: &mut Rig) -> IoId {
    let sync = advise(rig, 1);
    let (stop, op) = one_io(&rig.step(Input::Written { bytes: WRITEBACK_BYTES / 8 }));
    assert_eq!(op, IoOp::StopFast);
    assert_eq!(rig.done(stop), []);
    assert_eq!(rig.write(1, 1), []);
    sync
}

fn writes_go_on(out: &[Output]) -> bool {
    out.iter().any(|output| matches!(output, Output::OpenFast { .. }))
        && ios(out).iter().any(|(_, op)| matches!(op, IoOp::HeadWrite { .. }))
}

#[test]
fn a_guest_that_outruns_the_first_sync_is_held_to_its_share() {
    let mut rig = writer(true);
    let began = rig.now;
    braked(&mut rig);
    assert_eq!(ios(&rig.after(759)), []);
    assert_eq!(rig.core.next_deadline(), Some(began.after(Duration::from_millis(760))));
    assert!(writes_go_on(&rig.after(1)));
}

#[test]
fn large_writes_that_waited_for_the_brake_go_one_by_one() {
    let mut rig = writer(true);
    braked(&mut rig);
    for nth in 1..=32 {
        assert_eq!(rig.write(nth * 256, 256), []);
    }
    let writes =
        |out: &[Output]| ios(out).iter().filter(|(_, op)| matches!(op, IoOp::HeadWrite { .. })).count();
    assert_eq!(writes(&rig.after(770)), 2, "the small one, and the first MiB");
    assert_eq!(writes(&rig.after(125)), 1);
}

#[test]
fn a_guest_within_its_share_is_never_held() {
    let mut rig = writer(true);
    advise(&mut rig, 1);
    for _ in 0..40 {
        assert_eq!(rig.step(Input::Written { bytes: WRITEBACK_BYTES / 80 }), []);
        rig.after(100);
    }
}

#[test]
fn the_brake_ends_with_its_drain_however_that_ends() {
    let resume = || FromServer::Resume { advice: RequestToken([1; 16]), epoch: Epoch(1), all_unique: true };

    let mut rig = writer(true);
    let sync = braked(&mut rig);
    let last = one_io(&rig.done(sync)).0;
    one_sent(&rig.done(last));
    assert!(writes_go_on(&rig.frame(RequestId(0), resume())), "answered");

    let mut rig = writer(true);
    braked(&mut rig);
    assert!(writes_go_on(&rig.frame(RequestId(0), resume())), "the server gave up");

    let mut rig = writer(true);
    braked(&mut rig);
    assert!(writes_go_on(&rig.step(Input::Disconnected { conn: ConnId(1) })), "the server is gone");
}

const ADVICE: RequestToken = RequestToken([1; 16]);

/// A writer whose first sync has run for a second. Gives that sync.
fn put_off(rig: &mut Rig) -> IoId {
    let (sync, began) = (advise(rig, 1), rig.now);
    assert_eq!(rig.core.next_deadline(), Some(began.after(Duration::from_millis(50))));
    assert_eq!(one_sent(&rig.after(50)).1, ToServer::Presyncing { advice: ADVICE });
    assert_eq!(rig.after(950), []);
    sync
}

/// The syncs that follow the first one take so many milliseconds each, and then the writer is ready.
fn presynced_after(rig: &mut Rig, syncs_ms: &[u64]) {
    let mut sync = put_off(rig);
    for &ms in syncs_ms {
        let (next, op) = one_io(&rig.done(sync));
        assert_eq!((op, rig.count("Presynced")), (PRESYNC, 0));
        rig.after(ms);
        sync = next;
    }
    let out = rig.done(sync);
    assert_eq!((ios(&out), one_sent(&out).1), (vec![], ToServer::Presynced { advice: ADVICE }));
}

#[test]
fn after_a_long_sync_more_follow_until_one_is_short_or_they_get_no_shorter() {
    presynced_after(&mut writer(true), &[200, 60, 20]);
    presynced_after(&mut writer(true), &[200, 150]);
}

#[test]
fn a_throttled_write_is_issued_when_the_last_presync_ends() {
    let mut rig = writer(false);
    let (id, _) = one_sent(&rig.write(1, 1));
    let (write, _) = one_io(&rig.grant(id, 1, &[1]));
    rig.done(write);
    let first = put_off(&mut rig);
    let (last, _) = one_io(&rig.done(first));
    let (stop, _) = one_io(&rig.step(Input::Written { bytes: WRITEBACK_BYTES / 8 }));
    rig.done(stop);
    assert_eq!(rig.write(1, 1), []);
    assert!(writes_go_on(&rig.done(last)));
}

#[test]
fn who_has_put_the_drain_off_stops_when_he_is_advised_again() {
    let mut rig = writer(true);
    presynced_after(&mut rig, &[10]);
    let (write, _) = one_io(&rig.write(1, 1));
    let (stop, op) = one_io(&rig.frame(RequestId(7), FromServer::SnapshotAdvice { advice: ADVICE }));
    assert_eq!(op, IoOp::StopFast);
    assert_eq!(rig.done(stop), []);
    let (last, _) = one_io(&rig.done(write));
    assert_eq!(one_sent(&rig.done(last)), (RequestId(7), ToServer::SnapshotAdviceOk { advice: ADVICE }));
}

#[test]
fn who_is_advised_again_before_he_is_ready_says_so_again() {
    let mut rig = writer(true);
    put_off(&mut rig);
    let out = rig.frame(RequestId(7), FromServer::SnapshotAdvice { advice: ADVICE });
    assert_eq!(
        (ios(&out), one_sent(&out)),
        (vec![], (RequestId(7), ToServer::Presyncing { advice: ADVICE }))
    );
}

#[test]
fn who_waits_for_others_syncs_what_his_guest_writes() {
    let mut rig = writer(true);
    presynced_after(&mut rig, &[10]);
    let bytes = WRITEBACK_BYTES / 50;
    assert_eq!(rig.step(Input::Written { bytes }), []);
    let (sync, op) = one_io(&rig.step(Input::Written { bytes }));
    assert_eq!((op, rig.done(sync)), (PRESYNC, vec![]));
}

#[test]
fn first_writes_do_not_wait_for_a_drain_that_is_put_off() {
    let mut rig = writer(false);
    advise(&mut rig, 1);
    assert_eq!(rig.write(3, 1), []);
    let (id, query) = sent(&rig.after(50)).pop().expect("messages");
    assert_eq!(query, ToServer::QueryWrite { ranges: vec![range(3, 1)] });
    assert!(matches!(one_io(&rig.grant(id, 1, &[3])).1, IoOp::HeadWrite { .. }));
}

#[test]
fn a_guest_goes_on_over_a_new_connection_and_a_server_that_hung_up_is_not_told_again() {
    for (terms_later, told) in [(0, 1), (1, 2)] {
        let mut rig = writer(true);
        put_off(&mut rig);
        rig.step(Input::Disconnected { conn: ConnId(1) });
        rig.term += terms_later;
        rig.attach(identify_ok(1, true, true));
        advise(&mut rig, 1);
        rig.after(1000);
        assert_eq!(rig.count("Presyncing"), told);
        assert!(matches!(one_io(&rig.write(1, 1)).1, IoOp::HeadWrite { .. }));
    }
}

#[test]
fn whose_sync_failed_is_never_ready() {
    let mut rig = writer(true);
    let io = put_off(&mut rig);
    let out = rig.step(Input::IoDone { io, result: Err(IoFailure::NoSpace) });
    assert_eq!((one_io(&out).1, sent(&out)), (IoOp::StopFast, vec![]));
}

#[test]
fn no_sync_of_a_drain_outlives_a_release() {
    let mut rig = writer(true);
    let stop = one_io(&rig.request(Op::Release, 0, 0)).0;
    let last = one_io(&rig.done(stop)).0;
    let mut running = vec![advise(&mut rig, 1), last];
    let mut said = Vec::new();
    while let Some(io) = running.pop() {
        assert!(!said.contains(&ToServer::Release), "the files would be closed under a sync");
        let out = rig.done(io);
        running.extend(ios(&out).into_iter().map(|(io, _)| io));
        said.extend(sent(&out).into_iter().map(|(_, message)| message));
    }
    assert!(said.contains(&ToServer::Release));
    assert_eq!(rig.frame(RequestId(0), FromServer::SnapshotAdvice { advice: RequestToken([2; 16]) }), []);
}
