//! Reaping and fencing: what is known dead gives everything up, and nothing that may come back does.

use std::time::Duration;

use csnap_proto::message::operate::{Fenced, OperatorReply, OperatorRequest, RefusalKind};
use csnap_proto::message::volume::{Attach, FromServer, Identify, ToServer};
use csnap_proto::{Epoch, FreeBatchId, InstanceId, SessionId, Term};
use csnap_server::core::{ConnId, Input, Output, Task};
use csnap_server::state::Record;

use crate::desk::Desk;
use crate::words::{create_volume, name, newcomer, refused, target};

#[test]
fn a_reaped_writer_gives_its_volume_up() {
    let mut desk = Desk::with_writer();
    let looked_at = vec![desk.volume_named("v")];
    desk.operate(1, 2, OperatorRequest::Reaped { instance: InstanceId([2; 16]), looked_at });
    assert!(matches!(desk.connect(3, 3, Attach::Writer(name("v"))), FromServer::IdentifyOk(_)));
}

#[test]
fn a_writer_is_reaped_only_when_every_head_that_it_writes_was_looked_at() {
    let mut desk = Desk::with_writer();
    desk.operate(1, 2, create_volume("w"));
    // The same process writes a second volume; a reader's volume is nothing to look at.
    let (v, w) = (desk.volume_named("v"), desk.volume_named("w"));
    desk.snapshot(3, "a");
    desk.connect_of(2, 4, 4, Attach::Writer(name("w")));
    desk.connect_of(2, 5, 5, Attach::Snapshot(target("v@a")));
    let reaped = |looked_at| OperatorRequest::Reaped { instance: InstanceId([2; 16]), looked_at };
    for (sequence, looked_at) in [(4, vec![]), (5, vec![v]), (6, vec![w])] {
        assert_eq!(refused(&desk.operate(1, sequence, reaped(looked_at))), Some(RefusalKind::Busy));
        assert_eq!(refused(&desk.connect(6, 6, Attach::Writer(name("v")))), Some(RefusalKind::Busy));
    }
    let done = desk.operate(1, 7, reaped(vec![w, v, w]));
    assert!(matches!(done, FromServer::Operated(OperatorReply::Done)), "{done:?}");
    for (conn, volume) in [(7, "v"), (8, "w")] {
        let attached = desk.connect(conn, u8::try_from(conn).expect("small"), Attach::Writer(name(volume)));
        assert!(matches!(attached, FromServer::IdentifyOk(_)), "{attached:?}");
    }
}

#[test]
fn a_fenced_writer_that_comes_back_is_told_and_not_attached_anew() {
    let mut desk = Desk::with_writer();
    desk.operate(1, 2, OperatorRequest::Fence { whom: Fenced::Session(SessionId([2; 16])) });
    let back = Identify { cached_epoch: Some(Epoch(1)), ..newcomer(2, Attach::Writer(name("v"))) };
    let answer = desk.identify(8, back);
    assert_eq!(refused(&answer), Some(RefusalKind::NotFound));
}

#[test]
fn a_fenced_node_gives_everything_up_and_a_node_that_is_heard_of_is_not_fenced() {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    desk.say(ConnId(2), ToServer::Release);
    desk.connect_from("n2", 3, 3, Attach::Writer(name("v")));
    desk.connect_from("n2", 4, 4, Attach::Snapshot(target("v@a")));
    desk.connect_from("n3", 5, 5, Attach::Snapshot(target("v@a")));
    let fence = |node| OperatorRequest::Fence { whom: Fenced::Node(name(node)) };
    desk.give(Input::Closed { conn: ConnId(3) });
    let FromServer::Refused(refusal) = desk.operate(1, 3, fence("n2")) else { panic!("refused") };
    assert!(refusal.kind == RefusalKind::Busy && refusal.reason.contains("pid 4"), "{}", refusal.reason);
    assert_eq!(refused(&desk.operate(1, 7, fence("n4"))), Some(RefusalKind::NotFound), "also at once");
    desk.give(Input::Closed { conn: ConnId(4) });
    assert_eq!(refused(&desk.operate(1, 4, fence("n2"))), Some(RefusalKind::Busy), "it may come back");
    for _ in 0..15 {
        desk.say(ConnId(1), ToServer::Renew { forgotten: FreeBatchId(0) });
        desk.say(ConnId(5), ToServer::Renew { forgotten: FreeBatchId(0) });
        desk.pass(Duration::from_secs(1));
    }
    assert!(matches!(desk.operate(1, 6, fence("n2")), FromServer::Operated(OperatorReply::Done)));
    assert!(matches!(desk.connect(6, 6, Attach::Writer(name("v"))), FromServer::IdentifyOk(_)));
    let readers: Vec<_> = desk.core.state().sessions().map(|s| s.node.to_string()).collect();
    assert!(readers.contains(&"n3".to_owned()) && !readers.contains(&"n2".to_owned()), "{readers:?}");
    desk.check();
}

