//! Layers of deleted snapshots are merged, under guests and readers.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use super::data::{content, noise, wait_until_detached};
use super::volumes::json;
use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::nbd::{Nbd, WRITE_ZEROES};
use csnap_processes::programs::path;

const BLOCK: usize = 4096;
const SIZE: usize = 1 << 20;

/// The thin volume `v` with its guest, and what it must hold.
struct Guest {
    disk: Nbd,
    image: Vec<u8>,
}

impl Guest {
    fn start(cluster: &Cluster, node: u32) -> Self {
        cluster.csnap(&["volume", "create", "v", "--size", "1M", "--layout", "thin"]);
        let (mut disk, image) = (Nbd::must_open(&cluster.socket(node), "v"), noise(99, SIZE));
        assert_eq!(disk.write(0, &image), 0);
        Self { disk, image }
    }

    /// Takes `v@HOUR`. Then it writes one block and zeroes another, both of which no later hour touches.
    fn live(&mut self, cluster: &Cluster, hour: usize) {
        cluster.csnap(&["snapshot", "create", &format!("v@{hour}")]);
        let (at, data) = (2 * hour * BLOCK, noise(hour as u64, BLOCK));
        assert_eq!(self.disk.write(at as u64, &data), 0);
        self.disk.send(WRITE_ZEROES, (at + BLOCK) as u64, BLOCK as u32, &[]);
        assert_eq!((self.disk.reply().1, self.disk.flush()), (0, 0));
        self.image[at..][..2 * BLOCK].copy_from_slice(&[data, vec![0; BLOCK]].concat());
    }

    fn check(&mut self) {
        assert!(self.disk.read(0, SIZE).expect("the read succeeds") == self.image);
    }
}

fn delete(cluster: &Cluster, hour: usize) {
    cluster.csnap(&["snapshot", "delete", &format!("v@{hour}")]);
}

fn layers(cluster: &Cluster) -> Vec<PathBuf> {
    let files = cluster
        .data()
        .join("pool/head")
        .read_dir()
        .expect("it is readable")
        .map(|entry| entry.expect("it is readable").path());
    let is_layer = |file: &PathBuf| {
        file.extension().is_some_and(|end| end.to_str().expect("UTF-8").parse::<u64>().is_ok())
    };
    files.filter(is_layer).collect()
}

fn backlog(cluster: &Cluster) -> u64 {
    json(cluster, &["du", "v"])[0]["unmerged_layers"].as_u64().expect("a count")
}

fn health(cluster: &Cluster) -> String {
    String::from_utf8(cluster.run(&["health"]).stdout).expect("UTF-8")
}

#[test]
fn files_depend_on_the_snapshots_that_exist_and_salvage_stays_exact() {
    let mut cluster = Cluster::start_in_directory(2);
    let (mut guest, mut reader) = (Guest::start(&cluster, 1), None);
    for hour in 0..16 {
        let before = guest.image.clone();
        guest.live(&cluster, hour);
        if hour == 6 {
            cluster.csnap(&["clone", "v@6", "c"]);
            reader = Some(Guest { disk: Nbd::must_open(&cluster.socket(2), "c"), image: before });
        }
        if hour >= 3 && hour != 9 {
            delete(&cluster, hour - 3);
        }
        reader.iter_mut().chain([&mut guest]).for_each(Guest::check);
    }
    wait_until("each of the three newest snapshots has a layer, and so has the guest", || {
        layers(&cluster).len() == 4
    });
    reader.iter_mut().chain([&mut guest]).for_each(Guest::check);
    assert_eq!(backlog(&cluster), 0);
    drop((reader, guest));
    let images = ["v", "c", "v@6", "v@13"].map(|name| (name, content(&cluster, name)));
    ["v", "c"].into_iter().for_each(|name| wait_until_detached(&cluster, name));
    let (pool, aside, to) =
        (cluster.data().join("pool"), cluster.scratch().join("term"), cluster.scratch().join("to"));
    wait_until("the catalogue has caught up", || pool.join("catalogue").read_dir().unwrap().count() == 5);
    cluster.down();
    std::fs::rename(pool.join("term"), &aside).unwrap();
    let said = cluster.csnap(&["salvage", "--pool", path(&pool), "--to", path(&to)]);
    std::fs::rename(aside, pool.join("term")).unwrap();
    for (name, image) in images {
        assert!(said.contains(&format!("/{name}.raw: exact")), "{said}");
        assert!(std::fs::read(to.join(format!("{name}.raw"))).unwrap() == image, "{name}");
    }
}

