//! Deletes that can be undone, and holds that prevent them.

use serde_json::json;

use super::data::{content, noise, put, wait_until_detached};
use super::scripts::{ask, code};
use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::programs::path;

pub(crate) fn names(cluster: &Cluster, line: &str) -> Vec<String> {
    ask(cluster, line)
        .as_array()
        .expect("a list")
        .iter()
        .map(|row| row["name"].as_str().expect("text").to_owned())
        .collect()
}

#[test]
fn a_deleted_volume_comes_back_whole_after_a_failover_and_a_restart() {
    let mut cluster = Cluster::start(2);
    let [old, new] = [1, 2].map(|seed| noise(seed, 1 << 20));
    ask(&cluster, "volume create v --size 1M");
    put(&cluster, "v", 0, &old);
    ask(&cluster, "snapshot create v@a");
    put(&cluster, "v", 0, &new);
    ask(&cluster, "schedule set v --every 366d --keep 1");
    ask(&cluster, "volume limit v --iops 5000");
    wait_until_detached(&cluster, "v");
    assert_eq!(code(&cluster, "volume delete v"), "busy");
    let id = ask(&cluster, "volume delete v --recursive")["trashed"]["id"].as_str().unwrap().to_owned();
    assert_eq!(names(&cluster, "volume list"), ["demo"]);
    assert_eq!([ask(&cluster, "snapshot list"), ask(&cluster, "schedule list")], [json!([]), json!([])]);

    ask(&cluster, "volume create v --size 2M");
    assert_eq!(code(&cluster, "volume undelete v"), "exists");
    ask(&cluster, "volume delete v");
    assert_eq!([code(&cluster, "volume undelete v"), code(&cluster, "trash empty v")], ["invalid"; 2]);
    signal(cluster.server().pid, "KILL");
    assert_eq!(names(&cluster, "trash list"), ["v", "v"]);
    cluster.down();
    cluster.up();

    ask(&cluster, &format!("volume undelete {id} --as w"));
    assert!(content(&cluster, "w@a") == old && content(&cluster, "w") == new);
    assert_eq!(ask(&cluster, "schedule list")[0]["volumes"], json!(["w"]));
    let shown = ask(&cluster, "volume show w");
    assert!(shown["iops"] == 5000 && shown["used_bytes"].as_u64() >= Some(2 << 20), "{shown}");
    let du = cluster.csnap(&["du"]);
    assert!(du.lines().nth(1).unwrap().starts_with("w ") && du.contains("provisioned 1.0G"), "{du}");
    ask(&cluster, "trash empty");
    assert_eq!(code(&cluster, "volume undelete v"), "not_found");
}

#[test]
fn a_clone_outlives_the_trash_and_takes_its_parent_along() {
    let (cluster, data) = (Cluster::start(1), noise(3, 1 << 20));
    ask(&cluster, "trash keep 1s");
    ask(&cluster, "volume create v --size 1M");
    put(&cluster, "v", 0, &data);
    wait_until_detached(&cluster, "v");
    for line in ["snapshot create v@a", "snapshot create v@b", "clone v@a c", "volume delete v -r"] {
        ask(&cluster, line);
    }
    wait_until("only the clone's snapshot is left", || names(&cluster, "snapshot list").len() == 1);
    assert!(content(&cluster, "c") == data && names(&cluster, "trash list").is_empty());
    wait_until_detached(&cluster, "c");
    ask(&cluster, "snapshot create c@a");
    assert!(ask(&cluster, "volume delete c -r --now")["trashed"].is_null());
    wait_until("the parent is gone", || names(&cluster, "volume list") == ["demo"]);
}

#[test]
fn each_owner_releases_only_its_own_hold_and_a_refused_delete_deletes_nothing() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["snapshot", "create", "demo@a", "demo@b", "demo@c"]);
    let holds = [
        "snapshot ? demo@b",
        "snapshot ? demo@b --owner one",
        "snapshot ? demo@b --owner two",
        "volume ? demo",
        "volume ? demo --owner one",
    ];
    holds.iter().for_each(|line| drop(ask(&cluster, &line.replace('?', "hold"))));
    assert_eq!(ask(&cluster, "snapshot show demo@b")["held_by"], json!(["default", "one", "two"]));
    for line in holds {
        assert!(line.starts_with("volume") || code(&cluster, "snapshot delete demo@b --force") == "busy");
        assert_eq!(
            [code(&cluster, "volume delete demo -r"), code(&cluster, "volume delete demo -r --now")],
            ["busy"; 2]
        );
        assert_eq!(names(&cluster, "snapshot list").len(), 3);
        ask(&cluster, &line.replace('?', "release"));
    }
    assert_eq!(
        ask(&cluster, "volume delete demo -r --now")["deleted"],
        json!(["demo@c", "demo@b", "demo@a", "demo"])
    );
}

#[test]
fn counts_that_were_lowered_meanwhile_prune_nothing_that_comes_back() {
    let cluster = Cluster::start(1);
    ask(&cluster, "schedule set d* --every 1s --keep 100");
    wait_until("it has run twice", || names(&cluster, "snapshot list").len() >= 2);
    let before = names(&cluster, "snapshot list");
    wait_until("it is deleted", || cluster.run(&["volume", "delete", "demo", "-r"]).status.success());
    let hidden = format!("demo.deleted-{}", ask(&cluster, "trash list")[0]["id"].as_str().unwrap());
    assert_eq!(code(&cluster, &format!("snapshot delete {}", before[0].replace("demo", &hidden))), "busy");
    ask(&cluster, "schedule set d* --every 1s --keep 1");
    ask(&cluster, "volume undelete demo");
    assert_eq!(
        ask(&cluster, "schedule set d* --every 1s --keep 1 --dry-run")["deletes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|one| **one == before[0]),
        None
    );
    assert!(names(&cluster, "snapshot list").starts_with(&before));
}

#[test]
fn snapshots_outlive_their_volume_and_take_it_along() {
    let mut cluster = Cluster::start_in_directory(1);
    let [a, b, lost] = [1, 2, 3].map(|seed| noise(seed, 1 << 20));
    for layout in ["thin", "in-place"] {
        ask(&cluster, &format!("volume create v --size 1M --layout {layout}"));
        for (data, then) in [(&a, "create v@a"), (&b, "create v@b"), (&lost, "rollback v@a --no-undo")] {
            put(&cluster, "v", 0, data);
            wait_until_detached(&cluster, "v");
            ask(&cluster, &format!("snapshot {then}"));
        }
        assert!(content(&cluster, "v") == a && names(&cluster, "snapshot list") == ["v@a", "v@b"]);
        wait_until_detached(&cluster, "v");
        let old = ask(&cluster, "volume delete v --keep-snapshots --now")["deferred"]["v"]
            .as_str()
            .unwrap()
            .to_owned();
        assert_eq!(code(&cluster, &format!("snapshot rollback {old}@a")), "busy");

        cluster.down();
        let salvaged = cluster.scratch().join(layout);
        cluster.csnap(&["salvage", "--pool", path(&cluster.data().join("pool")), "--to", path(&salvaged)]);
        assert!(std::fs::read(salvaged.join(format!("{old}@b.raw"))).unwrap() == b);
        cluster.up();

        ask(&cluster, &format!("clone {old}@b v"));
        ask(&cluster, &format!("snapshot delete {old}@a {old}@b"));
        assert!(content(&cluster, "v") == b);
        wait_until_detached(&cluster, "v");
        ask(&cluster, "volume delete v --keep-snapshots --now");
        wait_until("nothing of it is left", || names(&cluster, "volume list") == ["demo"]);
    }
}
