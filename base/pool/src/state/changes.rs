//! What was written between two epochs: the chunks with a birth between them. It costs what changed.

use csnap_proto::ids::{Epoch, VolumeId};
use csnap_proto::message::operate::BirthCursor;
use csnap_proto::units::ChunkRange;

use super::{State, Walk};

/// Pages of births that one look takes in: about a millisecond of work.
const PAGES_PER_LOOK_MAX: usize = 1024;

/// Runs after which a look ends, at most a page of them later: a quarter of a frame.
const RUNS_PER_LOOK: usize = 16 << 10;

impl State {
    /// The youngest live snapshot that what an epoch holds goes on from.
    #[must_use]
    pub fn last_before(&self, volume: VolumeId, epoch: Epoch) -> Option<Epoch> {
        let volume = self.volume(volume)?;
        let older = |at: &Epoch| volume.snapshots.youngest_before(*at);
        // Some may be on a way that was left by a rollback.
        let is_whole = |at: Epoch| volume.snapshots.get(at).is_some_and(|it| !it.is_partial());
        std::iter::successors(older(&epoch), older)
            .find(|at| volume.lineage.sees(epoch, *at) && is_whole(*at))
    }

    /// Runs of chunks that were written after the epoch `from`, up to the epoch `until`, and where to look on, if there is
    /// more. Exact where a snapshot of `from` lives, for it needs the old content of whatever was written since. In the
    /// order of epochs: a chunk may be in several runs. Where the volume was rolled back in between, they are those that were written on
    /// either way since the two ways parted.
    #[must_use]
    pub fn changes(
        &self,
        volume: VolumeId,
        (from, until): (Epoch, Epoch),
        after: Option<BirthCursor>,
    ) -> (Vec<ChunkRange>, Option<BirthCursor>) {
        let mut runs: Vec<ChunkRange> = Vec::new();
        let Some(volume) = self.volume(volume) else { return (runs, None) };
        let lineage = &volume.lineage;
        let first = BirthCursor { epoch: lineage.fork(from, until).next(), page: 0 };
        let walk = Walk::resume(volume, after);
        let start = walk.after.map_or(first, |after| after.max(first));
        for (looked, (at, chunks)) in volume.map.births().pages(start, until.max(from)).enumerate() {
            if looked == PAGES_PER_LOOK_MAX || runs.len() >= RUNS_PER_LOOK {
                return (runs, Some(walk.cursor(at)));
            }
            if !lineage.sees(from, at.epoch) && !lineage.sees(until, at.epoch) {
                continue;
            }
            for chunk in chunks {
                match runs.last_mut() {
                    Some(run) if run.end() == chunk => run.count += 1,
                    _ => runs.push(ChunkRange::one(chunk)),
                }
            }
        }
        (runs, None)
    }
}
