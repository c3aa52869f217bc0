//! What scripts rely on: error codes, the results of changes, and commands that can be repeated.

use serde_json::{Value, json};

use super::data::put;
use super::volumes;
use csnap_processes::cluster::Cluster;
use csnap_processes::nbd::Nbd;

pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

pub(crate) fn ask(cluster: &Cluster, line: &str) -> Value {
    volumes::json(cluster, &words(line))
}

/// The code of the error that the command must fail with.
pub(crate) fn code(cluster: &Cluster, line: &str) -> String {
    let output = cluster.run(&[&["--json"], &words(line)[..]].concat());
    let error: Value =
        serde_json::from_slice(&output.stderr).unwrap_or_else(|_| panic!("{line}: {output:?}"));
    assert_eq!(output.status.code(), Some(if error["code"] == "usage" { 2 } else { 1 }), "{line}");
    assert!(error["message"].as_str().is_some_and(|message| !message.is_empty()), "{line}: {error}");
    error["code"].as_str().expect("text").to_owned()
}

#[test]
fn errors_have_codes_and_change_nothing() {
    let cluster = Cluster::start(1);
    ask(&cluster, "snapshot create demo@a");
    let _guest = Nbd::must_open(&cluster.socket(1), "demo@a");
    let state = || {
        ["volume list", "snapshot list", "schedule list", "node list", "history", "volume limit demo"]
            .map(|line| ask(&cluster, line))
    };
    let before = state();
    for (line, expected) in [
        ("volume create demo --size 1M", "exists"),
        ("clone demo@a demo", "exists"),
        ("snapshot create demo@a", "exists"),
        ("volume show \"none", "usage"),
        ("volume rm none", "not_found"),
        ("snapshot rm demo@none", "not_found"),
        ("snapshot rm demo@a..none", "not_found"),
        ("snapshot rollback demo@none", "not_found"),
        ("snapshot hold demo@a demo@none", "not_found"),
        ("snapshot rm demo@a", "busy"),
        ("volume rm demo", "busy"),
        ("volume resize demo --size -5G", "invalid"),
        ("volume limit none --iops 5", "not_found"),
        ("volume limit demo --iops -5", "usage"),
        ("volume limit demo --bandwidth fast", "usage"),
        ("schedule set demo none --every 1h --keep 2", "not_found"),
        ("schedule set demo --every 0s --keep 2", "usage"),
        ("schedule set demo --every 1h --keep 0", "usage"),
        ("schedule rm demo", "not_found"),
        ("node fence n1", "invalid"),
        ("kv get none", "not_found"),
        ("config check /nowhere/agent.toml", "not_found"),
    ] {
        assert_eq!(code(&cluster, line), expected, "{line}");
    }
    assert_eq!(state(), before);
}

#[test]
fn every_change_says_what_it_did() {
    let cluster = Cluster::start(2);
    ask(&cluster, "volume create v --size 1M --layout in-place");
    ask(&cluster, "snapshot create v@a");
    put(&cluster, "v", 0, b"after");
    let undo = ask(&cluster, "snapshot rollback v@a")["undo"].take();
    let undo = undo.as_str().unwrap();
    assert_eq!(Nbd::must_open(&cluster.socket(1), undo).read(0, 5).unwrap(), b"after");
    ask(&cluster, "clone v@a c");
    for (line, expected) in [
        ("volume rename c d", json!({ "renamed": "c", "to": "d" })),
        (
            "volume resize d --size +1M",
            json!({ "name": "d", "size_bytes": 2 << 20, "old_size_bytes": 1 << 20 }),
        ),
        ("snapshot rename v@a b", json!({ "renamed": "v@a", "to": "v@b" })),
        ("snapshot priority v@b 5", json!({ "name": "v@b", "priority": 5 })),
        ("snapshot hold v@b", json!({ "held": ["v@b"] })),
        ("snapshot release v@b", json!({ "released": ["v@b"] })),
        ("volume flatten d", json!({ "flattened": "d" })),
        ("snapshot rm v@b v@none v@x..y --if-exists", json!({ "deleted": ["v@b"], "deferred": {} })),
        ("snapshot rm none@b --if-exists", json!({ "deleted": [], "deferred": {} })),
        ("volume rm d --if-exists --now", json!({ "deleted": ["d"], "deferred": {}, "trashed": null })),
        ("volume rm d --if-exists --now", json!({ "deleted": [], "deferred": {}, "trashed": null })),
        ("kv rm none --if-exists", json!({ "key": "none", "revision": null })),
        ("server move n2", json!({ "moved_to": "n2" })),
        ("node priority n2 500", json!({ "node": "n2", "priority": 500 })),
    ] {
        assert_eq!(ask(&cluster, line), expected, "{line}");
    }
    let pool = format!("pool create {}", cluster.scratch().join("second").display());
    for create in ["volume create w --size 1M", "snapshot create w@a", "clone w@a x", &pool] {
        let changed = [(); 2].map(|()| ask(&cluster, &format!("{create} --if-not-exists"))["changed"].take());
        assert_eq!(changed, [true, false], "{create}");
    }
    assert_eq!(code(&cluster, "snapshot create w@a x@a --if-not-exists"), "exists");
}

#[test]
fn lists_and_the_tree_show_where_volumes_come_from() {
    let cluster = Cluster::start(1);
    for line in ["volume rm demo", "volume create base --size 8M --layout thin"] {
        ask(&cluster, line);
    }
    put(&cluster, "base", 0, &vec![1; 2 << 20]);
    for line in
        ["snapshot create base@a", "snapshot create base@b", "clone base@a vm", "snapshot create vm@c"]
    {
        ask(&cluster, line);
    }
    let tree = cluster.csnap(&words("volume tree"));
    let names: Vec<_> = tree.lines().map(|line| line.rsplit_once("  ").unwrap().0).collect();
    assert_eq!(names, ["base", "├─ @a", "│  └─ vm", "│     └─ @c", "└─ @b"]);
    let used: Vec<_> = ask(&cluster, "volume ls")
        .as_array()
        .unwrap()
        .iter()
        .map(|volume| volume["used_bytes"].as_u64().unwrap() >> 20)
        .collect();
    assert_eq!(used, [2, 0]);
    let cells = |line| {
        cluster
            .csnap(&words(line))
            .lines()
            .last()
            .unwrap()
            .split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    assert_eq!(cells("volume ls")[6..8], ["thin", "base@a"]);
    assert_eq!(ask(&cluster, &format!("snapshot show vm@{}", cells("snapshot ls")[4]))["name"], "vm@c");
}
