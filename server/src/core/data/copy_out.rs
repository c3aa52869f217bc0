//! Copy-outs: moves the old content of shared chunks to an arena, so that a writer may overwrite them.
//!
//! The content is copied to reserved space and synced. Then one record points the old version there, and gives the chunk a new birth.
//! Chunks gather while copy-outs are in flight, and the next copy-out takes them together, with one sync and one batch.
//!
//! A copy-out begins with chunks that the youngest snapshot shares, so nobody may write them. If that snapshot is deleted before the
//! copy ends, the copy is discarded and its chunks are queued again.

use std::collections::BTreeSet;

use csnap_proto::{BLOCKS_PER_ARENA, Chunk, ChunkRange, ChunkSize, Epoch, Location, StoreExtent, VolumeId};

use super::Data;
use super::grants::Job;
use crate::core::turn::{Turn, Work};
use crate::core::{Canary, CopyError, CopyId, CopyOut, Output};
use crate::state::{Kept, NeedSpace, Record, Sharing, SupersededRun};

/// The progress of [`Data::start_copies`] within one turn.
#[derive(Debug, Default)]
pub(crate) struct CopyRound {
    /// Volumes that are skipped until pages of their map have been read.
    lack_pages: BTreeSet<VolumeId>,
    /// The chunks of the next copy-out, and the snapshot that shares them.
    taken: Option<(VolumeId, Vec<Chunk>, Epoch)>,
    /// Further chunks of that volume, for which the pool has no space.
    unplaced: Vec<Chunk>,
}

/// The size of one copy-out: a few milliseconds of a plain disk, so that a large query does not delay small ones.
const COPY_BYTES_MAX: u64 = 4 << 20;

/// A copy-out is divided among this many large queries, which is as many as a client has in flight.
const SHARES_PER_COPY: usize = 4;

impl Data {
    /// Starts copy-outs for the queued chunks. Returns a volume if the pool has no space for some of its chunks. The caller then decides
    /// with [`Self::resolve_shortage`], and calls again.
    pub(crate) fn start_copies(
        &mut self,
        turn: &mut Turn,
        round: &mut CopyRound,
        out: &mut Vec<Output>,
    ) -> Option<VolumeId> {
        // A client that waits when the server drains asks the successor.
        while !turn.is_draining() {
            let (volume, mut chunks, shared_by) =
                round.taken.take().or_else(|| self.take_next(turn, &mut round.lack_pages))?;
            let of = turn.state().volume(volume).expect("its chunks were just taken");
            let (chunk_size, size_bytes, origin) = (of.chunk, of.size_bytes, of.origin.clone());
            match turn.reserve(chunks.len() as u64, chunk_size.blocks()) {
                Ok(_) if chunks.is_empty() => {}
                Ok(locations) => {
                    let moves = pair(&chunks, &locations, chunk_size.blocks());
                    let copy = self.grants.add_job(Job { volume, moves: moves.clone(), shared_by });
                    let job = CopyOut { volume, origin, chunk_bytes: chunk_size.bytes(), size_bytes, moves };
                    out.push(Output::CopyOut { copy, job });
                }
                Err(need) if !self.grants.full => {
                    self.grow_arena(turn, need, out);
                    self.grants.stuck = true;
                    self.grants.waiting.put_back(volume, &chunks);
                    break;
                }
                Err(need) => {
                    let missing =
                        usize::try_from(need.missing_chunks).unwrap_or(usize::MAX).min(chunks.len());
                    round.unplaced = chunks.split_off(chunks.len() - missing);
                    round.taken = Some((volume, chunks, shared_by));
                    return Some(volume);
                }
            }
        }
        None
    }

    /// The chunks without space wait if `space_is_coming`, and are refused otherwise. Returns whether the round goes on.
    pub(crate) fn resolve_shortage(
        &mut self,
        turn: &mut Turn,
        round: &mut CopyRound,
        space_is_coming: bool,
    ) -> bool {
        let unplaced = std::mem::take(&mut round.unplaced);
        let (volume, chunks, _) = round.taken.as_ref().expect("the round has reported a shortage");
        if space_is_coming {
            self.grants.waiting.put_back(*volume, &unplaced);
        } else {
            self.fail_for_space(turn, *volume, &unplaced);
        }
        !space_is_coming || !chunks.is_empty()
    }

    fn take_next(
        &mut self,
        turn: &mut Turn,
        lack_pages: &mut BTreeSet<VolumeId>,
    ) -> Option<(VolumeId, Vec<Chunk>, Epoch)> {
        loop {
            let volume = self.grants.next_volume(lack_pages)?;
            let Some(chunk_size) = turn.state().volume(volume).map(|of| of.chunk) else {
                let chunks = self.grants.waiting.take(volume, usize::MAX, usize::MAX);
                self.fail_with_io_error(turn, volume, &chunks, "the volume no longer exists");
                continue;
            };
            if let Some((chunks, shared_by)) = self.take_shared(turn, volume, chunk_size, lack_pages) {
                return Some((volume, chunks, shared_by));
            }
        }
    }

