//! The short paths of a replicated pool: reads that need no store, and first writes that need no server.

use std::process::{Command, Stdio};

use super::replicated::{MIB, csnap, dir, health, member, pid, start, start_with};
use super::scripts::ask;
use csnap_processes::cluster::{Cluster, is_alive, is_stopped, signal, wait_until};
use csnap_processes::disk::Disk;
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, path};

fn stop(pid: u32) {
    signal(pid, "STOP");
    wait_until("it is stopped", || is_stopped(pid));
}

fn has_replica_files_open(pid: u32) -> bool {
    must("find", &[&format!("/proc/{pid}/fd"), "-ignore_readdir_race", "-printf", "%l\\n"])
        .contains("/store1/")
}

/// A guest on n2 whose first writes the server has not heard of, because it is stopped. Returns the server's process id too.
fn guest_with_unrecorded_writes(cluster: &Cluster) -> (Nbd, u32) {
    csnap(cluster, "server move n1");
    csnap(cluster, "volume create vm --size 4M --layout thin");
    let mut guest = Nbd::must_open(&cluster.socket(2), "vm+reconnect");
    assert_eq!(guest.write(0, &[1; 2 * MIB]), 0);
    csnap(cluster, "snapshot create vm@a");
    assert_eq!((guest.write(0, &[2; 4096]), guest.flush()), (0, 0));
    let server = cluster.server().pid;
    stop(server);
    assert_eq!((guest.write(8192, &[3; 4096]), guest.flush()), (0, 0));
    assert_eq!(guest.write(3 << 20, &[4; 4096]), 0);
    (guest, server)
}

fn expected() -> Vec<u8> {
    let mut disk = [vec![1; 2 * MIB], vec![0; 2 * MIB]].concat();
    for (offset, byte) in [(0, 2), (8192, 3), (3 * MIB, 4)] {
        disk[offset..][..4096].fill(byte);
    }
    disk
}

/// All stores are on loopback here, so the first counts as the local one.
#[test]
fn a_guest_reads_while_every_store_is_stopped_and_lets_go_of_a_dead_stores_files() {
    let cluster = start();
    let stores = [1, 2, 3].map(|number| pid(&member(&cluster, number)));
    let exporter = cluster.pid("n1", "export_pid");
    let mut guest = Nbd::must_open(&cluster.socket(1), "demo");
    let mut byte = 0_u8;
    wait_until("a read needs no store", || {
        byte = byte.wrapping_add(1);
        assert_eq!(guest.write(0, &[byte; 4096]), 0);
        (0..20).for_each(|_| assert_eq!(guest.read(0, 4096), Ok(vec![byte; 4096])));
        stores.into_iter().for_each(stop);
        std::thread::scope(|scope| {
            let read = scope.spawn(|| assert_eq!(guest.read(0, 4096), Ok(vec![byte; 4096])));
            std::thread::sleep(std::time::Duration::from_millis(200));
            let is_answered = read.is_finished();
            stores.into_iter().for_each(|store| signal(store, "CONT"));
            is_answered
        })
    });
    assert!(has_replica_files_open(exporter));
    // Its parent would start the store again.
    let supervisor = must("ps", &["-o", "ppid=", &stores[0].to_string()]).trim().parse().unwrap();
    stop(supervisor);
    signal(stores[0], "KILL");
    wait_until("the replica's disk could be unmounted", || !has_replica_files_open(exporter));
    assert_eq!(guest.write(0, &[!byte; 4096]), 0);
    assert_eq!(guest.read(0, 4096), Ok(vec![!byte; 4096]));
    signal(supervisor, "CONT");
}

