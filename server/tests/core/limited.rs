//! Storage that cannot reserve space, punch holes or report allocation, and space that cannot be freed.

use std::collections::BTreeMap;
use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, ServerStatus, Source};
use csnap_proto::message::volume::{Attach, FromServer, ToServer};
use csnap_proto::{ChunkRange, ChunkSize, PoolId, Term};
use csnap_server::core::{Config, ConnId, CopyError, Input, OnFull, Output, TaskDone};
use csnap_server::state::{Record, State};
use csnap_storage::Capabilities;

use crate::desk::Desk;
use crate::words::{name, range, target};

const CHUNK_BYTES: u64 = 4096;

fn desk() -> Desk {
    let config = Config { on_full: OnFull::DropSnapshots, low_bytes: 1 << 20, ..Config::of(name("n1")) };
    let mut desk = Desk::with(config, Term(1), State::new(PoolId([7; 16])));
    desk.core.set_capabilities(Capabilities::NONE);
    desk
}

/// A thin volume with the snapshots a, b, … of which each is followed by one of these writes.
fn thin(writes: &[ChunkRange]) -> Desk {
    let mut desk = desk();
    desk.connect(1, 1, Attach::Operator);
    let (chunk, source) = (ChunkSize::MIN, Source::Thin);
    desk.operate(1, 1, OperatorRequest::VolumeCreate { name: name("v"), size_bytes: 1 << 30, chunk, source });
    desk.connect(2, 2, Attach::Writer(name("v")));
    for ((sequence, snapshot), written) in (2..).zip('a'..).zip(writes) {
        desk.snapshot(sequence, &snapshot.to_string());
        let epoch = desk.core.state().volume(desk.volume_named("v")).expect("it was made").epoch;
        assert_eq!(
            desk.ask(ConnId(2), ToServer::Commit { epoch, raised: vec![*written] }),
            FromServer::Committed
        );
    }
    desk
}

/// The status when the head of `v` takes `head_bytes`.
fn status(desk: &mut Desk, head_bytes: u64) -> ServerStatus {
    desk.held.tasks = true;
    let id = desk.start(1, 90, OperatorRequest::Status);
    desk.held.tasks = false;
    let Some(Output::Start { task, .. }) = desk.waiting.pop() else { panic!("nothing is measured") };
    let heads = BTreeMap::from([(desk.volume_named("v"), head_bytes)]);
    desk.give(Input::TaskEnded {
        task,
        done: TaskDone::Measured { free_bytes: 0, heads, others: Default::default() },
    });
    let Some(FromServer::Operated(OperatorReply::Status(status))) = desk.answer_to(id) else {
        panic!("no status")
    };
    (**status).clone()
}

fn run_low(desk: &mut Desk) {
    desk.held.free_bytes = Some(0);
    (0..9).for_each(|_| desk.pass(Duration::from_secs(1)));
}

#[test]
fn only_snapshots_that_free_a_whole_layer_are_dropped() {
    // a holds part of the head, b a whole layer, and c part of a layer that the volume still reads.
    let mut desk = thin(&[range(0, 10), range(0, 20), range(0, 5)]);
    let weigh = |desk: &mut Desk, sequence, snapshot| {
        desk.operate(1, sequence, OperatorRequest::SnapshotsWeigh { targets: vec![target(snapshot)] })
    };
    let bytes = |chunks| FromServer::Operated(OperatorReply::Bytes(chunks * CHUNK_BYTES));
    assert_eq!(
        [(20, "v@a"), (21, "v@b"), (22, "v@c")].map(|(n, s)| weigh(&mut desk, n, s)),
        [0, 10, 0].map(bytes)
    );
    run_low(&mut desk);
    assert_eq!(desk.dropped, ["v@b"]);
    assert!(desk.journal.iter().any(|record| matches!(record, Record::LayerRemoved { .. })));
    desk.check();
}

