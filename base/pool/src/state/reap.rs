//! Reaping: the versions that only deleted snapshots held go, in slices, in the background.
//!
//! A version dies when no live snapshot's epoch lies between its birth and its end (the birth of its successor). Call
//! an epoch of a snapshot that is live, or deleted and not reaped yet, a *boundary*. Reaping snapshot `s` looks at
//! everything that was born after `s` and up to the next boundary: of each such chunk, the versions that are older than
//! that birth and younger than the youngest live snapshot before `s` are dead. So deleting costs what changed between
//! two neighbours, and any number of snapshots deleted together cost one look at each birth.
//!
//! Where the volume was rolled back, what was written before that ends there for its snapshots, though nothing was written in its
//! place. So with the last snapshot of a time that the volume left (`left_with`) goes everything that was written since the one
//! before it.
//!
//! Nothing dead is missed: the last boundary inside a dead version's span is a deleted snapshot, and reaping that one
//! comes upon the version's end. This needs the next boundary to stay where it is while `s` is reaped, hence one
//! snapshot of a volume at a time, finished once begun; those deleted meanwhile wait, oldest first.

use std::sync::Arc;

use csnap_proto::ids::{Epoch, FreeBatchId, VolumeId};
use csnap_proto::message::operate::BirthCursor;
use csnap_proto::units::{Chunk, ChunkRange, StoreExtent};

use super::free::push_extent;
use super::lineage::Fading;
use super::map::VERSIONS_PER_CHUNK_MAX;
use super::pending::Chore;
use super::record::{DeadRun, Kept, RUNS_PER_RECORD_MAX, Record};
use super::volume::{EPOCH_MAX, Reaping, Volume};
use super::{Corrupt, State};

/// Pages of births that one slice looks at, at most: when nothing dies, this bounds its work.
const PAGES_PER_SLICE_MAX: usize = 256;

/// Chunks of a run, or of a page with births, from which on they are looked at together.
const DENSE_MIN: u64 = if cfg!(test) { 4 } else { 32 };

/// What reaping a run costs, in versions that lie alone.
pub fn cost_of(run: &DeadRun) -> u64 {
    if run.range.count < DENSE_MIN { run.range.count } else { run.range.count / 8 }
}

/// Pages of births that are counted anew in one slice: each has up to 512 chunks.
const PAGES_PER_COUNT: usize = if cfg!(test) { 1 } else { 16 };

/// Pages of the map that one slice reads from the pool, about. They stay in memory until the slice is applied.
pub(super) const READS_PER_SLICE_MAX: u64 = 16;

/// Neighbouring chunks joined.
pub fn runs_of(chunks: impl Iterator<Item = Chunk>) -> impl Iterator<Item = ChunkRange> {
    let mut chunks = chunks.peekable();
    std::iter::from_fn(move || {
        let mut run = ChunkRange::one(chunks.next()?);
        while chunks.next_if(|chunk| run.checked_end() == Some(*chunk)).is_some() {
            run.count += 1;
        }
        Some(run)
    })
    // Of a page that was damaged on purpose it may be anything.
    .filter(|run: &ChunkRange| run.checked_end().is_some())
}

impl State {
    /// The next slice of background work, if there is any: versions to reap, at most `versions` of them, or a batch
    /// of frees to close. To be recorded as it is.
    #[must_use]
    pub fn next_reap(&self, versions: usize) -> Option<Record> {
        let open = self.space.open_batch();
        if open.is_full() {
            return Some(Record::FreeBatchSealed { batch: open.id });
        }
        let budget = versions.clamp(1, RUNS_PER_RECORD_MAX);
        let read = self.paging.read_since();
        let slice = self.pending(Chore::Reap).find_map(|volume| {
            let slice = volume.next_slice(budget, open.id, &read).or_else(|| volume.next_count());
            slice.or_else(|| volume.next_inheritance(&read))
        });
        slice.or_else(|| (!open.is_empty()).then_some(Record::FreeBatchSealed { batch: open.id }))
    }

