//! A table of the snapshot reads in flight in live volumes, indexed by chunk.
//!
//! Breaking a mark removes it. The marks of a connection are broken by grants; the marks of a session are
//! [locks](super::locks).
//!
//! A peer cannot make the table large or slow. A reader has at most [`SNAPSHOT_READS_MAX`] marks, a message bounds the runs of
//! a mark, and a writer looks only at the buckets of its own chunks.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::limits::{CONNECTIONS_MAX, SNAPSHOT_READS_MAX};
use csnap_proto::{Chunk, ChunkRange, ReadId, SessionId, VolumeId};

use crate::core::ConnId;

/// The chunks of one bucket. A large read touches few buckets, and a writer meets few unrelated marks.
const BUCKET_CHUNKS: u64 = 64;

/// The most marks in one table.
const MARKS_MAX: usize = CONNECTIONS_MAX * SNAPSHOT_READS_MAX;

/// The owner of a mark.
pub(super) trait Reader: Copy + Ord {
    const FIRST: Self;
    const LAST: Self;
}

impl Reader for ConnId {
    const FIRST: Self = Self(0);
    const LAST: Self = Self(u64::MAX);
}

impl Reader for SessionId {
    const FIRST: Self = Self([0; 16]);
    const LAST: Self = Self([0xff; 16]);
}

type Key<R> = (R, ReadId);

#[derive(Debug)]
struct Mark {
    volume: VolumeId,
    /// Sorted, and neither overlapping nor adjacent.
    runs: Vec<ChunkRange>,
}

/// The marks of every reader.
#[derive(Debug)]
pub(super) struct Marks<R> {
    all: BTreeMap<Key<R>, Mark>,
    /// The marks by the buckets that they touch.
    near: BTreeSet<(VolumeId, u64, Key<R>)>,
}

impl<R> Default for Marks<R> {
    fn default() -> Self {
        Self { all: BTreeMap::new(), near: BTreeSet::new() }
    }
}

impl<R: Reader> Marks<R> {
    pub(super) fn check_invariants(&self) {
        for (volume, _, key) in &self.near {
            assert_eq!(
                self.all.get(key).map(|mark| mark.volume),
                Some(*volume),
                "the index lists only existing marks"
            );
        }
    }

    /// Whether the reader, or the whole table, has reached its limit.
    pub(super) fn is_full(&self, reader: R) -> bool {
        self.of(reader).count() >= SNAPSHOT_READS_MAX || self.all.len() >= MARKS_MAX
    }

    /// Sets the mark of a read, replacing any earlier one.
    pub(super) fn make(&mut self, reader: R, read: ReadId, volume: VolumeId, on_origin: Vec<ChunkRange>) {
        self.take(reader, read);
        let runs = joined(on_origin);
        assert!(runs.is_sorted_by(|a, b| a.end() < b.first), "the runs of a mark are sorted and apart");
        let key = (reader, read);
        self.near.extend(buckets(&runs).map(|bucket| (volume, bucket, key)));
        self.all.insert(key, Mark { volume, runs });
    }

    /// Removes a mark. Returns whether it was unbroken.
    pub(super) fn take(&mut self, reader: R, read: ReadId) -> bool {
        let key = (reader, read);
        let Some(mark) = self.all.remove(&key) else { return false };
        for bucket in buckets(&mark.runs) {
            self.near.remove(&(mark.volume, bucket, key));
        }
        true
    }

    /// Removes all marks of a reader.
    pub(super) fn forget(&mut self, reader: R) {
        let reads: Vec<ReadId> = self.of(reader).collect();
        for read in reads {
            self.take(reader, read);
        }
    }

    /// The marked runs that overlap `range`. A run in several buckets is returned several times.
    pub(super) fn read_of(
        &self,
        volume: VolumeId,
        range: ChunkRange,
    ) -> impl Iterator<Item = (R, ChunkRange)> {
        self.candidates(volume, range).flat_map(move |key| {
            let mark = &self.all[&key];
            let from = mark.runs.partition_point(|run| run.end() <= range.first);
            let overlapping = mark.runs[from..].iter().take_while(move |run| run.overlaps(range));
            overlapping.map(move |&run| (key.0, run))
        })
    }

    pub(super) fn break_overlapping(&mut self, volume: VolumeId, range: ChunkRange) {
        let overlapping: Vec<Key<R>> =
            self.candidates(volume, range).filter(|key| self.all[key].overlaps(range)).collect();
        for (reader, read) in overlapping {
            self.take(reader, read);
        }
    }

    pub(super) fn break_all(&mut self, volume: VolumeId) {
        let whole = ChunkRange { first: Chunk(0), count: u64::MAX };
        let all: Vec<Key<R>> = self.candidates(volume, whole).collect();
        for (reader, read) in all {
            self.take(reader, read);
        }
    }

