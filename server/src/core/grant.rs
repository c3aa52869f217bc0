//! Write grants: make chunks unique, then say so.
//!
//! A chunk that a live snapshot shares is copied out first: its content goes to a reserved place in the store and is
//! synced, then one record moves the old version there and gives the head a new birth; only when that record is
//! durable (and the gate open) does the grant go out. Chunks that are unique already cost nothing but the answer.
//!
//! Queries that want the same chunk share its copy-out. Chunks wanted by many queries gather while copy-outs are in
//! flight, and go out as one job: one store sync and one record batch for all of them. Whose chunks are next, [`waiting`]
//! says.
//!
//! Invariants: a chunk is in at most one job; what a job copied is believed only if its chunks were shared, hence not
//! writable, all the time: it begins with chunks that the youngest snapshot shares, and is believed if that one still lives
//! at its end (otherwise its chunks are looked at anew); marks break in the step that makes a chunk unique.

mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::FromServer;
use csnap_proto::{
    BLOCKS_PER_ARENA, Chunk, ChunkRange, ChunkSize, Epoch, Location, RequestId, StoreExtent, VolumeId,
};

use self::waiting::{QueryId, Waiting};
use super::canary::Canary;
use super::paging::Work;
use super::{ConnId, CopyError, CopyId, CopyOut, Out, Output, ServerCore};
use crate::state::{Kept, NeedSpace, Record, Sharing, SupersededRun};

/// Copy-outs in flight at once, of all volumes. One that reads from a device that hangs keeps its place for as long, and what
/// it has asked the storage for ([`crate::copy`]).
pub const COPIES_IN_FLIGHT_MAX: usize = 6;

/// Copy-outs in flight at once of one volume: while one waits for its sync, the next one reads.
const COPIES_PER_VOLUME_MAX: usize = 2;

/// How long after a takeover an older server's space is waited for before a write is refused. On one host it is known dead
/// within a second; where that cannot be known, the space is shown as held.
const RECLAIM_PATIENCE: Duration = Duration::from_secs(5);

/// Bytes of one copy-out: a few milliseconds of a plain disk, so that a large query does not delay small ones.
const COPY_BYTES_MAX: u64 = 4 << 20;

/// Queries that find room in one copy-out, if each wants much: as many as a client has under way.
const SHARES_PER_COPY: usize = 4;

/// A QueryWrite that waits for copy-outs.
#[derive(Debug)]
struct Query {
    conn: ConnId,
    id: RequestId,
    volume: VolumeId,
    ranges: Vec<ChunkRange>,
    /// Chunks still to be made unique.
    missing: u64,
    no_space: Vec<ChunkRange>,
    /// The origin could not be read: the query fails with this.
    media: Option<String>,
}

#[derive(Debug)]
struct Job {
    volume: VolumeId,
    moves: Vec<(ChunkRange, StoreExtent)>,
    /// The youngest snapshot when it began, which shared every chunk: while it lives, nobody may overwrite them.
    shared_by: Epoch,
}

/// Queries, the chunks that they wait for, and copy-outs in flight.
#[derive(Debug, Default)]
pub(super) struct Grants {
    last_query: QueryId,
    last_copy: u64,
    queries: BTreeMap<QueryId, Query>,
    /// Chunks that they wait for; those in a job are taken.
    waiting: Waiting,
    jobs: BTreeMap<CopyId, Job>,
    /// Nothing is missing of them but that readers are through ([`super::locks`]).
    withheld: BTreeMap<QueryId, Query>,
    pub(super) growing: bool,
    /// There was no place for the last chunks: none is looked for until space comes.
    stuck: bool,
    /// The file system had no room for more arena when it was last asked.
    full: bool,
}

impl Grants {
    /// The connection is gone: nobody waits for its queries. Copy-outs that run do no harm.
    pub(super) fn forget(&mut self, conn: ConnId) {
        let mut gone: BTreeMap<VolumeId, BTreeSet<QueryId>> = BTreeMap::new();
        for (id, query) in self.queries.extract_if(.., |_, query| query.conn == conn) {
            gone.entry(query.volume).or_default().insert(id);
        }
        gone.iter().for_each(|(volume, queries)| self.waiting.forget(*volume, queries));
        self.withheld.retain(|_, query| query.conn != conn);
    }

