//! The layers of deleted snapshots are removed one at a time, until they pile up.

use std::collections::BTreeSet;

use csnap_proto::message::operate::{OperatorRequest, Source};
use csnap_proto::message::volume::Attach;
use csnap_server::core::Output;
use csnap_server::state::Burial;

use crate::desk::Desk;
use crate::words::{target, token, volume_from};

#[test]
fn a_backlog_of_layers_is_removed_several_at_a_time() {
    let mut desk = Desk::new();
    desk.connect(1, 1, Attach::Operator);
    desk.operate(1, 1, volume_from(Source::Thin, "t", 4096));
    desk.held.burials = true;
    let mut under_way = Vec::new();
    // Each snapshot leaves an empty layer.
    for number in 2..100 {
        let request =
            OperatorRequest::SnapshotCreate { target: target(&format!("t@s{number}")), token: token(number) };
        desk.operate(1, number, request);
        let layers = BTreeSet::from_iter(desk.waiting.iter().map(|output| match output {
            Output::Bury { burial: Burial::Remove { layer }, .. } => *layer,
            other => panic!("{other:?} is held back"),
        }));
        assert_eq!(layers.len(), desk.waiting.len(), "a layer is removed twice");
        under_way.push(layers.len());
    }
    under_way.dedup();
    assert_eq!(under_way, [0, 1, 16]);
    desk.release();
    assert_eq!(desk.core.state().dead_bytes(), 0);
    desk.check();
}
