//! A replicated cluster of three hosts with TLS, each in a network namespace, and a guest on a fourth. `CSNAP_SCALE` multiplies the number
//! of kills, freezes and partitions.

use std::time::Duration;

use super::install::Hosts;
use super::namespaces::Cut;
use super::replicated::{are_well, assert_alike};
use csnap_processes::cluster::{scaled, signal, wait_until};
use csnap_processes::writer::{Writer, summary};

const REPLICAS: [&str; 3] = ["n1", "n2", "n3"];

/// A host's store, lockd, agent and server, and its exporter.
fn daemons_of(hosts: &Hosts, host: &str) -> Vec<u32> {
    let config = hosts.root(host).join("etc/csnap");
    let pids = std::fs::read_dir("/proc")
        .expect("/proc")
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| {
        std::fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|words| words.contains(&*config.to_string_lossy()))
    })
    .collect()
}

fn is_store(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|words| words.contains("store.toml"))
}

fn wait_until_well(hosts: &Hosts) {
    wait_until("all replicas and lockds are well", || {
        let status = hosts.status("n4");
        are_well(&status["stores"], 3)
            && status["pool"].is_object()
            && hosts.csnap("n4", "lockd show").is_ok_and(|shown| shown.contains("3 of 3 voters up"))
    });
}

#[test]
fn a_guest_survives_the_faults_of_any_one_host_and_the_loss_of_its_directory() {
    let hosts = Hosts::new("replicated");
    hosts
        .csnap("n1", "cluster init --replicated /srv/replica --out ca n1=10.77.0.1 n2=10.77.0.2 n3=10.77.0.3")
        .unwrap();
    hosts.csnap("n1", "cluster add n4=10.77.0.4").unwrap();
    hosts.install("n1");
    hosts.install("n2");
    // The third host creates the pool, although a store is slow to answer it.
    let slow = daemons_of(&hosts, "n1").into_iter().find(|pid| is_store(*pid)).expect("n1 has a store");
    signal(slow, "STOP");
    std::thread::scope(|scope| {
        scope.spawn(|| hosts.install("n3"));
        wait_until("n3 runs", || hosts.csnap("n3", "lockd show").is_ok());
        std::thread::sleep(Duration::from_secs(2));
        signal(slow, "CONT");
    });
    hosts.install("n4");
    hosts.wait_for_nodes("n4", 4);
    let status = hosts.csnap("n4", "status").unwrap();
    assert!(!status.contains("exited with an error"), "{status}");
    let stranger = hosts.csnap("n4", "--dir . store show --pool replicated://10.77.0.1:7003").unwrap_err();
    assert!(stranger.contains("needs a certificate"), "{stranger}");
    hosts.csnap("n4", "node priority n4 0").unwrap();
    hosts.csnap("n2", "volume create guest --size 4M --layout in-place").unwrap();
    let guest =
        Writer::start_paced(&hosts.run_dir("n4").join("nbd.sock"), "guest", 1024, Duration::from_millis(1));

    let mut pauses = [const { Vec::new() }; 3];
    for turn in 0..scaled(6) as usize {
        wait_until_well(&hosts);
        // The guest's next writes then need the server too.
        hosts.csnap("n4", &format!("snapshot create guest@s{turn}")).unwrap();
        let status = hosts.status("n4");
        let host = [status["stores"]["leader"].as_str(), status["server"]["node"].as_str(), None]
            [turn / 3 % 3]
            .unwrap_or(REPLICAS[turn / 9 % 3]);
        let (daemons, cut) =
            (daemons_of(&hosts, host), [Cut::Both, Cut::Incoming, Cut::Outgoing][turn / 3 % 3]);
        let signal_all = |name| daemons.iter().for_each(|pid| signal(*pid, name));
        guest.take_stall();
        match turn % 3 {
            0 => signal_all("KILL"),
            1 => signal_all("STOP"),
            _ => hosts.network.cut(host, cut),
        }
        guest.wait_for(1200);
        pauses[turn % 3].push(guest.take_stall());
        match turn % 3 {
            0 => {}
            1 => signal_all("CONT"),
            _ => hosts.network.heal(host, cut),
        }
    }
    for (fault, pauses) in ["killed", "frozen", "cut off"].into_iter().zip(&mut pauses) {
        println!("a host {fault}: the guest paused for {}", summary(pauses));
    }

    wait_until_well(&hosts);
    hosts.stop(&["n2"]);
    std::fs::remove_dir_all(hosts.root("n2")).unwrap();
    guest.wait_for(200);
    hosts.install("n2");
    wait_until("its lockd is added again", || hosts.csnap("n4", "lockd add 10.77.0.2:7000").is_ok());
    wait_until_well(&hosts);
    hosts.csnap("n4", "store move n2").unwrap();
    guest.wait_for(200);
    guest.stop_and_verify();
    hosts.csnap("n4", "store scrub").unwrap();

    // With the agents gone, nothing is written while the stores stop.
    hosts.stop(&["n4"]);
    let writers: Vec<u32> =
        REPLICAS.iter().flat_map(|host| daemons_of(&hosts, host)).filter(|pid| !is_store(*pid)).collect();
    writers.iter().for_each(|pid| signal(*pid, "STOP"));
    hosts.stop(&REPLICAS);
    assert_alike(&REPLICAS.map(|host| hosts.root(host).join("srv/replica")));
}