#[test]
fn dead_chunks_of_a_live_layer_are_reported_as_not_reclaimable() {
    let mut desk = thin(&[range(0, 20), range(0, 5)]);
    assert_eq!(
        status(&mut desk, 3 * CHUNK_BYTES).used_bytes,
        (3 + 25) * CHUNK_BYTES,
        "layers are counted in the map"
    );
    let targets = vec![target("v@a"), target("v@b")];
    desk.operate(1, 20, OperatorRequest::SnapshotsDelete { targets, force: false });
    desk.pass(Duration::from_secs(1));
    let status = status(&mut desk, 3 * CHUNK_BYTES);
    assert_eq!((status.used_bytes, status.held_bytes), ((3 + 25) * CHUNK_BYTES, (3 + 5) * CHUNK_BYTES));
    assert!(status.held_because.concat().contains("not reclaimable"), "{status:?}");
    assert!(!desk.journal.iter().any(|record| matches!(record, Record::LayerPunched { .. })));
}

#[test]
fn an_in_place_snapshot_is_dropped_for_a_copy_out_and_not_for_free_space() {
    let mut desk = desk().and_writer();
    for (sequence, snapshot) in [(2, "a"), (3, "b")] {
        desk.snapshot(sequence, snapshot);
        desk.write(0, 100);
    }
    run_low(&mut desk);
    assert!(desk.dropped.is_empty(), "the file system would get nothing back");
    // Space that was never written seemed reserved, and is not there.
    (desk.held.copies, desk.held.growth_fails) = (true, true);
    let id = desk.say(ConnId(2), ToServer::QueryWrite { ranges: vec![range(200, 100)] });
    let Some(Output::CopyOut { copy, .. }) = desk.waiting.pop() else { panic!("nothing is copied") };
    desk.held.copies = false;
    desk.give(Input::CopiedOut { copy, result: Err(CopyError::NoSpace) });
    (0..9).for_each(|_| desk.pass(Duration::from_millis(100)));
    assert!(matches!(desk.answer_to(id), Some(FromServer::WriteOk { no_space, .. }) if no_space.is_empty()));
    assert_eq!(desk.dropped, ["v@a"]);
    desk.check();
}

#[test]
fn a_layer_is_checksummed_only_where_the_map_has_chunks() {
    let far = 200_000;
    let mut desk = thin(&[range(far, 2)]);
    desk.held.sums = true;
    desk.snapshot(9, "z");
    let [Output::SumWithin { extents, .. }] = &desk.waiting[..] else { panic!("{:?}", desk.waiting) };
    assert_eq!(*extents, std::iter::once(far * CHUNK_BYTES..(far + 2) * CHUNK_BYTES).collect());
}

#[test]
fn checksums_that_failed_are_tried_again_soon_and_then_less_often() {
    let mut desk = thin(&[range(0, 1)]);
    desk.held.sums = true;
    desk.snapshot(9, "z");
    let mut attempts = Vec::new();
    for second in 0..200 {
        if let Some(Output::SumWithin { layer, .. }) = desk.waiting.pop() {
            attempts.push(second);
            desk.give(Input::Summed { layer, failed: Some("no space left".to_owned()) });
        }
        desk.pass(Duration::from_secs(1));
    }
    assert_eq!(attempts, [0, 20, 40, 80, 160]);
}

#[test]
fn files_that_cannot_be_removed_are_reported_and_tried_again() {
    let mut desk = desk();
    desk.connect(1, 1, Attach::Operator);
    let (chunk, source) = (ChunkSize::MIN, Source::Thin);
    desk.operate(1, 1, OperatorRequest::VolumeCreate { name: name("v"), size_bytes: 1 << 30, chunk, source });
    desk.held.removals = true;
    desk.operate(1, 2, OperatorRequest::VolumeDelete { name: name("v") });
    let Some(Output::RemoveHead { volume, .. }) = desk.waiting.pop() else { panic!("nothing is removed") };
    desk.give(Input::HeadNotRemoved { volume, reason: "read-only".to_owned() });
    desk.pass(Duration::from_secs(1));
    assert!(desk.exit.is_none() && desk.waiting.is_empty());
    let status = desk.operate(1, 3, OperatorRequest::Status);
    assert!(format!("{status:?}").contains("read-only"), "{status:?}");
    desk.pass(Duration::from_secs(10));
    assert!(matches!(desk.waiting[..], [Output::RemoveHead { .. }]));
}
