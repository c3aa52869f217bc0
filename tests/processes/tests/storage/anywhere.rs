//! What must hold on every supported file system, in both layouts.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::image::{Image, KIB, MIB};
use super::pair::{Pair, mounts, must, must_on, wait_until};
use csnap_processes::writer::Writer;

pub(crate) const LAYOUTS: [&str; 2] = ["in-place", "thin"];

/// Creates a volume of 4 MiB that is named after its layout, and fills it from node 1.
pub(crate) fn filled(pair: &Pair, layout: &str) -> Image {
    pair.csnap(1, &format!("volume create {layout} --size 4M --layout {layout}"));
    let mut image = Image::zeros(4 * MIB);
    image.write(&mut pair.open(1, layout), 0..4 * MIB, 1);
    image
}

/// Starts a writer on a node, as soon as the other node has let go of the volume.
pub(crate) fn writer(pair: &Pair, node: usize, volume: &str) -> Writer {
    let _attached = pair.open(node, volume);
    Writer::start_paced(&pair.socket(node), volume, 1024, Duration::from_millis(50))
}

/// Bytes that block status reports as data.
pub(crate) fn data_bytes(uri: &str) -> u64 {
    let totals = must(Command::new("nbdinfo").args(["--map", "--totals", "--json", uri]));
    let totals: Vec<Value> = serde_json::from_str(&totals).expect("JSON");
    totals.iter().filter(|total| total["type"] == 0).filter_map(|total| total["size"].as_u64()).sum()
}

#[test]
fn the_probe_finds_what_the_file_system_lacks() {
    let [mount, _] = mounts("CSNAP_MOUNTS");
    let place = if mount.is_absolute() { mount } else { mount.join("probe") };
    let report = must_on(1, &format!("--json pool probe {}", place.display()));
    let report: Value = serde_json::from_str(&report).expect("JSON");
    let rows = report["properties"].as_array().expect("rows").iter();
    let missing = rows.filter(|row| row["result"] == "missing").filter_map(|row| row["property"].as_str());
    assert_eq!(Ok(missing.collect::<Vec<_>>().join(",")), std::env::var("CSNAP_LACKS"), "{report:#}");
}

#[test]
fn a_volume_is_written_snapshotted_cloned_moved_grown_and_deleted() {
    let pair = Pair::start();
    for volume in LAYOUTS {
        let mut image = filled(&pair, volume);
        pair.csnap(1, &format!("snapshot create {volume}@a"));
        let snapshot = image.clone();

        let mut disk = pair.open(1, volume);
        image.write(&mut disk, 512..2 * MIB + 512, 2);
        for (at, may_punch) in [(MIB, true), (MIB + 512 * KIB, false), (3 * MIB + 512, false)] {
            image.zero(&mut disk, at..at + 256 * KIB, may_punch);
        }
        image.trim(&mut disk, 128 * KIB..384 * KIB);
        image.assert_in(&mut disk);
        snapshot.assert_in(&mut pair.open(2, &format!("{volume}@a")));
        drop(disk);

        let mut clone = snapshot.clone();
        pair.csnap(2, &format!("clone {volume}@a clone"));
        clone.write(&mut pair.open(2, "clone"), 4 * KIB..MIB, 3);
        clone.assert_in(&mut pair.open(1, "clone"));

        image.assert_in(&mut pair.open(2, volume));
        pair.csnap_soon(1, &format!("volume resize {volume} --size 6M"));
        image.grow(6 * MIB);
        image.write(&mut pair.open(2, volume), 3 * MIB..5 * MIB, 4);
        image.assert_in(&mut pair.open(1, volume));

        pair.csnap_soon(2, &format!("snapshot rollback {volume}@a"));
        snapshot.assert_in(&mut pair.open(2, volume));
        pair.csnap_soon(2, "volume delete clone --now");
        for row in pair.csnap(2, &format!("snapshot list {volume}")).lines().skip(1) {
            pair.csnap_soon(2, &format!("snapshot delete {}", row.split(' ').next().expect("a name")));
        }
        pair.csnap_soon(2, &format!("volume delete {volume} --now"));
    }
    wait_until("the volumes' files are gone", || pair.heads(pair.serving()).is_empty());
}