    pub(crate) fn is_arena_growing(&self) -> bool {
        self.grants.growing
    }

    pub(crate) fn on_arena_grown(&mut self, turn: &mut Turn, extent: StoreExtent, grown: bool) {
        assert!(self.grants.growing, "only a growth that was started can end");
        (self.grants.growing, self.grants.stuck) = (false, false);
        if grown {
            turn.record(Record::ArenaReserve { extent });
        } else {
            self.grants.full = true;
        }
    }

    /// Lets the waiting chunks try again, even while an arena grows.
    pub(crate) fn on_space_freed(&mut self) {
        (self.grants.full, self.grants.stuck) = (false, false);
    }

    /// Takes a volume's next chunks, and returns them with the youngest snapshot, which shares them all. A chunk whose last
    /// snapshot was deleted while it waited is granted without a copy, because its writer may be overwriting it already.
    fn take_shared(
        &mut self,
        turn: &mut Turn,
        volume: VolumeId,
        chunk_size: ChunkSize,
        lack_pages: &mut BTreeSet<VolumeId>,
    ) -> Option<(Vec<Chunk>, Epoch)> {
        let most = usize::try_from(COPY_BYTES_MAX / chunk_size.bytes()).expect("far below 2^32").max(1);
        let taken = self.grants.waiting.take(volume, most, most.div_ceil(SHARES_PER_COPY));
        let is_shared = |chunk: &Chunk| {
            let runs = turn.state().head_runs(volume, ChunkRange::one(*chunk));
            runs.iter().any(|(_, sharing)| *sharing != Sharing::Unique)
        };
        let parted = turn
            .attempt(Work::CopyOut(volume), || taken.iter().copied().partition::<Vec<Chunk>, _>(is_shared));
        let Some((shared, unique)) = parted else {
            self.grants.waiting.put_back(volume, &taken);
            lack_pages.insert(volume);
            return None;
        };
        for chunk in unique {
            self.settle(turn, volume, chunk, |_| {});
        }
        let youngest = turn.state().youngest_live_snapshot(volume)?;
        (!shared.is_empty()).then_some((shared, youngest))
    }

    /// Starts to grow an arena, unless one is growing already.
    pub(crate) fn grow_arena(&mut self, turn: &mut Turn, need: NeedSpace, out: &mut Vec<Output>) {
        if !std::mem::replace(&mut self.grants.growing, true) {
            if need.new_arena {
                let Location { term, arena, .. } = need.grow.at;
                turn.record(Record::ArenaSummed { term, arena });
            }
            out.push(Output::GrowArena { extent: need.grow, create: need.new_arena });
        }
    }

    pub(crate) fn on_copied_out(
        &mut self,
        turn: &mut Turn,
        copy: CopyId,
        result: Result<Vec<ChunkRange>, CopyError>,
    ) {
        let job = self.grants.jobs.remove(&copy).expect("only a copy-out that was started can end");
        if turn.state().volume(job.volume).is_none() {
            job.moves.iter().for_each(|&(_, extent)| turn.unreserve(extent));
            let chunks: Vec<Chunk> = job.moves.iter().flat_map(|(run, _)| run.chunks()).collect();
            return self.fail_with_io_error(turn, job.volume, &chunks, "the volume no longer exists");
        }
        let stayed_shared =
            turn.state().snapshot(job.volume, job.shared_by).is_some() || turn.breaks(Canary::BelieveOldCopy);
        match result {
            _ if !stayed_shared => self.copy_again(turn, &job),
            Ok(zeros) => self.supersede(turn, &job, &zeros),
            Err(CopyError::NoSpace) if !turn.capabilities().reserve => self.on_reservation_void(turn, &job),
            Err(error) => {
                let chunks: Vec<Chunk> = job.moves.iter().flat_map(|(run, _)| run.chunks()).collect();
                job.moves.iter().for_each(|&(_, extent)| turn.unreserve(extent));
                match error {
                    CopyError::NoSpace => self.fail_for_space(turn, job.volume, &chunks),
                    CopyError::Origin(reason) => self.fail_with_io_error(turn, job.volume, &chunks, &reason),
                }
            }
        }
    }

    /// The storage cannot reserve space, so only the write showed that the pool is full. This is handled like a failed growth:
    /// blocks that were written before are reused, snapshots may be dropped, and otherwise the write is refused.
    fn on_reservation_void(&mut self, turn: &mut Turn, job: &Job) {
        turn.record(Record::Punched { extents: job.moves.iter().map(|(_, extent)| *extent).collect() });
        let extents = turn.state().reserved_ahead();
        if !extents.is_empty() {
            turn.record(Record::Punched { extents });
        }
        self.copy_again(turn, job);
        self.grants.full = true;
    }