    /// What the oldest query of a volume asks for that is withheld.
    pub(super) fn withheld(&self, volume: VolumeId) -> Option<&[ChunkRange]> {
        self.withheld.values().find(|query| query.volume == volume).map(|query| query.ranges.as_slice())
    }

    /// Whose copy-out is next, if there is a place for one. The last place is for a volume that has none.
    fn next_volume(&self, skipped: &BTreeSet<VolumeId>) -> Option<VolumeId> {
        let free = COPIES_IN_FLIGHT_MAX - self.jobs.len();
        let has = |volume| self.jobs.values().filter(|job| job.volume == volume).count();
        let may_start = |volume| {
            !self.stuck && !skipped.contains(&volume) && has(volume) < COPIES_PER_VOLUME_MAX.min(free)
        };
        self.waiting.next_volume(may_start)
    }

    /// Whether somebody waits for chunks of the volume, or they are being copied.
    pub(super) fn concern(&self, volume: VolumeId) -> bool {
        self.queries.values().chain(self.withheld.values()).any(|query| query.volume == volume)
            || self.jobs.values().any(|job| job.volume == volume)
    }

    /// Space came back: what waits may try again, even while the store grows.
    pub(super) fn space_came_back(&mut self) {
        self.full = false;
        self.stuck = false;
    }
}

impl ServerCore {
    pub(super) fn on_query_write(&mut self, conn: ConnId, id: RequestId, ranges: Vec<ChunkRange>) {
        let Some(volume) = self.writes_to(conn) else {
            return self.refuse(conn, id, RefusalKind::Invalid, "this session does not write a volume");
        };
        let Some(chunks) = self.state.volume(volume).map(|v| v.chunk.chunks_in(v.size_bytes)) else { return };
        if ranges.iter().any(|range| range.end().0 > chunks) {
            return self.refuse(conn, id, RefusalKind::Invalid, "a range beyond the end of the volume");
        }
        if self.state.volume(volume).is_some_and(|v| v.is_layered()) {
            let reason = "shared chunks of a thin volume need a copy-up and cannot be overwritten";
            return self.refuse(conn, id, RefusalKind::Invalid, reason);
        }
        self.grants.last_query += 1;
        let query_id = self.grants.last_query;
        let mut missing = 0;
        for &range in &ranges {
            for (run, sharing) in self.state.head_runs(volume, range) {
                if matches!(sharing, Sharing::Shared { .. }) {
                    for chunk in run.chunks() {
                        missing += u64::from(self.grants.waiting.join(volume, chunk, query_id));
                    }
                }
            }
        }
        let query = Query { conn, id, volume, ranges, missing, no_space: Vec::new(), media: None };
        if self.config.broken.breaks(Canary::GrantBeforeCopy) {
            return self.finish_query(query_id, query);
        }
        if missing == 0 {
            self.finish_query(query_id, query)
        } else {
            drop(self.grants.queries.insert(query_id, query))
        }
    }

    /// Starts copy-outs for what gathered, as far as there are places for it. Who waits when the server drains asks its
    /// successor.
    pub(super) fn start_copies(&mut self, out: Out) {
        if self.draining {
            return;
        }
        let mut lack_pages = BTreeSet::new();
        while let Some(volume) = self.grants.next_volume(&lack_pages) {
            let found = self.state.volume(volume).map(|v| (v.chunk, v.size_bytes, v.origin.clone()));
            let Some((chunk_size, size_bytes, origin)) = found else {
                let chunks = self.grants.waiting.take(volume, usize::MAX, usize::MAX);
                self.fail_for_media(volume, &chunks, "the volume no longer exists");
                continue;
            };
            let Some((mut chunks, shared_by)) = self.take_shared(volume, chunk_size, &mut lack_pages) else {
                continue;
            };
            let Some(places) = self.find_places(volume, &mut chunks, chunk_size.blocks(), out) else {
                return;
            };
            if chunks.is_empty() {
                continue;
            }
            let moves = pair(&chunks, &places, chunk_size.blocks());
            self.grants.last_copy += 1;
            let copy = CopyId(self.grants.last_copy);
            self.grants.jobs.insert(copy, Job { volume, moves: moves.clone(), shared_by });
            let job = CopyOut { volume, origin, chunk_bytes: chunk_size.bytes(), size_bytes, moves };
            out.push(Output::CopyOut { copy, job });
        }
    }

