//! With default options, a command destroys only what it names.

use serde_json::{Value, json};

use super::scripts::{ask, words};
use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::path;

/// The losses for which a command is refused. Its dry run must list the same ones, and its message must name `option`.
fn losses(cluster: &Cluster, line: &str, option: &str) -> Vec<Value> {
    let listed = ask(cluster, &format!("{line} --dry-run"))["losses"].take();
    let said = cluster.refused(1, &words(&format!("--json {line}")));
    let mut error: Value = serde_json::from_str(&said).expect("JSON");
    assert!(error["message"].as_str().is_some_and(|message| message.contains(option)), "{line}: {said}");
    assert_eq!(error["losses"], listed, "{line}");
    serde_json::from_value(error["losses"].take()).expect("a list")
}

fn snapshots(cluster: &Cluster, volume: &str) -> Vec<Value> {
    let all: Vec<Value> =
        serde_json::from_value(ask(cluster, &format!("snapshot list {volume}"))).expect("a list");
    all.into_iter().map(|mut snapshot| snapshot["name"].take()).collect()
}

fn add_repository(cluster: &Cluster, name: &str) {
    cluster.csnap(&["repo", "init", name, path(&cluster.scratch().join(name)), "--no-encryption"]);
}

#[test]
fn a_schedule_keeps_the_settings_that_are_not_given_and_its_snapshots() {
    let cluster = Cluster::start(1);
    ask(&cluster, "schedule set demo --every 1s --keep 100 --keep-daily 7 --at 2:30pm --zone europe/berlin");
    wait_until("it has run", || snapshots(&cluster, "demo").len() >= 4);
    let slower = ask(&cluster, "schedule set demo --every 1y");
    assert_eq!(
        [&slower["keep"], &slower["keep_daily"], &slower["at"]],
        [&json!(100), &json!(7), &json!("14:30 Europe/Berlin")]
    );

    let all = snapshots(&cluster, "demo");
    let line = "schedule set demo --keep 1 --keep-daily 0";
    let lost = Vec::from_iter(
        all[..all.len() - 1].iter().map(|name| json!({ "kind": "snapshot", "snapshot": name })),
    );
    assert_eq!(losses(&cluster, line, "--force"), lost);
    assert_eq!(ask(&cluster, "schedule list")[0]["keep"], 100);
    assert_eq!(ask(&cluster, &format!("{line} --force"))["losses"], json!(lost));
    // They are only too young to go, so this change is not what loses them.
    assert_eq!(ask(&cluster, "schedule set demo --freeze")["losses"], json!([]));
}

#[test]
fn a_shorter_interval_needs_consent_for_the_snapshots_that_it_will_displace() {
    let cluster = Cluster::start(1);
    ask(&cluster, "schedule set demo --every 1s --keep 100");
    wait_until("it has run", || snapshots(&cluster, "demo").len() >= 3);
    ask(&cluster, "schedule set demo --every 1y");
    let all = snapshots(&cluster, "demo");
    let line = format!("schedule set demo --every 1s --keep {} --dry-run", all.len());
    wait_until("the oldest is older than the new rule keeps it", || {
        ask(&cluster, &line)["deletes"][0] == all[0]
    });
}

#[test]
fn the_volumes_of_a_schedule_part_only_with_consent() {
    let cluster = Cluster::start(1);
    ask(&cluster, "volume create log --size 1M");
    ask(&cluster, "schedule set demo log --every monthly --keep 2");
    let parted = json!({ "kind": "common_instant", "volumes": ["demo", "log"] });
    assert_eq!(losses(&cluster, "schedule set log --keep 3", "--force"), [parted]);
    assert_eq!(ask(&cluster, "schedule set log demo --keep 3")["losses"], json!([]));
}

#[test]
fn backups_end_only_when_that_is_asked_for() {
    let cluster = Cluster::start(1);
    ["nas", "other"].into_iter().for_each(|name| add_repository(&cluster, name));
    ask(&cluster, "volume create vm-1 --size 1M");
    ask(&cluster, "schedule set vm-* --every daily --keep 2 --backup-to nas");
    assert_eq!(ask(&cluster, "schedule set vm-* --keep 3")["backup"]["repository"], "nas");
    let ended = [json!({ "kind": "backups", "volume": "vm-1", "repository": "nas" })];
    for line in [
        "schedule set vm-* --backup-to other",
        "schedule set vm-1* --every 1h --keep 9",
        "volume rename vm-1 web",
        "repo remove nas",
    ] {
        assert_eq!(losses(&cluster, line, "--force"), ended, "{line}");
    }
    ask(&cluster, "volume rename vm-1 vm-2");
    ask(&cluster, "repo remove other");
    assert_eq!(ask(&cluster, "schedule set vm-2 --keep 4")["backup"]["repository"], "nas");
    assert_eq!(ask(&cluster, "schedule set vm-2 --no-backup")["backup"], Value::Null);
}

