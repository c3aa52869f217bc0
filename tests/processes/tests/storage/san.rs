//! Two kernels that share their disks. The second disk has no file system.

use super::anywhere::{LAYOUTS, filled, writer};
use super::image::{Image, KIB, MIB};
use super::pair::{Pair, wait_until};
use super::remote::Remote;

#[test]
fn a_shared_device_is_adopted_and_moves_between_the_hosts() {
    let pair = Pair::start();
    // Both kernels now cache the device's old content.
    let digest = |node| Remote::of(node).expect("a machine").sh("md5sum /dev/vdb").stdout;
    assert_eq!(digest(1), digest(2));
    pair.csnap(1, "volume create lun --origin /dev/vdb");
    let (mut image, mut snapshots) = (Image::zeros(4 * MIB), Vec::new());
    for (stamp, node) in [(1, 1), (2, 2), (3, 1)] {
        let mut disk = pair.open(node, "lun");
        image.assert_in(&mut disk);
        image.write(&mut disk, usize::from(stamp) * 512..MIB + usize::from(stamp) * 64 * KIB, stamp);
        pair.csnap(node, &format!("snapshot create lun@{stamp}"));
        snapshots.push((stamp, image.clone()));
        pair.csnap_soon(node, &format!("server move n{node}"));
        pair.wait_until_ready();
    }
    for (stamp, snapshot) in snapshots {
        snapshot.assert_in(&mut pair.open(2, &format!("lun@{stamp}")));
    }
}

/// It runs last, because the machine stays off.
#[test]
fn the_host_of_the_server_loses_power_under_guests() {
    let pair = Pair::start();
    let mut images = LAYOUTS.map(|volume| filled(&pair, volume));
    pair.csnap(1, "volume create other --size 4M");
    pair.csnap(1, "snapshot create thin@a in-place@a");
    let (snapshots, survivor) = (images.clone(), writer(&pair, 2, "other"));
    let mut disks = LAYOUTS.map(|volume| pair.open(1, volume));
    images.iter_mut().zip(&mut disks).for_each(|(image, disk)| image.write(disk, 512..MIB, 2));
    survivor.wait_for(16);

    Remote::of(1).expect("a machine").power_off();
    wait_until("node 2 takes over", || pair.status(2)["server"]["node"] == "n2");
    pair.csnap_soon(2, "snapshot create other@after");
    survivor.wait_for(16);
    pair.csnap_soon(2, "node fence n1 --fenced");
    for ((volume, mut image), snapshot) in LAYOUTS.into_iter().zip(images).zip(snapshots) {
        let mut disk = pair.open(2, volume);
        image.write(&mut disk, MIB - 64 * KIB..2 * MIB, 3);
        image.assert_in(&mut disk);
        snapshot.assert_in(&mut pair.open(2, &format!("{volume}@a")));
    }
    survivor.stop_and_verify();
}
