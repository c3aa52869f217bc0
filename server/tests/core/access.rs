//! Clients of releases that a running cluster cannot upgrade from.

use csnap_proto::message::volume::{Attach, NO_TERM, ToServer};
use csnap_proto::{Frame, RequestId};
use csnap_server::core::{CloseReason, ConnId, Input};

use crate::desk::Desk;
use crate::words::{create_volume, name, newcomer};

#[test]
fn a_client_that_would_not_follow_merges_gets_no_session_and_no_refusal() {
    let (mut desk, conn) = (Desk::new(), ConnId(2));
    desk.connect(1, 1, Attach::Operator);
    desk.operate(1, 1, create_volume("v"));
    desk.give(Input::Accepted { conn });
    let message = ToServer::Identify(newcomer(2, Attach::Writer(name("v"))));
    desk.give(Input::Frame { conn, frame: Frame { id: RequestId(1), term: NO_TERM, message } });
    assert_eq!(desk.closed[&conn], Some(CloseReason::TooOld));
    assert!(desk.sent.iter().all(|(to, _)| *to != conn));
    assert!(desk.core.state().writer_of(desk.volume_named("v")).is_none());
}
