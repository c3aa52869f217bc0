//! What a cluster does by itself: schedules, holds, limits, the history, and the automatic priority.

use std::process::Command;
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, sched_getaffinity};
use serde_json::json;

use super::scripts::{ask, code};
use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::must;
use csnap_processes::writer::Writer;

fn snapshots(cluster: &Cluster, volume: &str) -> Vec<String> {
    let all = ask(cluster, &format!("snapshot list {volume}"));
    all.as_array()
        .expect("a list")
        .iter()
        .map(|snapshot| snapshot["snapshot"].as_str().expect("text").to_owned())
        .collect()
}

#[test]
fn a_schedule_runs_through_a_failover_and_a_restart_and_prunes_only_its_own() {
    let mut cluster = Cluster::start(2);
    ask(&cluster, "volume create other --size 1M --layout thin");
    ask(&cluster, "snapshot create demo@mine");
    let guest = Writer::start_paced(&cluster.socket(1), "demo", 256, Duration::from_millis(1));
    ask(&cluster, "schedule set demo other --every 1s --keep 3");
    wait_until("it has run", || !snapshots(&cluster, "other").is_empty());
    let held = snapshots(&cluster, "other").pop().unwrap();
    ask(&cluster, &format!("snapshot hold demo@{held}"));
    signal(cluster.server().pid, "KILL");
    wait_until("the first snapshot is pruned", || !snapshots(&cluster, "other").contains(&held));
    guest.stop_and_verify();

    cluster.down();
    cluster.up();
    let before = snapshots(&cluster, "other");
    wait_until("all of those are pruned", || {
        snapshots(&cluster, "other").iter().all(|name| !before.contains(name))
    });
    ask(&cluster, "schedule remove demo other");
    assert_eq!(ask(&cluster, "schedule list"), json!([]));
    let left = snapshots(&cluster, "demo");
    assert_eq!(left[..2], ["mine", &held]);
    assert_eq!(left.last(), snapshots(&cluster, "other").last());

    assert_eq!(code(&cluster, &format!("snapshot delete demo@{held} --force")), "busy");
    ask(&cluster, &format!("snapshot release demo@{held}"));
    ask(&cluster, &format!("snapshot delete demo@{held}"));
}

#[test]
fn the_history_says_who_did_what() {
    let cluster = Cluster::start(2);
    let before = ask(&cluster, "history").as_array().unwrap().len();
    for line in [
        "volume create v --size 1M",
        "snapshot create v@a",
        "snapshot rollback v@a",
        "snapshot rm v@a",
        "node fence gone --fenced",
    ] {
        cluster.run(&super::scripts::words(line));
    }
    signal(cluster.server().pid, "KILL");
    let user = std::env::var("SUDO_USER").unwrap_or_else(|_| must("id", &["-un"]).trim().to_owned());
    let history = ask(&cluster, "history");
    let events = &history.as_array().unwrap()[before..];
    assert!(events.iter().all(|event| event["user"] == user && event["node"] == "n1"), "{history}");
    let actions: Vec<_> = events.iter().map(|event| event["action"].as_str().unwrap()).collect();
    assert_eq!(
        actions[..4],
        ["volume create", "snapshot create", "snapshot rollback", "snapshot delete"],
        "{history}"
    );
}

/// Only the upper bound is asserted: a busy machine may be slower than any limit.
#[test]
fn a_limit_slows_a_running_guest_until_it_is_removed() {
    let cluster = Cluster::start(1);
    let guest = Writer::start(&cluster.socket(1), "demo", 1024);
    for (limit, restarts) in [("--iops 100", false), ("--iops 0 --bandwidth 400K", true)] {
        ask(&cluster, &format!("volume limit demo {limit}"));
        if restarts {
            ask(&cluster, "node restart-exporter n1");
        }
        guest.wait_for(50);
        let began = Instant::now();
        guest.wait_for(200);
        assert!(
            began.elapsed() > Duration::from_millis(1500),
            "200 writes took {:?} with {limit}",
            began.elapsed()
        );
    }
    assert_eq!(
        ask(&cluster, "volume limit demo"),
        json!({ "name": "demo", "iops": null, "bytes_per_second": 400 << 10 })
    );
    // These would wait for days.
    ask(&cluster, "volume limit demo --bandwidth 1B");
    std::thread::sleep(Duration::from_millis(200));
    ask(&cluster, "snapshot create demo@a");
    assert!(Nbd::must_open(&cluster.socket(1), "demo@a").read(0, 1 << 20).is_ok());
    ask(&cluster, "volume limit demo --bandwidth 0");
    guest.wait_for(7000);
    guest.stop_and_verify();
}

