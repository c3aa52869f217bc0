//! Incremental backups with tools that know nothing of csnap.

use std::process::Command;

use serde_json::Value;

use super::volumes::{filled, same};
use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, path};

const BLOCK: u64 = 4096;
const ROUNDS: u64 = 3;

/// What the documents give to whoever makes backups.
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/incremental-backup.py");

/// Blocks that a round writes: some alone, some beside each other, the last one of the volume.
fn blocks(round: u64) -> impl Iterator<Item = u64> {
    (0..40).map(move |nth| (nth * nth * 7 + round * 131) % 4000).chain([100 + round, 101 + round, 4095])
}

/// Ranges that changed, as nbdinfo and QEMU tell them: offset and length.
fn told(cluster: &Cluster, export: &str, since: &str) -> [Vec<(u64, u64)>; 2] {
    let context = format!("qemu:dirty-bitmap:since-{since}");
    let ranges = |text: &str, offset: &str, is_changed: fn(&Value) -> bool| {
        let all: Vec<Value> = serde_json::from_str(text).expect("JSON");
        let number = |row: &Value, key: &str| row[key].as_u64().expect("a number");
        let changed = all.iter().filter(|row| is_changed(row));
        changed.map(|row| (number(row, offset), number(row, "length"))).collect()
    };
    let map = must("nbdinfo", &["--json", &format!("--map={context}"), &cluster.uri(1, export)]);
    let options = format!(
        "driver=nbd,server.type=unix,server.path={},export={export},x-dirty-bitmap={context}",
        path(&cluster.socket(1))
    );
    let qemu = must("qemu-img", &["map", "--output=json", "--image-opts", &options]);
    [ranges(&map, "offset", |row| row["type"] == 1), ranges(&qemu, "start", |row| row["data"] == false)]
}

/// Extents of a context: offset, length and what it says.
fn extents(cluster: &Cluster, export: &str, context: &str) -> Vec<[u64; 3]> {
    let map = must("nbdinfo", &["--json", &format!("--map={context}"), &cluster.uri(1, export)]);
    let map: Vec<Value> = serde_json::from_str(&map).expect("JSON");
    let number = |row: &Value, key: &str| row[key].as_u64().expect("a number");
    map.iter().map(|row| ["offset", "length", "type"].map(|key| number(row, key))).collect()
}

/// A full backup of a large and empty volume must not read it all.
#[test]
fn a_snapshot_says_what_of_it_takes_space() {
    for layout in ["in-place", "thin"] {
        // A replica reports the holes of an in-place volume only by whole regions.
        let cluster = if layout == "thin" { Cluster::start(1) } else { Cluster::start_in_directory(1) };
        cluster.csnap(&["volume", "create", "disk", "--size", "64M", "--layout", layout]);
        let mut disk = Nbd::must_open(&cluster.socket(1), "disk");
        assert_eq!(disk.write(8 << 20, &[1; 1 << 20]), 0);
        assert_eq!(disk.flush(), 0);
        cluster.csnap(&["snapshot", "create", "disk@s"]);
        // Some of what it has lies elsewhere then.
        for at in [8 << 20, 32 << 20] {
            assert_eq!(disk.write(at, &[2; 512 << 10]), 0);
        }
        let map = extents(&cluster, "disk@s", "base:allocation");
        let data: Vec<&[u64; 3]> = map.iter().filter(|[.., is_hole]| *is_hole == 0).collect();
        let bytes: u64 = data.iter().map(|[_, length, _]| length).sum();
        assert!(data.first().is_some_and(|[offset, ..]| *offset == 8 << 20), "{layout}: {map:?}");
        assert!((1 << 20..=3 << 19).contains(&bytes), "{layout}: {map:?}");
        let copy = cluster.scratch().join("copy");
        must("nbdcopy", &[&cluster.uri(1, "disk@s"), path(&copy)]);
        let mut expected = vec![0; 64 << 20];
        expected[8 << 20..9 << 20].fill(1);
        assert!(std::fs::read(&copy).expect("copied") == expected, "{layout}");
    }
}

