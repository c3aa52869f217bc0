//! Clients of releases that a running cluster cannot upgrade from.

use csnap_proto::message::volume::{Attach, CLIENT_RELEASE, CLIENT_RELEASE_MIN, FromServer, ToServer};
use csnap_proto::{Frame, RequestId};
use csnap_server::core::{CloseReason, ConnId, Input};

use crate::desk::Desk;
use crate::words::{create_volume, name, newcomer};

#[test]
fn a_client_of_release_0_4_gets_no_session_and_no_refusal() {
    let (mut desk, conn) = (Desk::new(), ConnId(2));
    desk.connect(1, 1, Attach::Operator);
    desk.operate(1, 1, create_volume("v"));
    desk.give(Input::Accepted { conn });
    let message = ToServer::Identify(newcomer(2, Attach::Writer(name("v"))));
    desk.give(Input::Frame { conn, frame: Frame { id: RequestId(1), term: csnap_proto::Term(1), message } });
    assert_eq!(desk.closed[&conn], Some(CloseReason::TooOld));
    assert!(desk.sent.iter().all(|(to, _)| *to != conn));
    assert!(desk.core.state().writer_of(desk.volume_named("v")).is_none());
}

#[test]
fn only_a_client_of_the_last_release_is_told_that_the_server_answers_surveys() {
    for (term, is_told) in [(CLIENT_RELEASE_MIN, true), (CLIENT_RELEASE, false)] {
        let (mut desk, conn) = (Desk::new(), ConnId(2));
        desk.connect(1, 1, Attach::Operator);
        desk.operate(1, 1, create_volume("v"));
        desk.give(Input::Accepted { conn });
        let message = ToServer::Identify(newcomer(2, Attach::Writer(name("v"))));
        desk.give(Input::Frame { conn, frame: Frame { id: RequestId(1), term, message } });
        assert!(desk.core.state().writer_of(desk.volume_named("v")).is_some());
        let mut sent = desk.sent.iter().filter(|(to, _)| *to == conn);
        assert_eq!(sent.any(|(_, frame)| frame.message == FromServer::AnswersUnmapped), is_told);
    }
}
