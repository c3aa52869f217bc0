//! A volume that the exporters of several nodes have in turn, as a guest that moves between hosts needs it: each sees what any of
//! them wrote.

use std::time::{Duration, Instant};

use csnap_storage::sim::Rng;

use super::steps::check_pool;
use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::guest::stamped;
use csnap_processes::nbd::Nbd;
use csnap_processes::writer::{ms, summary};

const BLOCK: u64 = 4096;
const BLOCKS: u64 = 512;

fn write(disk: &mut Nbd, block: u64, stamp: u64) {
    assert_eq!(disk.write(block * BLOCK, &stamped(block, stamp)), 0);
}

fn read(disk: &mut Nbd, block: u64) -> Vec<u8> {
    disk.read(block * BLOCK, usize::try_from(BLOCK).expect("small")).expect("a read")
}

#[test]
fn what_one_node_wrote_the_other_reads_whoever_dies_in_between() {
    let cluster = Cluster::start(2);
    let mut rng = Rng::new(7);
    for layout in ["thin", "in-place"] {
        cluster.csnap(&["volume", "create", layout, "--layout", layout, "--size", "4M"]);
        let open = |node| Nbd::must_open(&cluster.socket(node), &format!("{layout}+shared"));
        let mut disks = [open(1), open(2)];
        let mut written = vec![None; usize::try_from(BLOCKS).expect("small")];
        let mut changes: Vec<Duration> = Vec::new();
        for turn in 0..60u64 {
            let nth = rng.index(2);
            let began = Instant::now();
            for stamp in 0..20 {
                let block = rng.below(BLOCKS);
                let known = &mut written[usize::try_from(block).expect("small")];
                if let Some(stamp) = *known {
                    assert_eq!(
                        read(&mut disks[nth], block),
                        stamped(block, stamp),
                        "block {block} in turn {turn}"
                    );
                }
                write(&mut disks[nth], block, turn * 100 + stamp);
                *known = Some(turn * 100 + stamp);
                if stamp == 0 {
                    changes.push(began.elapsed());
                }
            }
            match turn {
                20 => signal(cluster.server().pid, "KILL"),
                10 | 30 => drop(cluster.csnap(&["snapshot", "create", &format!("{layout}@{turn}")])),
                // What it had written and not flushed is there for the other one.
                40 => {
                    let node = ["n1", "n2"][nth];
                    signal(cluster.pid(node, "export_pid"), "KILL");
                    let other = &mut disks[1 - nth];
                    for (block, stamp) in (0..).zip(&written) {
                        stamp.iter().for_each(|stamp| assert_eq!(read(other, block), stamped(block, *stamp)));
                    }
                    wait_until("another exporter serves", || {
                        Nbd::try_open(&cluster.socket(1 + u32::from(nth == 1)), layout).is_ok()
                    });
                    disks[nth] = open(1 + u32::from(nth == 1));
                }
                _ => {}
            }
        }
        println!("{layout}: the first request of a turn: {}", summary(&mut changes));
    }
    check_pool(cluster);
}

/// Each has written so often when it is over, and has seen that of the other.
const WRITES: u64 = 200;

/// Whoever is left out for so long never has a turn.
const PATIENCE: Duration = Duration::from_secs(120);

/// Both write all the time: neither is left out, and nothing that was read is ever older than before.
#[test]
fn two_nodes_at_once_get_their_turns() {
    let cluster = Cluster::start(2);
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--size", "1M"]);
    let stamp_of = |block: &[u8]| u64::from_le_bytes(block[..8].try_into().expect("eight bytes"));
    let work = |node: u32| {
        let mut disk = Nbd::must_open(&cluster.socket(node), "v+shared");
        let (mine, theirs) = (u64::from(node), u64::from(3 - node));
        let (mut stamp, mut seen, mut longest, start) = (0, 0, Duration::ZERO, Instant::now());
        while stamp < WRITES || seen < WRITES {
            assert!(start.elapsed() < PATIENCE, "{stamp} writes, and {seen} of the other one were seen");
            let began = Instant::now();
            stamp += 1;
            let mut content = vec![0; usize::try_from(BLOCK).expect("small")];
            content[..8].copy_from_slice(&u64::to_le_bytes(stamp));
            assert_eq!(disk.write(mine * BLOCK, &content), 0);
            let found = stamp_of(&read(&mut disk, theirs));
            assert!(found >= seen, "{found} was read after {seen}");
            seen = found;
            longest = longest.max(began.elapsed());
        }
        (stamp, seen, longest)
    };
    std::thread::scope(|scope| {
        let all = [1, 2].map(|node| scope.spawn(move || work(node)));
        let done = all.map(|one| one.join().expect("it saw nothing wrong"));
        for (writes, seen, longest) in done {
            println!("{writes} writes, the other's seen up to {seen}, longest wait {}", ms(longest));
        }
    });
    check_pool(cluster);
}

#[test]
fn whoever_has_a_volume_alone_keeps_it() {
    let cluster = Cluster::start(2);
    let alone = Nbd::must_open(&cluster.socket(1), "demo");
    let refused = Nbd::open(&cluster.socket(2), "demo+shared").map(drop).expect_err("it is had alone");
    assert!(
        refused.message.contains("attached on node n1")
            && refused.message.contains("not attached as demo+shared"),
        "{refused:?}"
    );
    drop(alone);
    let mut other = None;
    wait_until("it is given back", || {
        other = Nbd::open(&cluster.socket(2), "demo+shared").ok();
        other.is_some()
    });
    let refused = Nbd::open(&cluster.socket(1), "demo").map(drop).expect_err("the other one has it");
    assert!(refused.message.contains("attached on node n2"), "{}", refused.message);
}

/// Whoever wrote last goes, and the other one has not said anything yet.
#[test]
fn a_volume_that_somebody_has_open_in_turn_is_nobody_elses() {
    let cluster = Cluster::start(2);
    let mut idle = Nbd::must_open(&cluster.socket(2), "demo+shared");
    let mut last = Nbd::must_open(&cluster.socket(1), "demo+shared");
    write(&mut last, 1, 7);
    drop(last);
    std::thread::scope(|scope| {
        let deleting = scope.spawn(|| cluster.refused(1, &["volume", "delete", "demo"]));
        for _ in 0..20 {
            let refused = Nbd::open(&cluster.socket(1), "demo").map(drop).expect_err("it is not free");
            assert!(refused.message.contains("demo"), "{refused:?}");
        }
        let line = deleting.join().expect("it was refused");
        assert!(line.contains("demo+shared"), "{line}");
    });
    wait_until("the idle one has it", || cluster.csnap(&["volume", "show", "demo"]).contains("n2:"));
    assert_eq!(read(&mut idle, 1), stamped(1, 7));
}

#[test]
fn rename_and_delete_wait_for_the_end_of_a_shared_attachment() {
    let cluster = Cluster::start(1);
    write(&mut Nbd::must_open(&cluster.socket(1), "demo+shared"), 1, 7);
    cluster.csnap(&["volume", "rename", "demo", "v"]);
    assert_eq!(read(&mut Nbd::must_open(&cluster.socket(1), "v+shared"), 1), stamped(1, 7));
    cluster.csnap(&["volume", "delete", "v"]);
}
