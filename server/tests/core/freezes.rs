//! A snapshot counts as consistent only if its guest was still frozen when it was taken.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, RefusalKind};
use csnap_proto::message::policy::{PolicyReply, PolicyRequest};
use csnap_proto::message::volume::{Attach, FromServer, ToServer};
use csnap_proto::{PoolId, Term};
use csnap_server::core::canary::Broken;
use csnap_server::core::{Config, ConnId};
use csnap_server::state::State;

use crate::desk::Desk;
use crate::words::{name, refused, target, token};

/// With `agent_restarts`, the node forgets its job, and so thaws, while the writer drains.
fn create_frozen(broken: Broken, agent_restarts: bool) -> Option<RefusalKind> {
    let mut desk =
        Desk::with(Config { broken, ..Config::of(name("n1")) }, Term(1), State::new(PoolId([7; 16])))
            .and_writer();
    let awaits = |held| OperatorRequest::Policy(PolicyRequest::AwaitFreeze(held));
    desk.connect(3, 3, Attach::Operator);
    let create = desk.start(
        1,
        2,
        OperatorRequest::Policy(PolicyRequest::CreateFrozen {
            targets: vec![target("v@a")],
            token: token(2),
        }),
    );
    let FromServer::Operated(OperatorReply::Policy(PolicyReply::Freeze(Some((id, volumes))))) =
        desk.operate(3, 1, awaits(None))
    else {
        panic!("the node was not asked to freeze");
    };
    assert_eq!(volumes, [name("v")]);
    let thaw = desk.start(3, 2, awaits(Some((id, Ok(())))));
    desk.pass(Duration::from_millis(100));
    assert_eq!(desk.answer_to(thaw), None);
    if agent_restarts {
        desk.connect(4, 4, Attach::Operator);
        desk.start(4, 1, awaits(None));
    }
    desk.drained(2, 2);
    desk.pass(Duration::from_millis(100));
    assert!(desk.answer_to(thaw).is_some());
    refused(desk.answer_to(create).expect("an answer"))
}

#[test]
fn a_thaw_before_the_snapshot_is_reported() {
    assert_eq!(
        [false, true].map(|restarts| create_frozen(Broken::default(), restarts)),
        [None, Some(RefusalKind::TimedOut)]
    );
}

#[test]
#[cfg(feature = "canary")]
fn canary_trust_old_freeze() {
    assert_eq!(create_frozen(Broken::rule(csnap_server::core::canary::Canary::TrustOldFreeze), true), None);
}

/// The node that held the volume has let go, and the guest's node has not noticed yet.
fn is_created_between_nodes(broken: Broken) -> bool {
    let mut desk =
        Desk::with(Config { broken, ..Config::of(name("n1")) }, Term(1), State::new(PoolId([7; 16])))
            .and_writer();
    desk.ask(ConnId(2), ToServer::Release);
    desk.connect(3, 3, Attach::InTurn(name("v")));
    desk.ask(ConnId(3), ToServer::Release);
    let request = PolicyRequest::CreateFrozen { targets: vec![target("v@a")], token: token(2) };
    let create = desk.start(1, 2, OperatorRequest::Policy(request));
    desk.pass(Duration::from_secs(1));
    let is_early = desk.answer_to(create).is_some();
    desk.pass(Duration::from_secs(3));
    assert_eq!(refused(desk.answer_to(create).expect("no guest has come back")), None);
    is_early
}

#[test]
fn a_freeze_waits_until_a_shared_volume_has_a_node_or_is_free() {
    assert!(!is_created_between_nodes(Broken::default()));
}

#[test]
#[cfg(feature = "canary")]
fn canary_freeze_between_nodes() {
    assert!(is_created_between_nodes(Broken::rule(csnap_server::core::canary::Canary::FreezeBetweenNodes)));
}
