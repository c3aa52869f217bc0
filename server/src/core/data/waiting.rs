//! The chunks that wait for a copy-out, and the order in which they get one.
//!
//! Volumes take turns with one copy-out each, and the queries of a volume share each copy-out. So a large query, such as a trim
//! of gigabytes, delays the others by one turn only.
//!
//! A chunk is either queued under every query that waits for it, or taken by a copy-out. A taken chunk stays listed even if no
//! query waits for it any more.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use csnap_proto::{Chunk, VolumeId};

pub(super) type QueryId = u64;

#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// No queue is empty.
    queues: BTreeMap<VolumeId, VolumeQueue>,
    /// The volume that had the last turn.
    last: VolumeId,
}

/// The chunks that the queries of one volume wait for.
#[derive(Debug, Default)]
struct VolumeQueue {
    chunks: BTreeMap<Chunk, Waiters>,
    queued: BTreeSet<(QueryId, Chunk)>,
    /// The query that had the last turn.
    last: QueryId,
}

/// The queries that wait for one chunk.
#[derive(Debug, Default)]
struct Waiters {
    queries: Vec<QueryId>,
    taken: bool,
}

impl Waiting {
    /// Adds a chunk to the newest query. `false` if the query has it already, because its ranges overlap.
    pub(super) fn join(&mut self, volume: VolumeId, chunk: Chunk, query: QueryId) -> bool {
        let queue = self.queues.entry(volume).or_default();
        let waiters = queue.chunks.entry(chunk).or_default();
        if waiters.queries.last() == Some(&query) {
            return false;
        }
        waiters.queries.push(query);
        if !waiters.taken {
            queue.queued.insert((query, chunk));
        }
        true
    }

    /// The next volume that has chunks queued and that `may` accepts.
    pub(super) fn next_volume(&self, may: impl Fn(VolumeId) -> bool) -> Option<VolumeId> {
        let after = self.queues.range((Excluded(self.last), Unbounded));
        let handovers = after.chain(self.queues.range(..=self.last));
        let mut waiting = handovers.filter(|(_, queue)| !queue.queued.is_empty()).map(|(&volume, _)| volume);
        waiting.find(|&volume| may(volume))
    }

    /// Takes up to `most` chunks of a volume, `share` from each query in turn. Returns them sorted.
    pub(super) fn take(&mut self, volume: VolumeId, most: usize, share: usize) -> Vec<Chunk> {
        self.last = volume;
        let Some(queue) = self.queues.get_mut(&volume) else { return Vec::new() };
        let mut taken = Vec::new();
        while taken.len() < most
            && let Some(query) = queue.next_query()
        {
            taken.extend(queue.take(query, share.min(most - taken.len())));
        }
        taken.sort_unstable();
        taken
    }

    /// Queues taken chunks again, and forgets those that no query waits for.
    pub(super) fn put_back(&mut self, volume: VolumeId, chunks: &[Chunk]) {
        let Entry::Occupied(mut entry) = self.queues.entry(volume) else { return };
        let queue = entry.get_mut();
        for &chunk in chunks {
            match queue.chunks.get_mut(&chunk) {
                Some(waiters) if !waiters.queries.is_empty() => {
                    waiters.taken = false;
                    queue.queued.extend(waiters.queries.iter().map(|&query| (query, chunk)));
                }
                _ => drop(queue.chunks.remove(&chunk)),
            }
        }
        if queue.chunks.is_empty() {
            entry.remove();
        }
    }

    /// Removes a taken chunk, and returns the queries that waited for it.
    pub(super) fn settle(&mut self, volume: VolumeId, chunk: Chunk) -> Vec<QueryId> {
        let Entry::Occupied(mut entry) = self.queues.entry(volume) else { return Vec::new() };
        let waiters = entry.get_mut().chunks.remove(&chunk).unwrap_or_default();
        if entry.get().chunks.is_empty() {
            entry.remove();
        }
        waiters.queries
    }

    pub(super) fn forget(&mut self, volume: VolumeId, gone: &BTreeSet<QueryId>) {
        let Entry::Occupied(mut entry) = self.queues.entry(volume) else { return };
        let queue = entry.get_mut();
        queue.queued.retain(|(query, _)| !gone.contains(query));
        queue.chunks.retain(|_, waiters| {
            waiters.queries.retain(|query| !gone.contains(query));
            waiters.taken || !waiters.queries.is_empty()
        });
        if queue.chunks.is_empty() {
            entry.remove();
        }
    }
}

impl VolumeQueue {
    fn next_query(&self) -> Option<QueryId> {
        let after = self.queued.range((Excluded((self.last, Chunk(u64::MAX))), Unbounded)).next();
        after.or_else(|| self.queued.first()).map(|&(query, _)| query)
    }

