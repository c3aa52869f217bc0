//! What a program needs to manage its own volumes: labels, and creates that say what they found.

use serde_json::json;

use super::scripts::{ask, code};
use super::trash::names;
use csnap_processes::cluster::{Cluster, signal};

#[test]
fn labels_follow_their_object_through_a_rename_the_trash_a_failover_and_a_restart() {
    let mut cluster = Cluster::start(2);
    let odd = "a=b \"ü\" $(x)";
    cluster.csnap(&[
        "volume",
        "create",
        "v",
        "--size",
        "1M",
        "--label",
        "team/app=db",
        "--label",
        &format!("note={odd}"),
    ]);
    for line in [
        "snapshot create v@a demo@a --label job=7",
        "snapshot create v@b",
        "snapshot label demo@a kept= --remove job",
        "clone v@a c --label team/app=web",
        "volume create copy --from v@a --label team/app=web",
        "volume rename v w",
        "volume delete w --recursive",
    ] {
        cluster.csnap(&line.split(' ').collect::<Vec<_>>());
    }
    assert_eq!(names(&cluster, "volume list --label team/app"), ["c", "copy"]);
    signal(cluster.server().pid, "KILL");
    assert_eq!(ask(&cluster, "volume undelete w")["labels"], json!({ "team/app": "db", "note": odd }));
    cluster.down();
    cluster.up();
    assert_eq!(names(&cluster, "volume list --label team/app=db --label note"), ["w"]);
    assert_eq!(names(&cluster, "snapshot list --label job=7"), ["w@a"]);
    assert_eq!(ask(&cluster, "snapshot show demo@a")["labels"], json!({ "kept": "" }));
    ask(&cluster, "snapshot delete w@a");
    assert!(names(&cluster, "snapshot list --label job").is_empty());
}

#[test]
fn a_bad_label_changes_nothing() {
    let cluster = Cluster::start(1);
    for label in ["=x", "a:b=c", "csnap/device=n1", "a=\u{7}", &format!("a={}", "x".repeat(257))] {
        for command in [
            "volume label demo good=1",
            "volume create v --size 1M --label",
            "snapshot create demo@a --label",
        ] {
            assert_eq!(code(&cluster, &format!("{command} {label}")), "invalid");
        }
    }
    let full: String = (0..32).map(|key| format!(" {key}=x")).collect();
    let before = ask(&cluster, &format!("volume label demo{full}"));
    assert_eq!(code(&cluster, "volume label demo 0=y more=1"), "invalid");
    assert_eq!(ask(&cluster, "volume label demo"), before);
    assert!(names(&cluster, "volume list") == ["demo"] && names(&cluster, "snapshot list").is_empty());
}

#[test]
fn if_not_exists_succeeds_and_reports_each_difference() {
    let cluster = Cluster::start(1);
    let differs = |line: &str| ask(&cluster, &format!("{line} --if-not-exists"))["differs"].clone();
    for _ in 0..2 {
        assert_eq!(differs("volume create v --size 1M --layout thin --label a=1"), json!([]));
    }
    assert_eq!(
        differs("volume create v --size 2M --label b=1"),
        json!([
            { "key": "size_bytes", "existing": 1 << 20, "requested": 2 << 20 },
            { "key": "labels.b", "existing": null, "requested": "1" },
        ])
    );
    assert_eq!(differs("clone demo@a v")[0]["key"], "clone_of");
    let output =
        cluster.run(&["volume", "create", "v", "--size", "1M", "--layout", "in-place", "--if-not-exists"]);
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stderr).contains("warning: layout of v")
    );
}