#[test]
fn a_damaged_layer_is_left_as_it_is_and_the_others_are_merged() {
    let cluster = Cluster::start_in_directory(1);
    let mut guest = Guest::start(&cluster, 1);
    guest.live(&cluster, 0);
    let damaged = layers(&cluster).remove(0);
    (1..4).for_each(|hour| guest.live(&cluster, hour));
    wait_until("the layer has checksums", || damaged.with_added_extension("sums").exists());
    let file = std::fs::File::options().write(true).open(&damaged).unwrap();
    file.write_all_at(&[!guest.image[0]], 0).unwrap();
    (0..4).for_each(|hour| delete(&cluster, hour));
    wait_until("the sound layers are merged", || layers(&cluster).len() == 2);
    assert!(health(&cluster).contains("the block at byte 0 fails its checksum"));
    assert_eq!(backlog(&cluster), 1);
    assert!(cluster.csnap(&["metrics"]).contains("csnap_volume_unmerged_layers{volume=\"v\"} 1"));
    assert!(cluster.csnap(&["du"]).contains("LAYERS TO MERGE"));
    assert_eq!(guest.disk.read(0, BLOCK), Err(5));
    file.write_all_at(&guest.image[..1], 0).unwrap();
    guest.check();
}

#[test]
fn merging_waits_for_a_frozen_exporter_and_health_names_it() {
    let cluster =
        Cluster::start_in_directory(2).reconfigured(&[("client_lease_ms = 15000", "client_lease_ms = 2000")]);
    let mut guest = Guest::start(&cluster, 2);
    (0..3).for_each(|hour| guest.live(&cluster, hour));
    let frozen = ["agent_pid", "export_pid"].map(|which| cluster.pid("n2", which));
    cluster.csnap(&["server", "move", "n1"]);
    frozen.into_iter().for_each(|pid| signal(pid, "STOP"));
    (0..2).for_each(|hour| delete(&cluster, hour));
    let cause = format!("the layers of v are not being merged: process {} on node n2 is lost", frozen[1]);
    wait_until("health names the exporter", || health(&cluster).contains(&cause));
    assert_eq!(layers(&cluster).len(), 3);
    frozen.into_iter().for_each(|pid| signal(pid, "CONT"));
    wait_until("only the open layer is left", || layers(&cluster).len() == 1);
    guest.check();
}

#[test]
fn scattered_blocks_share_their_checksum_pages_and_stay_verified_after_a_merge() {
    const STRIDE: u64 = 4 << 20;
    let cluster = Cluster::start_in_directory(1);
    cluster.csnap(&["volume", "create", "v", "--size", "1G", "--layout", "thin"]);
    let mut disk = Nbd::must_open(&cluster.socket(1), "v");
    for hour in 0..2 {
        for nth in (hour..250).step_by(2) {
            assert_eq!(disk.write(nth * STRIDE, &noise(nth, BLOCK)), 0);
        }
        cluster.csnap(&["snapshot", "create", &format!("v@{hour}")]);
    }
    let head = layers(&cluster).remove(0).with_extension("");
    delete(&cluster, 0);
    wait_until("the head file has all blocks", || layers(&cluster).is_empty());
    assert!(head.with_extension("sums").metadata().unwrap().blocks() * 512 <= 8 * BLOCK as u64);

    // One block was in the head file before the merge, and one came with it.
    let file = std::fs::File::options().write(true).open(&head).unwrap();
    for (nth, wrong) in [(100, 7), (201, 0)] {
        file.write_all_at(&[wrong; BLOCK], nth * STRIDE).unwrap();
        assert_eq!(disk.read(nth * STRIDE, BLOCK), Err(5));
        file.write_all_at(&noise(nth, BLOCK), nth * STRIDE).unwrap();
    }
    assert!((0..250).all(|nth| disk.read(nth * STRIDE, BLOCK) == Ok(noise(nth, BLOCK))));
}
