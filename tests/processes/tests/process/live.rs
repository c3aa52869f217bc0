//! What is done to volumes under their guests: they are cloned, made flat, grow, and are taken away.

use super::steps::check_pool;
use super::volumes::{filled, json, same};
use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::path;
use csnap_processes::writer::{Writer, ms};

const BLOCK: usize = 4096;
const MIB: u64 = 1 << 20;

/// The error of a write beyond the end.
const ENOSPC: u32 = 28;

#[test]
fn clones_of_an_in_place_volume_keep_what_its_guest_overwrites() {
    let cluster = Cluster::start(2);
    let image = filled(&cluster, "image", 16);
    cluster.csnap(&["volume", "create", "v", "--layout", "in-place", "--from", path(&image)]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    let writer = Writer::start(&cluster.socket(2), "v", 16 * MIB / BLOCK as u64);
    writer.wait_for(10);
    cluster.csnap(&["clone", "v@a", "c"]);
    let mut disk = Nbd::must_open(&cluster.socket(1), "c");
    let mut expected = std::fs::read(&image).expect("ours");
    for at in (700..expected.len() - 2 * BLOCK).step_by(100_003) {
        assert_eq!(disk.write(at as u64, &[9; 5000]), 0);
        expected[at..][..5000].fill(9);
    }
    same(&cluster, "v@a+rw", &image);
    std::fs::write(&image, expected).expect("ours");
    // It is read, and gets another name.
    cluster.csnap(&["snapshot", "delete", "v@a"]);
    signal(cluster.server().pid, "KILL");
    cluster.csnap(&["snapshot", "create", "c@b"]);
    cluster.csnap(&["clone", "c@b", "d"]);
    ["c", "c@b", "d"].iter().for_each(|export| same(&cluster, export, &image));
    assert_eq!(json(&cluster, &["volume", "show", "v"])["layout"], "in-place");
    writer.stop_and_verify();
    drop(disk);
    check_pool(cluster);
}

#[test]
fn a_clone_is_made_flat_under_its_guest_and_its_parent_goes() {
    let cluster = Cluster::start(1);
    let image = filled(&cluster, "image", 16);
    let expected = std::fs::read(&image).expect("ours");
    for layout in ["thin", "in-place"] {
        cluster.csnap(&["volume", "create", "v", "--layout", layout, "--from", path(&image)]);
        cluster.csnap(&["snapshot", "create", "v@a"]);
        assert_eq!(Nbd::must_open(&cluster.socket(1), "v").write(9 * MIB, &[1; BLOCK]), 0);
        cluster.csnap(&["clone", "v@a", layout]);
        let mut disk = Nbd::must_open(&cluster.socket(1), layout);
        let mut check_rest = || assert!(disk.read(8 * MIB, 8 << 20).expect("a read") == expected[8 << 20..]);
        check_rest();
        let writer = Writer::start(&cluster.socket(1), layout, 8 * MIB / BLOCK as u64);
        writer.wait_for(100);
        cluster.csnap(&["snapshot", "delete", "v@a"]);
        cluster.csnap(&["volume", "flatten", layout]);
        wait_until("its parent is gone", || {
            json(&cluster, &["snapshot", "list"]).as_array().is_some_and(Vec::is_empty)
        });
        wait_until("and its volume", || cluster.run(&["volume", "delete", "v", "--now"]).status.success());
        writer.wait_for(100);
        check_rest();
        println!("of a {layout} parent: longest stall {}", ms(writer.take_stall()));
        writer.stop_and_verify();
    }
    check_pool(cluster);
}

#[test]
fn a_volume_grows_under_its_guest() {
    let cluster = Cluster::start(1);
    // It ends within a chunk. Only in a single-host pool may an attached volume also end within a block.
    let tail = if cluster.is_replicated() { 4096 } else { 512 };
    for (name, layout, export) in [("a", "in-place", "a"), ("b", "thin", "b"), ("c", "thin", "c+shared")] {
        let mut size = MIB + tail;
        cluster.csnap(&["volume", "create", name, "--layout", layout, "--size", &size.to_string()]);
        let mut disk = Nbd::must_open(&cluster.socket(1), export);
        let writer = Writer::start(&cluster.socket(1), export, 200);
        for round in 0..3 {
            cluster.csnap(&["snapshot", "create", &format!("{name}@{round}")]);
            assert_eq!((disk.write(size - 512, &[1; 512]), disk.write(size, &[2; 512])), (0, ENOSPC));
            cluster.csnap(&["volume", "resize", name, "--size", &(size + MIB).to_string()]);
            if round == 1 {
                signal(cluster.server().pid, "KILL");
            }
            assert_eq!(Nbd::must_open(&cluster.socket(1), export).size_bytes, size + MIB);
            assert_eq!(disk.write(size + 512, &[2; 512]), 0);
            assert_eq!(disk.read(size - 512, 2048), Ok([[1; 512], [0; 512], [2; 512], [0; 512]].concat()));
            let mut snapshot = Nbd::must_open(&cluster.socket(1), &format!("{name}@{round}"));
            assert_eq!((snapshot.size_bytes, snapshot.read(size - 512, 512)), (size, Ok(vec![0; 512])));
            size += MIB;
        }
        writer.stop_and_verify();
    }
    check_pool(cluster);
}

#[test]
fn a_soft_stop_asks_guests_to_leave_and_keeps_what_they_wrote() {
    const ESHUTDOWN: u32 = 108;
    let cluster = Cluster::start(2);
    let mut disk = Nbd::must_open(&cluster.socket(1), "demo");
    assert_eq!(disk.write(0, &[1; BLOCK]), 0);
    signal(cluster.pid("n1", "export_pid"), "USR1");
    wait_until("it is told", || disk.read(0, BLOCK) == Err(ESHUTDOWN));
    drop(disk);
    wait_until("another node reads it", || {
        Nbd::open(&cluster.socket(2), "demo").is_ok_and(|mut disk| disk.read(0, BLOCK) == Ok(vec![1; BLOCK]))
    });
}
