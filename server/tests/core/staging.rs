//! A thin volume that takes a stream is as it was, or complete.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, RefusalKind, Source};
use csnap_proto::message::staging::{PARKED, StagingRequest};
use csnap_proto::message::volume::{Attach, FromServer, Place, ToServer};
use csnap_proto::{Epoch, Layer, PoolId, Term, VolumeId};
use csnap_server::core::canary::Broken;
use csnap_server::core::{Config, ConnId};
use csnap_server::state::State;

use crate::desk::Desk;
use crate::words::{name, range, refused, target, token, volume_from};

const DONE: FromServer = FromServer::Operated(OperatorReply::Done);

/// The thin volume `t` with its snapshot `a`. The receiver is process 1, with its operator's session on connection 1.
fn with_base(broken: Broken) -> (Desk, VolumeId) {
    let mut desk =
        Desk::with(Config { broken, ..Config::of(name("n1")) }, Term(1), State::new(PoolId([7; 16])));
    desk.connect(1, 1, Attach::Operator);
    desk.operate(1, 1, volume_from(Source::Thin, "t", 64 * 4096));
    desk.operate(1, 2, OperatorRequest::SnapshotCreate { target: target("t@a"), token: token(2) });
    let volume = desk.volume_named("t");
    (desk, volume)
}

fn begin(volume: VolumeId) -> OperatorRequest {
    let (base, identity) = (target("t@a"), (volume, Epoch(1)));
    OperatorRequest::Staging(StagingRequest::Begin { base, identity, in_place: false })
}

/// Process `instance` attaches `t` on connection `conn`, and writes chunk 7.
fn write(desk: &mut Desk, instance: u8, conn: u8) {
    let FromServer::IdentifyOk(ok) = desk.connect_of(instance, conn.into(), conn, Attach::Writer(name("t")))
    else {
        panic!("it may attach")
    };
    let commit = ToServer::Commit { epoch: ok.epoch, raised: vec![range(7, 1)] };
    assert_eq!(desk.ask(ConnId(conn.into()), commit), FromServer::Committed);
}

fn is_as_it_was(desk: &Desk, volume: VolumeId) -> bool {
    desk.core.state().head_map(volume, range(7, 1))[0].place == Place::Layer(Layer::head(volume))
}

fn snapshots(desk: &Desk, volume: VolumeId) -> Vec<String> {
    desk.core.state().snapshots(volume).map(|snapshot| snapshot.name.to_string()).collect()
}

fn end_the_receiver(broken: Broken) {
    let (mut desk, volume) = with_base(broken);
    assert_eq!(desk.operate(1, 3, begin(volume)), DONE);
    write(&mut desk, 1, 2);
    desk.say(ConnId(1), ToServer::Release);
    desk.pass(Duration::from_secs(1));
    assert!(!is_as_it_was(&desk, volume), "a volume is not rolled back under its writer");
    desk.say(ConnId(2), ToServer::Release);
    let mut desk =
        Desk::with(Config { broken, ..Config::of(name("n2")) }, Term(2), desk.core.state().clone());
    desk.pass(Duration::from_secs(1));
    assert!(matches!(desk.connect(3, 3, Attach::Writer(name("t"))), FromServer::IdentifyOk(_)));
    assert!(is_as_it_was(&desk, volume), "a guest finds half a stream");
    assert_eq!(snapshots(&desk, volume), ["a"]);
    desk.check();
}

#[test]
fn the_next_server_undoes_the_stream_of_a_receiver_that_is_gone() {
    end_the_receiver(Broken::default());
}

#[cfg(feature = "canary")]
#[test]
#[should_panic(expected = "a guest finds half a stream")]
fn canary_free_without_undo() {
    end_the_receiver(Broken::rule(csnap_server::core::canary::Canary::FreeWithoutUndo));
}

fn begin_after_a_write(broken: Broken) {
    let (mut desk, volume) = with_base(broken);
    write(&mut desk, 2, 2);
    desk.say(ConnId(2), ToServer::Release);
    let written = FromServer::Operated(OperatorReply::Written);
    assert_eq!(desk.operate(1, 3, begin(volume)), written, "an undo would lose the write");
}

#[test]
fn a_volume_that_was_written_since_its_base_is_not_reserved() {
    begin_after_a_write(Broken::default());
}

#[cfg(feature = "canary")]
#[test]
#[should_panic(expected = "an undo would lose the write")]
fn canary_stage_over_writes() {
    begin_after_a_write(Broken::rule(csnap_server::core::canary::Canary::StageOverWrites));
}

#[test]
fn a_receiver_parks_its_data_for_another_process_and_resumes() {
    let (mut desk, volume) = with_base(Broken::default());
    let staging = OperatorRequest::Staging;
    desk.operate(1, 3, begin(volume));
    write(&mut desk, 1, 2);
    assert_eq!(refused(&desk.connect(3, 3, Attach::Writer(name("t")))), Some(RefusalKind::Later));
    assert_eq!(desk.to(2).last(), Some(&&FromServer::Wanted));
    desk.say(ConnId(2), ToServer::Release);
    assert_eq!(desk.operate(1, 4, staging(StagingRequest::Abandon(volume, Some(token(9))))), DONE);
    assert!(is_as_it_was(&desk, volume));
    assert_eq!(snapshots(&desk, volume), ["a", PARKED]);
    assert!(matches!(desk.connect(4, 4, Attach::Writer(name("t"))), FromServer::IdentifyOk(_)));
    desk.say(ConnId(4), ToServer::Release);

    assert_eq!(desk.operate(1, 5, begin(volume)), DONE);
    let resumed = FromServer::Operated(OperatorReply::Resumed);
    assert_eq!(desk.operate(1, 6, staging(StagingRequest::Resume(volume, token(9)))), resumed);
    assert!(!is_as_it_was(&desk, volume));
    desk.check();
}

#[test]
fn another_stream_drops_the_parked_data() {
    let (mut desk, volume) = with_base(Broken::default());
    let staging = OperatorRequest::Staging;
    desk.operate(1, 3, begin(volume));
    write(&mut desk, 1, 2);
    desk.say(ConnId(2), ToServer::Release);
    desk.operate(1, 4, staging(StagingRequest::Abandon(volume, Some(token(9)))));
    desk.operate(1, 5, begin(volume));
    assert_eq!(desk.operate(1, 6, staging(StagingRequest::Resume(volume, token(10)))), DONE);
    assert!(is_as_it_was(&desk, volume));
    assert_eq!(snapshots(&desk, volume), ["a"]);
}
