//! Trims and zeroes cost the data that they touch, not the size of their range.

use super::cluster::Cluster;
use super::nbd::{Nbd, TRIM, WRITE_ZEROES};
use super::scripts::ask;

const CHUNK_BYTES: u64 = 16 << 10;

#[test]
fn trims_and_zeroes_change_only_the_chunks_that_have_data() {
    let cluster = Cluster::start(1);
    for (name, layout, command) in [
        ("a", "thin", TRIM),
        ("b", "thin", WRITE_ZEROES),
        ("c", "in-place", TRIM),
        ("d", "in-place", WRITE_ZEROES),
    ] {
        ask(&cluster, &format!("volume create {name} --size 2G --layout {layout} --chunk {CHUNK_BYTES}"));
        let mut disk = Nbd::must_open(&cluster.socket(1), name);
        // More runs than one step takes, and one in the chunk at each end of the range.
        let offsets = Vec::from_iter((0..600).map(|nth| nth * 2 * CHUNK_BYTES + 4096).chain([1 << 30]));
        offsets.iter().for_each(|offset| assert_eq!(disk.write(*offset, &[7; 8192]), 0));
        ask(&cluster, &format!("snapshot create {name}@full"));
        disk.send(command, 8192, (1 << 30) - 4096, &[]);
        assert_eq!((disk.reply().1, disk.flush()), (0, 0));
        ask(&cluster, &format!("snapshot create {name}@empty"));

        let mut full = Nbd::must_open(&cluster.socket(1), &format!("{name}@full"));
        for offset in &offsets[1..600] {
            assert!(
                disk.read(*offset, 8192) == Ok(vec![0; 8192])
                    && full.read(*offset, 8192) == Ok(vec![7; 8192]),
                "{name} at {offset}"
            );
        }
        for (outside, inside) in [(4096, 8192), ((1 << 30) + 4096, 1 << 30)] {
            assert_eq!(disk.read(outside, 4096), Ok(vec![7; 4096]), "{name}");
            assert!(command == TRIM || disk.read(inside, 4096) == Ok(vec![0; 4096]), "{name}");
        }
        let changed =
            ask(&cluster, &format!("diff {name}@full {name}@empty"))["changed_bytes"].as_u64().unwrap();
        assert!((599..=601).contains(&(changed / CHUNK_BYTES)), "{name}: {changed}");
    }
}
