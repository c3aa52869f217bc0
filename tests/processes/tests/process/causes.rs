//! When something is wrong with the host, `up` and `status` name it, once, and `up` goes on wherever it can.

use std::process::Command;

use super::data::{content, put};
use csnap_processes::cluster::{Cluster, binary, signal, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, outcome, path};

#[test]
fn up_goes_on_after_lockd_has_lost_its_directory() {
    let mut cluster = Cluster::start(1);
    put(&cluster, "demo", 0, &[7; 4096]);
    std::fs::remove_dir_all(cluster.data().join("lockd1/data")).unwrap();
    signal(cluster.lockd(), "KILL");
    wait_until("status names the cause", || cluster.csnap(&["status"]).contains("belongs to cluster"));
    cluster.down();
    cluster.up();
    assert!(cluster.up_log().contains("lockd's data is gone"), "{}", cluster.up_log());
    assert_eq!(Nbd::must_open(&cluster.socket(1), "demo").read(0, 4096), Ok(vec![7; 4096]));
}

#[test]
fn up_shows_the_error_of_a_child_once_and_gives_up() {
    let mut cluster = Cluster::start(1);
    cluster.down();
    std::fs::write(cluster.data().join("lockd1/data/snapshot"), [1; 4096]).unwrap();
    let mut up = Command::new("timeout");
    let said =
        outcome(up.args(["60", path(&binary()), "--dir", path(&cluster.data()), "up", "--nbd", "none"]))
            .unwrap_err();
    assert!(said.matches("snapshot is damaged").count() == 1 && said.contains("giving up"), "{said}");
}

#[test]
fn up_starts_on_a_full_disk_so_that_snapshots_can_be_deleted() {
    let mut cluster = Cluster::start_on_disk(1, 256 << 20);
    cluster.csnap(&["volume", "create", "v", "--size", "1M"]);
    put(&cluster, "v", 0, &vec![1; 1 << 20]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    put(&cluster, "v", 0, &vec![2; 1 << 20]);
    wait_until("space is reserved for a takeover", || cluster.data().join("pool/term/1/next-1").exists());
    cluster.down();
    cluster.disk().take_all("other");
    cluster.up();
    cluster.csnap(&["snapshot", "delete", "v@a"]);
    assert!(content(&cluster, "v") == vec![2; 1 << 20]);
}

#[test]
fn children_restart_after_the_binary_was_replaced() {
    let home = tempfile::tempdir().unwrap();
    let (installed, new) = (home.path().join("csnap"), home.path().join("csnap.new"));
    std::fs::copy(binary(), &installed).unwrap();
    let cluster = Cluster::start_limited(1, &format!("shift && set -- '{}' \"$@\"", path(&installed)));
    std::fs::copy(binary(), &new).unwrap();
    std::fs::rename(&new, &installed).unwrap();
    let before = cluster.server();
    signal(before.pid, "KILL");
    wait_until("the agent has started a server", || cluster.server().term > before.term);
    let agent = cluster.pid("n1", "agent_pid");
    signal(agent, "KILL");
    wait_until("up has started an agent", || cluster.pid("n1", "agent_pid") != agent);
}

#[test]
fn status_always_has_a_reason() {
    let mut cluster = Cluster::start(1);
    let before = cluster.server();
    signal(before.pid, "KILL");
    wait_until("a new server serves", || {
        let server = cluster.status()["server"].take();
        assert!(
            server["state"] == "serving" || server["reason"].as_str().is_some_and(|why| !why.is_empty()),
            "{server}"
        );
        server["state"] == "serving" && server["term"] != before.term
    });
    cluster.down();
    assert!(cluster.csnap(&["status"]).contains("no agent is responding"));
}

#[test]
fn an_idle_node_logs_no_warning() {
    let mut cluster = Cluster::start(1);
    cluster.down();
    cluster.configure(&[("client_lease_ms = 15000", "client_lease_ms = '2s'")]);
    let log = cluster.data().join("n1/log");
    let start = std::fs::read(&log).unwrap().len();
    cluster.up();
    must("nbdinfo", &["--list", &cluster.uri(1, "")]);
    std::thread::sleep(std::time::Duration::from_secs(5));
    let logged = &std::fs::read_to_string(&log).unwrap()[start..];
    assert!(!logged.contains("WARN") && !logged.contains("ERROR"), "{logged}");
}

#[test]
fn clone_says_when_it_converts_its_parent() {
    let cluster = Cluster::start(1).in_place();
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    let said = ["first", "second"]
        .map(|name| String::from_utf8(cluster.run(&["clone", "demo@a", name]).stderr).unwrap());
    assert!(said[0].contains("converted demo from in-place to thin") && said[1].is_empty(), "{said:?}");
}
