//! GlusterFS and CephFS, mounted through FUSE.

use super::anywhere::{LAYOUTS, data_bytes, filled};
use super::image::{KIB, MIB};
use super::pair::{Pair, mounts, must, wait_until};

mod fuse {
    use std::process::Command;
    use std::time::Duration;

    use super::*;
    use crate::pair::processes_of;
    use csnap_processes::cluster::signal;
    use csnap_processes::strace::Strace;

    #[test]
    fn fast_zeroing_is_offered() {
        let pair = Pair::start();
        filled(&pair, "thin");
        must(Command::new("nbdinfo").args(["--can", "fast-zero", &pair.uri(1, "thin")]));
    }

    #[test]
    fn a_mount_that_stalls_does_not_cost_the_server() {
        let pair = Pair::start_with("ping_timeout_ms = 3000");
        let server = pair.json(1, "server show");
        let client = processes_of(&mounts("CSNAP_MOUNTS")[0])
            .into_iter()
            .min()
            .expect("the FUSE daemon is the oldest");
        signal(client, "STOP");
        std::thread::scope(|scope| {
            scope.spawn(|| pair.csnap(2, "volume list"));
            std::thread::sleep(Duration::from_secs(6));
            signal(client, "CONT");
        });
        assert_eq!(pair.json(1, "server show"), server);
    }

    /// Each seek is a round trip that waits for the guest's writes.
    #[test]
    fn block_status_of_a_scattered_snapshot_takes_few_seeks() {
        let pair = Pair::start();
        pair.csnap(1, "volume create v --size 4M --layout in-place --chunk 4K");
        let (mut image, mut disk) = (crate::image::Image::zeros(4 * MIB), pair.open(1, "v"));
        image.write(&mut disk, 0..4 * MIB, 1);
        pair.csnap(1, "snapshot create v@a");
        for at in (0..4 * MIB).step_by(16 * KIB) {
            assert_eq!(disk.write(at as u64, &[2; 4 * KIB]), 0);
        }
        let exporter = [pair.pid(2, "export_pid")];
        let strace =
            Strace::attach(pair.scratch("trace"), &exporter, Duration::from_secs(60), &["-e", "lseek"]);
        assert_eq!(data_bytes(&pair.uri(2, "v@a")), 4 << 20);
        let seeks = strace.expect("the exporter runs").detach().matches("SEEK_DATA").count();
        assert!(seeks < 16, "{seeks} seeks for 256 pieces of one extent");
    }
}

mod glusterfs {
    use super::*;

    #[test]
    fn a_volume_with_default_options_is_refused_until_it_is_cured() {
        let pair = Pair::spawn(&mounts("CSNAP_MOUNTS_CACHED"), "");
        wait_until("status names the cure", || {
            let status = pair.csnap(1, "status");
            status.contains("performance.strict-o-direct=on") && status.contains("performance.quick-read=off")
        });
        let node = &pair.status(1)["nodes"][1];
        assert!(node["standby_ready"] == false && node["export_pid"].is_null(), "{node:#}");
        assert!(String::from_utf8_lossy(&pair.run(1, "server move n2").stderr).contains("not coherent"));

        let cure =
            "--mode=script volume set cached performance.strict-o-direct on performance.quick-read off";
        must(std::process::Command::new("gluster").args(cure.split(' ')));
        pair.wait_until_ready();
        for volume in LAYOUTS {
            filled(&pair, volume).assert_in(&mut pair.open(2, volume));
        }
    }
}

/// The cluster has no manager, and so reports 0 of 0 bytes free.
mod cephfs {
    use std::process::Command;

    use super::*;

    /// qemu-img writes the volume's file itself, so csnap must mark the regions for it.
    #[test]
    fn an_imported_qcow2_image_is_not_taken_for_holes() {
        let pair = Pair::start();
        let image = pair.scratch("image.qcow2").display().to_string();
        must(Command::new("qemu-img").args(["create", "-f", "qcow2", &image, "1G"]));
        must(Command::new("qemu-io").args(["-c", "write -P 7 513M 1M", &image]));
        pair.csnap(1, &format!("volume create v --from {image}"));
        assert_eq!(data_bytes(&pair.uri(2, "v")), 4 << 20);
        assert!(pair.open(2, "v").read(513 << 20, MIB) == Ok(vec![7; MIB]));
    }

    #[test]
    fn unknown_free_space_is_not_a_full_pool() {
        let pair = Pair::start_with("on_full = \"drop-snapshots\"");
        let mut image = filled(&pair, "thin");
        let snapshot = image.clone();
        pair.csnap(1, "snapshot create thin@a");
        image.write(&mut pair.open(1, "thin"), 0..4 * MIB, 2);
        // `status` leaves the pool out when a busy server takes more than 2 s to measure it.
        let (mut pool, mut text) = (serde_json::Value::Null, String::new());
        wait_until("status shows the pool", || {
            (pool, text) = (pair.status(1)["pool"].take(), pair.csnap(1, "status"));
            pool.is_object() && text.contains(" used, ")
        });
        assert_eq!(pool.get("free_bytes"), Some(&serde_json::Value::Null));
        assert!(text.contains("free space unknown"), "{text}");
        wait_until("the reserve is made", || pair.pool(1).join("emergency-ballast").exists());
        snapshot.assert_in(&mut pair.open(2, "thin@a"));
    }
}
