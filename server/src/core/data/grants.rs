//! Write queries: a writer asks before it overwrites chunks of an in-place volume.
//!
//! Chunks that a snapshot shares are [copied out](super::copy_out) first, and the grant leaves after the record of that copy is
//! settled. Chunks that are unique already are granted at once. Queries that want the same chunk share its copy-out.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Chunk, ChunkRange, Epoch, RequestId, StoreExtent, VolumeId};

use super::waiting::{QueryId, Waiting};
use super::{Call, Data};
use crate::core::{Canary, ConnId, CopyId, Turn};
use crate::state::Sharing;

/// The most copy-outs in flight, over all volumes. A copy-out from a hanging device keeps its slot.
pub const COPIES_IN_FLIGHT_MAX: usize = 6;

/// The most copy-outs of one volume in flight. While one waits for its sync, the next one reads.
const COPIES_PER_VOLUME_MAX: usize = 2;

/// A QueryWrite that waits for copy-outs.
#[derive(Debug)]
pub(super) struct Query {
    conn: ConnId,
    id: RequestId,
    volume: VolumeId,
    ranges: Vec<ChunkRange>,
    /// The number of chunks that are still shared.
    missing: u64,
    no_space: Vec<ChunkRange>,
    /// Set if the old content could not be read. The query then fails.
    io_error: Option<String>,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) volume: VolumeId,
    pub(super) moves: Vec<(ChunkRange, StoreExtent)>,
    /// The youngest snapshot when the copy began. It shared every chunk, so no writer may overwrite them while it exists.
    pub(super) shared_by: Epoch,
}

/// Queries, the chunks that they wait for, and copy-outs in flight.
#[derive(Debug, Default)]
pub(super) struct Grants {
    last_query: QueryId,
    last_copy: u64,
    queries: BTreeMap<QueryId, Query>,
    pub(super) waiting: Waiting,
    pub(super) jobs: BTreeMap<CopyId, Job>,
    /// Queries whose chunks are unique, but are still [locked by readers](super::locks).
    withheld: BTreeMap<QueryId, Query>,
    pub(super) growing: bool,
    /// The last chunks found no space, so no copy-out starts until space is freed or the arena has grown.
    pub(super) stuck: bool,
    /// The last attempt to grow an arena failed.
    pub(super) full: bool,
}

impl Grants {
    /// Drops the queries of a closed connection. Their copy-outs run on, and do no harm.
    pub(super) fn forget(&mut self, conn: ConnId) {
        let mut gone: BTreeMap<VolumeId, BTreeSet<QueryId>> = BTreeMap::new();
        for (id, query) in self.queries.extract_if(.., |_, query| query.conn == conn) {
            gone.entry(query.volume).or_default().insert(id);
        }
        gone.iter().for_each(|(volume, queries)| self.waiting.forget(*volume, queries));
        self.withheld.retain(|_, query| query.conn != conn);
    }

    /// The chunks of a volume's oldest withheld query.
    pub(super) fn withheld(&self, volume: VolumeId) -> Option<&[ChunkRange]> {
        self.withheld.values().find(|query| query.volume == volume).map(|query| query.ranges.as_slice())
    }

    /// The volume that gets the next free slot. The last slot is kept for a volume without a copy-out.
    pub(super) fn next_volume(&self, skipped: &BTreeSet<VolumeId>) -> Option<VolumeId> {
        let free = COPIES_IN_FLIGHT_MAX - self.jobs.len();
        let has = |volume| self.jobs.values().filter(|job| job.volume == volume).count();
        let may_start = |volume| {
            !self.stuck && !skipped.contains(&volume) && has(volume) < COPIES_PER_VOLUME_MAX.min(free)
        };
        self.waiting.next_volume(may_start)
    }

    pub(super) fn add_job(&mut self, job: Job) -> CopyId {
        assert!(!job.moves.is_empty(), "a copy-out copies something");
        assert!(self.jobs.len() < COPIES_IN_FLIGHT_MAX, "copy-outs in flight are bounded");
        self.last_copy += 1;
        self.jobs.insert(CopyId(self.last_copy), job);
        CopyId(self.last_copy)
    }

    pub(super) fn check_invariants(&self) {
        for (id, query) in &self.queries {
            assert!(query.missing > 0, "a query waits only for missing chunks");
            assert!(!self.withheld.contains_key(id), "a query is in one stage");
        }
        assert!(
            self.withheld.values().all(|query| query.io_error.is_none()),
            "a failed query is answered at once"
        );
        assert!(!self.stuck || self.growing, "chunks are held back only while an arena grows");
    }
}

impl Data {
    pub(crate) fn on_query_write(&mut self, call: Call, ranges: Vec<ChunkRange>) {
        let Call { turn, access, conn, id } = call;
        let Some(volume) = access.writes_to(conn) else {
            return turn.refuse(conn, id, RefusalKind::Invalid, "this session does not write a volume");
        };
        let Some(chunks) = turn.state().volume(volume).map(|v| v.chunk.chunks_in(v.size_bytes)) else {
            return;
        };
        if ranges.iter().any(|range| range.end().0 > chunks) {
            return turn.refuse(conn, id, RefusalKind::Invalid, "a range beyond the end of the volume");
        }
        if turn.state().volume(volume).is_some_and(|v| v.is_layered()) {
            let reason = "shared chunks of a thin volume need a copy-up and cannot be overwritten";
            return turn.refuse(conn, id, RefusalKind::Invalid, reason);
        }
        self.grants.last_query += 1;
        let query_id = self.grants.last_query;
        let mut missing = 0;
        for &range in &ranges {
            for (run, sharing) in turn.state().head_runs(volume, range) {
                if matches!(sharing, Sharing::Shared { .. }) {
                    for chunk in run.chunks() {
                        missing += u64::from(self.grants.waiting.join(volume, chunk, query_id));
                    }
                }
            }
        }
        let query = Query { conn, id, volume, ranges, missing, no_space: Vec::new(), io_error: None };
        if turn.breaks(Canary::GrantBeforeCopy) {
            return self.finish_query(turn, query_id, query);
        }
        if missing == 0 {
            self.finish_query(turn, query_id, query)
        } else {
            drop(self.grants.queries.insert(query_id, query))
        }
    }