    pub(super) fn apply_reaped(
        &mut self,
        volume: VolumeId,
        snapshot: Epoch,
        dead: &[DeadRun],
        next: BirthCursor,
        batch: FreeBatchId,
    ) -> Result<(), Corrupt> {
        if batch != self.space.open_batch().id {
            return Err(Corrupt::new("reclaimed space is added to a batch that is not open"));
        }
        let reaped = self.any_volume_mut(volume)?;
        reaped.advance(snapshot, next)?;
        let blocks = reaped.chunk.blocks();
        let mut freed: Vec<StoreExtent> = Vec::new();
        for run in dead {
            let kept = reaped.reap_run(run)?;
            let is_buried = kept.iter().all(|kept| kept.is_in_layer());
            if is_buried {
                reaped.bury(run.range, run.birth);
                continue;
            }
            for (chunk, kept) in run.range.chunks().zip(kept) {
                match kept {
                    Kept::Store(at) => push_extent(&mut freed, StoreExtent { at, blocks }),
                    Kept::Inherited if reaped.parent().is_some() => {}
                    Kept::Layer | Kept::Hole | Kept::Inherited => {
                        reaped.bury(ChunkRange::one(chunk), run.birth)
                    }
                    Kept::Zero => {}
                }
            }
        }
        self.space.free(volume, &freed);
        Ok(())
    }

    pub(super) fn apply_snapshot_reaped(&mut self, volume: VolumeId, snapshot: Epoch) -> Result<(), Corrupt> {
        self.any_volume_mut(volume)?.finish_reaping(snapshot)
    }
}

impl Volume {
    /// The next slice of this volume's work; `read` says how many pages had to be read for it so far.
    fn next_slice(&self, budget: usize, batch: FreeBatchId, read: &dyn Fn() -> u64) -> Option<Record> {
        let snapshot =
            self.reaping.map(|reaping| reaping.snapshot).or_else(|| self.dying.first().copied())?;
        let left = self.left_with(snapshot);
        let (first, last) = left.unwrap_or_else(|| (snapshot.next(), self.next_boundary(snapshot)));
        let begun = self.reaping.map_or(BirthCursor { epoch: first, page: 0 }, |reaping| reaping.next);
        let mut dead: Vec<(Epoch, Chunk)> = Vec::new();
        let mut next = begun;
        let pages = self.map.births().pages(begun, last);
        for (looked, (page, chunks)) in pages.enumerate() {
            if looked == PAGES_PER_SLICE_MAX || (looked > 0 && read() > READS_PER_SLICE_MAX) {
                return Some(self.reaped(snapshot, dead, next, batch));
            }
            // Without any, nothing would be gained by coming back to the same page.
            let is_enough = |dead: &Vec<(Epoch, Chunk)>| {
                dead.len() >= budget || (read() > READS_PER_SLICE_MAX && !dead.is_empty())
            };
            for run in runs_of(chunks) {
                if left.is_some() {
                    dead.extend(run.chunks().map(|chunk| (page.epoch, chunk)));
                } else {
                    self.collect_dead_run(snapshot, run, page.epoch, &mut dead, &is_enough);
                }
                if is_enough(&dead) {
                    // Those beyond the budget are found again: the cursor stays on this page.
                    dead.truncate(budget);
                    return Some(self.reaped(snapshot, dead, page, batch));
                }
            }
            next = BirthCursor { epoch: page.epoch, page: page.page + 1 };
        }
        if dead.is_empty() {
            return Some(Record::SnapshotReaped { volume: self.id, snapshot });
        }
        Some(self.reaped(snapshot, dead, next, batch))
    }

    /// The first and the last epoch of which everything goes with a deleted snapshot, if it is the last one of a time that the volume left.
    fn left_with(&self, snapshot: Epoch) -> Option<(Epoch, Epoch)> {
        let left = self.lineage.left_in(snapshot)?;
        let first = self.snapshots.youngest_before(snapshot)?.next();
        (self.next_boundary(snapshot) >= left).then_some((first, Epoch(left.0 - 1)))
    }