#[test]
fn two_writers_see_each_others_writes_and_growth() {
    let pair = Pair::start();
    for volume in LAYOUTS {
        let (mut image, export) = (filled(&pair, volume), format!("{volume}+multi"));
        let mut disks = [2, 1].map(|node| pair.open(node, &export));
        pair.csnap(1, &format!("snapshot create {volume}@a"));
        let snapshot = image.clone();
        for stamp in 2..6 {
            image.write(&mut disks[0], 60 * KIB..140 * KIB, stamp);
            image.assert_in(&mut disks[1]);
            disks.reverse();
        }
        // Both nodes keep the volume's files open, and know their old size.
        pair.csnap(1, &format!("volume resize {volume} --size 5M"));
        image.grow(5 * MIB);
        let mut grown = [1, 2].map(|node| pair.open(node, &export));
        image.write(&mut grown[0], 4 * MIB..4 * MIB + 64 * KIB, 6);
        image.assert_in(&mut grown[1]);
        snapshot.assert_in(&mut pair.open(2, &format!("{volume}@a")));
    }
}

#[test]
fn a_volume_grown_from_one_node_is_read_at_once_on_the_other() {
    let pair = Pair::start();
    pair.csnap(1, "volume create v --size 1M");
    let mut disks = vec![pair.open(2, "v")];
    for mib in 1..4 {
        // Node 2 fetches the size just before it changes.
        assert_eq!(disks[0].write(0, &[1; 4 * KIB]), 0);
        assert!(disks[0].read(0, 4 * KIB).is_ok());
        pair.csnap(1, &format!("volume resize v --size {}M", mib + 1));
        disks.push(pair.open(2, "v"));
        assert!(disks[mib as usize].read(mib << 20, 4 * KIB) == Ok(vec![0; 4 * KIB]), "at {mib} MiB");
    }
}

#[test]
fn a_layer_is_found_by_a_node_that_looked_for_it_too_early() {
    let pair = Pair::start();
    let mut image = filled(&pair, "thin");
    for round in 0..3 {
        pair.csnap(1, &format!("snapshot create thin@before{round}"));
        image.assert_in(&mut pair.open(2, "thin"));
        image.write(&mut pair.open(1, "thin"), 0..64 * KIB, 2 + round);
        pair.csnap(1, &format!("snapshot create thin@after{round}"));
        image.assert_in(&mut pair.open(2, &format!("thin@after{round}")));
    }
}

#[test]
fn guests_ride_through_a_killed_server_and_a_frozen_node() {
    let pair = Pair::start();
    let snapshots = LAYOUTS.map(|volume| filled(&pair, volume));
    let writers = LAYOUTS.map(|volume| {
        pair.csnap(1, &format!("snapshot create {volume}@a"));
        writer(&pair, 2, volume)
    });
    let snapshot_and_write = |node, name: &str| {
        for (volume, writer) in LAYOUTS.iter().zip(&writers) {
            pair.csnap_soon(node, &format!("snapshot create {volume}@{name}"));
            writer.wait_for(16);
        }
    };
    let serving = pair.serving();
    pair.signal(serving, pair.pid(serving, "server_pid"), "KILL");
    snapshot_and_write(2, "killed");

    // With its agent frozen too, nobody kills the server. It wakes up deposed, with requests in hand.
    pair.wait_until_ready();
    pair.csnap_soon(1, "server move n1");
    snapshot_and_write(1, "moved");
    pair.wait_until_ready();
    let (agent, server) = (pair.pid(1, "agent_pid"), pair.pid(1, "server_pid"));
    [agent, server].into_iter().for_each(|pid| pair.signal(1, pid, "STOP"));
    wait_until("node 2 takes over", || pair.json(2, "server show")["node"] == "n2");
    snapshot_and_write(2, "frozen");
    pair.signal(1, server, "CONT");
    snapshot_and_write(2, "woken");
    pair.signal(1, agent, "CONT");
    wait_until("the deposed server ends", || !pair.is_alive(1, server));

    for ((volume, writer), snapshot) in LAYOUTS.iter().zip(writers).zip(snapshots) {
        writer.stop_and_verify();
        snapshot.assert_in(&mut pair.open(1, &format!("{volume}@a")));
    }
}

