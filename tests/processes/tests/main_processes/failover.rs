//! The server dies; nobody notices more than a pause.

use std::time::Duration;

use csnap_processes::cluster::{Cluster, scaled, signal, wait_until};
use csnap_processes::fio::Fio;
use csnap_processes::writer::{Writer, summary};

/// Blocks that the guest writes: 16 MiB.
const BLOCKS: u64 = 4096;

fn kill_repeatedly(nodes: u32, kills: u32) {
    let cluster = Cluster::start(nodes);
    let fio = Fio::start(&cluster, "16M");
    cluster.csnap(&["volume", "create", "guest", "--size", "64M"]);
    let guest = Writer::start(&cluster.socket(1), "guest", BLOCKS);
    let (mut stalls, mut calm) = (Vec::<Duration>::new(), Vec::<Duration>::new());
    for kill in 0..kills {
        if kill % 5 == 0 {
            // So that writes need grants, and failover meets them in every state.
            cluster.csnap(&["snapshot", "create", &format!("guest@s{kill}"), &format!("demo@s{kill}")]);
        }
        guest.take_stall();
        guest.wait_for(200);
        calm.push(guest.take_stall());
        let server = cluster.server();
        guest.take_stall();
        signal(server.pid, "KILL");
        // Asking all the time would take processors from those who take over.
        guest.wait_for(100);
        let next = {
            let mut next = cluster.server();
            wait_until("another server serves", || {
                next = cluster.server();
                next.pid != server.pid
            });
            next
        };
        assert!(next.term > server.term, "terms only grow: {server:?} then {next:?}");
        guest.wait_for(100);
        stalls.push(guest.take_stall());
    }
    println!("{nodes} nodes, server killed: {}", summary(&mut stalls));
    println!("nothing happened, as many writes: {}", summary(&mut calm));
    let writes = guest.stop_and_verify();
    println!("{writes} acknowledged writes, none lost");
    fio.verified();
}

#[test]
fn a_killed_server_is_a_pause_with_three_nodes() {
    kill_repeatedly(3, scaled(20));
}

#[test]
fn a_killed_server_is_a_pause_with_one_node() {
    kill_repeatedly(1, scaled(20) / 4);
}

#[test]
fn servers_that_die_young_leave_no_pile_of_journals() {
    let cluster = Cluster::start_in_directory(1);
    let mut most = 0;
    for _ in 0..25 {
        let server = cluster.server();
        // A server that is in no hurry begins its first checkpoint after 500 ms; one that is has time for it.
        let hurries = terms_with_a_journal(&cluster) > 8;
        std::thread::sleep(Duration::from_millis(if hurries { 400 } else { 150 }));
        signal(server.pid, "KILL");
        wait_until("another server serves", || cluster.server().pid != server.pid);
        most = most.max(terms_with_a_journal(&cluster));
    }
    println!("25 servers killed young: the next one read {most} journals at most");
    assert!(most <= 15, "{most} journals are read by the next server");
}

/// Terms whose journal nobody has made superfluous yet.
fn terms_with_a_journal(cluster: &Cluster) -> usize {
    let terms = std::fs::read_dir(cluster.data().join("pool/term")).expect("the terms");
    let paths = terms.map(|term| term.expect("a name").path());
    paths.filter(|term| term.join("journal-0").exists() || term.join("journal-1").exists()).count()
}
