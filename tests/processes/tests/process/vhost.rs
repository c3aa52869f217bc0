//! The vhost-user device against its specifications. `tests/guest/vhost` has a real guest.

use std::io::Read;

use csnap_exporter::serial_number;
use csnap_proto::VolumeId;

use super::frontend::*;
use csnap_processes::cluster::{Cluster, wait_until};

pub(crate) fn health(cluster: &Cluster) -> String {
    String::from_utf8_lossy(&cluster.run(&["health"]).stdout).into_owned()
}

/// The old exporter looks at the ring before it hands over.
fn replace_exporter(cluster: &Cluster) {
    cluster.csnap(&["node", "restart-exporter", "n1"]);
}

#[test]
fn a_range_that_ends_beyond_the_disk_erases_nothing() {
    let cluster = Cluster::start(1);
    let (disk, offset) = (Frontend::connect(&cluster, "demo").start(), (1 << 30) - (32 << 20));
    assert_eq!(disk.request(WRITE, offset, &[7; 4096]), 0);
    for kind in [DISCARD, WRITE_ZEROES] {
        assert_eq!(disk.request(kind, 0, &bytes_of(&[offset / 512, (32 << 20) / 512 + 8])), 1);
        assert_eq!((disk.request(READ, offset, &[0; 512]), disk.data()), (0, [7; 8]));
    }
}

#[test]
fn a_ring_starts_disabled_and_its_used_flags_stay_zero() {
    let cluster = Cluster::start(1);
    let disk = Frontend::connect(&cluster, "demo");
    disk.submit(GET_ID, 0, &[0; 20]);
    disk.ask(SET_VRING_KICK, &[0], Some(&disk.kick));
    cluster.status();
    assert_eq!(disk.used(), [0, 0]);
    disk.ask(SET_VRING_ENABLE, &[1 << 32], None);
    assert_eq!((disk.status_of(1), disk.used()), (0, [0, 1]));
}

#[test]
fn a_ring_without_a_kick_descriptor_is_polled() {
    let cluster = Cluster::start(1);
    let disk = Frontend::connect(&cluster, "demo").start();
    disk.ask(SET_VRING_KICK, &[1 << 8], None);
    assert_eq!(disk.request(READ, 0, &[0; 512]), 0);
}

#[test]
fn only_a_migration_may_write_the_configuration() {
    let cluster = Cluster::start(1);
    let disk = Frontend::connect(&cluster, "demo");
    assert_eq!([0, 1].map(|flags| disk.ask(SET_CONFIG, &[4 << 32, flags], None)), [1, 0]);
}

#[test]
fn requests_before_the_ring_base_are_skipped_also_by_the_next_exporter() {
    let cluster = Cluster::start(1);
    let disk = Frontend::connect(&cluster, "demo");
    disk.submit(WRITE, 0, &[7; 512]);
    disk.ask(SET_VRING_BASE, &[1 << 32], None);
    let disk = disk.start();
    for answered in 0..2 {
        replace_exporter(&cluster);
        assert_eq!(disk.used()[1], answered);
        assert_eq!((disk.request(READ, 0, &[1; 512]), disk.data()), (0, [0; 8]));
    }
    assert_eq!(disk.ask(GET_VRING_BASE, &[0], None), 3 << 32);
}

#[test]
fn a_request_waits_for_memory_that_is_being_remapped() {
    let cluster = Cluster::start(1);
    let disk = Frontend::connect(&cluster, "demo").start();
    for (nth, is_replaced) in [(1, false), (2, true)] {
        disk.ask(REM_MEM_REG, &REGION, None);
        disk.submit(READ, 0, &[0; 512]);
        assert!(!health(&cluster).contains("vhost-user"));
        if is_replaced {
            replace_exporter(&cluster);
        }
        disk.ask(ADD_MEM_REG, &REGION, Some(&disk.memory));
        assert_eq!(disk.status_of(nth), 0);
    }
}

#[test]
fn a_failed_queue_is_reported_to_the_hypervisor_and_by_health_until_it_is_reset() {
    let cluster = Cluster::start(1);
    let disk = Frontend::connect(&cluster, "demo");
    disk.ask(SET_VRING_ADDR, &[0, 1 << 40, 1 << 40, 1 << 40, 0], None);
    let disk = disk.start();
    (&disk.error).read_exact(&mut [0; 8]).expect("the error descriptor is signalled");
    assert!(health(&cluster).contains("a vhost-user queue of demo on node n1 has stopped"));
    disk.ask(GET_VRING_BASE, &[0], None);
    wait_until("the report is gone", || !health(&cluster).contains("vhost-user"));
}

#[test]
fn a_serial_number_differs_between_pools_but_not_between_front_ends_or_releases() {
    let [first, second] = [1, 1].map(Cluster::start).map(|cluster| {
        cluster.csnap(&["snapshot", "create", "demo@a"]);
        ["demo", "demo@a"].map(|name| {
            let disk = Frontend::connect(&cluster, name).start();
            assert_eq!(disk.request(GET_ID, 0, &[0; 20]), 0);
            let serial = String::from_utf8(disk.data::<20>().into()).unwrap();
            let options = cluster.csnap(&["qemu", name]);
            assert!(
                options.contains(&format!(",serial={serial}"))
                    && options.contains("reconnect-delay=31536000"),
                "{options}"
            );
            assert!(cluster.csnap(&["libvirt", name]).contains(&format!("<serial>{serial}</serial>")));
            serial
        })
    });
    assert!(first[0] != second[0] && first[0] != first[1], "{first:?} {second:?}");
    assert_eq!(serial_number((VolumeId(1 << 32 | 1), None)), "0b7ddb18501f5a610fe4");
}
