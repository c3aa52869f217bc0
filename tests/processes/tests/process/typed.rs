//! Sizes, times, names and addresses as people type them.

use std::process::{Command, Stdio};

use serde_json::Value;

use super::data::{content, put};
use super::scripts::words;
use super::volumes::json;
use csnap_processes::cluster::{Cluster, binary, changed, signal, wait_until};
use csnap_processes::programs::{must, outcome, path};

fn stderr(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.run(arguments);
    let said = String::from_utf8(output.stderr).expect("text");
    assert!(output.status.success(), "{arguments:?}: {said}");
    said
}

#[test]
fn a_size_means_what_it_says() {
    let cluster = Cluster::start_in_directory(1);
    cluster.csnap(&["volume", "create", "v", "--size", "100GiB"]);
    for (size, bytes, note) in [
        ("+10G", 110 << 30, ""),
        ("-108.5 G", 3 << 29, ""),
        ("512 M", 512 << 20, ""),
        ("10GB", 10 << 30, "powers of 1024"),
        ("+1000B", (10 << 30) + 1000_u64, "not a multiple of 512"),
    ] {
        let said = stderr(&cluster, &["volume", "resize", "v", "--size", size, "--force"]);
        assert!(said.contains(note) && said.is_empty() == note.is_empty(), "{size}: {said}");
        assert_eq!(json(&cluster, &["volume", "show", "v"])["size_bytes"], bytes, "{size}");
    }
    assert!(cluster.refused(1, &["volume", "resize", "v", "--size", "-11G"]).contains("must be between"));
    for line in
        ["volume create w --size 20480", "volume resize v --size +512", "volume limit v --bandwidth 100"]
    {
        assert!(cluster.refused(2, &words(line)).contains("needs a unit"), "{line}");
    }
}

#[test]
fn whatever_is_printed_means_the_same_when_it_is_typed() {
    let cluster = Cluster::start(1);
    let printed = |line: &str, key: &str| {
        let shown = cluster.csnap(&words(line));
        shown.lines().find_map(|row| row.strip_prefix(key)).expect("the row is printed").trim().to_owned()
    };
    cluster.csnap(&words("volume create v --size 1628M"));
    cluster.csnap(&["volume", "resize", "v", "--size", &printed("volume show v", "size")]);
    assert_eq!(json(&cluster, &words("volume show v"))["size_bytes"], 1628 << 20);
    for limits in
        ["--iops 2k --bandwidth 100B", "--iops unlimited --bandwidth 1234567", "--bandwidth unlimited"]
    {
        let set = json(&cluster, &words(&format!("volume limit v {limits}")));
        let [iops, bandwidth] = ["iops", "bandwidth"].map(|key| printed("volume limit v", key));
        assert_eq!(
            json(&cluster, &["volume", "limit", "v", "--iops", &iops, "--bandwidth", &bandwidth]),
            set
        );
    }
    let set = json(&cluster, &words("trash keep 6mins"));
    assert_eq!(
        json(&cluster, &["trash", "keep", &printed("trash keep", "deleted volumes are kept for")]),
        set
    );

    // Several of them fall into one second, and one stays only for its clone.
    (0..8).for_each(|nth| drop(cluster.csnap(&["snapshot", "create", &format!("v@s{nth}")])));
    cluster.csnap(&words("clone v@s4 clone"));
    cluster.csnap(&words("snapshot delete v@s4"));
    let list = cluster.csnap(&words("snapshot list v"));
    assert_eq!(list.lines().count(), 9);
    for row in list.lines().skip(1).map(|row| Vec::from_iter(row.split_whitespace())) {
        assert_eq!(json(&cluster, &["snapshot", "show", &format!("v@{}", row[4])])["name"], row[0]);
    }
}

#[test]
fn a_time_names_a_snapshot_in_every_command() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["volume", "create", "v", "--size", "1M"]);
    cluster.csnap(&["snapshot", "create", "v@first"]);
    put(&cluster, "v", 0, &[7; 4096]);
    cluster.csnap(&["snapshot", "create", "v@last"]);
    let backup = format!("backup v@-0s {}", path(&cluster.scratch().join("backup")));
    for line in [
        "snapshot show v@-0s",
        "snapshot verify v@-0s",
        "snapshot priority v@-0s 3",
        "diff v@first v@-0s",
        "snapshot delete --dry-run v@first..-0s",
        "send v@-0s",
        "qemu v@-0s",
        "libvirt v@-0s",
        "volume create copy --from v@-0s",
        &backup,
        "clone v@-0s clone",
        "snapshot rollback v@-0s",
    ] {
        let said = stderr(&cluster, &line.split(' ').collect::<Vec<_>>());
        assert!(said.contains("v@-0s is v@last"), "{line}: {said}");
    }
    assert_eq!(content(&cluster, "copy")[..4096], [7; 4096]);
    assert!(cluster.refused(1, &["snapshot", "show", "v@-36h"]).contains("no snapshot as old as -36h"));
}

