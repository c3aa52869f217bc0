//! Thin volumes that are rolled back to a snapshot at once, whoever has them.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, RefusalKind, Source};
use csnap_proto::message::volume::{Attach, FromServer, Place, ToServer};
use csnap_proto::{Epoch, Layer, VolumeId};
use csnap_server::core::{ConnId, Output};

use crate::desk::Desk;
use crate::words::{name, range, refused, target, token, volume_from};

const DONE: FromServer = FromServer::Operated(OperatorReply::Done);

/// An operator on connection 1, and a thin volume `t` with its writer on connection 2.
fn with_thin() -> (Desk, VolumeId) {
    add_thin(Desk::new())
}

fn add_thin(mut desk: Desk) -> (Desk, VolumeId) {
    desk.connect(1, 1, Attach::Operator);
    desk.operate(1, 1, volume_from(Source::Thin, "t", 64 * 4096));
    desk.connect(2, 2, Attach::Writer(name("t")));
    let volume = desk.volume_named("t");
    (desk, volume)
}

fn snapshot(desk: &mut Desk, number: u64, snapshot: &str) {
    let request = OperatorRequest::SnapshotCreate { target: target(snapshot), token: token(number) };
    desk.start(1, number, request);
    desk.drained(2, number);
}

fn roll_back(volume: VolumeId, to: (&str, u64), keep: &str, number: u64) -> OperatorRequest {
    let (target, identity) = (target(to.0), (volume, Epoch(to.1)));
    OperatorRequest::VolumeRollback { target, identity, keep: name(keep), token: token(number) }
}

fn raise(desk: &mut Desk, epoch: u64, first: u64) {
    let raised = vec![range(first, 1)];
    assert_eq!(desk.ask(ConnId(2), ToServer::Commit { epoch: Epoch(epoch), raised }), FromServer::Committed);
}

