//! A pool that hangs under the serving server and under nobody else, as when its node lost the path to it.

use std::time::Duration;

use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::strace::Strace;
use csnap_processes::writer::{Writer, ms};

/// The server is gone long before, unless strace hangs.
const TRACED_WITHIN: Duration = Duration::from_secs(60);

#[test]
fn a_server_whose_journal_hangs_is_replaced() {
    let cluster = Cluster::start_without_uring(2);
    let server = cluster.server();
    let guest = Writer::start(&cluster.socket(1), "demo", 1024);
    guest.wait_for(100);
    let log = cluster.scratch().join("hang.log");
    let hangs = ["-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=120s"];
    let trace = Strace::attach(log, &[server.pid], TRACED_WITHIN, &hangs).expect("it serves");
    guest.take_stall();
    std::thread::scope(|scope| {
        // It is to be recorded, and is asked again of the next server.
        scope.spawn(|| cluster.csnap(&["snapshot", "create", "demo@a"]));
        wait_until("another server serves", || cluster.server().pid != server.pid);
    });
    let next = cluster.server();
    assert!(next.term > server.term, "terms only grow: {server:?} then {next:?}");
    guest.wait_for(500);
    println!(
        "journal hung: term {}, then {}; guest's stall {}",
        server.term,
        next.term,
        ms(guest.take_stall())
    );
    trace.detach();
    guest.stop_and_verify();
}
