//! Puts data into volumes, and reads it back, through node 1.

use csnap_storage::sim::Rng;

use super::volumes::json;
use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::nbd::Nbd;

/// Bytes that do not compress, and are the same for the same seed.
pub(crate) fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    std::iter::repeat_with(|| rng.next_u64().to_le_bytes()).flatten().take(length).collect()
}

/// Writes durably, and leaves the volume detached.
pub(crate) fn put(cluster: &Cluster, volume: &str, offset: u64, bytes: &[u8]) {
    let mut guest = Nbd::must_open(&cluster.socket(1), volume);
    assert_eq!((guest.write(offset, bytes), guest.flush()), (0, 0));
    drop(guest);
    wait_until_detached(cluster, volume);
}

/// All of a volume or snapshot, which it leaves detached.
pub(crate) fn content(cluster: &Cluster, export: &str) -> Vec<u8> {
    let all = read_all(cluster, export);
    wait_until_detached(cluster, export);
    all
}

/// The same, of an export that may stay attached.
pub(crate) fn read_all(cluster: &Cluster, export: &str) -> Vec<u8> {
    let mut guest = Nbd::must_open(&cluster.socket(1), export);
    let size = guest.size_bytes as usize;
    let pieces =
        (0..size).step_by(1 << 20).map(|at| guest.read(at as u64, (size - at).min(1 << 20)).expect("a read"));
    pieces.collect::<Vec<_>>().concat()
}

/// Clones may go on reading a volume's snapshots.
pub(crate) fn wait_until_detached(cluster: &Cluster, export: &str) {
    let (volume, snapshot) =
        export.split_once('@').map_or((export, None), |(volume, name)| (volume, Some(name)));
    wait_until(&format!("{export} is detached"), || {
        let shown = json(cluster, &["volume", "show", volume]);
        shown["attached"].as_array().expect("a list").iter().all(|row| row["snapshot"].as_str() != snapshot)
    });
}