fn place_of(desk: &mut Desk, chunk: u64) -> Place {
    match desk.ask(ConnId(2), ToServer::QueryMap { ranges: vec![range(chunk, 1)] }) {
        FromServer::Map { extents } => extents[0].place,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_unmapped_run_ends_at_the_first_chunk_with_an_entry() {
    let (mut desk, volume) = with_thin();
    snapshot(&mut desk, 2, "t@a");
    raise(&mut desk, 2, 7);
    let mut unmapped =
        |first| match desk.ask(ConnId(2), ToServer::QueryUnmapped { range: range(first, 1 << 40) }) {
            FromServer::Map { extents } => extents.first().map(|run| (run.range, run.place)),
            other => panic!("{other:?}"),
        };
    let head = Place::Layer(Layer::head(volume));
    assert_eq!([2, 7, 8].map(&mut unmapped), [Some((range(2, 5), head)), None, Some((range(8, 56), head))]);
}

#[test]
fn a_writer_drains_goes_on_and_finds_what_was_there() {
    let (mut desk, volume) = with_thin();
    snapshot(&mut desk, 2, "t@a");
    raise(&mut desk, 2, 7);
    let layer = |epoch: u64| Place::Layer(Layer { volume, epoch: Epoch(epoch) });
    assert_eq!(place_of(&mut desk, 7), layer(2));
    let id = desk.start(1, 3, roll_back(volume, ("t@a", 1), "kept", 3));
    assert!(matches!(desk.to(2).last(), Some(FromServer::RollbackAdvice { .. })), "{:?}", desk.to(2).last());
    assert_eq!(desk.answer_to(id), None);
    desk.drained(2, 3);
    let Some(FromServer::Operated(OperatorReply::Snapshot(kept))) = desk.answer_to(id) else {
        panic!("made")
    };
    assert_eq!((kept.target.to_string().as_str(), kept.epoch), ("t@kept", Epoch(2)));
    assert!(matches!(desk.to(2).last(), Some(FromServer::Resume { epoch: Epoch(3), .. })));
    assert_eq!(place_of(&mut desk, 7), Place::Layer(Layer::head(volume)));
    raise(&mut desk, 3, 8);
    assert_eq!(place_of(&mut desk, 8), layer(3));
    // What it goes on from stays, under another name, until what was left is gone.
    let delete = |snapshot| OperatorRequest::SnapshotDelete { target: target(snapshot), force: false };
    let doomed = desk.operate(1, 4, delete("t@a"));
    assert!(matches!(doomed, FromServer::Operated(OperatorReply::Snapshot(_))), "{doomed:?}");
    let FromServer::Refused(why) = desk.operate(1, 5, delete("t@a.deleted-1")) else {
        panic!("it is needed")
    };
    assert!(why.reason.contains("up to kept"), "{}", why.reason);
    assert_eq!(desk.operate(1, 6, delete("t@kept")), DONE);
    (0..4).for_each(|_| desk.pass(std::time::Duration::from_millis(100)));
    assert_eq!(desk.core.state().snapshots(volume).count(), 0);
    desk.check();
}

#[test]
fn a_guest_does_not_lose_the_end_of_its_disk() {
    let (mut desk, volume) = with_thin();
    snapshot(&mut desk, 2, "t@a");
    desk.say(ConnId(2), ToServer::Release);
    desk.connect_of(1, 3, 3, Attach::Writer(name("t")));
    let resize = |blocks: u64| OperatorRequest::VolumeResize { name: name("t"), size_bytes: blocks * 4096 };
    assert_eq!(desk.operate(1, 3, resize(100)), DONE);
    let again = desk.operate(1, 4, roll_back(volume, ("t@a", 1), "kept", 4));
    assert_eq!(refused(&again), Some(RefusalKind::Busy));
    desk.say(ConnId(3), ToServer::Release);
    let done = desk.operate(1, 5, roll_back(volume, ("t@a", 1), "kept", 5));
    assert!(matches!(done, FromServer::Operated(OperatorReply::Snapshot(_))), "{done:?}");
    assert_eq!(desk.core.state().volume(volume).map(|of| of.size_bytes), Some(64 * 4096));
    let done = desk.operate(1, 6, roll_back(volume, ("t@kept", 2), "again", 6));
    assert!(matches!(done, FromServer::Operated(OperatorReply::Snapshot(_))), "{done:?}");
    assert_eq!(desk.core.state().volume(volume).map(|of| of.size_bytes), Some(100 * 4096));
    desk.check();
}

#[test]
fn what_was_overwritten_in_place_has_to_be_copied() {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    let volume = desk.volume_named("v");
    let must_copy = FromServer::Operated(OperatorReply::MustCopy);
    assert_eq!(desk.operate(1, 3, roll_back(volume, ("v@a", 1), "kept", 3)), must_copy);
    assert_eq!(desk.core.state().snapshots(volume).count(), 1, "nothing was done");
    let other = roll_back(volume, ("v@a", 2), "kept", 4);
    assert_eq!(refused(&desk.operate(1, 4, other)), Some(RefusalKind::NotFound), "another of that name");
}

/// Whoever resizes a volume zeroes the end that is to go. That counts for nothing if it was rolled back meanwhile, on whatever connection.
#[test]
fn a_volume_that_was_rolled_back_meanwhile_is_not_cut_off() {
    resize_after_a_rollback(Desk::new());
}

fn resize_after_a_rollback(desk: Desk) {
    let (mut desk, volume) = add_thin(desk);
    snapshot(&mut desk, 2, "t@a");
    desk.say(ConnId(2), ToServer::Release);
    let resizer = |desk: &mut Desk, conn, who| desk.connect_of(1, conn, who, Attach::Writer(name("t")));
    resizer(&mut desk, 3, 3);
    let id = desk.start(1, 3, roll_back(volume, ("t@a", 1), "kept", 3));
    desk.drained(3, 3);
    assert!(matches!(desk.answer_to(id), Some(FromServer::Operated(OperatorReply::Snapshot(_)))));
    resizer(&mut desk, 4, 3);
    let resize = || OperatorRequest::VolumeResize { name: name("t"), size_bytes: 32 * 4096 };
    assert_eq!(refused(&desk.operate(1, 4, resize())), Some(RefusalKind::Busy), "it was cut off");
    desk.say(ConnId(4), ToServer::Release);
    resizer(&mut desk, 5, 5);
    assert_eq!(desk.operate(1, 5, resize()), DONE, "whoever comes later zeroes it again");
    desk.check();
}

#[test]
fn the_writer_of_a_flattened_clone_forgets_its_places() {
    flatten_under_a_writer(Desk::new());
}

fn flatten_under_a_writer(desk: Desk) {
    let (mut desk, _) = add_thin(desk);
    snapshot(&mut desk, 2, "t@a");
    desk.operate(1, 3, volume_from(Source::Clone { of: target("t@a") }, "c", 0));
    desk.connect(3, 3, Attach::Writer(name("c")));
    desk.start(1, 4, OperatorRequest::VolumeFlatten { volume: desk.volume_named("c"), is_copied: true });
    assert!(matches!(desk.to(3).last(), Some(FromServer::RollbackAdvice { .. })), "it was not told");
}

#[test]
fn a_layer_gets_checksums_only_once_it_is_closed_for_good() {
    close_a_layer(Desk::new());
}

fn close_a_layer(desk: Desk) {
    let (mut desk, volume) = add_thin(desk);
    snapshot(&mut desk, 2, "t@a");
    raise(&mut desk, 2, 0);
    desk.pass(Duration::from_secs(5));
    desk.start(1, 3, roll_back(volume, ("t@a", 1), "kept", 3));
    (desk.held.gates, desk.held.sums) = (true, true);
    desk.drained(2, 3);
    desk.pass(Duration::from_secs(2));
    assert!(!desk.waiting.iter().any(|output| matches!(output, Output::SumWithin { .. })), "it is summed");
}

#[cfg(feature = "canary")]
mod canaries {
    use csnap_proto::{PoolId, Term};
    use csnap_server::core::Config;
    use csnap_server::core::canary::{Broken, Canary};
    use csnap_server::state::State;

    use super::{Desk, name};

    fn breaking(rule: Canary) -> Desk {
        let config = Config { broken: Broken::rule(rule), ..Config::of(name("n1")) };
        Desk::with(config, Term(1), State::new(PoolId([7; 16])))
    }

    #[test]
    #[should_panic(expected = "it was cut off")]
    fn canary_resize_after_a_rollback() {
        super::resize_after_a_rollback(breaking(Canary::ResizeOverRollback));
    }

    #[test]
    #[should_panic(expected = "it was not told")]
    fn canary_flatten_under_a_writer() {
        super::flatten_under_a_writer(breaking(Canary::FlattenUntold));
    }

    #[test]
    #[should_panic(expected = "it is summed")]
    fn canary_close_a_layer() {
        super::close_a_layer(breaking(Canary::SumBeforeRecord));
    }
}
