//! Local file systems with habits of their own.

use super::anywhere::{LAYOUTS, filled};
use super::image::{Image, KIB, MIB};
use super::pair::Pair;

/// The device has sectors of 4096 bytes.
mod large_sectors {
    use super::*;

    #[test]
    fn a_volume_may_end_within_a_sector() {
        const SIZE: usize = MIB + 512;
        let pair = Pair::start();
        for volume in LAYOUTS {
            pair.csnap(1, &format!("volume create {volume} --size {SIZE} --layout {volume}"));
            let (mut image, mut disk) = (Image::zeros(SIZE), pair.open(1, volume));
            image.write(&mut disk, 512..SIZE, 1);
            pair.csnap(1, &format!("snapshot create {volume}@a"));
            let snapshot = image.clone();
            image.write(&mut disk, SIZE - KIB..SIZE, 2);
            image.zero(&mut disk, 512..9 * KIB, true);
            drop(disk);
            image.assert_in(&mut pair.open(2, volume));
            snapshot.assert_in(&mut pair.open(2, &format!("{volume}@a")));
        }
    }
}

/// An overwrite needs new space.
mod btrfs {
    use std::io::Write as _;

    use super::*;
    use crate::pair::{mounts, wait_until};
    use csnap_processes::cluster::signal;

    #[test]
    fn a_full_pool_fails_over_and_deletes() {
        let pair = Pair::start();
        let mut image = filled(&pair, "thin");
        pair.csnap(1, "snapshot create thin@a");
        image.write(&mut pair.open(1, "thin"), 0..4 * MIB, 2);

        let mut filler = tempfile::tempfile_in(&mounts("CSNAP_MOUNTS")[0]).expect("a file");
        for bytes in [MIB, 64 * KIB, 4 * KIB] {
            while filler.write_all(&vec![0xb; bytes]).and_then(|()| filler.sync_data()).is_ok() {}
        }
        let term = pair.status(1)["server"]["term"].clone();
        pair.csnap(1, "snapshot priority thin@a 1");
        assert_eq!(pair.status(1)["server"]["term"], term, "the journal found no space");

        signal(pair.pid(1, "server_pid"), "KILL");
        pair.csnap_soon(2, "snapshot delete thin@a");
        let mut disk = pair.open(2, "thin");
        image.assert_in(&mut disk);
        wait_until("the freed space can be written", || disk.write(0, &[3; 4 * KIB]) == 0);
    }
}