    /// The marks in the buckets of `range`, with repetitions.
    fn candidates(&self, volume: VolumeId, range: ChunkRange) -> impl Iterator<Item = Key<R>> {
        let least = (R::FIRST, ReadId(0));
        let greatest = (R::LAST, ReadId(u64::MAX));
        let from = range.first.0 / BUCKET_CHUNKS;
        let to = (range.end().0 - 1) / BUCKET_CHUNKS;
        self.near.range((volume, from, least)..=(volume, to, greatest)).map(|&(_, _, key)| key)
    }

    /// The reads that a reader has marked.
    pub(super) fn of(&self, reader: R) -> impl Iterator<Item = ReadId> {
        self.all.range((reader, ReadId(0))..=(reader, ReadId(u64::MAX))).map(|(&(_, read), _)| read)
    }
}

impl Mark {
    fn overlaps(&self, range: ChunkRange) -> bool {
        let after = self.runs.partition_point(|run| run.end() <= range.first);
        self.runs.get(after).is_some_and(|run| run.overlaps(range))
    }
}

/// Sorts runs, and joins those that overlap or touch.
fn joined(mut runs: Vec<ChunkRange>) -> Vec<ChunkRange> {
    runs.sort_by_key(|run| run.first);
    let mut joined: Vec<ChunkRange> = Vec::new();
    for run in runs {
        match joined.last_mut() {
            Some(last) if run.first <= last.end() => {
                last.count = last.count.max(run.end().0 - last.first.0);
            }
            _ => joined.push(run),
        }
    }
    joined
}

/// The buckets that sorted runs touch, with repetitions.
fn buckets(runs: &[ChunkRange]) -> impl Iterator<Item = u64> {
    runs.iter().flat_map(|run| run.first.0 / BUCKET_CHUNKS..=(run.end().0 - 1) / BUCKET_CHUNKS)
}

#[cfg(test)]
mod tests {
    use csnap_proto::limits::CHUNKS_PER_MESSAGE_MAX;

    use super::*;

    const VOLUME: VolumeId = VolumeId(7);

    fn range(first: u64, count: u64) -> ChunkRange {
        ChunkRange { first: Chunk(first), count }
    }

    fn mark(marks: &mut Marks<ConnId>, conn: u64, read: u64, runs: &[ChunkRange]) {
        marks.make(ConnId(conn), ReadId(read), VOLUME, runs.to_vec());
    }

    #[test]
    fn a_grant_breaks_the_marks_that_it_overlaps_and_no_others() {
        let granted = range(63, 2);
        let cases = [
            (vec![range(60, 3)], false),
            (vec![range(65, 1)], false),
            (vec![range(62, 2)], true),
            (vec![range(64, 1000)], true),
            (vec![range(0, 10), range(70, 10), range(10, 60)], true),
            (vec![range(0, 10), range(70, 10)], false),
        ];
        for (runs, broken) in cases {
            let mut marks = Marks::default();
            mark(&mut marks, 1, 1, &runs);
            marks.break_overlapping(VolumeId(8), granted);
            marks.break_overlapping(VOLUME, granted);
            assert_eq!(marks.take(ConnId(1), ReadId(1)), !broken, "{runs:?}");
            assert!(marks.near.is_empty(), "nothing stays behind");
        }
    }

    #[test]
    fn a_grant_looks_at_its_neighbourhood_only() {
        let mut marks = Marks::default();
        for conn in 0..100 {
            for read in 0..SNAPSHOT_READS_MAX as u64 {
                mark(&mut marks, conn, read, &[range((conn * 64 + read) * BUCKET_CHUNKS, 4)]);
            }
        }
        assert_eq!(marks.candidates(VOLUME, range(640, 8)).count(), 1, "of {}", marks.all.len());
    }

    #[test]
    fn a_scattered_read_marks_what_it_reads_and_nothing_between() {
        let scattered: Vec<ChunkRange> = (0..CHUNKS_PER_MESSAGE_MAX / 2).map(|i| range(2 * i, 1)).collect();
        let mut marks = Marks::default();
        mark(&mut marks, 1, 1, &scattered);
        marks.break_overlapping(VOLUME, range(1, 1));
        assert_eq!(marks.read_of(VOLUME, range(10, 4)).count(), 2);
        marks.break_overlapping(VOLUME, range(2, 1));
        assert!(!marks.take(ConnId(1), ReadId(1)));
    }

    #[test]
    fn marks_go_with_their_connection_their_volume_and_their_like() {
        let mut marks = Marks::default();
        mark(&mut marks, 1, 1, &[range(0, 1)]);
        mark(&mut marks, 1, 1, &[range(500, 1)]);
        mark(&mut marks, 2, 1, &[range(0, 1)]);
        marks.break_overlapping(VOLUME, range(0, 1));
        assert!(!marks.take(ConnId(2), ReadId(1)));
        mark(&mut marks, 2, 1, &[range(0, 1)]);
        marks.forget(ConnId(1));
        assert_eq!(marks.all.len(), 1, "the other connection's");
        marks.break_all(VOLUME);
        assert!(marks.all.is_empty() && marks.near.is_empty());
    }
}
