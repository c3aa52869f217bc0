//! What a connection may do that has not authenticated, before and after `pool upgrade`.

use csnap_proto::Features;
use csnap_proto::message::operate::{OperatorRequest, RefusalKind};
use csnap_proto::message::volume::{Attach, FromServer, ToServer};
use csnap_server::core::{ConnId, Input};

use crate::desk::Desk;
use crate::words::{create_volume, name, newcomer, refused};

/// An operator on connection 1, and a volume `v`, in a pool of the last release.
fn with_volume(mut desk: Desk) -> Desk {
    desk.connect(1, 1, Attach::Operator);
    assert_eq!(refused(&desk.operate(1, 1, create_volume("v"))), None);
    desk
}

fn unauthenticated(desk: &mut Desk, who: u8, attach: Attach) -> FromServer {
    let conn = ConnId(who.into());
    desk.give(Input::AcceptedUnauthenticated { conn });
    desk.ask(conn, ToServer::Identify(newcomer(who, attach)))
}

fn may_create_unauthenticated(desk: Desk) -> bool {
    let mut desk = with_volume(desk);
    unauthenticated(&mut desk, 2, Attach::Operator);
    assert_eq!(refused(&desk.operate(2, 1, OperatorRequest::VolumeShow { name: name("v") })), None);
    refused(&desk.operate(2, 2, create_volume("w"))) != Some(RefusalKind::Denied)
}

#[test]
fn operator_requests_need_authentication_at_once() {
    assert!(!may_create_unauthenticated(Desk::new()));
}

#[cfg(feature = "canary")]
#[test]
fn a_server_that_trusts_everyone_is_caught() {
    use csnap_server::core::canary::{Broken, Canary};
    let config = csnap_server::core::Config {
        broken: Broken::rule(Canary::TrustUnauthenticated),
        ..csnap_server::core::Config::of(name("n1"))
    };
    assert!(may_create_unauthenticated(Desk::with(
        config,
        csnap_proto::Term(2),
        Desk::new().core.state().clone()
    )));
}

#[test]
fn attachments_need_it_after_the_upgrade_which_waits_for_the_old_ones() {
    let mut desk = with_volume(Desk::new());
    let upgrade = || OperatorRequest::PoolUpgrade(Features::STANDARD);
    assert_eq!(refused(&unauthenticated(&mut desk, 2, Attach::Writer(name("v")))), None);
    assert_eq!(refused(&desk.operate(1, 2, upgrade())), Some(RefusalKind::Busy));
    desk.give(Input::Closed { conn: ConnId(2) });
    assert_eq!(refused(&desk.operate(1, 3, upgrade())), None);
    assert_eq!(refused(&unauthenticated(&mut desk, 3, Attach::Writer(name("v")))), Some(RefusalKind::Denied));
    assert_eq!(refused(&desk.connect(4, 2, Attach::Writer(name("v")))), None);
}