    /// Takes the next chunks of a volume, with the youngest snapshot, which shares them all. Others that no snapshot shares
    /// any more, for one was deleted while they waited, are granted as they are: their client may be overwriting them already.
    fn take_shared(
        &mut self,
        volume: VolumeId,
        chunk_size: ChunkSize,
        lack_pages: &mut BTreeSet<VolumeId>,
    ) -> Option<(Vec<Chunk>, Epoch)> {
        let most = usize::try_from(COPY_BYTES_MAX / chunk_size.bytes()).expect("far below 2^32").max(1);
        let taken = self.grants.waiting.take(volume, most, most.div_ceil(SHARES_PER_COPY));
        let is_shared = |chunk: &Chunk| {
            let runs = self.state.head_runs(volume, ChunkRange::one(*chunk));
            runs.iter().any(|(_, sharing)| *sharing != Sharing::Unique)
        };
        let parted = self
            .attempt(Work::CopyOut(volume), || taken.iter().copied().partition::<Vec<Chunk>, _>(is_shared));
        let Some((shared, unique)) = parted else {
            self.grants.waiting.put_back(volume, &taken);
            lack_pages.insert(volume);
            return None;
        };
        for chunk in unique {
            self.settle(volume, chunk, |_| {});
        }
        let youngest = self.state.youngest_live_snapshot(volume)?;
        (!shared.is_empty()).then_some((shared, youngest))
    }

    /// Finds places for chunks that were taken. Those that there is none for go from `chunks`: they wait if space may come
    /// back, or a snapshot is given up for it, and are refused if not. `None` if all of them wait.
    fn find_places(
        &mut self,
        volume: VolumeId,
        chunks: &mut Vec<Chunk>,
        blocks: u32,
        out: Out,
    ) -> Option<Vec<StoreExtent>> {
        loop {
            let need = match self.state.reserve(chunks.len() as u64, blocks) {
                Ok(places) => return Some(places),
                Err(need) => need,
            };
            if !self.grants.full {
                self.grow_store(need, out);
                self.grants.stuck = true;
                self.grants.waiting.put_back(volume, chunks);
                return None;
            }
            let missing = usize::try_from(need.missing_chunks).unwrap_or(usize::MAX).min(chunks.len());
            let rest = chunks.split_off(chunks.len() - missing);
            if !self.space_may_come_back() && !self.drop_snapshot(Some(volume)) {
                self.fail_for_space(volume, &rest);
                continue;
            }
            self.grants.waiting.put_back(volume, &rest);
            if chunks.is_empty() {
                return None;
            }
        }
    }

    /// One growth at a time.
    pub(super) fn grow_store(&mut self, need: NeedSpace, out: Out) {
        if !std::mem::replace(&mut self.grants.growing, true) {
            if need.new_arena {
                let Location { term, arena, .. } = need.grow.at;
                self.record(Record::ArenaSummed { term, arena });
            }
            out.push(Output::GrowArena { extent: need.grow, create: need.new_arena });
        }
    }

    /// Whether a refusal for want of space would be premature: what was deleted is on its way back, or an older server's
    /// space is about to be known free.
    pub(super) fn space_may_come_back(&self) -> bool {
        let taking_over = self.now < self.began.after(RECLAIM_PATIENCE);
        self.is_reclaiming(taking_over) || (taking_over && self.state.older_terms().next().is_some())
    }

    pub(super) fn on_arena_grown(&mut self, extent: StoreExtent, grown: bool) {
        (self.grants.growing, self.grants.stuck) = (false, false);
        if grown {
            return self.record(Record::ArenaReserve { extent });
        }
        self.grants.full = true;
        self.watch.spare_bytes = 0;
        self.give_up_compaction();
    }

