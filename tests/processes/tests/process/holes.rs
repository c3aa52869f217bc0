//! Trims, zeroes, block status and imports cost the data that they touch, not the size of their range.

use std::os::unix::fs::FileExt;

use super::scripts::ask;
use csnap_processes::cluster::Cluster;
use csnap_processes::nbd::{Nbd, TRIM, WRITE_ZEROES};
use csnap_processes::programs::{must, path};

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

/// The offset and length of each extent of data.
fn data_of(cluster: &Cluster, export: &str) -> Vec<(u64, u64)> {
    let map = must("qemu-img", &["map", "--output=json", "-f", "raw", &cluster.uri(1, export)]);
    let map: Vec<serde_json::Value> = serde_json::from_str(&map).expect("it is a map");
    let data = map.iter().filter(|extent| extent["zero"] == false);
    data.map(|extent| {
        (extent["start"].as_u64().expect("it is a map"), extent["length"].as_u64().expect("it is a map"))
    })
    .collect()
}

#[test]
fn a_terabyte_of_holes_costs_few_messages_and_hides_no_write() {
    let cluster = Cluster::start(1);
    let image = std::fs::File::create(cluster.scratch().join("image")).unwrap();
    let (imported, written) = ([(4096, 4096), (64 << 10, 4096), (700 << 30, 4096)], (300 << 30, 4096));
    image.set_len(1 << 40).unwrap();
    imported.iter().for_each(|(offset, _)| image.write_all_at(&[7; 4096], *offset).unwrap());
    ask(&cluster, &format!("volume create v --chunk 4K --from {}", path(&cluster.scratch().join("image"))));
    ask(&cluster, "snapshot create v@a");
    assert_eq!(data_of(&cluster, "v@a"), imported);

    let mut disk = Nbd::must_open(&cluster.socket(1), "v");
    assert_eq!(data_of(&cluster, "v"), imported);
    assert_eq!(disk.write(written.0, &[8; 4096]), 0);
    assert_eq!(data_of(&cluster, "v"), [imported[0], imported[1], written, imported[2]]);
    for gib in 0..1024 {
        disk.send(TRIM, gib << 30, 1 << 30, &[]);
        assert_eq!(disk.reply().1, 0);
    }
    assert_eq!((disk.flush(), data_of(&cluster, "v")), (0, vec![]));
    assert_eq!(ask(&cluster, "diff v@a v")["changed_bytes"], 4 * 4096);
    let messages: u64 = cluster.messages("n1", "v").values().sum();
    assert!(messages < 2000, "{messages} messages");
}
