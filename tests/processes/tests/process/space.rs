//! In a full pool, the writes of vhost-user guests and kernel devices wait, and everything else goes on. Needs root.

use csnap_nbd::shell::age;
use csnap_transport::os;

use super::frontend::{self, Frontend, GET_VRING_BASE};
use super::vhost::health;
use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::disk::Disk;
use csnap_processes::nbd::{self, Nbd};

const DATA: &[u8] = &[7; 4 << 20];

/// Only the pool is on the small disk. The cluster must be dropped first.
fn full_cluster(images: &tempfile::TempDir) -> (Disk, Cluster) {
    let mut cluster = Cluster::new(1, Vec::new());
    std::fs::create_dir_all(cluster.data()).expect("a directory");
    let disk = Disk::mount(&images.path().join("image"), 256 << 20, &cluster.data().join("pool"));
    cluster.up();
    for (name, layout) in [("guest", "thin"), ("device", "in-place"), ("spare", "thin")] {
        cluster.csnap(&["volume", "create", name, "--size", "64M", "--layout", layout]);
    }
    // A new server frees the first term's journal, and would free a half-written segment at each attempt to finish it.
    let terms = cluster.data().join("pool/term");
    wait_until("the server has prepared its journal", || {
        terms.join("1/journal-2").metadata().is_ok_and(|segment| segment.len() >= 8 << 20)
            && terms.join("room-3").exists()
            && !terms.join("0/journal-0").exists()
    });
    disk.take_all("filler");
    (disk, cluster)
}

/// Connects as the keeper of a kernel device does, and sends a write.
fn write_as_device(cluster: &Cluster) -> Nbd {
    let stream = age::connect(&cluster.socket(1), os::now()).expect("the exporter listens");
    let mut device = Nbd::negotiate(stream, "device").expect("it answers").expect("the volume is free");
    device.send(nbd::WRITE, 0, 4 << 20, DATA);
    device
}

fn wait_for_stalls(cluster: &Cluster, count: usize) {
    wait_until("health reports the writes that wait", || {
        health(cluster).matches("wait for free space").count() == count
    });
}

#[test]
fn writes_wait_through_snapshots_deletes_and_a_handover_until_there_is_space() {
    let images = tempfile::tempdir().unwrap();
    let (disk, cluster) = full_cluster(&images);
    let (guest, mut device) = (Frontend::connect(&cluster, "guest").start(), write_as_device(&cluster));
    guest.submit(frontend::WRITE, 0, DATA);
    wait_for_stalls(&cluster, 2);
    assert_eq!(Nbd::must_open(&cluster.socket(1), "demo").write(0, DATA), 28, "other clients get ENOSPC");
    cluster.csnap(&["snapshot", "create", "guest@a", "device@a"]);
    cluster.csnap(&["volume", "delete", "spare", "--now"]);
    guest.send(GET_VRING_BASE, &[0], None);
    cluster.csnap(&["node", "restart-exporter", "n1"]);
    assert!(device.try_reply().is_err(), "the device gets no answer, and reconnects");
    let uri = format!("nbd+unix:///guest?socket={}", cluster.socket(1).display());
    let offered = std::process::Command::new("nbdinfo").args(["--can", "fast-zero", &uri]).status();
    assert!(offered.unwrap().success(), "an exporter that cannot probe the pool offers the same requests");
    let mut device = write_as_device(&cluster);
    wait_for_stalls(&cluster, 2);
    disk.give_back("filler");
    assert_eq!((guest.status_of(1), guest.reply(), device.reply().1), (0, 1 << 32, 0));
    wait_for_stalls(&cluster, 0);
    for name in ["guest", "device"] {
        assert!(
            Nbd::must_open(&cluster.socket(1), name).read(0, DATA.len()).as_deref() == Ok(DATA),
            "{name}"
        );
    }
}

#[test]
fn waiting_writes_end_with_their_client_and_do_not_hold_up_a_stop() {
    let images = tempfile::tempdir().unwrap();
    let (_disk, mut cluster) = full_cluster(&images);
    let mut gone = write_as_device(&cluster);
    // This fills the connection's buffers, so the exporter does not read the end of the stream.
    for len in [4 << 20, 4 << 20, 4 << 20, 520 << 10] {
        gone.send(nbd::WRITE, 0, len, &DATA[..len as usize]);
    }
    wait_for_stalls(&cluster, 1);
    drop(gone);
    wait_for_stalls(&cluster, 0);

    let (guest, mut device) = (Frontend::connect(&cluster, "guest").start(), write_as_device(&cluster));
    guest.submit(frontend::WRITE, 0, DATA);
    wait_for_stalls(&cluster, 2);
    cluster.down();
    assert!(guest.used()[1] == 0 && device.try_reply().is_err() && cluster.processes().is_empty());
}