    /// The dead versions of neighbouring chunks, or some of them if those are enough. Looks through all versions, if they have few.
    fn collect_dead_run(
        &self,
        snapshot: Epoch,
        run: ChunkRange,
        end: Epoch,
        dead: &mut Vec<(Epoch, Chunk)>,
        is_enough: &impl Fn(&Vec<(Epoch, Chunk)>) -> bool,
    ) {
        let (before, last_live) = (dead.len(), self.snapshots.youngest_before(snapshot));
        if run.count >= DENSE_MIN {
            let most = VERSIONS_PER_CHUNK_MAX * run.count;
            let mut versions = self.map.versions_of(run);
            for _ in 0..most {
                let Some((chunk, birth)) = versions.next() else { return };
                if birth < end && last_live.is_none_or(|live| birth > live) {
                    dead.push((birth, chunk));
                }
            }
            dead.truncate(before);
        }
        for chunk in run.chunks() {
            self.collect_dead(snapshot, chunk, end, dead);
            if is_enough(dead) {
                return;
            }
        }
    }

    /// The dead versions of `chunk` that end at or before `end`, a birth in the stretch that reaping `snapshot` looks at.
    fn collect_dead(&self, snapshot: Epoch, chunk: Chunk, end: Epoch, dead: &mut Vec<(Epoch, Chunk)>) {
        let last_live = self.snapshots.youngest_before(snapshot);
        let mut end = end;
        while let Some((birth, _)) = self.map.version_before(chunk, end) {
            if last_live.is_some_and(|live| birth <= live) {
                break;
            }
            dead.push((birth, chunk));
            end = birth;
        }
    }

    fn reaped(
        &self,
        snapshot: Epoch,
        mut dead: Vec<(Epoch, Chunk)>,
        next: BirthCursor,
        batch: FreeBatchId,
    ) -> Record {
        dead.sort_unstable();
        dead.dedup();
        let mut runs: Vec<DeadRun> = Vec::new();
        for (birth, chunk) in dead {
            match runs.last_mut() {
                Some(run) if run.birth == birth && run.range.end() == chunk => run.range.count += 1,
                _ => runs.push(DeadRun { range: ChunkRange::one(chunk), birth }),
            }
        }
        Record::Reaped { volume: self.id, snapshot, dead: runs, next, batch }
    }

    /// The next epoch after `snapshot` of a snapshot that is live or not reaped yet; the current one if there is none.
    fn next_boundary(&self, snapshot: Epoch) -> Epoch {
        let dying = self.dying.range(snapshot.next()..).next().copied();
        let live = self.snapshots.oldest_after(snapshot);
        [dying, live].into_iter().flatten().min().unwrap_or(self.epoch)
    }

    fn advance(&mut self, snapshot: Epoch, next: BirthCursor) -> Result<(), Corrupt> {
        let fits = match self.reaping {
            Some(reaping) => reaping.snapshot == snapshot && reaping.next <= next,
            None => {
                let first = self.left_with(snapshot).map_or(snapshot.next(), |(first, _)| first);
                self.dying.contains(&snapshot) && first <= next.epoch
            }
        };
        if !fits {
            return Err(Corrupt::new("the snapshot is not being reclaimed, or its progress goes backwards"));
        }
        self.reaping = Some(Reaping { snapshot, next });
        Ok(())
    }

    /// Takes the versions of a run out of the map; where they are kept.
    pub(super) fn reap_run(&mut self, run: &DeadRun) -> Result<Vec<Kept>, Corrupt> {
        if self.lineage.left_in(run.birth).is_some() {
            return run.range.chunks().map(|chunk| self.take_left(chunk, run.birth)).collect();
        }
        if run.range.count >= DENSE_MIN {
            let (epoch, snapshots) = (self.epoch, Arc::clone(&self.snapshots));
            let is_read = |birth, end| birth < epoch && snapshots.any_within(birth, end);
            if let Some(removed) = self.map.remove_run(run.range, run.birth, is_read) {
                return removed;
            }
        }
        run.range.chunks().map(|chunk| self.reap(chunk, run.birth)).collect()
    }