    /// Discards a copy, and queues its chunks again.
    fn copy_again(&mut self, turn: &mut Turn, job: &Job) {
        job.moves.iter().for_each(|&(_, extent)| turn.unreserve(extent));
        let chunks: Vec<Chunk> = job.moves.iter().flat_map(|(run, _)| run.chunks()).collect();
        self.grants.waiting.put_back(job.volume, &chunks);
    }

    pub(crate) fn rehearse_copied_out(&self, turn: &Turn, copy: CopyId, zeros: &[ChunkRange]) {
        let Some(job) = self.grants.jobs.get(&copy) else { return };
        turn.state().rehearse(superseded_by(turn, job, zeros, |_| {}).as_slice());
    }

    /// Records where the old content now lies, gives the chunks their new birth, and grants them.
    fn supersede(&mut self, turn: &mut Turn, job: &Job, zeros: &[ChunkRange]) {
        let mut unused = Vec::new();
        let record = superseded_by(turn, job, zeros, |place| unused.push(place));
        unused.into_iter().for_each(|place| turn.unreserve(place));
        record.into_iter().for_each(|record| turn.record(record));
        let made_unique: Vec<ChunkRange> = job.moves.iter().map(|&(run, _)| run).collect();
        self.break_marks(turn, job.volume, &made_unique);
        for chunk in made_unique.into_iter().flat_map(ChunkRange::chunks) {
            self.settle(turn, job.volume, chunk, |_| {});
        }
    }
}

/// The record of a copy-out, if any chunk is still shared. `unused` gets the locations that the record does not use.
fn superseded_by(
    turn: &Turn,
    job: &Job,
    zeros: &[ChunkRange],
    mut unused: impl FnMut(StoreExtent),
) -> Option<Record> {
    let (blocks, birth) = turn.state().volume(job.volume).map(|v| (v.chunk.blocks(), v.epoch))?;
    let mut runs: Vec<SupersededRun> = Vec::new();
    for &(range, extent) in &job.moves {
        for (run, sharing) in turn.state().head_runs(job.volume, range) {
            for chunk in run.chunks() {
                let place = extent.at.plus(block_offset(range, chunk, blocks));
                let zero = zeros.iter().any(|z| z.contains(chunk));
                if let Sharing::Shared { birth: old_birth } = sharing {
                    push_run(
                        &mut runs,
                        chunk,
                        old_birth,
                        if zero { Kept::Zero } else { Kept::Store(place) },
                        blocks,
                    );
                }
                if zero || sharing == Sharing::Unique {
                    unused(StoreExtent { at: place, blocks });
                }
            }
        }
    }
    (!runs.is_empty()).then_some(Record::Superseded { volume: job.volume, birth, runs })
}

/// The offset of `chunk` in the space of `run`, in blocks.
fn block_offset(run: ChunkRange, chunk: Chunk, blocks: u32) -> u32 {
    let index = u32::try_from(chunk.0 - run.first.0).expect("a run lies in one arena");
    assert!(index < BLOCKS_PER_ARENA, "a run lies in one arena");
    index * blocks
}

/// Assigns the reserved space to the chunks in order, as runs that are contiguous on both sides.
fn pair(chunks: &[Chunk], locations: &[StoreExtent], blocks: u32) -> Vec<(ChunkRange, StoreExtent)> {
    let per_chunk =
        |e: &StoreExtent| (0..e.blocks / blocks).map(|i| e.at.plus(i * blocks)).collect::<Vec<Location>>();
    let locations = locations.iter().flat_map(per_chunk);
    let mut moves: Vec<(ChunkRange, StoreExtent)> = Vec::new();
    for (&chunk, at) in chunks.iter().zip(locations) {
        match moves.last_mut() {
            Some((run, extent)) if run.end() == chunk && follows(extent.at, extent.blocks, at) => {
                run.count += 1;
                extent.blocks += blocks;
            }
            _ => moves.push((ChunkRange::one(chunk), StoreExtent { at, blocks })),
        }
    }
    assert_eq!(
        moves.iter().map(|(run, _)| run.count).sum::<u64>(),
        chunks.len() as u64,
        "as many places as chunks"
    );
    moves
}

fn follows(at: Location, blocks: u32, next: Location) -> bool {
    (at.term, at.arena) == (next.term, next.arena) && at.block + blocks == next.block
}

fn push_run(runs: &mut Vec<SupersededRun>, chunk: Chunk, old_birth: Epoch, place: Kept, blocks: u32) {
    if let Some(last) = runs.last_mut() {
        let contiguous = match (last.place, place) {
            (Kept::Zero, Kept::Zero) => true,
            (Kept::Store(at), Kept::Store(next)) => {
                let taken = u32::try_from(last.range.count).map_or(u32::MAX, |n| n.saturating_mul(blocks));
                taken < BLOCKS_PER_ARENA && follows(at, taken, next)
            }
            _ => false,
        };
        if contiguous && last.old_birth == old_birth && last.range.end() == chunk {
            last.range.count += 1;
            return;
        }
    }
    runs.push(SupersededRun { range: ChunkRange::one(chunk), old_birth, place });
}
