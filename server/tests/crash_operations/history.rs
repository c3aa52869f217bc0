//! A history: what operators, a writer and the disk do to a pool, one step after the other.

use csnap_proto::{Chunk, ChunkRange, ChunkSize};
use csnap_storage::sim::{Rng, SimDisk};

use crate::model::{Change, origin_path};

/// Sizes of the two volumes of a history: chunks of 4 and of 8 KiB, the last one of the second a half.
const SMALL: (u64, u64) = (8 * 4096, 4096);
const LARGE: (u64, u64) = (5 * 4096, 8192);

/// What happens next.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// An operator asks for a change.
    Ask(Change),
    /// A snapshot is deleted while the writer asks for chunks that it shares with the next one.
    DeleteWhileWriting {
        volume: &'static str,
        snapshot: &'static str,
        chunks: ChunkRange,
    },
    /// A thin volume gets what a snapshot holds, and a snapshot of what it held.
    RollBack {
        volume: &'static str,
        snapshot: &'static str,
        keep: &'static str,
    },
    /// A clone without snapshots gets a copy of what it has of its parent.
    Flatten(&'static str),
    Attach(&'static str),
    Write(ChunkRange),
    Flush,
    /// The writer flushes and goes.
    Release,
    /// The writer dies; its agent has seen it.
    Lose,
    /// Everything that deletes left to do in the background.
    Settle,
    Checkpoint,
    /// The disk has no room for the store; what the writer asks for is refused.
    FullFor(ChunkRange),
    /// The server dies, another one takes over.
    Takeover,
}

impl Step {
    /// What it is counted as.
    pub(crate) fn kind(self) -> &'static str {
        match self {
            Self::Ask(Change::Create { .. }) => "volume create",
            Self::Ask(Change::Adopt { .. }) => "volume adopt",
            Self::Ask(Change::Clone { .. }) => "volume clone",
            Self::Ask(Change::Flatten { .. }) | Self::Flatten(_) => "volume flatten",
            Self::Ask(Change::RollBack { .. }) | Self::RollBack { .. } => "rollback",
            Self::Ask(Change::Rename { .. }) => "volume rename",
            Self::Ask(Change::Delete { .. }) => "volume delete",
            Self::Ask(Change::Snapshot { .. }) => "snapshot create",
            Self::Ask(Change::RenameSnapshot { .. }) => "snapshot rename",
            Self::Ask(Change::DeleteSnapshot { .. }) | Self::DeleteWhileWriting { .. } => "snapshot delete",
            Self::Ask(Change::Reap { .. }) | Self::Lose => "writer lost",
            Self::Attach(_) | Self::Flush | Self::Release => "attach, flush, release",
            Self::Write(_) => "write, copy-out",
            Self::Settle => "reap, free, punch, unlink",
            Self::Checkpoint => "checkpoint",
            Self::FullFor(_) => "full disk",
            Self::Takeover => "takeover",
        }
    }
}

fn run(first: u64, count: u64) -> ChunkRange {
    ChunkRange { first: Chunk(first), count }
}

/// Up to four of so many chunks.
fn some_of(chunks: u64, rng: &mut Rng) -> ChunkRange {
    let first = rng.below(chunks - 1);
    run(first, 1 + rng.below((chunks - first).min(4)))
}

fn create(volume: &'static str, (size_bytes, chunk): (u64, u64), thin: bool) -> Step {
    let chunk = ChunkSize::from_bytes(chunk).expect("a power of two");
    Step::Ask(Change::Create { volume, size_bytes, chunk, thin })
}

fn snapshot(volume: &'static str, snapshot: &'static str) -> Step {
    Step::Ask(Change::Snapshot { volume, snapshot })
}

fn delete_snapshot(volume: &'static str, snapshot: &'static str) -> Step {
    Step::Ask(Change::DeleteSnapshot { volume, snapshot })
}

fn delete(volume: &'static str) -> Step {
    Step::Ask(Change::Delete { volume })
}

/// With background work, checkpoints and takeovers at more places, but for the first seed.
fn varied(mut steps: Vec<Step>, seed: u64, rng: &mut Rng) -> Vec<Step> {
    if seed > 0 {
        for _ in 0..4 {
            let extra = [Step::Settle, Step::Checkpoint, Step::Takeover][rng.index(3)];
            steps.insert(1 + rng.index(steps.len() - 1), extra);
        }
    }
    steps
}

/// Everything of in-place volumes once, in an order in which each step meets what the others left. Other seeds write to other chunks, and
/// have flushes, checkpoints, takeovers and background work at other places.
pub(crate) fn in_place(seed: u64) -> Vec<Step> {
    use Step::{
        Ask, Attach, Checkpoint, DeleteWhileWriting, Flush, FullFor, Lose, Release, Settle, Takeover, Write,
    };
    let rng = &mut Rng::new(seed);
    let mut some = |chunks| some_of(chunks, rng);
    let create = |volume, size| create(volume, size, false);
    let rename = |volume, to| Ask(Change::Rename { volume, to });
    let steps = vec![
        create("a", SMALL),
        Attach("a"),
        Write(run(0, 5)),
        Flush,
        Write(some(8)),
        snapshot("a", "s1"),
        FullFor(run(1, 2)),
        Write(run(0, 4)),
        Write(some(8)),
        create("b", LARGE),
        snapshot("a", "s2"),
        Write(run(0, 2)),
        rename("a", "c"),
        Ask(Change::RenameSnapshot { volume: "c", snapshot: "s1", to: "s0" }),
        DeleteWhileWriting { volume: "c", snapshot: "s0", chunks: run(2, 3) },
        Settle,
        Checkpoint,
        Write(some(8)),
        Lose,
        snapshot("c", "s3"),
        Takeover,
        Attach("b"),
        Write(some(3)),
        snapshot("b", "x"),
        Write(run(0, 3)),
        Release,
        delete_snapshot("c", "s3"),
        delete_snapshot("b", "x"),
        delete("b"),
        Settle,
        Ask(Change::Adopt { volume: "d", size_bytes: SMALL.0 }),
        snapshot("d", "y"),
        Attach("d"),
        Write(some(8)),
        Release,
        delete_snapshot("c", "s2"),
        delete("c"),
        create("a", LARGE),
        rename("a", "e"),
        delete_snapshot("d", "y"),
        delete("d"),
        delete("e"),
        Settle,
    ];
    varied(steps, seed, rng)
}

