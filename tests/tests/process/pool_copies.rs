//! `csnap check` on copies of a pool's directory that were interrupted.

use super::clients::{must, path};
use super::cluster::{Cluster, wait_until};
use super::salvage::stop_in_order;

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
    let mut cluster = Cluster::start(1);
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
