//! The store after a large delete.

use super::steps::check_pool;
use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::guest::stamped;
use csnap_processes::nbd::{Nbd, WRITE_ZEROES};

const MIB: u32 = 1 << 20;

/// One more MiB than an arena has.
const TURNS: u64 = 1025;

#[test]
fn what_is_left_in_an_arena_moves_under_its_reader_and_the_arena_goes() {
    let cluster = Cluster::start_in_directory(1);
    let [mut large, mut small] = ["large", "small"].map(|name| {
        cluster.csnap(&["volume", "create", name, "--layout", "in-place", "--size", "2G"]);
        Nbd::must_open(&cluster.socket(1), name)
    });
    let filling = vec![1; MIB as usize];
    for turn in 0..TURNS {
        assert_eq!([large.write(turn << 20, &filling), small.write(turn * 4096, &stamped(turn, 1))], [0, 0]);
    }
    assert_eq!(large.flush(), 0);
    cluster.csnap(&["snapshot", "create", "large@a", "small@a"]);
    // The small one's chunks come to lie a MiB apart.
    for turn in 0..TURNS {
        large.send(WRITE_ZEROES, turn << 20, MIB, &[]);
        assert_eq!([small.write(turn * 4096, &stamped(turn, 2)), large.reply().1], [0, 0]);
    }
    let list =
        |path| std::fs::read_dir(path).expect("a directory").map(|entry| entry.expect("an entry").path());
    let arenas = || list(cluster.data().join("pool/store")).flat_map(list).count();
    assert!(arenas() > 1);

    let held: Vec<u8> = (0..TURNS).flat_map(|turn| stamped(turn, 1)).collect();
    let mut reader = Nbd::must_open(&cluster.socket(1), "small@a");
    cluster.csnap(&["snapshot", "delete", "large@a"]);
    wait_until("one arena is left", || {
        let left = arenas();
        assert!(reader.read(0, held.len()).as_ref() == Ok(&held), "the snapshot changed");
        left == 1
    });
    check_pool(cluster);
}
