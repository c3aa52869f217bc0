//! A volume that the exporters of several nodes write at the same time, as a cluster file system does.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use csnap_storage::sim::Rng;

use super::steps::check_pool;
use csnap_processes::cluster::{Cluster, is_stopped, signal, wait_until};
use csnap_processes::nbd::{Nbd, WRITE};

const BLOCK: usize = 4096;
const EINVAL: u32 = 22;

/// Blocks that are written, from [`FIRST`] on. They belong to the nodes in turn, so all meet in each chunk of 16 KiB.
const BLOCKS: usize = 96;

/// Half of them lie in the first page, half in the second.
const FIRST: usize = 2048 - BLOCKS / 2;

fn offset(block: usize) -> u64 {
    ((FIRST + block) * BLOCK) as u64
}

fn write(disk: &mut Nbd, block: usize, stamp: u64) {
    assert_eq!(disk.write(offset(block), &stamp.to_le_bytes().repeat(BLOCK / 8)), 0);
}

fn stamps(disk: &mut Nbd, first: usize, count: usize) -> Vec<u64> {
    let content = disk.read(offset(first), count * BLOCK).expect("a read");
    content.chunks(BLOCK).map(|block| u64::from_le_bytes(*block.first_chunk().expect("a block"))).collect()
}

fn create(cluster: &Cluster, layout: &str) {
    cluster.csnap(&["volume", "create", layout, "--layout", layout, "--size", "16M", "--chunk", "16K"]);
}

fn open(cluster: &Cluster, node: u32, volume: &str) -> Nbd {
    Nbd::must_open(&cluster.socket(node), &format!("{volume}+multi"))
}

/// How often each block was written, as far as that was acknowledged.
struct Written([AtomicU64; BLOCKS]);

impl Written {
    fn now(&self) -> Vec<u64> {
        self.0.iter().map(|stamp| stamp.load(SeqCst)).collect()
    }

    /// What `look` finds from block `first` on is no older than its beginning, and no younger than the write under way at its end.
    fn judge(&self, first: usize, look: impl FnOnce() -> Vec<u64>) -> Vec<u64> {
        let (before, found, after) = (self.now(), look(), self.now());
        for (block, stamp) in (first..).zip(&found) {
            let possible = before[block]..=after[block] + 1;
            assert!(possible.contains(stamp), "block {block} has {stamp}, not one of {possible:?}");
        }
        found
    }
}

/// Snapshots, with a failover and growth between them; each holds in the end what it held at first.
fn operate(cluster: &Cluster, volume: &str, written: &Written) {
    let content =
        |nth| stamps(&mut Nbd::must_open(&cluster.socket(1), &format!("{volume}@{nth}")), 0, BLOCKS);
    let mut held = Vec::new();
    for nth in 0..8 {
        held.push(written.judge(0, || {
            cluster.csnap(&["snapshot", "create", &format!("{volume}@{nth}")]);
            content(nth)
        }));
        match nth {
            2 | 5 => signal(cluster.server().pid, "KILL"),
            3 => drop(cluster.csnap(&["volume", "resize", volume, "--size", "32M"])),
            _ => {}
        }
    }
    assert_eq!((0..8).map(content).collect::<Vec<_>>(), held);
}

#[test]
fn three_nodes_write_the_same_chunks_through_snapshots_and_failovers() {
    let cluster = Cluster::start(3);
    for layout in ["thin", "in-place"] {
        create(&cluster, layout);
        let written = &Written([const { AtomicU64::new(0) }; BLOCKS]);
        let mut disks = [1, 2, 3].map(|node| open(&cluster, node, layout));
        std::thread::scope(|scope| {
            // Dropped also by a panic.
            let operator = std::sync::Arc::new(());
            for (nth, disk) in disks.iter_mut().enumerate() {
                let (operator, mut rng) = (std::sync::Arc::downgrade(&operator), Rng::new(nth as u64));
                scope.spawn(move || {
                    while operator.strong_count() > 0 {
                        let (own, any) = (rng.index(BLOCKS / 3) * 3 + nth, rng.index(BLOCKS - 3));
                        write(disk, own, written.0[own].load(SeqCst) + 1);
                        written.0[own].fetch_add(1, SeqCst);
                        written.judge(any, || stamps(disk, any, 1 + rng.index(4)));
                    }
                });
            }
            operate(&cluster, layout, written);
        });
        disks.iter_mut().for_each(|disk| assert_eq!(stamps(disk, 0, BLOCKS), written.now()));
        println!("{layout}: {} writes", written.now().iter().sum::<u64>());
    }
    check_pool(cluster);
}