    fn take(&mut self, query: QueryId, most: usize) -> Vec<Chunk> {
        self.last = query;
        let of_query = self.queued.range((query, Chunk(0))..=(query, Chunk(u64::MAX)));
        let taken: Vec<Chunk> = of_query.take(most).map(|&(_, chunk)| chunk).collect();
        for &chunk in &taken {
            let waiters = self.chunks.entry(chunk).or_default();
            waiters.taken = true;
            for &waiter in &waiters.queries {
                self.queued.remove(&(waiter, chunk));
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId(7);

    fn join(waiting: &mut Waiting, volume: VolumeId, query: QueryId, chunks: std::ops::Range<u64>) {
        for chunk in chunks {
            assert!(waiting.join(volume, Chunk(chunk), query));
        }
    }

    fn chunks(range: std::ops::Range<u64>) -> Vec<Chunk> {
        range.map(Chunk).collect()
    }

    #[test]
    fn volumes_take_turns_whatever_they_want() {
        let mut waiting = Waiting::default();
        let volumes = [VolumeId(3), VolumeId(5), VolumeId(8)];
        for (volume, query) in volumes.into_iter().zip(1..) {
            join(&mut waiting, volume, query, 0..1000);
        }
        let mut turns = Vec::new();
        for _ in 0..6 {
            let volume = waiting.next_volume(|_| true).expect("all of them wait");
            assert_eq!(waiting.take(volume, 10, 10).len(), 10);
            turns.push(volume);
        }
        assert_eq!(turns, [volumes, volumes].concat());
        assert_eq!(waiting.next_volume(|volume| volume != VolumeId(3)), Some(VolumeId(5)));
    }

    #[test]
    fn a_small_query_has_its_turn_beside_a_large_one_before_it() {
        let mut waiting = Waiting::default();
        join(&mut waiting, VOLUME, 1, 0..1000);
        join(&mut waiting, VOLUME, 2, 5000..5001);
        join(&mut waiting, VOLUME, 3, 900..901); // The first one wants it, too, and would come to it last.
        let turn = waiting.take(VOLUME, 100, 25);
        assert_eq!(turn, [chunks(0..98), chunks(900..901), chunks(5000..5001)].concat());
        // With room for one only, they come one after the other.
        join(&mut waiting, VOLUME, 4, 6000..6002);
        let turns: Vec<Chunk> = (0..4).flat_map(|_| waiting.take(VOLUME, 1, 1)).collect();
        assert_eq!(turns, [Chunk(6000), Chunk(98), Chunk(6001), Chunk(99)]);
    }

    #[test]
    fn a_chunk_is_taken_once_and_settled_for_all_who_wait() {
        let mut waiting = Waiting::default();
        join(&mut waiting, VOLUME, 1, 0..2);
        assert!(!waiting.join(VOLUME, Chunk(1), 1), "its ranges overlap");
        join(&mut waiting, VOLUME, 2, 1..2);
        assert_eq!(waiting.take(VOLUME, 10, 10), chunks(0..2));
        join(&mut waiting, VOLUME, 3, 0..2);
        assert_eq!(waiting.next_volume(|_| true), None);
        assert_eq!(waiting.settle(VOLUME, Chunk(1)), [1, 2, 3]);
        waiting.put_back(VOLUME, &[Chunk(0)]);
        assert_eq!(waiting.take(VOLUME, 10, 10), chunks(0..1));
        assert_eq!(waiting.settle(VOLUME, Chunk(0)), [1, 3]);
        assert!(waiting.queues.is_empty(), "nothing stays behind");
    }

    #[test]
    fn what_nobody_waits_for_is_forgotten_unless_it_is_taken() {
        let mut waiting = Waiting::default();
        join(&mut waiting, VOLUME, 1, 0..4);
        join(&mut waiting, VOLUME, 2, 3..4);
        assert_eq!(waiting.take(VOLUME, 1, 1), chunks(0..1));
        waiting.forget(VOLUME, &BTreeSet::from([1]));
        assert_eq!(waiting.queues[&VOLUME].chunks.len(), 2, "a taken one, and one that is waited for");
        assert!(waiting.join(VOLUME, Chunk(0), 3));
        assert_eq!(waiting.take(VOLUME, 10, 10), chunks(3..4), "the taken one is not taken again");
        waiting.forget(VOLUME, &BTreeSet::from([2, 3]));
        waiting.put_back(VOLUME, &chunks(0..1));
        assert!(waiting.settle(VOLUME, Chunk(3)).is_empty());
        assert!(waiting.queues.is_empty(), "nothing stays behind");
    }
}