#[test]
fn the_volumes_of_a_fenced_node_are_attached_while_its_locks_remain() {
    let pair = Pair::start();
    let mut images = LAYOUTS.map(|volume| filled(&pair, volume));
    let mut disks = LAYOUTS.map(|volume| pair.open(2, volume));
    images.iter_mut().zip(&mut disks).for_each(|(image, disk)| image.write(disk, 0..64 * KIB, 2));
    // A stopped process keeps its file locks, as a lost NFS 3 client does.
    for process in ["agent_pid", "server_pid", "export_pid"].map(|key| pair.pid(2, key)) {
        pair.signal(2, process, "STOP");
    }
    pair.csnap_soon(1, "node fence n2 --fenced");
    for (volume, mut image) in LAYOUTS.into_iter().zip(images) {
        let mut disk = pair.open(1, volume);
        image.write(&mut disk, 32 * KIB..96 * KIB, 3);
        image.assert_in(&mut disk);
    }
}

/// Reading 64 GiB would outlast every wait here, and the check of the data at the end.
#[test]
fn a_sparse_volume_costs_what_was_written() {
    const LITTLE: u64 = 64 << 20;
    let pair = Pair::start();
    let data = vec![7; MIB];
    for volume in LAYOUTS {
        // Block status of an in-place snapshot takes one query for every 4096 chunks, written or not.
        let chunk = if volume == "thin" { "16K" } else { "1M" };
        pair.csnap(1, &format!("volume create {volume} --size 64G --layout {volume} --chunk {chunk}"));
        let mut disk = pair.open(1, volume);
        for (at, snapshot) in [(1 << 30, "a"), (63 << 30, "b")] {
            assert_eq!((disk.write(at, &data), disk.flush()), (0, 0));
            pair.csnap(1, &format!("snapshot create {volume}@{snapshot}"));
        }
        for uri in [pair.uri(1, volume), pair.uri(2, &format!("{volume}@b"))] {
            assert!(
                (2 << 20..LITTLE).contains(&data_bytes(&uri)),
                "{uri}: {} bytes of data",
                data_bytes(&uri)
            );
        }
    }
    wait_until("the closed layers have checksums", || {
        pair.heads(1).iter().filter(|name| name.ends_with(".sums")).count() == 2
    });
    for volume in LAYOUTS {
        pair.csnap(2, &format!("clone {volume}@b flat-{volume}"));
        pair.csnap(2, &format!("volume flatten flat-{volume}"));
        assert!(pair.open(1, &format!("flat-{volume}")).read(63 << 30, MIB) == Ok(data.clone()));
    }
    // An arena is reserved ahead where the file system can.
    let used = pair.bytes("used_bytes");
    assert!((8 << 20..4 * LITTLE).contains(&used), "{used} bytes are used");
}

/// The guest has read the head's checksums before the server, on the other node, merges layers into that file.
#[test]
fn layers_are_merged_under_a_guest_and_their_files_go() {
    let pair = Pair::start_with("full_below_bytes = 16777216");
    let (mut image, node) = (filled(&pair, "thin"), 3 - pair.serving());
    let mut disk = pair.open(node, "thin");
    // Each layer keeps one chunk that no later one covers.
    for hour in 1..=2 {
        pair.csnap(1, &format!("snapshot create thin@{hour}"));
        image.write(&mut disk, hour * 64 * KIB..256 * KIB, hour as u8 + 1);
    }
    pair.csnap(1, "snapshot create thin@last");
    let checksummed = || pair.heads(3 - node).iter().filter(|name| name.ends_with(".sums")).count();
    wait_until("the closed layers have checksums", || checksummed() == 3);
    image.assert_in(&mut disk);

    (1..=2).for_each(|hour| pair.csnap_soon(1, &format!("snapshot delete thin@{hour}")));
    wait_until("one file has all the data", || checksummed() == 1);
    image.assert_in(&mut disk);
    image.assert_in(&mut pair.open(3 - node, "thin@last"));
}