#[test]
fn what_was_written_in_this_epoch_costs_nobody_a_message_and_outlives_its_writer() {
    let cluster = Cluster::start(2);
    for layout in ["thin", "in-place"] {
        create(&cluster, layout);
        cluster.csnap(&["snapshot", "create", &format!("{layout}@empty")]);
        let [mut first, mut second] = [1, 2].map(|node| open(&cluster, node, layout));
        let messages = || {
            ["n1", "n2"].map(|node| {
                let mut messages = cluster.messages(node, layout);
                messages.retain(|name, _| !name.starts_with("Renew"));
                messages
            })
        };
        let mut exchange = |stamp| {
            write(&mut first, 0, stamp);
            write(&mut second, 1, stamp);
            assert_eq!([stamps(&mut first, 0, 2), stamps(&mut second, 0, 2)], [[stamp; 2]; 2]);
            assert_eq!(first.flush(), 0);
        };
        exchange(1);
        let before = messages();
        (2..20).for_each(exchange);
        assert_eq!(messages(), before);

        // It dies with a claim, and without a flush; the other one keeps its lock of the head meanwhile.
        write(&mut second, 8, 7);
        signal(cluster.pid("n2", "export_pid"), "KILL");
        write(&mut first, 9, 8);
        assert_eq!(stamps(&mut first, 8, 2), [7, 8]);
        wait_until("the node is a writer again", || {
            matches!(Nbd::try_open(&cluster.socket(2), &format!("{layout}+multi")), Ok(Ok(_)))
        });
    }
    check_pool(cluster);
}

#[test]
fn a_guest_that_waits_for_a_frozen_node_can_leave_and_come_back() {
    let cluster = Cluster::start(2);
    create(&cluster, "thin");
    cluster.csnap(&["snapshot", "create", "thin@empty"]);
    let [mut first, mut second] = [1, 2].map(|node| open(&cluster, node, "thin"));
    write(&mut second, 0, 1);
    let frozen = cluster.pid("n2", "export_pid");
    signal(frozen, "STOP");
    wait_until("it stands still", || is_stopped(frozen));
    first.send(WRITE, offset(8), 4096, &[9; BLOCK]);
    assert_eq!(stamps(&mut first, 0, 1), [1], "what is committed needs no claim");
    drop(first);
    wait_until("the first node has left", || !cluster.csnap(&["volume", "show", "thin"]).contains("n1"));
    write(&mut open(&cluster, 1, "thin"), BLOCKS - 1, 2);
    signal(frozen, "CONT");
    assert_eq!([8, BLOCKS - 1].map(|block| stamps(&mut second, block, 1)), [[0], [2]]);
}

#[test]
fn parts_of_blocks_and_writers_of_another_kind_are_refused() {
    let cluster = Cluster::start(2);
    let mut disk = open(&cluster, 1, "demo");
    for (offset, len) in [(0, 512), (512, BLOCK), (0, (1 << 20) + 512)] {
        assert_eq!(disk.write(offset, &vec![1; len]), EINVAL);
    }
    assert!(disk.read(0, 2 << 20) == Ok(vec![0; 2 << 20]), "a part of it was written");
    let refusal = |node, name| Nbd::open(&cluster.socket(node), name).map(drop).expect_err("refused").message;
    for (node, name) in [(1, "demo"), (2, "demo"), (2, "demo+shared")] {
        assert!(refusal(node, name).contains("demo+multi"), "{name} on node {node}");
    }
    assert!(cluster.refused(1, &["volume", "delete", "demo"]).contains("demo+multi"));
    assert!(
        cluster.refused(1, &["volume", "resize", "demo", "--size", "1073742336"]).contains("multiple of 4")
    );
    create(&cluster, "thin");
    let _alone = Nbd::must_open(&cluster.socket(1), "thin");
    assert!(refusal(2, "thin+multi").contains("thin is attached on node n1"));
}
