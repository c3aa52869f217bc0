//! `csnap check` on copies of a pool's directory that were interrupted.

use std::process::{Command, Stdio};

use super::salvage::stop_in_order;
use csnap_processes::cluster::{Cluster, binary, signal, wait_until};
use csnap_processes::programs::{must, path};

const OLDER: &str = "the journal is older than the catalogue";
const MISSING: &str = "the file is missing";

/// What became of `term/`, which rsync copies last, and what the check must say.
const INTERRUPTIONS: [(&str, &str); 4] = [
    ("rm -r term; cp -a ../older term", OLDER),
    ("truncate --size=48K term/*/journal-*", OLDER),
    ("rm term/*/checkpoint-*", MISSING),
    ("rm -r term", MISSING),
];

#[test]
fn a_copy_without_its_newest_metadata_is_damaged_and_loses_no_layer_to_a_repair() {
    let mut cluster = Cluster::start_in_directory(1);
    let (pool, scratch) = (cluster.data().join("pool"), cluster.scratch().to_owned());
    let (terms, older, copy) = (pool.join("term"), scratch.join("older"), scratch.join("copy"));
    cluster.csnap(&["volume", "create", "v", "--size", "1M", "--layout", "thin"]);
    stop_in_order(&mut cluster);
    must("cp", &["-a", path(&terms), path(&older)]);

    cluster.up();
    let newest = terms.join(cluster.server().term.to_string());
    wait_until("the new term has a checkpoint", || must("ls", &[path(&newest)]).contains("checkpoint-"));
    for round in 1..=8 {
        must("qemu-io", &["-f", "raw", "-c", &format!("write -P {round} 0 64K"), &cluster.uri(1, "v")]);
        cluster.csnap(&["snapshot", "create", &format!("v@{round}")]);
    }
    stop_in_order(&mut cluster);
    cluster.csnap(&["check", "--pool", path(&pool)]);

    for (interruption, expected) in INTERRUPTIONS {
        let script = format!(r#"rm -rf "$1"; cp -a "$0" "$1"; cd "$1"; {interruption}"#);
        must("sh", &["-ec", &script, path(&pool), path(&copy)]);
        let check = cluster.run(&["check", "--repair", "--pool", path(&copy)]);
        let report = String::from_utf8_lossy(&check.stdout);
        assert_eq!(check.status.code(), Some(1), "after {interruption}: {report}");
        assert!(report.contains(expected), "after {interruption}: {report}");
        must("diff", &["-r", path(&pool.join("head")), path(&copy.join("head"))]);
    }
}

#[test]
fn a_copy_that_stopped_after_its_data_files_is_neither_repaired_nor_served() {
    let mut cluster = Cluster::start_in_directory(1);
    let (pool, scratch) = (cluster.data().join("pool"), cluster.scratch().to_owned());
    let sh = |line: &str| must("sh", &["-ec", &format!(r#"cd "$0"; {line}"#), path(&scratch)]);
    cluster.csnap(&["volume", "create", "v", "--size", "1M", "--layout", "thin"]);
    stop_in_order(&mut cluster);
    sh("cp -a data/pool older");
    cluster.up();
    cluster.csnap(&["snapshot", "create", "v@a"]);
    must("qemu-io", &["-f", "raw", "-c", "write 0 64K", &cluster.uri(1, "v")]);
    stop_in_order(&mut cluster);
    sh("mv data/pool whole; mv older data/pool; cp -a whole/head data/pool");

    let check = cluster.run(&["check", "--repair", "--pool", path(&pool)]);
    assert!(
        !check.status.success() && String::from_utf8_lossy(&check.stdout).contains("older than this file")
    );
    let mut up = Command::new(binary());
    up.arg("--dir").arg(cluster.data()).args(["up", "--nbd", "none"]);
    let mut up = up.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let log = || std::fs::read_to_string(cluster.data().join("n1/log")).unwrap();
    let verdict = || log().contains("not of one instant") || cluster.status()["server"]["state"] == "serving";
    wait_until("the agent answers", || {
        cluster.run(&["node", "list"]).status.success() || log().contains("one instant")
    });
    wait_until("the server has decided", verdict);
    signal(up.id(), "TERM");
    up.wait().unwrap();
    assert!(log().contains("not of one instant"));
    sh("diff -r whole/head data/pool/head; rm -r data/pool; mv whole data/pool");
}

#[test]
fn a_repair_sets_data_aside_that_nothing_refers_to() {
    let mut cluster = Cluster::start_in_directory(1);
    stop_in_order(&mut cluster);
    let pool = cluster.data().join("pool");
    for (name, content) in [("00000001-00000007", &b"the only copy"[..]), ("00000001-00000008", b"")] {
        std::fs::write(pool.join("head").join(name), content).unwrap();
    }
    let said = cluster.csnap(&["check", "--repair", "--pool", path(&pool)]);
    assert!(said.contains("1 leftover removed") && said.contains("1 leftover with data moved"), "{said}");
    assert_eq!(std::fs::read(pool.join("set-aside/00000001-00000007")).unwrap(), b"the only copy");
}