#[test]
fn a_conditional_fence_takes_no_volume() {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    desk.say(ConnId(2), ToServer::Release);
    desk.connect_from("n2", 3, 3, Attach::Writer(name("v")));
    desk.connect_from("n3", 4, 4, Attach::Snapshot(target("v@a")));
    [3, 4].into_iter().for_each(|conn| desk.give(Input::Closed { conn: ConnId(conn) }));
    for _ in 0..15 {
        desk.say(ConnId(1), ToServer::Renew { forgotten: FreeBatchId(0) });
        desk.pass(Duration::from_secs(1));
    }
    let fence = |node| OperatorRequest::Fence { whom: Fenced::NodeWithoutVolumes(name(node)) };
    assert_eq!(refused(&desk.operate(1, 3, fence("n2"))), Some(RefusalKind::Exists));
    assert!(matches!(desk.operate(1, 4, fence("n3")), FromServer::Operated(OperatorReply::Done)));
    let nodes: Vec<_> = desk.core.state().sessions().map(|session| session.node.to_string()).collect();
    assert!(nodes.contains(&"n2".to_owned()) && !nodes.contains(&"n3".to_owned()), "{nodes:?}");
}

#[test]
fn a_fenced_node_gives_up_what_its_older_servers_held() {
    let mut desk = Desk::with_writer();
    desk.snapshot(2, "a");
    desk.write(0, 4);
    desk.operate(1, 3, create_volume("w"));
    desk.operate(1, 4, OperatorRequest::VolumeDelete { name: name("w") });
    let mut state = desk.core.state().clone();
    state.apply(&Record::TermBegin { term: Term(2), node: name("n2") }).expect("a later term");
    let mut desk = Desk::over(Term(3), state);
    desk.connect_from("n3", 1, 9, Attach::Operator);
    let because = desk.core.state().held().because.join("; ");
    assert!(because.contains("bytes until the server of term 1 on node n1 is confirmed dead"), "{because}");
    let fence = |node| OperatorRequest::Fence { whom: Fenced::Node(name(node)) };
    desk.operate(1, 1, OperatorRequest::ServerReaped { term: Term(2) });
    assert_eq!(refused(&desk.operate(1, 2, fence("n1"))), Some(RefusalKind::Busy), "it may come back");
    for _ in 0..15 {
        desk.say(ConnId(1), ToServer::Renew { forgotten: FreeBatchId(0) });
        desk.pass(Duration::from_secs(1));
    }
    assert_eq!(refused(&desk.operate(1, 3, fence("n3"))), Some(RefusalKind::Busy), "it is connected");
    assert_eq!(refused(&desk.operate(1, 4, fence("n2"))), Some(RefusalKind::NotFound), "it is known dead");
    let older = |desk: &Desk| desk.core.state().older_terms().collect::<Vec<_>>();
    assert_eq!(older(&desk), [Term(1)]);
    assert!(matches!(desk.operate(1, 5, fence("n1")), FromServer::Operated(OperatorReply::Done)));
    assert_eq!(older(&desk), []);
    desk.pass(Duration::from_secs(1));
    assert_eq!((desk.core.state().held().because, desk.core.state().removable_heads().count()), (vec![], 0));
    desk.check();
}

