//! Free space of the store goes back at a pace that depends on who would notice.

use std::time::Duration;

use csnap_proto::InstanceId;
use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::message::volume::ToServer;
use csnap_server::core::{ConnId, Input};
use csnap_server::state::Record;

use crate::desk::Desk;
use crate::words::{range, target};

const AMPLE_BYTES: u64 = 100 << 30;

/// Eight snapshots that hold 16 MiB each, and a writer; so much was seen free.
fn with_snapshots(free_bytes: u64) -> Desk {
    with_so_many(8, free_bytes)
}

fn with_so_many(snapshots: u64, free_bytes: u64) -> Desk {
    let mut desk = Desk::with_writer();
    desk.held.free_bytes = Some(free_bytes);
    for nth in 0..snapshots {
        desk.snapshot(2 + nth, &format!("s{nth}"));
        desk.write(0, 4096);
    }
    desk.pass(Duration::from_secs(5));
    desk
}

/// Deletes them: after how many ticks of 50 ms the store takes no space.
fn ticks_until_empty(desk: &mut Desk) -> usize {
    for nth in 0..8 {
        let target = target(&format!("v@s{nth}"));
        desk.operate(1, 20 + nth, OperatorRequest::SnapshotDelete { target, force: false });
    }
    let ticks = (1..100).find(|_| {
        desk.pass(Duration::from_millis(50));
        desk.core.state().unused_store_bytes() == 0
    });
    desk.check();
    assert_eq!(desk.core.state().used_bytes(), 0);
    ticks.expect("all comes back")
}

#[test]
fn beside_a_guest_a_slice_is_followed_by_a_rest() {
    // Seven rests of 160 ms, which end at the fourth tick.
    assert_eq!(ticks_until_empty(&mut with_snapshots(AMPLE_BYTES)), 28);
}

#[test]
fn there_is_no_rest_where_space_is_short() {
    assert_eq!(ticks_until_empty(&mut with_snapshots(2 << 30)), 1);
}

#[test]
fn a_slice_in_a_hurry_is_larger_but_not_all_there_is() {
    let mut desk = with_so_many(24, 2 << 30);
    let targets = (0..24).map(|nth| target(&format!("v@s{nth}"))).collect();
    desk.operate(1, 50, OperatorRequest::SnapshotsDelete { targets, force: false });
    desk.pass(Duration::from_secs(1));
    let slices_mib = desk.journal.iter().filter_map(|record| match record {
        Record::Punched { extents } => Some(extents.iter().map(|extent| extent.blocks).sum::<u32>() >> 8),
        _ => None,
    });
    assert_eq!((slices_mib.max(), desk.core.state().unused_store_bytes()), (Some(256), 0));
}

#[test]
fn there_is_no_rest_once_the_store_could_not_grow() {
    let mut desk = with_snapshots(AMPLE_BYTES);
    desk.snapshot(10, "more");
    desk.held.growth_fails = true;
    desk.say(ConnId(2), ToServer::QueryWrite { ranges: vec![range(0, 4096)] });
    assert_eq!(ticks_until_empty(&mut desk), 1);
}

#[test]
fn there_is_no_rest_without_guests() {
    let mut desk = with_snapshots(AMPLE_BYTES);
    desk.give(Input::Closed { conn: ConnId(2) });
    let looked_at = vec![desk.volume_named("v")];
    desk.operate(1, 10, OperatorRequest::Reaped { instance: InstanceId([2; 16]), looked_at });
    assert_eq!(ticks_until_empty(&mut desk), 1);
}
