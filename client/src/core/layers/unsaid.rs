//! Chunks that were raised and of which the server may not have heard.
//!
//! Raises have numbers, in the order in which their content was there. A sync makes all durable up to the last number before it;
//! only then may the server hear of them. What it has not answered is said again on the next connection.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::limits::{CHUNKS_PER_MESSAGE_MAX, RANGES_PER_MESSAGE_MAX};
use csnap_proto::{Chunk, ChunkRange, RequestId};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Unsaid {
    /// Apart from each other: a chunk is raised once an epoch. Of each its length and number.
    runs: BTreeMap<Chunk, (u64, u64)>,
    /// First chunks by number, of those that are not on their way.
    to_say: BTreeSet<(u64, Chunk)>,
    /// The same, of what each message said.
    said: BTreeMap<RequestId, Vec<(u64, Chunk)>>,
    /// All numbers of runs.
    numbers: BTreeSet<(u64, Chunk)>,
    last: u64,
    durable: u64,
}

impl Unsaid {
    pub(super) fn len(&self) -> usize {
        self.runs.len()
    }

    /// The number of the youngest raise.
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Up to which number everything is durable.
    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    /// Everything up to `number` is durable.
    pub(super) fn made_durable(&mut self, number: u64) {
        self.durable = self.durable.max(number);
    }

    /// Whether the server has heard of everything up to `number`.
    pub(super) fn is_heard(&self, number: u64) -> bool {
        self.numbers.first().is_none_or(|(first, _)| *first > number)
    }

    /// These chunks were raised just now, and not before in this epoch.
    pub(super) fn add(&mut self, raised: &[ChunkRange]) {
        self.last += 1;
        for range in raised {
            let mut first = range.first;
            while first < range.end() {
                let count = CHUNKS_PER_MESSAGE_MAX.min(range.end().0 - first.0);
                self.runs.insert(first, (count, self.last));
                self.to_say.insert((self.last, first));
                self.numbers.insert((self.last, first));
                first.0 += count;
            }
        }
    }

    /// Those runs that have a part in `range`.
    pub(super) fn meeting(&self, range: ChunkRange) -> impl Iterator<Item = ChunkRange> {
        let before = self.runs.range(..range.first).next_back();
        let runs = before.into_iter().chain(self.runs.range(range.first..range.end()));
        let runs = runs.map(|(first, (count, _))| ChunkRange { first: *first, count: *count });
        runs.filter(move |run| run.overlaps(range))
    }

    /// The numbers of the same runs.
    pub(super) fn numbers_meeting(&self, range: ChunkRange) -> impl Iterator<Item = u64> {
        self.meeting(range).map(|run| self.runs[&run.first].1)
    }

    /// What may be said of what is durable, up to the number `until`, as much as fits a message; empty if there is nothing.
    pub(super) fn next_message(&mut self, until: u64) -> Vec<(u64, Chunk)> {
        let (mut said, mut left) = (Vec::new(), CHUNKS_PER_MESSAGE_MAX);
        while let Some(next) = self.to_say.first().copied() {
            let (count, _) = self.runs[&next.1];
            if next.0 > until.min(self.durable) || count > left || said.len() == RANGES_PER_MESSAGE_MAX {
                break;
            }
            left -= count;
            self.to_say.pop_first();
            said.push(next);
        }
        said
    }

    /// The ranges of a message, in order, neighbours together.
    pub(super) fn ranges(&self, said: &[(u64, Chunk)]) -> Vec<ChunkRange> {
        let mut firsts: Vec<Chunk> = said.iter().map(|(_, first)| *first).collect();
        firsts.sort_unstable();
        let mut ranges: Vec<ChunkRange> = Vec::with_capacity(firsts.len());
        for first in firsts {
            let (count, _) = self.runs[&first];
            match ranges.last_mut().filter(|last| last.end() == first) {
                Some(last) => last.count += count,
                None => ranges.push(ChunkRange { first, count }),
            }
        }
        ranges
    }

    /// The message with this id said that.
    pub(super) fn on_said(&mut self, id: RequestId, said: Vec<(u64, Chunk)>) {
        self.said.insert(id, said);
    }

    /// The server heard a message; `false` if `id` is none.
    pub(super) fn on_heard(&mut self, id: RequestId) -> bool {
        let Some(said) = self.said.remove(&id) else { return false };
        for run in said {
            self.runs.remove(&run.1);
            self.numbers.remove(&run);
        }
        true
    }

    /// How many are on their way.
    pub(super) fn messages(&self) -> usize {
        self.said.len()
    }

    /// Whether a message with this id is on its way.
    pub(super) fn is_said(&self, id: RequestId) -> bool {
        self.said.contains_key(&id)
    }

    /// The connection is gone, or the server put a message off: what it did not answer is said again.
    pub(super) fn say_again(&mut self) {
        self.said.clear();
        self.to_say = self.numbers.clone();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u64, count: u64) -> ChunkRange {
        ChunkRange { first: Chunk(first), count }
    }

    /// What the next message says; it is on its way then.
    fn say(unsaid: &mut Unsaid, id: u64, until: u64) -> Vec<ChunkRange> {
        let said = unsaid.next_message(until);
        let ranges = unsaid.ranges(&said);
        unsaid.on_said(RequestId(id), said);
        ranges
    }

    #[test]
    fn only_what_is_durable_is_said_and_neighbours_go_as_one() {
        let mut unsaid = Unsaid::default();
        unsaid.add(&[range(11, 2)]);
        unsaid.add(&[range(10, 1), range(20, 1)]);
        unsaid.made_durable(unsaid.last());
        unsaid.add(&[range(13, 1)]);
        assert_eq!(
            say(&mut unsaid, 1, 1),
            [range(11, 2)],
            "a read is under way that began before the second"
        );
        assert_eq!(say(&mut unsaid, 2, u64::MAX), [range(10, 1), range(20, 1)]);
        assert!(unsaid.next_message(u64::MAX).is_empty());
        assert!(unsaid.on_heard(RequestId(2)) && !unsaid.is_heard(2), "the first is not heard");
        assert!(unsaid.on_heard(RequestId(1)) && unsaid.is_heard(2) && !unsaid.is_heard(3));
        assert_eq!(unsaid.meeting(range(0, 100)).collect::<Vec<_>>(), [range(13, 1)]);
    }

    #[test]
    fn after_a_lost_connection_all_is_said_again_and_a_long_run_in_parts() {
        let mut unsaid = Unsaid::default();
        unsaid.add(&[range(3, CHUNKS_PER_MESSAGE_MAX + 5)]);
        unsaid.made_durable(1);
        for _ in 0..2 {
            assert_eq!(say(&mut unsaid, 1, 9), [range(3, CHUNKS_PER_MESSAGE_MAX)]);
            assert_eq!(say(&mut unsaid, 2, 9), [range(3 + CHUNKS_PER_MESSAGE_MAX, 5)]);
            unsaid.say_again();
            assert!(!unsaid.on_heard(RequestId(1)));
        }
    }
}