    pub(super) fn on_copied_out(&mut self, copy: CopyId, result: Result<Vec<ChunkRange>, CopyError>) {
        let Some(job) = self.grants.jobs.remove(&copy) else { return };
        if self.state.volume(job.volume).is_none() {
            job.moves.iter().for_each(|&(_, extent)| self.state.unreserve(extent));
            let chunks: Vec<Chunk> = job.moves.iter().flat_map(|(run, _)| run.chunks()).collect();
            return self.fail_for_media(job.volume, &chunks, "the volume no longer exists");
        }
        let stayed_shared = self.state.snapshot(job.volume, job.shared_by).is_some()
            || self.config.broken.breaks(Canary::BelieveOldCopy);
        match result {
            _ if !stayed_shared => self.copy_again(&job),
            Ok(zeros) => self.supersede(&job, &zeros),
            Err(CopyError::NoSpace) if !self.capabilities.reserve => self.on_reservation_void(&job),
            Err(error) => {
                let chunks: Vec<Chunk> = job.moves.iter().flat_map(|(run, _)| run.chunks()).collect();
                job.moves.iter().for_each(|&(_, extent)| self.state.unreserve(extent));
                match error {
                    CopyError::NoSpace => self.fail_for_space(job.volume, &chunks),
                    CopyError::Origin(reason) => self.fail_for_media(job.volume, &chunks, &reason),
                }
            }
        }
    }

    /// The storage reserves nothing, so only the write showed that the pool is full. From here it goes as if the growth had failed:
    /// blocks that were written before are used again, snapshots may be dropped, and otherwise the guest is refused.
    fn on_reservation_void(&mut self, job: &Job) {
        self.record(Record::Punched { extents: job.moves.iter().map(|(_, extent)| *extent).collect() });
        let extents = self.state.reserved_ahead();
        if !extents.is_empty() {
            self.record(Record::Punched { extents });
        }
        self.copy_again(job);
        self.grants.full = true;
    }

    /// What was copied is not believed: nothing refers to it. Who still waits is served anew.
    fn copy_again(&mut self, job: &Job) {
        job.moves.iter().for_each(|&(_, extent)| self.state.unreserve(extent));
        let chunks: Vec<Chunk> = job.moves.iter().flat_map(|(run, _)| run.chunks()).collect();
        self.grants.waiting.put_back(job.volume, &chunks);
    }

    pub(super) fn rehearse_copied_out(&self, copy: CopyId, zeros: &[ChunkRange]) {
        let Some(job) = self.grants.jobs.get(&copy) else { return };
        self.state.rehearse(self.superseded_by(job, zeros, |_| {}).as_slice());
    }