/// Each node gets one processor, and a busy loop runs on that of the node that serves.
#[test]
fn the_server_leaves_an_overloaded_node_once() {
    let allowed = sched_getaffinity(None).unwrap();
    let processors: Vec<_> =
        (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).map(|cpu| cpu.to_string()).collect();
    assert!(processors.len() >= 2, "this test needs two processors");
    let cluster = Cluster::start(2);
    let first = cluster.server();
    let other = if first.node == "n1" { "n2" } else { "n1" };
    for (node, processor) in [&first.node, other].into_iter().zip(&processors) {
        must("taskset", &["-apc", processor, &cluster.pid(node, "agent_pid").to_string()]);
        ask(&cluster, &format!("node priority {node} auto"));
        assert_eq!(cluster.node(node)["priority_auto"], true);
    }
    let mut hog = Command::new("timeout")
        .args(["120", "taskset", "-c", &processors[0], "sh", "-c", "while :; do :; done"])
        .spawn()
        .unwrap();
    wait_until("the server has moved", || {
        // Asking more often would load the other node too.
        std::thread::sleep(Duration::from_secs(1));
        cluster.server().node == other
    });
    std::thread::sleep(Duration::from_secs(17));
    let last = cluster.server();
    signal(hog.id(), "TERM");
    hog.wait().unwrap();
    assert_eq!((last.node.as_str(), last.term), (other, first.term + 1));
}

#[test]
fn a_pattern_covers_later_volumes_and_lower_counts_need_consent() {
    let cluster = Cluster::start(1);
    ask(&cluster, "schedule set vm-* --every 1s --keep 100");
    ask(&cluster, "schedule set vm-slow-* --every 7d --at 02:30 --zone Asia/Kolkata --keep 1");
    for volume in ["vm-a", "vm-slow-b"] {
        ask(&cluster, &format!("volume create {volume} --size 1M"));
    }
    wait_until("it has run thrice", || {
        snapshots(&cluster, "vm-a").len() >= 3
            && ask(&cluster, "schedule list")[1]["volumes"] == json!(["vm-slow-b"])
    });
    assert_eq!(
        ask(&cluster, "schedule list")[1]["next_run_ms"].as_u64().unwrap() % 86_400_000,
        21 * 3_600_000
    );
    assert_eq!(code(&cluster, "schedule set demo --every 1d --at 2:30 --zone Mars --keep 1"), "usage");

    let oldest = snapshots(&cluster, "vm-a").remove(0);
    assert_eq!(
        ask(&cluster, "schedule set vm-* --every 1s --keep 2 --dry-run")["deletes"][0],
        format!("vm-a@{oldest}")
    );
    assert_eq!(ask(&cluster, "schedule list")[0]["keep"], 100);
    assert_eq!(
        ask(&cluster, "schedule set vm-* --every 1s --keep 2 --force")["deletes"][0],
        format!("vm-a@{oldest}")
    );
    wait_until("it is pruned", || !snapshots(&cluster, "vm-a").contains(&oldest));

    ask(&cluster, "volume rename vm-a vm-slow-a");
    assert_eq!(ask(&cluster, "schedule set vm-slow-* --every 7d --keep 1 --dry-run")["deletes"], json!([]));
    ask(&cluster, "schedule remove vm-*");
    ask(&cluster, "schedule remove vm-slow-*");
    assert!(ask(&cluster, "schedule list") == json!([]) && snapshots(&cluster, "demo").is_empty());
}

#[test]
fn commands_that_walk_many_objects_skip_those_that_are_deleted_meanwhile() {
    let cluster = Cluster::start(1);
    std::thread::scope(|scope| {
        let deleter = scope.spawn(|| {
            for _ in 0..40 {
                for line in [
                    "volume create v --size 4M",
                    "snapshot create v@a v@b v@c",
                    "snapshot delete v@a..c --force",
                    "volume delete v --now",
                ] {
                    cluster.csnap(&line.split(' ').collect::<Vec<_>>());
                }
            }
        });
        while !deleter.is_finished() {
            [&["scrub"][..], &["du", "--why"], &["volume", "tree"]]
                .iter()
                .for_each(|line| drop(cluster.csnap(line)));
        }
    });
}
