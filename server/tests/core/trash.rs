//! When the server empties the trash.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorRequest, RefusalKind};
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::message::volume::Attach;
use csnap_proto::{PoolId, Term, VolumeId};
use csnap_server::core::canary::Broken;
use csnap_server::core::{Config, OnFull};
use csnap_server::state::State;

use crate::desk::Desk;
use crate::words::{create_volume, name, refused, target, token};

/// `v` has a snapshot that holds space. `t` is in the trash, with two snapshots.
fn with_trash(broken: Broken) -> (Desk, VolumeId) {
    let config =
        Config { broken, on_full: OnFull::DropSnapshots, low_bytes: 1 << 20, ..Config::of(name("n1")) };
    let mut desk = Desk::with(config, Term(1), State::new(PoolId([7; 16]))).and_writer();
    desk.snapshot(2, "a");
    desk.write(0, 8);
    desk.operate(1, 3, create_volume("t"));
    desk.operate(
        1,
        4,
        OperatorRequest::SnapshotsCreate { targets: vec![target("t@a"), target("t@b")], token: token(4) },
    );
    let trashed = desk.volume_named("t");
    let request = PolicyRequest::Trash { volume: name("t"), recursive: true, bypass: false };
    assert_eq!(refused(&desk.operate(1, 5, OperatorRequest::Policy(request))), None);
    (desk, trashed)
}

fn pass_seconds(desk: &mut Desk, seconds: u64) {
    (0..seconds * 10).for_each(|_| desk.pass(Duration::from_millis(100)));
}

#[test]
fn a_volume_stays_for_a_day_whatever_the_wall_clock_says() {
    let (mut desk, trashed) = with_trash(Broken::default());
    desk.wall.0 += 1 << 40;
    desk.pass(Duration::from_secs(86_390));
    pass_seconds(&mut desk, 5);
    assert_eq!(desk.core.state().snapshot_count(trashed), 2);
    pass_seconds(&mut desk, 10);
    assert!(desk.core.state().volume(trashed).is_none());
    desk.check();
}

#[test]
fn a_pool_that_runs_low_gives_up_the_trash_before_any_snapshot() {
    let (mut desk, trashed) = with_trash(Broken::default());
    desk.held.free_bytes = Some(0);
    for _ in 0..100 {
        desk.pass(Duration::from_millis(50));
        assert!(desk.dropped.is_empty() || desk.core.state().volume(trashed).is_none());
    }
    assert_eq!(desk.dropped, ["v@a"]);
    desk.check();
}

fn undelete_halfway_through_a_purge(broken: Broken) {
    let (mut desk, volume) = with_trash(broken);
    let hidden = desk.core.state().volume(volume).expect("it is in the trash").name.clone();
    desk.connect(3, 3, Attach::Snapshot(target(&format!("{hidden}@a"))));
    desk.operate(1, 6, OperatorRequest::Policy(PolicyRequest::Purge(volume)));
    pass_seconds(&mut desk, 1);
    assert_eq!(desk.core.state().snapshot_count(volume), 1);
    let answer =
        desk.operate(1, 7, OperatorRequest::Policy(PolicyRequest::Undelete { volume, name: name("t") }));
    assert_eq!(refused(&answer), Some(RefusalKind::NotFound), "it came back without a snapshot");
}

#[test]
fn a_volume_comes_back_whole_or_not_at_all() {
    undelete_halfway_through_a_purge(Broken::default());
}

#[test]
#[cfg(feature = "canary")]
#[should_panic(expected = "it came back without a snapshot")]
fn canary_undelete_while_purging() {
    undelete_halfway_through_a_purge(Broken::rule(csnap_server::core::canary::Canary::UndeleteWhilePurging));
}

fn delete_in_a_low_pool(broken: Broken) {
    let (mut desk, _) = with_trash(broken);
    desk.operate(1, 6, create_volume("u"));
    let volume = desk.volume_named("u");
    desk.held.free_bytes = Some(0);
    pass_seconds(&mut desk, 6);
    let preview = PolicyRequest::TrashPreview { volume: name("u"), recursive: false };
    let delete = |bypass| PolicyRequest::Trash { volume: name("u"), recursive: false, bypass };
    let answers = [(7, preview), (8, delete(false))]
        .map(|(sequence, request)| refused(&desk.operate(1, sequence, OperatorRequest::Policy(request))));
    pass_seconds(&mut desk, 6);
    assert!(desk.core.state().volume(volume).is_some(), "a plain delete was final");
    assert_eq!(answers, [Some(RefusalKind::NoSpace); 2]);
    assert_eq!(refused(&desk.operate(1, 9, OperatorRequest::Policy(delete(true)))), None);
}

#[test]
fn a_delete_that_the_trash_would_not_keep_is_refused() {
    delete_in_a_low_pool(Broken::default());
}

#[test]
#[cfg(feature = "canary")]
#[should_panic(expected = "a plain delete was final")]
fn canary_trash_in_low_pool() {
    delete_in_a_low_pool(Broken::rule(csnap_server::core::canary::Canary::TrashInLowPool));
}