    /// The record of a copy-out, unless it has nothing to say. `unused` gets the places that the record does not take.
    fn superseded_by(
        &self,
        job: &Job,
        zeros: &[ChunkRange],
        mut unused: impl FnMut(StoreExtent),
    ) -> Option<Record> {
        let (blocks, birth) = self.state.volume(job.volume).map(|v| (v.chunk.blocks(), v.epoch))?;
        let mut runs: Vec<SupersededRun> = Vec::new();
        for &(range, extent) in &job.moves {
            for (run, sharing) in self.state.head_runs(job.volume, range) {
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

    /// The old content is durable in the store: records where it is, gives the heads their new birth, and grants.
    fn supersede(&mut self, job: &Job, zeros: &[ChunkRange]) {
        let mut unused = Vec::new();
        let record = self.superseded_by(job, zeros, |place| unused.push(place));
        unused.into_iter().for_each(|place| self.state.unreserve(place));
        record.into_iter().for_each(|record| self.record(record));
        let made_unique: Vec<ChunkRange> = job.moves.iter().map(|&(run, _)| run).collect();
        self.break_marks(job.volume, &made_unique);
        for chunk in made_unique.into_iter().flat_map(ChunkRange::chunks) {
            self.settle(job.volume, chunk, |_| {});
        }
    }

    fn fail_for_space(&mut self, volume: VolumeId, chunks: &[Chunk]) {
        for &chunk in chunks {
            self.settle(volume, chunk, |query| push_range(&mut query.no_space, chunk));
        }
    }

    fn fail_for_media(&mut self, volume: VolumeId, chunks: &[Chunk], reason: &str) {
        for &chunk in chunks {
            self.settle(volume, chunk, |query| query.media = Some(reason.to_owned()));
        }
    }

    /// A chunk's copy-out is decided: every query that waited for it takes note, and is answered when it was the last.
    fn settle(&mut self, volume: VolumeId, chunk: Chunk, note: impl Fn(&mut Query)) {
        for query_id in self.grants.waiting.settle(volume, chunk) {
            let Some(query) = self.grants.queries.get_mut(&query_id) else { continue };
            note(query);
            query.missing -= 1;
            if query.missing == 0
                && let Some(query) = self.grants.queries.remove(&query_id)
            {
                self.finish_query(query_id, query);
            }
        }
    }

    /// No copy-out is missing any more.
    fn finish_query(&mut self, id: QueryId, query: Query) {
        if let Some(reason) = query.media {
            return self.refuse(query.conn, query.id, RefusalKind::Media, reason);
        }
        if self.who_reads(query.volume, &query.ranges).is_some() {
            self.grants.withheld.insert(id, query);
        } else {
            self.grant(query);
        }
    }

    /// The writer stopped, and forgot what it had asked for: it is told to ask again, so that nothing stays unanswered.
    pub(super) fn send_withheld_back(&mut self, conn: ConnId) {
        let forgotten: Vec<RequestId> = self
            .grants
            .withheld
            .extract_if(.., |_, query| query.conn == conn)
            .map(|(_, query)| query.id)
            .collect();
        for id in forgotten {
            let epoch = Epoch::BEFORE_ALL;
            let nothing = FromServer::WriteOk { epoch, no_space: vec![], all_unique: false, pages: vec![] };
            self.send(conn, id, nothing);
        }
    }

    /// Readers of a volume are through with something: grants what they held up, as far as nobody else does.
    pub(super) fn grant_withheld(&mut self, volume: VolumeId) {
        let withheld = self.grants.withheld.iter().filter(|(_, query)| query.volume == volume);
        let free: Vec<QueryId> = withheld
            .filter(|(_, query)| self.who_reads(volume, &query.ranges).is_none())
            .map(|(id, _)| *id)
            .collect();
        for id in free {
            let query = self.grants.withheld.remove(&id).expect("just found");
            self.grant(query);
        }
    }

    fn grant(&mut self, query: Query) {
        let epoch = self.state.volume(query.volume).map_or(Epoch(0), |v| v.epoch);
        let all_unique = self.is_all_unique(query.volume);
        let pages = if all_unique { BTreeSet::new() } else { pages_of(&query.ranges) };
        // The client asks again about chunks that the answer leaves out, and that query waits for the map.
        let unique = |page| self.if_in_memory(|| self.state.unique_page(query.volume, page));
        let pages =
            pages.into_iter().filter_map(unique).map(|page| self.locks.mask(query.volume, page)).collect();
        let grant = FromServer::WriteOk { epoch, no_space: query.no_space, all_unique, pages };
        self.send(query.conn, query.id, grant);
    }
}

/// The map ranges in which these chunks lie.
pub(super) fn pages_of(ranges: &[ChunkRange]) -> BTreeSet<u64> {
    ranges
        .iter()
        .flat_map(|range| range.first.0 / CHUNKS_PER_PAGE..range.end().0.div_ceil(CHUNKS_PER_PAGE))
        .collect()
}

/// Blocks between the start of `run`'s place and that of `chunk` in it.
fn block_offset(run: ChunkRange, chunk: Chunk, blocks: u32) -> u32 {
    let index = u32::try_from(chunk.0 - run.first.0).expect("a run lies in one arena");
    debug_assert!(index < BLOCKS_PER_ARENA);
    index * blocks
}

/// Gives each chunk its place: runs of neighbours with contiguous places, in order.
fn pair(chunks: &[Chunk], places: &[StoreExtent], blocks: u32) -> Vec<(ChunkRange, StoreExtent)> {
    let per_chunk =
        |e: &StoreExtent| (0..e.blocks / blocks).map(|i| e.at.plus(i * blocks)).collect::<Vec<Location>>();
    let locations = places.iter().flat_map(per_chunk);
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

fn push_range(ranges: &mut Vec<ChunkRange>, chunk: Chunk) {
    match ranges.last_mut() {
        Some(last) if last.end() == chunk => last.count += 1,
        _ => ranges.push(ChunkRange::one(chunk)),
    }
}