    fn reap(&mut self, chunk: Chunk, birth: Epoch) -> Result<Kept, Corrupt> {
        if birth < self.epoch && self.snapshots.any_within(birth, self.map.end_of(chunk, birth)) {
            return Err(Corrupt::new("the reclaimed chunk version is still needed by a snapshot"));
        }
        self.map
            .remove(chunk, birth)
            .ok_or_else(|| Corrupt::new("the reclaimed chunk version is not in the map"))
    }

    /// Takes out what was written to a chunk in a time that the volume left: what was there before it goes on, up to whatever
    /// came after it.
    pub(super) fn take_left(&mut self, chunk: Chunk, birth: Epoch) -> Result<Kept, Corrupt> {
        let is_head = self.map.head_birth(chunk) == birth;
        let end = if is_head { EPOCH_MAX } else { self.map.end_of(chunk, birth) };
        if self.is_read(birth, end) {
            return Err(Corrupt::new(
                "the reclaimed chunk version is still needed by a snapshot from before a rollback",
            ));
        }
        let before = self.map.version_before(chunk, birth).filter(|(_, kept)| kept.takes_space());
        let taken = if is_head {
            self.map.go_back(chunk).map(|()| Kept::Layer)
        } else {
            self.map.remove(chunk, birth)
        };
        let taken = taken.ok_or_else(|| Corrupt::new("the reclaimed chunk version is not in the map"))?;
        if let Some((before, _)) = before {
            self.count_out(chunk, before, birth);
            if !is_head {
                self.count_stored(ChunkRange::one(chunk), before, end);
            }
        }
        Ok(taken)
    }

    /// The next slice of what is to be counted anew because a rollback is gone that somebody passed.
    fn next_count(&self) -> Option<Record> {
        let Fading { rollback, next } = self.lineage.fading?;
        let mut pages = self.map.births().pages(next, Epoch(rollback.at.0 - 1)).map(|(page, _)| page);
        let next = pages.nth(PAGES_PER_COUNT).unwrap_or(BirthCursor { epoch: rollback.at, page: 0 });
        Some(Record::Recounted { volume: self.id, next })
    }

    pub(super) fn recounted(&mut self, until: BirthCursor) -> Result<(), Corrupt> {
        let fading =
            self.lineage.fading.filter(|fading| fading.next < until && until.epoch <= fading.rollback.at);
        let Fading { rollback, next } =
            fading.ok_or_else(|| Corrupt::new("no rollback is waiting to be cleaned up"))?;
        let pages = self.map.births().pages(next, until.epoch).take_while(|(page, _)| *page < until);
        let born: Vec<(Epoch, Chunk)> =
            pages.flat_map(|(page, chunks)| chunks.map(move |chunk| (page.epoch, chunk))).collect();
        let mut stored: Vec<(Chunk, Epoch, Epoch)> = Vec::new();
        for (birth, chunk) in born {
            let kept = self.map.version_before(chunk, birth.next());
            if kept.is_some_and(|(found, kept)| found == birth && kept.takes_space()) {
                stored.push((chunk, birth, self.map.end_of(chunk, birth)));
            }
        }
        stored.iter().for_each(|(chunk, birth, end)| self.count_out(*chunk, *birth, *end));
        let is_over = until.epoch == rollback.at;
        self.lineage.fading = (!is_over).then_some(Fading { rollback, next: until });
        stored
            .iter()
            .for_each(|(chunk, birth, end)| self.count_stored(ChunkRange::one(*chunk), *birth, *end));
        if is_over {
            self.straighten();
        }
        Ok(())
    }

    fn finish_reaping(&mut self, snapshot: Epoch) -> Result<(), Corrupt> {
        if self.reaping.is_some_and(|reaping| reaping.snapshot != snapshot) || !self.dying.contains(&snapshot)
        {
            return Err(Corrupt::new("the snapshot is not being reclaimed"));
        }
        Arc::make_mut(&mut self.dying).remove(&snapshot);
        self.reaping = None;
        self.straighten();
        Ok(())
    }
}
