//! What a nightly `backup` to a file, or `send` and `receive`, needs beside schedules.

use std::fs::File;
use std::process::Command;

use super::replicated::csnap;
use super::scripts::words;
use csnap_processes::cluster::{Cluster, binary, wait_until};

fn snapshots(cluster: &Cluster, volume: &str) -> Vec<String> {
    csnap(cluster, &format!("snapshot list {volume}"))
        .lines()
        .skip(1)
        .map(|line| words(line)[0].to_owned())
        .collect()
}

fn transfer(cluster: &Cluster, send: &str, receive: &str) {
    let script = format!(r#"set -o pipefail; "$0" send {send} | "$0" receive {receive}"#);
    let status =
        Command::new("bash").args(["-c", &script]).arg(binary()).env("CSNAP_DIR", cluster.data()).status();
    assert!(status.expect("a shell").success(), "{script}");
}

#[test]
fn only_force_replaces_a_container_or_the_backup_of_another_volume() {
    let cluster = Cluster::start(1);
    let [image, qcow2, draft, locked] = ["db.img", "a.qcow2", ".csnap-backup-abc123", ".csnap-backup-def456"]
        .map(|name| cluster.scratch().join(name).display().to_string());
    assert!(
        Command::new("qemu-img").args(["create", "-qf", "qcow2", &qcow2, "1M"]).status().unwrap().success()
    );
    [&draft, &locked].into_iter().for_each(|file| std::fs::write(file, "data").unwrap());
    let running = File::open(&locked).unwrap();
    running.lock().unwrap();
    for line in [
        "volume create db --size 1M",
        "snapshot create db@a demo@a",
        &format!("backup db@a {image}"),
        "volume rename db sql",
    ] {
        csnap(&cluster, line);
    }
    assert_eq!([draft, locked].map(|file| std::fs::exists(file).unwrap()), [false, true]);
    assert!(csnap(&cluster, &format!("backup sql@a {image}")).contains("incremental"));
    for (file, what) in [(image, "the backup of sql@a"), (qcow2, "a qcow2 image")] {
        let before = std::fs::read(&file).unwrap();
        assert!(cluster.refused(1, &["backup", "demo@a", &file]).contains(what));
        assert!(std::fs::read(&file).unwrap() == before);
        cluster.csnap(&["backup", "demo@a", &file, "--force"]);
    }
}

#[test]
fn a_schedule_spares_each_base_until_the_next_one() {
    let cluster = Cluster::start(1);
    csnap(&cluster, "schedule set demo --every 1s --keep 100");
    wait_until("there are enough", || snapshots(&cluster, "demo").len() > 6);
    let all = snapshots(&cluster, "demo");
    let range = |from: usize, to: usize| format!("{}..{} --keep-base", all[from], &all[to]["demo@".len()..]);
    for snapshot in &all[..2] {
        csnap(&cluster, &format!("backup {snapshot} {}/demo.img --keep-base", cluster.scratch().display()));
    }
    transfer(&cluster, &format!("{} --keep-base", all[2]), "copy");
    transfer(&cluster, &range(2, 3), "copy");
    transfer(&cluster, &range(3, 4), "copy");
    csnap(&cluster, "schedule set demo --keep 1 --force");
    wait_until("the others are pruned", || !snapshots(&cluster, "demo").contains(&all[5]));
    assert_eq!(snapshots(&cluster, "demo")[..3], [1, 3, 4].map(|nth| all[nth].clone()));
}

#[test]
fn received_snapshots_are_thinned_out_and_keep_their_names_beside_a_schedule() {
    let cluster = Cluster::start(1);
    (1..5).for_each(|nth| drop(csnap(&cluster, &format!("snapshot create demo@{nth}"))));
    transfer(&cluster, "demo@1", "copy");
    csnap(&cluster, "snapshot hold copy@1");
    csnap(&cluster, "snapshot create copy@own");
    (1..4).for_each(|nth| transfer(&cluster, &format!("demo@{nth}..{}", nth + 1), "copy --keep 2"));
    assert_eq!(snapshots(&cluster, "copy"), ["copy@1", "copy@own", "copy@3", "copy@4"]);

    csnap(&cluster, "schedule set * --every 1s --keep 100");
    wait_until("both have run", || snapshots(&cluster, "copy").len() > 6);
    csnap(&cluster, "schedule remove *");
    transfer(&cluster, &snapshots(&cluster, "demo")[5].replace('@', "@4.."), "copy");
}