    pub(super) fn fail_for_space(&mut self, turn: &mut Turn, volume: VolumeId, chunks: &[Chunk]) {
        for &chunk in chunks {
            self.settle(turn, volume, chunk, |query| push_range(&mut query.no_space, chunk));
        }
    }

    pub(super) fn fail_with_io_error(
        &mut self,
        turn: &mut Turn,
        volume: VolumeId,
        chunks: &[Chunk],
        reason: &str,
    ) {
        for &chunk in chunks {
            self.settle(turn, volume, chunk, |query| query.io_error = Some(reason.to_owned()));
        }
    }

    /// A chunk's copy-out has ended or failed. Updates each query that waited for it, and answers those that need nothing else.
    pub(super) fn settle(
        &mut self,
        turn: &mut Turn,
        volume: VolumeId,
        chunk: Chunk,
        note: impl Fn(&mut Query),
    ) {
        for query_id in self.grants.waiting.settle(volume, chunk) {
            let Some(query) = self.grants.queries.get_mut(&query_id) else { continue };
            assert_eq!(query.volume, volume, "a query waits for chunks of its own volume");
            note(query);
            query.missing -= 1;
            if query.missing == 0
                && let Some(query) = self.grants.queries.remove(&query_id)
            {
                self.finish_query(turn, query_id, query);
            }
        }
    }

    /// Answers a query whose copy-outs have all ended, unless a reader holds it up.
    fn finish_query(&mut self, turn: &mut Turn, id: QueryId, query: Query) {
        if let Some(reason) = query.io_error {
            return turn.refuse(query.conn, query.id, RefusalKind::Media, reason);
        }
        if self.blocking_reader(turn, query.volume, &query.ranges).is_some() {
            self.grants.withheld.insert(id, query);
        } else {
            self.grant(turn, query);
        }
    }

    /// A writer that has drained has forgotten its queries. Each gets an empty grant, so that no request stays unanswered.
    pub(crate) fn send_withheld_back(&mut self, turn: &mut Turn, conn: ConnId) {
        let forgotten: Vec<RequestId> = self
            .grants
            .withheld
            .extract_if(.., |_, query| query.conn == conn)
            .map(|(_, query)| query.id)
            .collect();
        for id in forgotten {
            let epoch = Epoch::BEFORE_ALL;
            let nothing = FromServer::WriteOk { epoch, no_space: vec![], all_unique: false, pages: vec![] };
            turn.send(conn, id, nothing);
        }
    }

    /// Grants the withheld queries that no reader holds up any more.
    pub(super) fn grant_withheld(&mut self, turn: &mut Turn, volume: VolumeId) {
        let withheld = self.grants.withheld.iter().filter(|(_, query)| query.volume == volume);
        let free: Vec<QueryId> = withheld
            .filter(|(_, query)| self.blocking_reader(turn, volume, &query.ranges).is_none())
            .map(|(id, _)| *id)
            .collect();
        for id in free {
            let query = self.grants.withheld.remove(&id).expect("just found");
            self.grant(turn, query);
        }
    }

    fn grant(&self, turn: &mut Turn, query: Query) {
        let epoch = turn.state().volume(query.volume).map_or(Epoch(0), |v| v.epoch);
        let all_unique = self.is_all_unique(turn, query.volume);
        let pages = if all_unique { BTreeSet::new() } else { pages_of(&query.ranges) };
        // The client asks again about chunks that the answer leaves out, and that query waits for the map.
        let unique = |page| turn.if_in_memory(|| turn.state().unique_page(query.volume, page));
        let pages =
            pages.into_iter().filter_map(unique).map(|page| self.locks.mask(query.volume, page)).collect();
        let grant = FromServer::WriteOk { epoch, no_space: query.no_space, all_unique, pages };
        turn.send(query.conn, query.id, grant);
    }

    /// Whether a writer waits for chunks of the volume, or some are being copied out.
    pub(crate) fn has_pending_grants(&self, volume: VolumeId) -> bool {
        let Grants { queries, withheld, jobs, .. } = &self.grants;
        queries.values().chain(withheld.values()).any(|query| query.volume == volume)
            || jobs.values().any(|job| job.volume == volume)
    }
}

/// The map ranges in which these chunks lie.
pub(super) fn pages_of(ranges: &[ChunkRange]) -> BTreeSet<u64> {
    ranges
        .iter()
        .flat_map(|range| range.first.0 / CHUNKS_PER_PAGE..range.end().0.div_ceil(CHUNKS_PER_PAGE))
        .collect()
}

fn push_range(ranges: &mut Vec<ChunkRange>, chunk: Chunk) {
    match ranges.last_mut() {
        Some(last) if last.end() == chunk => last.count += 1,
        _ => ranges.push(ChunkRange::one(chunk)),
    }
}