/// The replica's disk is a loop device on a frozen file system. Once its queue is full, whoever submits a read to it sleeps.
#[test]
fn a_guest_is_served_while_the_disk_of_its_local_replica_hangs() {
    const BLOCKS: u64 = 64;
    let mut disks = Vec::new();
    let cluster = start_with(|cluster| {
        let (below, store) = (cluster.scratch().join("below"), cluster.data().join("store1"));
        std::fs::create_dir_all(&store).unwrap();
        disks.push(Disk::mount(&cluster.scratch().join("image"), 2 << 30, &below));
        disks.push(Disk::mount(&below.join("image"), 1 << 30, &store.join("data")));
    });
    let (replica, exporter) = (dir(&member(&cluster, 1)), cluster.pid("n1", "export_pid"));
    csnap(&cluster, "store move n2");
    let mut guest = Nbd::must_open(&cluster.socket(1), "demo");
    let offset = |block| block * MIB as u64;
    (0..BLOCKS).for_each(|block| assert_eq!(guest.write(offset(block), &[7; 4096]), 0));
    csnap(&cluster, "store scrub");
    wait_until("it reads directly", || guest.read(0, 4096).is_ok() && has_replica_files_open(exporter));
    let filler = replica.join(".replica/filler");
    std::fs::write(&filler, vec![1; 8 * MIB]).unwrap();
    must("sync", &["--file-system", path(&replica)]);
    let evict = ["-exec", "dd", "if={}", "iflag=nocache", "count=0", "status=none", ";"];
    must("find", &[&[path(&replica.join(".replica/files")), "-type", "f"], &evict[..]].concat());

    let frozen = disks[0].freeze();
    let load = "--name=fill --thread --ioengine=libaio --direct=1 --rw=randwrite --iodepth=512 --filename";
    let mut fio =
        Command::new("fio").args(load.split(' ')).arg(&filler).stdout(Stdio::null()).spawn().unwrap();
    wait_until("the disk takes no more requests", || {
        must("ps", &["-L", "-o", "stat=", &fio.id().to_string()]).contains('D')
    });
    (1..BLOCKS).for_each(|block| assert_eq!(guest.read(offset(block), 4096), Ok(vec![7; 4096])));
    assert_eq!((guest.write(0, &[8; 4096]), guest.read(0, 4096)), (0, Ok(vec![8; 4096])));
    drop(frozen);
    assert!(fio.wait().unwrap().success());
}

#[test]
fn first_writes_need_no_server_and_outlive_their_exporter_and_their_node() {
    let cluster = start();
    let (_guest, server) = guest_with_unrecorded_writes(&cluster);
    assert_eq!(must("find", &[path(&cluster.data()), "-path", "*.redo/*", "-size", "+0"]), "");
    let exporter = cluster.pid("n2", "export_pid");
    [exporter, server].into_iter().for_each(|pid| signal(pid, "KILL"));
    wait_until("the exporter has died", || !is_alive(exporter));
    wait_until("the guest is back", || {
        let Ok(Ok(mut guest)) = Nbd::try_open(&cluster.socket(2), "vm+reconnect") else { return false };
        assert!(guest.read(0, 4 * MIB) == Ok(expected()));
        true
    });
    assert!(!health(&cluster).contains("lost"));
}

#[test]
fn a_diff_has_the_writes_that_the_server_has_not_heard_of() {
    let cluster = start();
    csnap(&cluster, "volume create vm --size 4M --layout thin");
    let mut guest = Nbd::must_open(&cluster.socket(2), "vm");
    csnap(&cluster, "snapshot create vm@a");
    assert_eq!(guest.write(8192, &[3; 4096]), 0);
    let exporter = cluster.pid("n2", "export_pid");
    stop(exporter);
    let diff = ask(&cluster, "diff vm@a vm");
    signal(exporter, "CONT");
    assert!(diff["complete"] == true && diff["changed_bytes"] == 4096, "{diff}");
}

#[test]
fn the_last_replica_gives_up_the_writes_that_no_server_has_recorded() {
    let mut cluster = start();
    csnap(&cluster, "store move n3");
    let last = member(&cluster, 3);
    let _running = guest_with_unrecorded_writes(&cluster);
    cluster.crash();
    csnap(&cluster, "store recover n3 --yes");
    let (replica, to) = (cluster.scratch().join("copy"), cluster.scratch().join("salvaged"));
    must("sh", &["-c", r#"mkdir "$1" && cp -a "$0"/* "$1""#, path(&dir(&last)), path(&replica)]);
    cluster.csnap(&["salvage", "--pool", path(&replica), "--to", path(&to)]);
    assert!(std::fs::read(to.join("vm.raw")).unwrap() == expected());

    // A server on the copy would not adopt the notes.
    let refusal = Cluster::new(1, Vec::new()).refused(1, &["up", "--nbd", "none", "--pool", path(&replica)]);
    assert!(refusal.contains("a store's replica"), "{refusal}");
    let out = cluster.scratch().join("ca");
    let refusal = cluster
        .refused(1, &["cluster", "init", "--pool", path(&replica), "--out", path(&out), "n1=127.0.0.1"]);
    assert!(refusal.contains("csnap salvage"), "{refusal}");

    std::fs::write(replica.join("replica-notes"), "damaged").unwrap();
    let to = cluster.scratch().join("doubtful");
    let salvaged = cluster.run(&["salvage", "--pool", path(&replica), "--to", path(&to)]);
    let said = String::from_utf8_lossy(&[salvaged.stdout, salvaged.stderr].concat()).into_owned();
    assert!(!salvaged.status.success() && said.contains("the last writes may be missing"), "{said}");
    assert!(std::fs::read(to.join("vm@a.raw")).unwrap()[..2 * MIB] == [1; 2 * MIB]);
}
