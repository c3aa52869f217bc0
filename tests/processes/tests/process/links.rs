//! Three hosts, of which two cannot reach each other.

use std::collections::BTreeSet;
use std::time::Duration;

use super::install::Hosts;
use csnap_processes::cluster::{signal, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::must;
use csnap_processes::writer::{Writer, ms};

const HOSTS: [&str; 3] = ["n1", "n2", "n3"];

/// n1 has every service that `roles` names.
fn start(test: &str, pool: &str, roles: &[&str]) -> Hosts {
    let hosts = Hosts::new(test);
    hosts
        .csnap("n1", &format!("cluster init {pool} --out ca n1=10.77.0.1 n2=10.77.0.2 n3=10.77.0.3"))
        .expect("the command works");
    HOSTS.into_iter().for_each(|host| hosts.install(host));
    hosts.wait_for_nodes("n1", 3);
    wait_until("every host knows the members", || {
        HOSTS.iter().all(|host| hosts.root(host).join("etc/csnap/members.json").exists())
    });
    for role in roles {
        wait_until("n1 leads", || hosts.csnap("n1", &format!("{role} move n1")).is_ok());
    }
    hosts
}

/// n1 loses its link to n3.
fn guests_go_on(hosts: &Hosts) {
    let socket = |host| hosts.run_dir(host).join("nbd.sock");
    let guests = HOSTS.map(|host| {
        hosts
            .csnap(host, &format!("volume create {host} --size 4M --layout thin"))
            .expect("the command works");
        Writer::start_paced(&socket(host), host, 1024, Duration::from_millis(10))
    });
    let go_on = |when| {
        // The next writes are first writes, which need the server.
        let snapshot = format!("snapshot create n1@{when} n2@{when} n3@{when} --if-not-exists");
        wait_until("n3 takes a snapshot", || hosts.csnap("n3", &snapshot).is_ok());
        for (host, guest) in HOSTS.iter().zip(&guests) {
            guest.wait_for(30);
            println!("{when}: the guest of {host} paused for {}", ms(guest.take_stall()));
        }
    };
    go_on("before");

    hosts.network.isolate(["n1", "n3"], "on");
    go_on("cut");
    hosts.csnap("n3", "volume create new --size 4M").expect("the command works");
    let mut new = Nbd::must_open(&socket("n3"), "new");
    assert_eq!((new.write(0, &[1; 4096]), new.flush()), (0, 0));
    for host in HOSTS {
        wait_until("health names the link, and no host", || {
            let health = hosts.health(host);
            // The machine that runs the test may be nearly full.
            let mut problems = health.lines().filter(|line| !line.contains("nearly full"));
            problems.next().is_some_and(|line| line.contains("the link between n1 and n3 is down"))
                && problems.next().is_none()
        });
    }

    hosts.network.isolate(["n1", "n3"], "off");
    wait_until("the link is used again", || !hosts.health("n2").contains("links:"));
    go_on("healed");
    assert!(!hosts.csnap("n2", "history").expect("the command works").contains("fence"));
    for guest in guests {
        guest.stop_and_verify();
    }
}

#[test]
fn guests_of_a_replicated_pool_go_on_with_one_link_down() {
    guests_go_on(&start("linkr", "--replicated /srv/replica", &["lockd", "store", "server"]));
}

#[test]
fn guests_of_a_shared_pool_go_on_with_one_link_down() {
    guests_go_on(&start("links", "--pool pool", &["lockd", "server"]));
}

/// Only n1's own connections are relayed. So n1 goes on hearing n3, and its messages vanish without an error.
#[test]
fn the_other_two_hosts_go_on_when_their_relay_hangs() {
    let hosts = start("linkh", "--replicated /srv/replica", &["lockd", "store", "server"]);
    hosts.must("n1", "volume create guest --size 4M --layout thin");
    let socket = hosts.run_dir("n1").join("nbd.sock");
    let guest = Writer::start_paced(&socket, "guest", 1024, Duration::from_millis(10));

    let chain = "add table inet cut; add chain inet cut lost { type filter hook output priority 0; }";
    let rule = "add rule inet cut lost ip daddr 10.77.0.3 tcp dport 7000-7004 drop";
    hosts.network.inside("n1", &["nft", &format!("{chain}; {rule}")]);
    let n2 = hosts.network.namespace("n2");
    let ports_to = |replica| -> BTreeSet<String> {
        let sockets = must("ss", &["--net", &n2, "-Htn", "state", "established", "dst", replica]);
        sockets.lines().filter_map(|line| Some(line.split_whitespace().nth(2)?.to_owned())).collect()
    };
    wait_until("n2 keeps a tunnel to each replica on n3, beside its own connection", || {
        let before = ["10.77.0.3:7002", "10.77.0.3:7003"].map(|replica| (replica, ports_to(replica)));
        std::thread::sleep(Duration::from_secs(3));
        before.iter().all(|(replica, ports)| ports.intersection(&ports_to(replica)).count() > 1)
    });

    hosts.network.inside("n1", &["nft", "delete table inet cut"]);
    let relay = hosts.network.processes("n2");
    relay.iter().for_each(|pid| signal(*pid, "STOP"));
    guest.wait_for(100);
    wait_until("lockd takes a change", || hosts.csnap("n3", "kv put key value").is_ok());
    relay.iter().for_each(|pid| signal(*pid, "CONT"));
    guest.stop_and_verify();
}