/// The same of thin volumes and clones.
pub(crate) fn thin(seed: u64) -> Vec<Step> {
    use Step::{Ask, Attach, Checkpoint, Flatten, Flush, Lose, Release, RollBack, Settle, Takeover, Write};
    let rng = &mut Rng::new(seed);
    let mut some = |chunks| some_of(chunks, rng);
    let clone = |volume, of| Ask(Change::Clone { volume, of });
    let steps = vec![
        create("a", SMALL, true),
        Attach("a"),
        Write(run(0, 6)),
        snapshot("a", "s1"),
        Write(run(0, 4)),
        Flush,
        Write(some(8)),
        snapshot("a", "s2"),
        Write(run(1, 2)),
        snapshot("a", "s3"),
        Write(some(8)),
        Takeover,
        Flush,
        // Holes in a layer that is still read.
        delete_snapshot("a", "s2"),
        Settle,
        RollBack { volume: "a", snapshot: "s1", keep: "left" },
        Write(some(8)),
        Lose,
        snapshot("a", "s4"),
        Checkpoint,
        clone("b", ("a", "s4")),
        // Whole layers die.
        delete_snapshot("a", "left"),
        delete_snapshot("a", "s3"),
        Attach("b"),
        Write(some(8)),
        snapshot("b", "x"),
        Write(some(8)),
        Release,
        clone("c", ("b", "x")),
        // These stay for their clones, out of sight.
        delete_snapshot("a", "s1"),
        delete_snapshot("a", "s4"),
        delete("a"),
        delete_snapshot("b", "x"),
        Attach("c"),
        Write(some(8)),
        Flush,
        Flatten("c"),
        Write(some(8)),
        Release,
        delete("b"),
        Settle,
        // An in-place volume gets thin with its first clone.
        create("d", LARGE, false),
        Attach("d"),
        Write(run(0, 3)),
        Release,
        snapshot("d", "y"),
        clone("e", ("d", "y")),
        Attach("d"),
        Write(run(1, 2)),
        Release,
        delete("e"),
        delete_snapshot("d", "y"),
        delete("c"),
        Settle,
    ];
    varied(steps, seed, rng)
}

/// Merges into the head file, into an older layer and into a newer one, beside a writer, a clone and a rollback.
pub(crate) fn merging(seed: u64) -> Vec<Step> {
    use Step::{Ask, Attach, Checkpoint, Flush, Release, RollBack, Settle, Takeover, Write};
    let rng = &mut Rng::new(seed);
    let mut some = |chunks| some_of(chunks, rng);
    let steps = vec![
        create("a", SMALL, true),
        Attach("a"),
        Write(run(0, 5)),
        snapshot("a", "s1"),
        Write(run(3, 3)),
        snapshot("a", "s2"),
        Write(run(0, 1)),
        snapshot("a", "s3"),
        Write(run(1, 6)),
        snapshot("a", "s4"),
        Write(some(8)),
        delete_snapshot("a", "s2"),
        Settle,
        Ask(Change::Clone { volume: "b", of: ("a", "s4") }),
        RollBack { volume: "a", snapshot: "s1", keep: "left" },
        Write(some(8)),
        delete_snapshot("a", "s3"),
        Checkpoint,
        Flush,
        Settle,
        delete("b"),
        delete_snapshot("a", "s4"),
        Takeover,
        delete_snapshot("a", "left"),
        snapshot("a", "s5"),
        delete_snapshot("a", "s1"),
        Write(some(8)),
        Release,
        Settle,
    ];
    varied(steps, seed, rng)
}

/// Three versions of the same chunks, of which the oldest is deleted. With `is_closed`, a merge fills the dead range of the head file.
/// Otherwise the second version is still in the open layer, and the range is punched.
pub(crate) fn overwritten(is_closed: bool) -> Vec<Step> {
    use Step::{Attach, Release, Settle, Write};
    let mut steps =
        vec![create("a", SMALL, true), Attach("a"), Write(run(0, 2)), snapshot("a", "s1"), Write(run(0, 2))];
    if is_closed {
        steps.extend([snapshot("a", "s2"), Write(run(0, 2))]);
    }
    steps.extend([Release, Settle, delete_snapshot("a", "s1"), Settle]);
    steps
}

/// Content of the origin that is adopted: durable before anybody of us sees it, and zeros, as far as the ledger knows.
pub(crate) fn put_origins(disk: &SimDisk) {
    disk.put_file(&origin_path("d"), &vec![0; usize::try_from(SMALL.0).expect("small")]).expect("a new disk");
}