#[test]
fn a_stricter_retention_needs_consent_for_the_backups_that_it_deletes() {
    let cluster = Cluster::start(1);
    add_repository(&cluster, "nas");
    ask(&cluster, "volume create v --size 1M");
    ask(&cluster, "schedule set v --every 1s --keep 100 --backup-to nas");
    let backups = || ask(&cluster, "repo show nas")["backups"].take();
    wait_until("there are two backups", || !backups()[1].is_null());
    ask(&cluster, "schedule set v --every 1y");
    let oldest = json!({ "kind": "stored_backup", "snapshot": backups()[0]["snapshots"][0]["snapshot"], "repository": "nas" });
    let lost = |line: &str| {
        let listed = ask(&cluster, &format!("{line} --dry-run"))["losses"].take();
        listed.as_array().is_some_and(|all| all.contains(&oldest))
            && cluster.refused(1, &words(line)).contains("--force")
    };
    assert!(lost("schedule set v --backup-keep 1"));
    ask(&cluster, "schedule set v --backup-keep 100");
    assert!(lost("schedule set v --every 1d"));
    ask(&cluster, "schedule set v* --every 1y --keep 1 --backup-to nas --backup-keep 1");
    assert!(lost("schedule remove v"));
    ask(&cluster, "volume rename v w");
    ask(&cluster, "schedule remove w");
    ask(&cluster, "volume rename w x");
    ask(&cluster, "volume delete x -r");
    assert!(lost("volume undelete x --as v"));
    assert!(lost("schedule set x* --every 1y --keep 1 --backup-to nas --backup-keep 1"));
    ask(&cluster, "schedule set x* --every 1y --keep 1 --backup-to nas");
    ask(&cluster, "schedule set * --every 1y --keep 1 --backup-to nas --backup-keep 1");
    ask(&cluster, "volume create x --size 1M");
    ask(&cluster, "volume delete x -r");
    assert!(lost("schedule remove x*"), "it is the older of two namesakes");
    ask(&cluster, "schedule remove *");
    ask(&cluster, "schedule remove x*");
    let older = ask(&cluster, "trash list")[0]["id"].as_str().expect("an id").to_owned();
    ask(&cluster, &format!("volume undelete {older}"));
    assert!(lost("volume rename x v"));

    assert!(cluster.refused(2, &words("repo set nas --keep-deleted 6m")).contains("min or mo"));
    assert_eq!(ask(&cluster, "repo set nas --keep-deleted 6mo")["keep_deleted_ms"], 180 * 86_400_000_u64);
}

#[test]
fn a_backup_of_two_volumes_needs_consent_when_the_second_lets_it_go() {
    let cluster = Cluster::start(1);
    add_repository(&cluster, "nas");
    ask(&cluster, "volume create a --size 1M");
    ask(&cluster, "volume create b --size 1M");
    ask(&cluster, "schedule set a b --every 1s --keep 100 --backup-to nas --backup-keep 100");
    let backups = || ask(&cluster, "repo show nas")["backups"].take();
    wait_until("there are two backups", || !backups()[1].is_null());
    ask(&cluster, "schedule set a --every 1y --backup-keep 1 --force");
    ask(&cluster, "schedule set b --every 1y");
    let oldest = json!({ "kind": "stored_backup", "snapshot": backups()[0]["snapshots"][1]["snapshot"], "repository": "nas" });
    let lost = |line: &str| ask(&cluster, &format!("{line} --dry-run"))["losses"][0].clone();
    assert_eq!(lost("schedule set b --backup-keep 1"), oldest);

    ask(&cluster, "volume delete b -r --now");
    ask(&cluster, "snapshot create a@manual");
    wait_until("a shorter period would delete it", || {
        // A backup records for how long the volume has been deleted.
        ask(&cluster, "backup a@manual --repo nas");
        lost("repo set nas --keep-deleted 1s") == oldest
    });
}

#[test]
fn a_rollback_under_a_tool_needs_consent() {
    let cluster = Cluster::start(1);
    ask(&cluster, "snapshot create demo@a");
    let tool = Nbd::must_open(&cluster.socket(1), "demo");
    let overridden = json!({ "kind": "guest_overridden", "volume": "demo", "guest": "a tool on node n1" });
    assert_eq!(losses(&cluster, "snapshot rollback demo@a", "--force"), [overridden]);
    drop(tool);
    wait_until("the tool has left", || cluster.run(&["snapshot", "rollback", "demo@a"]).status.success());
}

