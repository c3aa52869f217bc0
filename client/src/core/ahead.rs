//! Recognises a log, so that the chunks ahead of it are copied before it reaches them.
//!
//! A database's log and a file system's journal are sequential and flushed. After a snapshot, each of their commits would be a first
//! write, which waits for the server. Copying ahead turns most into rewrites. It is only ever a guess: a write whose copy fails is
//! repeated without it.

use std::collections::VecDeque;

use csnap_proto::ChunkRange;

use super::{ClientCore, Op, Request, RequestKey};

/// The most that one write copies ahead.
const AHEAD_BYTES_MAX: u64 = 1 << 20;

/// A longer write copies nothing ahead: it is part of a stream, which would be written twice.
const COMMIT_BYTES_MAX: u64 = 64 << 10;

/// A run is a log once so many of its first writes have followed a flush.
const COMMITS_MIN: u32 = 2;

/// Single first writes that are remembered, and runs of several. They are kept apart, so that random writes displace no log.
const SINGLES_MAX: usize = 64;
const RUNS_MAX: usize = 16;

/// First writes in sequence.
#[derive(Clone, Copy, Debug)]
struct Run {
    /// With those that were copied ahead.
    chunks: ChunkRange,
    commits: u32,
    /// The attachment's flushes at its last write.
    flushes: u64,
}

/// See the module. The newest come first.
#[derive(Debug, Default)]
pub(super) struct Logs {
    flushes: u64,
    singles: VecDeque<Run>,
    runs: VecDeque<Run>,
}

impl Logs {
    pub(super) fn on_flush(&mut self) {
        self.flushes += 1;
    }

    /// Notes a first write. Returns the length of its log in chunks, or 0 if it is no commit to one.
    fn on_first_write(&mut self, range: ChunkRange) -> u64 {
        let take = |runs: &mut VecDeque<Run>| {
            let goes_on = |run: &Run| (range.first..range.end()).contains(&run.chunks.end());
            runs.remove(runs.iter().position(goes_on)?)
        };
        let Some(mut run) = take(&mut self.runs).or_else(|| take(&mut self.singles)) else {
            self.singles.truncate(SINGLES_MAX - 1);
            self.singles.push_front(Run { chunks: range, commits: 0, flushes: self.flushes });
            return 0;
        };
        let is_commit = std::mem::replace(&mut run.flushes, self.flushes) < self.flushes;
        run.commits = run.commits.saturating_add(is_commit.into());
        run.chunks.count = range.end().0 - run.chunks.first.0;
        self.runs.truncate(RUNS_MAX - 1);
        self.runs.push_front(run);
        if is_commit && run.commits >= COMMITS_MIN { run.chunks.count } else { 0 }
    }

    /// The log of the last first write goes on after these chunks.
    pub(super) fn on_copied(&mut self, ahead: ChunkRange) {
        let log = &mut self.runs.front_mut().expect("it has asked for them").chunks;
        assert_eq!(log.end(), ahead.first, "a log has no gaps");
        log.count += ahead.count;
    }
}

impl ClientCore {
    /// The chunks that a first write should copy along: as many as its log has had, up to a limit. One of several writers copies none,
    /// because the chunks may be another's. With notes, a first write costs no more than a rewrite.
    pub(super) fn ahead_of(&mut self, key: RequestKey) -> Option<ChunkRange> {
        let write = self.write(key);
        let Request { op, offset, len, .. } = write.request();
        let is_repeated = std::mem::replace(&mut write.has_looked_ahead, true);
        if is_repeated || !matches!(op, Op::Write { .. }) || self.is_multi() || self.keeps_notes() {
            return None;
        }
        let (chunk, size_bytes) = self.geometry().map(|geometry| (geometry.chunk, geometry.size_bytes))?;
        let range = chunk.covering(offset, len);
        let (first, wanted) = (range.end(), self.logs.on_first_write(range));
        let count = wanted.min(AHEAD_BYTES_MAX / chunk.bytes()).min(chunk.chunks_in(size_bytes) - first.0);
        (count > 0 && len <= COMMIT_BYTES_MAX).then_some(ChunkRange { first, count })
    }
}