#[test]
fn every_accepted_name_works_in_a_range() {
    let cluster = Cluster::start(1);
    let names = ["a.", "b", "1.2", "2026-01-01", "x..y", "z."];
    let create = |name: &&str| cluster.run(&["snapshot", "create", &format!("demo@{name}")]).status.success();
    let accepted: Vec<_> = names.into_iter().filter(create).collect();
    assert!(accepted.len() >= 4, "{accepted:?}");
    for pair in accepted.windows(2) {
        cluster.csnap(&["snapshot", "delete", "--dry-run", &format!("demo@{}..{}", pair[0], pair[1])]);
    }
    cluster.csnap(&["snapshot", "delete", &format!("demo@a...{}", accepted[accepted.len() - 2])]);
    assert_eq!(json(&cluster, &["snapshot", "list"]).as_array().unwrap().len(), 1);
}

#[test]
fn configuration_files_take_host_names_and_units() {
    let cluster = Cluster::start(1);
    let (config, before) = (cluster.data().join("n1/agent.toml"), cluster.server());
    let text = changed(&std::fs::read_to_string(&config).unwrap(), "127.0.0.1:", "localhost:");
    std::fs::write(&config, changed(&text, "lease_ms = 1500\n", "lease_ms = '1.5s'\n")).unwrap();
    signal(cluster.pid("n1", "agent_pid"), "TERM");
    wait_until("the next agent has a server", || cluster.server().term > before.term);
    let arguments = std::fs::read(format!("/proc/{}/cmdline", cluster.server().pid)).unwrap();
    assert!(
        String::from_utf8_lossy(&arguments).contains("localhost=127.0.0.1"),
        "a server resolves nothing itself"
    );
    cluster.csnap(&["lock", "--lockd", &cluster.lockd_address().replace("127.0.0.1", "localhost"), "list"]);
}

#[test]
fn a_replica_keeps_the_time_of_its_snapshot() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    cluster.csnap(&["snapshot", "create", "demo@b"]);
    std::thread::sleep(std::time::Duration::from_millis(1100));
    for send in [&["send", "demo@a"], &["send", "demo@a..b"]] {
        let csnap = |arguments: &[&str]| {
            let mut command = Command::new(binary());
            command.arg("--dir").arg(cluster.data()).args(arguments);
            command
        };
        let mut sender = csnap(send).stdout(Stdio::piped()).spawn().unwrap();
        outcome(csnap(&["receive", "replica"]).stdin(sender.stdout.take().unwrap())).unwrap();
        assert!(sender.wait().unwrap().success());
    }
    let times = |volume: &str| -> Vec<Value> {
        json(&cluster, &["snapshot", "list", volume])
            .as_array()
            .unwrap()
            .iter()
            .map(|row| row["created_ms"].clone())
            .collect()
    };
    assert!(times("demo")[1].is_u64());
    assert_eq!(times("replica"), times("demo"));
}

#[test]
fn clients_list_more_than_a_thousand_exports() {
    let cluster = Cluster::start(1);
    let volumes: Vec<_> = (0..30).map(|n| format!("v{n}")).collect();
    for volume in &volumes {
        cluster.csnap(&["volume", "create", volume, "--size", "1M"]);
    }
    for snapshot in 0..40 {
        let targets: Vec<_> = volumes.iter().map(|volume| format!("{volume}@s{snapshot}")).collect();
        cluster.csnap(
            &["snapshot", "create"].into_iter().chain(targets.iter().map(String::as_str)).collect::<Vec<_>>(),
        );
    }
    let exports = 1 + 30 * 41;
    assert_eq!(must("nbdinfo", &["--list", &cluster.uri(1, "")]).matches("export-size:").count(), exports);
    assert_eq!(
        must("qemu-nbd", &["--list", "-k", path(&cluster.socket(1))]).matches("  size:").count(),
        exports
    );
}
