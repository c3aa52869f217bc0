//! NFS, in a guest whose kernel is both client and server.

use std::process::Command;

use super::anywhere::{LAYOUTS, filled, writer};
use super::pair::{Pair, must};

/// Runs `disturb` under a writing guest on each node.
fn nothing_is_lost_by(disturb: impl Fn()) {
    let pair = Pair::start();
    let snapshots = LAYOUTS.map(|volume| filled(&pair, volume));
    let writers = [1, 2].map(|node| {
        pair.csnap(1, &format!("snapshot create {}@a", LAYOUTS[node - 1]));
        writer(&pair, node, LAYOUTS[node - 1])
    });
    writers.iter().for_each(|writer| writer.wait_for(20));
    disturb();
    for ((volume, writer), snapshot) in LAYOUTS.iter().zip(writers).zip(snapshots) {
        writer.wait_for(20);
        pair.csnap_soon(2, &format!("snapshot create {volume}@b"));
        writer.wait_for(20);
        println!("{volume}: the longest stall was {:.1?}", writer.take_stall());
        writer.stop_and_verify();
        snapshot.assert_in(&mut pair.open(2, &format!("{volume}@a")));
    }
}

mod any_version {
    use super::*;

    #[test]
    fn a_restart_of_the_nfs_server_loses_nothing() {
        nothing_is_lost_by(|| drop(must(Command::new("sh").args(["/init", "restart-server"]))));
    }
}

mod v4 {
    use super::*;

    #[test]
    fn an_expired_lease_fails_no_request() {
        nothing_is_lost_by(|| {
            let clients: Vec<_> =
                std::fs::read_dir("/proc/fs/nfsd/clients").expect("nfsd runs").flatten().collect();
            assert_eq!(clients.len(), 2, "each mount is a client of its own");
            for client in clients {
                std::fs::write(client.path().join("ctl"), "expire\n").expect("the lease is revoked");
            }
        });
    }
}

mod v3 {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::image::MIB;
    use crate::pair::wait_until;

    fn allocated_mib(pair: &Pair) -> u64 {
        let files = std::fs::read_dir(pair.pool(1).join("head")).expect("a directory").flatten();
        files.filter_map(|file| file.metadata().ok()).map(|file| file.blocks() * 512).sum::<u64>() >> 20
    }

    /// The pool is always low on space here, so the server drops every snapshot that frees some.
    #[test]
    fn only_a_snapshot_that_frees_a_whole_file_is_dropped() {
        let pair = Pair::start_with("on_full = \"drop-snapshots\"\nfull_below_bytes = 1099511627776");
        let mut image = filled(&pair, "thin");
        let mut disk = pair.open(1, "thin");
        // The volume still reads half of the file of `partial`, and nothing of the file of `whole`.
        for (snapshot, stamp) in [("partial", 2), ("whole", 3)] {
            pair.csnap(1, &format!("snapshot create thin@{snapshot}"));
            image.write(&mut disk, 0..2 * MIB, stamp);
        }
        wait_until("a snapshot is dropped, and its file removed", || {
            !pair.csnap(2, "snapshot list thin").contains("whole") && allocated_mib(&pair) == 6
        });
        assert!(pair.csnap(2, "snapshot list thin").contains("partial"), "it was dropped for nothing");
        assert_eq!(pair.json(2, "du")[0]["unreclaimable_bytes"], 2 * MIB);

        pair.csnap(2, "snapshot delete thin@partial");
        wait_until("status reports the space that stays", || {
            pair.csnap(2, "status").contains("not reclaimable")
        });
        assert_eq!((allocated_mib(&pair), pair.bytes("used_bytes") >> 20), (6, 6));
        image.assert_in(&mut disk);
    }
}