#[test]
fn every_shrink_needs_consent() {
    let cluster = Cluster::start(1);
    ask(&cluster, "volume create v --size 2G");
    let cut = [json!({ "kind": "bytes", "volume": "v", "bytes": 1 << 29 })];
    assert_eq!(losses(&cluster, "volume resize v --size 1.5G", "--force"), cut);
    assert_eq!(ask(&cluster, "volume resize v --size +1G --dry-run"), json!({ "losses": [] }));
    assert_eq!(ask(&cluster, "volume show v")["size_bytes"], 2_u64 << 30);
    assert_eq!(ask(&cluster, "volume resize v --size 1.5G --force")["size_bytes"], 3 << 29);
}

#[test]
fn a_delete_bypasses_the_trash_only_with_consent() {
    let cluster = Cluster::start_on_disk(1, 256 << 20);
    ask(&cluster, "snapshot create demo@a");
    let bypassed = [json!({ "kind": "trash_bypassed", "volume": "demo" })];
    for line in ["volume delete demo --recursive", "volume delete demo --keep-snapshots"] {
        assert_eq!(losses(&cluster, line, "--now"), bypassed, "{line}");
    }
    assert_eq!(ask(&cluster, "volume delete demo --recursive --now --dry-run"), json!({ "losses": [] }));
    assert_eq!(snapshots(&cluster, "demo"), ["demo@a"]);
    ask(&cluster, "volume delete demo --recursive --now");
    assert_eq!(ask(&cluster, "volume list"), json!([]));
}

#[test]
fn a_snapshot_that_is_read_or_only_dated_is_deleted_only_with_consent() {
    let cluster = Cluster::start(1);
    ask(&cluster, "snapshot create demo@a");
    let dated = "snapshot delete demo@2999-01-06";
    assert_eq!(ask(&cluster, "snapshot show demo@2999-01-06")["name"], "demo@a");
    assert_eq!(
        ask(&cluster, &format!("{dated} --dry-run"))["losses"],
        json!([{ "kind": "snapshot", "snapshot": "demo@a" }])
    );
    assert_eq!(cluster.run(&words(dated)).status.code(), Some(1));
    assert_eq!(ask(&cluster, &format!("{dated} --if-exists"))["deleted"], json!([]));
    assert_eq!(
        ask(&cluster, "snapshot delete demo@2999-01-05..2999-01-06 --if-exists")["deleted"],
        json!([])
    );
    assert_eq!(ask(&cluster, "snapshot delete demo@2020-01-01..a --dry-run")["losses"], json!([]));
    let reader = Nbd::must_open(&cluster.socket(1), "demo@a");
    assert_eq!(ask(&cluster, &format!("{dated} --dry-run"))["losses"][1]["kind"], "guest_stopped");
    drop(reader);
    ask(&cluster, "snapshot create demo@2020-01-01");
    assert!(cluster.refused(1, &words(&format!("{dated} --force"))).contains("does not exist"));

    let _reader = Nbd::must_open(&cluster.socket(1), "demo@a");
    assert_eq!(losses(&cluster, "snapshot delete demo@a", "--force")[0]["kind"], "guest_stopped");
    assert_eq!(snapshots(&cluster, "demo"), ["demo@a", "demo@2020-01-01"]);
}

#[test]
fn an_image_is_not_replaced_by_a_namesake_or_by_an_earlier_snapshot() {
    let cluster = Cluster::start(1);
    let image = cluster.scratch().join("v.img");
    let backup = format!("backup v@a {}", path(&image));
    let replaced = [json!({ "kind": "file", "path": image })];
    for line in ["volume create v --size 1M --sector-size 4096", "snapshot create v@a", "snapshot create v@b"]
    {
        ask(&cluster, line);
    }
    ask(&cluster, &format!("backup v@b {}", path(&image)));
    ask(&cluster, "snapshot delete v@b");
    assert_eq!(losses(&cluster, &backup, "--force"), replaced);
    for line in [
        "volume delete v --recursive --now",
        "volume create v --size 1M",
        "snapshot create v@x",
        "snapshot create v@y",
        "snapshot create v@a",
    ] {
        ask(&cluster, line);
    }
    assert_eq!(losses(&cluster, &backup, "--force"), replaced);
    assert_eq!(ask(&cluster, &format!("volume create old --from {}", path(&image)))["sector_bytes"], 4096);
}
