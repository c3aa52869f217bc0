//! Labels that are changed on a condition.

use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::policy::{PolicyReply, PolicyRequest};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{PoolId, Term};
use csnap_server::core::Config;
use csnap_server::core::canary::Broken;
use csnap_server::state::State;

use crate::desk::Desk;
use crate::words::name;

/// n2 takes over from n1, whose release arrives late.
fn last_holder(broken: Broken) -> Option<String> {
    let mut desk =
        Desk::with(Config { broken, ..Config::of(name("n1")) }, Term(1), State::new(PoolId([7; 16])))
            .and_writer();
    let (of, mut holder) = ((desk.volume_named("v"), None), None);
    let label = |node: Option<&str>| ("node".to_owned(), node.map(str::to_owned));
    for (sequence, (old, new)) in
        (2..).zip([(None, Some("n1")), (Some("n1"), Some("n2")), (Some("n1"), None)])
    {
        let request = PolicyRequest::Label { of, changes: vec![label(new)], only_if: Some(label(old)) };
        let reply = desk.operate(1, sequence, OperatorRequest::Policy(request));
        let FromServer::Operated(OperatorReply::Policy(PolicyReply::Labels(rows))) = reply else {
            panic!("{reply:?}")
        };
        holder = rows[0].1.get("node").cloned();
    }
    holder
}

#[test]
fn a_late_release_leaves_the_next_reservation_alone() {
    assert_eq!(last_holder(Broken::default()).as_deref(), Some("n2"));
}

#[test]
#[cfg(feature = "canary")]
fn canary_ignore_label_condition() {
    assert_eq!(last_holder(Broken::rule(csnap_server::core::canary::Canary::IgnoreLabelCondition)), None);
}
