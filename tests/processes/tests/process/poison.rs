//! One request that makes every server exit.

use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::nbd::{Nbd, WRITE};
use csnap_processes::programs::{must, path};

#[test]
fn a_request_that_kills_every_server_is_explained_and_spares_other_volumes() {
    let cluster = Cluster::start_on_disk(2, 1 << 30).in_place();
    cluster.csnap(&["volume", "create", "other", "--size", "64M", "--layout", "thin"]);
    let [mut poisoned, mut other] =
        ["demo", "other"].map(|volume| Nbd::must_open(&cluster.socket(1), volume));
    assert_eq!(poisoned.write(0, &[1; 4096]), 0);
    cluster.csnap(&["snapshot", "create", "demo@a"]);

    // No server can create the file that the copy-out needs.
    let store = cluster.data().join("pool/store");
    must("chattr", &["+i", path(&store)]);
    let first = cluster.server().term;
    poisoned.send(WRITE, 0, 4096, &[2; 4096]);
    wait_until("several servers have exited", || cluster.server().term >= first + 4);
    wait_until("status says why", || cluster.csnap(&["status"]).contains("Operation not permitted"));
    let log = std::fs::read_to_string(cluster.data().join("n1/log")).expect("a log");
    assert!(log.contains("Operation not permitted"), "{log}");

    let before = cluster.server().term;
    for round in 0..10 {
        cluster.csnap(&["snapshot", "create", &format!("other@{round}")]);
        assert_eq!((other.write(0, &[round; 4096]), other.flush()), (0, 0));
    }
    let lost = cluster.server().term - before;
    assert!(lost < 10, "{lost} servers were lost during 10 snapshots of another volume");

    assert!(!poisoned.has_answer(), "the request waits");
    must("chattr", &["-i", path(&store)]);
    assert_eq!(poisoned.reply().1, 0);
}
