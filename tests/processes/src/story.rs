//! Runs the verifying [`Guest`] step by step beside an operator, and knows what each snapshot must hold.

use crate::cluster::Cluster;
use crate::guest::{Guest, Stamps, read_stamps};
use crate::nbd::{FLUSH, Nbd};

/// Blocks that the guest writes: few, so that each is superseded by most snapshots.
const BLOCKS: u64 = 256;

/// Writes in flight together.
const BURST: u64 = 16;

/// Snapshots that live at once; older ones are deleted.
const SNAPSHOTS: usize = 4;

/// NBD's error for a lack of space.
const ENOSPC: u32 = 28;

/// What a snapshot must hold: the stamp of each block, 0 for never written.
pub struct Kept {
    name: String,
    content: Stamps,
    /// A create or delete of it failed: it is there or not, but what is there is whole.
    uncertain: bool,
}

/// A guest and its operator, who know what must be there.
pub struct Story<'a> {
    cluster: &'a Cluster,
    volume: &'static str,
    pub guest: Guest,
    snapshots: Vec<Kept>,
    pub refused: u32,
    node: u32,
    named: u32,
}

impl<'a> Story<'a> {
    pub fn new(cluster: &'a Cluster, node: u32) -> Self {
        Self::of(cluster, node, "demo")
    }

    /// On a volume of its own.
    pub fn of(cluster: &'a Cluster, node: u32, volume: &'static str) -> Self {
        let disk = Nbd::must_open(&cluster.socket(node), volume);
        Self {
            cluster,
            volume,
            guest: Guest::new(disk, BLOCKS),
            snapshots: Vec::new(),
            refused: 0,
            node,
            named: 0,
        }
    }

    /// A snapshot, first writes into it, and an old snapshot's end.
    pub fn provoke(&mut self, space_refused: bool) {
        self.snapshot();
        self.burst(space_refused);
        self.forget_oldest();
    }

    /// A snapshot. The guest rests while the operator works, so that what it must hold is known exactly.
    pub fn snapshot(&mut self) {
        self.snapshot_by(|cluster, name| cluster.run(&["snapshot", "create", name]).status.success());
    }

    /// A snapshot by somebody who says whether it was made; if not, it may be there all the same.
    pub fn snapshot_by(&mut self, make: impl FnOnce(&Cluster, &str) -> bool) {
        self.named += 1;
        let name = format!("{}@s{}", self.volume, self.named);
        let made = make(self.cluster, &name);
        self.snapshots.push(Kept { name, content: self.guest.acknowledged.clone(), uncertain: !made });
    }

    /// What became of the youngest snapshot, whose maker was killed: whether it is there. What was asked for may have been
    /// done only when the guest wrote again, so it has each block as it was then or as it is now; from now on it must never
    /// change.
    pub fn settle(&mut self) -> bool {
        let kept = self.snapshots.last_mut().expect("there is one");
        let Ok(mut disk) = Nbd::open(&self.cluster.socket(self.node), &kept.name) else {
            self.snapshots.pop();
            return false;
        };
        let found = read_stamps(&mut disk, &kept.name, BLOCKS, |_| true);
        for block in 0..BLOCKS {
            let possible = [&kept.content, &self.guest.acknowledged].map(|content| content.get(&block));
            assert!(
                possible.contains(&found.get(&block)),
                "{}: block {block} is neither old nor new",
                kept.name
            );
        }
        kept.content = found;
        kept.uncertain = false;
        true
    }

    /// Name of the youngest snapshot, without its volume's.
    pub fn newest(&self) -> &str {
        let kept = self.snapshots.last().expect("there is one");
        kept.name.split_once('@').expect("all are named so").1
    }

    /// Deletes the oldest snapshot, if there are many.
    pub fn forget_oldest(&mut self) {
        if self.snapshots.len() <= SNAPSHOTS {
            return;
        }
        let oldest = &mut self.snapshots[0];
        if self.cluster.run(&["snapshot", "delete", "--force", &oldest.name]).status.success()
            || oldest.uncertain
        {
            self.snapshots.remove(0);
        } else {
            oldest.uncertain = true;
        }
    }

    /// Writes every block once.
    pub fn fill(&mut self) {
        (0..BLOCKS / BURST).for_each(|_| self.burst(false));
    }

    /// Writes to distinct blocks at once. A write that is refused for space has changed nothing; it comes again later.
    pub fn burst(&mut self, space_refused: bool) {
        self.begin_burst();
        self.end_burst(space_refused);
    }

    /// Sends the writes of a burst; none is waited for.
    pub fn begin_burst(&mut self) {
        (0..BURST).for_each(|_| self.guest.send_write().expect("the connection lasts"));
    }

    /// Waits for the writes of a burst.
    pub fn end_burst(&mut self, space_refused: bool) {
        while self.guest.in_flight() > 0 {
            match self.guest.await_write().expect("the connection lasts") {
                0 => {}
                ENOSPC if space_refused => self.refused += 1,
                error => panic!("a write failed with {error}"),
            }
        }
    }

    /// Sends a flush, and does not wait for it.
    pub fn begin_flush(&mut self) -> u64 {
        self.guest.disk.send(FLUSH, 0, 0, &[])
    }

    /// Waits for that.
    pub fn end_flush(&mut self, cookie: u64) {
        assert_eq!(self.guest.disk.reply(), (cookie, 0), "a flush failed");
    }

    /// The guest's disk and every snapshot hold what they must, byte for byte.
    pub fn verify(&mut self) {
        assert_eq!(self.guest.flush().expect("the connection lasts"), 0, "a flush failed");
        check(&mut self.guest.disk, &self.guest.acknowledged, self.volume);
        let socket = self.cluster.socket(self.node);
        self.snapshots.retain(|kept| match Nbd::open(&socket, &kept.name) {
            Ok(mut disk) => {
                check(&mut disk, &kept.content, &kept.name);
                true
            }
            Err(refused) => {
                assert!(kept.uncertain, "{} is lost: {refused:?}", kept.name);
                false
            }
        });
    }
}

fn check(disk: &mut Nbd, content: &Stamps, name: &str) {
    let found = read_stamps(disk, name, BLOCKS, |_| true);
    for block in 0..BLOCKS {
        assert_eq!(
            found.get(&block),
            content.get(&block),
            "{name}: block {block} is not what was acknowledged"
        );
    }
}