#[test]
fn a_volume_says_what_it_shares() {
    for layout in ["in-place", "thin"] {
        let cluster = Cluster::start(1);
        cluster.csnap(&["volume", "create", "disk", "--size", "4M", "--layout", layout]);
        let mut disk = Nbd::must_open(&cluster.socket(1), "disk");
        assert_eq!(disk.write(0, &[1; 2 << 20]), 0);
        assert_eq!(disk.flush(), 0);
        let depth = |export: &str| extents(&cluster, export, "qemu:allocation-depth");
        let shared = |export: &str| extents(&cluster, export, "csnap:shared");
        const M: u64 = 1 << 20;
        assert_eq!(shared("disk"), [[0, 4 * M, 0]], "{layout}: there is no snapshot");
        assert_eq!(depth("disk"), [[0, 2 * M, 1], [2 * M, 2 * M, 0]], "{layout}");
        cluster.csnap(&["snapshot", "create", "disk@a"]);
        assert_eq!(disk.write(M, &[2; 2 << 20]), 0);
        assert_eq!(disk.flush(), 0);
        // What it was told a moment ago counts for a while.
        wait_until("it knows of the snapshot", || shared("disk") == [[0, M, 1], [M, 3 * M, 0]]);
        assert_eq!(depth("disk"), [[0, M, 2], [M, 2 * M, 1], [3 * M, M, 0]], "{layout}");
        cluster.csnap(&["snapshot", "create", "disk@b"]);
        assert_eq!(disk.write(0, &[3; 4 << 20]), 0);
        assert_eq!(shared("disk@b"), [[0, M, 1], [M, 3 * M, 0]], "{layout}");
        assert_eq!(shared("disk@a"), [[0, 4 * M, 0]], "{layout}: there is none before it");
        if layout == "thin" {
            cluster.csnap(&["clone", "disk@a", "clone"]);
            assert_eq!(shared("clone"), [[0, 2 * M, 1], [2 * M, 2 * M, 0]], "with its parent");
            // What came after that snapshot is nothing to the volume any more.
            cluster.csnap(&["snapshot", "rollback", "--force", "disk@a"]);
            wait_until("it shares all with what it was rolled back to", || {
                shared("disk") == [[0, 2 * M, 1], [2 * M, 2 * M, 0]]
            });
        }
    }
}

#[test]
fn a_backup_follows_its_volume_by_what_changed_whoever_died_in_between() {
    for layout in ["in-place", "thin"] {
        let mut cluster = Cluster::start(1);
        let image = filled(&cluster, "image", 16);
        cluster.csnap(&["volume", "create", "disk", "--size", "16M", "--chunk", "4K", "--layout", layout]);
        must("nbdcopy", &["--flush", path(&image), &cluster.uri(1, "disk")]);
        cluster.csnap(&["snapshot", "create", "disk@s0"]);
        let backup = cluster.scratch().join("backup");
        must("nbdcopy", &[&cluster.uri(1, "disk@s0"), path(&backup)]);
        for round in 1..=ROUNDS {
            let mut disk = Nbd::must_open(&cluster.socket(1), "disk");
            for block in blocks(round) {
                let byte = u8::try_from(round * 50 + block % 50).expect("small");
                assert_eq!(disk.write(block * BLOCK, &[byte; BLOCK as usize]), 0);
            }
            assert_eq!(disk.flush(), 0);
            drop(disk);
            let (last, snapshot) = (format!("s{}", round - 1), format!("disk@s{round}"));
            cluster.csnap(&["snapshot", "create", &snapshot]);
            // Server, exporter, agent and lockd die; what changed is in the pool.
            cluster.kill_up();
            wait_until("they are gone", || cluster.processes().is_empty());
            cluster.up();
            wait_until("the volume is free", || Nbd::open(&cluster.socket(1), "disk").is_ok());
            let written: std::collections::BTreeSet<u64> = blocks(round).collect();
            for changed in told(&cluster, &snapshot, &last) {
                let told = changed.iter().flat_map(|(at, len)| (*at / BLOCK)..(at + len) / BLOCK);
                assert!(told.eq(written.iter().copied()), "{layout}, round {round}: {changed:?}");
            }
            let said = must("/usr/bin/python3", &[SCRIPT, &cluster.uri(1, &snapshot), &last, path(&backup)]);
            assert_eq!(said, format!("{} of {} bytes copied\n", written.len() as u64 * BLOCK, 16 << 20));
            same(&cluster, &snapshot, &backup);
        }
        // Another one under the name of the last.
        cluster.csnap(&["snapshot", "delete", "disk@s3"]);
        for snapshot in ["disk@s3", "disk@s4"] {
            cluster.csnap(&["snapshot", "create", snapshot]);
        }
        let output = Command::new("/usr/bin/python3")
            .args([SCRIPT, &cluster.uri(1, "disk@s4"), "s3", path(&backup)])
            .output()
            .expect("it starts");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("copy all of this one"), "{error}");
        must("nbdcopy", &[&cluster.uri(1, "disk@s3"), path(&backup)]);
        must("/usr/bin/python3", &[SCRIPT, &cluster.uri(1, "disk@s4"), "s3", path(&backup)]);
        let contexts = must("nbdinfo", &["--json", &cluster.uri(1, "disk@s2")]);
        assert!(contexts.contains("since-s1") && !contexts.contains("since-s2"), "{contexts}");
        assert!(!must("nbdinfo", &["--json", &cluster.uri(1, "disk")]).contains("since"), "it changes");
    }
}