#[test]
fn the_storage_refuses_an_earlier_server_unasked_and_no_client_with_it() {
    let mut state = Desk::with_writer().core.state().clone();
    state.apply(&Record::TermBegin { term: Term(2), node: name("n2") }).expect("a later term");
    let (mut desk, mut capabilities) = (Desk::over(Term(3), state), csnap_storage::Capabilities::ALL);
    capabilities.fence = true;
    desk.core.set_capabilities(capabilities);
    desk.held.tasks = true;
    let mut fences = Vec::new();
    for second in 1..=30 {
        desk.pass(Duration::from_secs(1));
        for output in std::mem::take(&mut desk.waiting) {
            if let Output::Start { task, what: Task::Fence { runs, .. } } = output {
                fences.push((second >= 15, runs));
                desk.give(Input::TaskEnded { task, done: csnap_server::core::TaskDone::Done });
            }
        }
    }
    assert_eq!(fences, [(true, Vec::from([Term(1), Term(2)].map(csnap_server::core::run_of)))]);
    assert_eq!(desk.core.state().older_terms().count(), 0);
}

/// The seconds from the end of a stall of a minute, in which the writer on n2 left, until its node is powered off.
fn seconds_until_fenced(mut desk: Desk, is_frozen: bool) -> Option<u64> {
    desk.core.set_fence_agents([name("n2")].into());
    desk.say(ConnId(2), ToServer::Release);
    desk.connect_from("n2", 3, 3, Attach::Writer(name("v")));
    desk.held.gates = !is_frozen;
    desk.say(ConnId(3), ToServer::Renew { forgotten: FreeBatchId(0) });
    let (steps, step) = if is_frozen { (1, 60) } else { (60, 1) };
    (0..steps).for_each(|_| desk.pass(Duration::from_secs(step)));
    desk.release();
    desk.held.tasks = true;
    (0..60).find(|second| {
        desk.connect_from("n3", 100 + second, 4, Attach::Writer(name("v")));
        desk.pass(Duration::from_secs(1));
        desk.waiting.iter().any(|output| matches!(output, Output::Start { what: Task::PowerOff { .. }, .. }))
    })
}

#[test]
fn a_lease_begins_again_after_the_pool_or_the_server_has_stalled() {
    for is_frozen in [false, true] {
        assert_eq!(seconds_until_fenced(Desk::with_writer(), is_frozen), Some(15));
    }
}

#[cfg(feature = "canary")]
#[test]
fn canary_expire_a_lease_during_a_stall() {
    use csnap_server::core::Config;
    use csnap_server::core::canary::{Broken, Canary};

    let config = Config { broken: Broken::rule(Canary::ExpireDuringStall), ..Config::of(name("n1")) };
    let desk = Desk::with(config, Term(1), csnap_server::state::State::new(csnap_proto::PoolId([7; 16])));
    assert_eq!(seconds_until_fenced(desk.and_writer(), false), Some(0));
}

#[test]
fn a_node_that_is_back_gets_a_lease_to_recover_its_own_writer() {
    let seconds_until_fenced_for = |asker| {
        let mut desk = Desk::with_writer();
        let mut capabilities = csnap_storage::Capabilities::ALL;
        capabilities.fence = true;
        desk.core.set_capabilities(capabilities);
        desk.say(ConnId(2), ToServer::Release);
        desk.connect_from("n2", 3, 3, Attach::Writer(name("v")));
        desk.give(Input::Closed { conn: ConnId(3) });
        (0..20).for_each(|_| desk.pass(Duration::from_secs(1)));
        desk.held.tasks = true;
        (0..60).find(|second| {
            desk.connect_from(asker, 100 + second, 4, Attach::Writer(name("v")));
            desk.pass(Duration::from_secs(1));
            desk.waiting.iter().any(|output| matches!(output, Output::Start { what: Task::Fence { .. }, .. }))
        })
    };
    assert_eq!(["n3", "n2"].map(seconds_until_fenced_for), [Some(0), Some(15)]);
}
