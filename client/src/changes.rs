//! What was written between two snapshots, or since one: gathered from the server page by page.

use std::ops::Range;

use csnap_proto::message::operate::{BirthCursor, Changes, OperatorRequest};
use csnap_proto::message::volume::Geometry;
use csnap_proto::{Chunk, Epoch, Target};

/// Runs that are gathered before they are put in order again: a few megabytes.
const UNSORTED_MAX: usize = 1 << 17;

/// A name went to something else between two looks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} was deleted or renamed during the request; try again")]
pub struct Moved(String);

/// What was written between two epochs of a volume.
#[derive(Clone, Debug)]
pub struct Changed {
    /// What was compared; without the ranges.
    pub of: Changes,
    /// Offset and length, bytes; in order, apart from each other, within the size.
    pub ranges: Vec<(u64, u64)>,
}

impl Changed {
    /// What was written on any part of a way that begins with this one. Each part goes on from where the one before it ends; `of` is
    /// that of the last.
    #[must_use]
    pub fn followed_by(self, parts: Vec<Self>) -> Self {
        let (mut of, mut runs) = (self.of.clone(), Runs::default());
        let first_bytes = of.size_bytes;
        for part in std::iter::once(self).chain(parts) {
            runs.add(part.ranges.into_iter().map(|(offset, length)| offset..offset + length));
            // What was cut off on the way is zeros if it came back.
            runs.add(std::iter::once(part.of.size_bytes..first_bytes));
            of = part.of;
        }
        Self { ranges: runs.within(of.size_bytes), of }
    }

    /// The same with further bytes that were written.
    #[must_use]
    pub fn with(self, more: Vec<Range<u64>>) -> Self {
        let mut runs = Runs::default();
        runs.add(self.ranges.into_iter().map(|(offset, length)| offset..offset + length).chain(more));
        Self { ranges: runs.within(self.of.size_bytes), of: self.of }
    }

    /// Checks that the older snapshot is the one that is attached so.
    ///
    /// # Errors
    /// Its name went to another one.
    pub fn check_from(&self, attached: &Geometry) -> Result<(), Moved> {
        self.check(attached, Some(self.of.from))
    }

    /// The same for the younger one.
    ///
    /// # Errors
    /// Its name went to another one.
    pub fn check_to(&self, attached: &Geometry) -> Result<(), Moved> {
        self.check(attached, self.of.to)
    }

    fn check(&self, attached: &Geometry, epoch: Option<Epoch>) -> Result<(), Moved> {
        let is_it = (attached.volume, attached.snapshot) == (self.of.volume, epoch);
        if is_it { Ok(()) } else { Err(Moved(attached.target.to_string())) }
    }

    /// Length of all ranges, bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().map(|(_, length)| length).sum()
    }

    /// Runs from `offset` on, in turn as they were written and were not: length in bytes, and whether. At least one and at most
    /// `runs_max`, which may end before `length` bytes or behind them.
    #[must_use]
    pub fn runs(&self, offset: u64, length: u64, runs_max: usize) -> Vec<(u64, bool)> {
        let end = offset.saturating_add(length);
        let first = self.ranges.partition_point(|(start, length)| start + length <= offset);
        let mut runs = Vec::new();
        let mut at = offset;
        for &(start, length) in self.ranges[first..].iter().take_while(|(start, _)| *start < end) {
            if start > at && runs.len() < runs_max {
                runs.push((start - at, false));
                at = start;
            }
            if runs.len() >= runs_max {
                return runs;
            }
            runs.push((start + length - at, true));
            at = start + length;
        }
        if at < end && runs.len() < runs_max {
            runs.push((end - at, false));
        }
        runs
    }
}

/// A walk over the pages of what was written.
#[derive(Debug)]
pub struct Diff {
    from: Target,
    to: Target,
    runs: Runs,
    first: Option<Changes>,
    after: Option<BirthCursor>,
}

impl Diff {
    /// Of what was written after the snapshot `from`, up to `to`: a younger one, or the volume as it is. While somebody writes the
    /// volume, what comes during the walk may be in it or not; of a thin one, whatever came after its last flush.
    #[must_use]
    pub fn new(from: Target, to: Target) -> Self {
        Self { from, to, runs: Runs::default(), first: None, after: None }
    }

    /// With at most so many ranges: what lies between near ones is told as written, too, where there are more.
    #[must_use]
    pub fn with_at_most(mut self, ranges: usize) -> Self {
        self.runs.most = ranges;
        self
    }

    /// What to ask the server next.
    #[must_use]
    pub fn request(&self) -> OperatorRequest {
        OperatorRequest::Diff { from: self.from.clone(), to: self.to.clone(), after: self.after }
    }

    /// Takes the answer in. With the last page all is there.
    ///
    /// # Errors
    /// The names are not those of the first page any more.
    pub fn take(&mut self, mut page: Changes) -> Result<Option<Changed>, Moved> {
        let offset_of = |chunk: Chunk| chunk.0.saturating_mul(page.chunk.bytes());
        let runs = std::mem::take(&mut page.ranges);
        self.runs.add(runs.iter().map(|run| offset_of(run.first)..offset_of(run.end())));
        self.after = page.next.filter(|next| Some(*next) > self.after);
        let of = self.first.get_or_insert_with(|| page.clone());
        if (of.volume, of.from, of.to) != (page.volume, page.from, page.to) {
            return Err(Moved(format!("{} or {}", self.from, self.to)));
        }
        if self.after.is_some() {
            return Ok(None);
        }
        let ranges = std::mem::take(&mut self.runs).within(page.size_bytes);
        Ok(Some(Changed { of: page, ranges }))
    }
}

/// Runs of bytes as they come: in any order, the same byte more than once.
#[derive(Debug)]
struct Runs {
    runs: Vec<Range<u64>>,
    /// So many of them are in order and apart from each other.
    sorted: usize,
    /// Of more the nearest are joined.
    most: usize,
}

impl Default for Runs {
    fn default() -> Self {
        Self { runs: Vec::new(), sorted: 0, most: usize::MAX - 1 }
    }
}

impl Runs {
    fn add(&mut self, more: impl Iterator<Item = Range<u64>>) {
        self.runs.extend(more.filter(|run| !run.is_empty()));
        if self.runs.len() > 2 * self.sorted + UNSORTED_MAX {
            self.sort();
        }
    }

    fn sort(&mut self) {
        self.runs.sort_unstable_by_key(|run| run.start);
        self.join(0);
        if let Some(surplus) = self.runs.len().checked_sub(self.most + 1) {
            let between = |pair: &[Range<u64>]| pair[1].start - pair[0].end;
            let mut gaps: Vec<u64> = self.runs.windows(2).map(between).collect();
            let gap = *gaps.select_nth_unstable(surplus).1;
            self.join(gap);
        }
        self.sorted = self.runs.len();
    }

    /// Joins what is no more than so many bytes apart.
    fn join(&mut self, gap: u64) {
        self.runs.dedup_by(|next, last| {
            let joins = next.start <= last.end.saturating_add(gap);
            if joins {
                last.end = last.end.max(next.end);
            }
            joins
        });
    }

    /// As [`Changed::ranges`] has them.
    fn within(mut self, size_bytes: u64) -> Vec<(u64, u64)> {
        self.sort();
        let begun = self.runs.into_iter().take_while(|run| run.start < size_bytes);
        begun.map(|run| (run.start, run.end.min(size_bytes) - run.start)).collect()
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::{ChunkRange, ChunkSize, RequestToken, VolumeId};

    use super::*;

    fn run(first: u64, count: u64) -> ChunkRange {
        ChunkRange { first: Chunk(first), count }
    }

    #[test]
    fn runs_that_touch_or_overlap_become_one() {
        let mut runs = Runs::default();
        runs.add([8..10, 0..3].into_iter());
        runs.add([3..4, 8..9, 9..13, 20..21].into_iter());
        assert_eq!(runs.within(100), [(0, 4), (8, 5), (20, 1)]);
    }

    #[test]
    fn too_many_runs_become_fewer_and_lose_nothing() {
        let squares = || (0..1000).map(|nth| nth * nth);
        let mut all = Runs { most: 100, ..Runs::default() };
        all.add(squares().map(|at| at..at + 1));
        let rough = all.within(u64::MAX);
        assert!(rough.len() == 100, "{}", rough.len());
        assert!(
            squares().all(|at| rough.iter().any(|&(offset, length)| (offset..offset + length).contains(&at)))
        );
    }

    fn page(ranges: Vec<ChunkRange>, from: u64, next: Option<u64>) -> Changes {
        let next = next.map(|page| BirthCursor { epoch: Epoch(2), page });
        Changes {
            volume: VolumeId(1),
            from: Epoch(from),
            from_token: RequestToken([0; 16]),
            to: Some(Epoch(9)),
            to_token: None,
            size_bytes: 40_000,
            chunk: ChunkSize::MIN,
            ranges,
            next,
        }
    }

    #[test]
    fn pages_are_walked_to_the_end_and_a_name_that_went_elsewhere_is_noticed() {
        let target = |text: &str| text.parse::<Target>().expect("a target");
        let diff = || Diff::new(target("v@a"), target("v@b"));
        let mut walk = diff();
        assert!(walk.take(page(vec![run(2, 1)], 1, Some(3))).expect("the same").is_none());
        assert!(
            matches!(walk.request(), OperatorRequest::Diff { after: Some(after), .. } if after.page == 3)
        );
        let changed =
            walk.take(page(vec![run(9, 5), run(3, 1)], 1, None)).expect("the same").expect("the last");
        // The last chunk is partial.
        assert_eq!(changed.ranges, [(8192, 8192), (36_864, 3136)]);
        let mut walk = diff();
        assert!(walk.take(page(vec![], 1, Some(3))).is_ok());
        assert!(walk.take(page(vec![], 2, None)).is_err());
    }

    #[test]
    fn a_way_has_what_any_part_wrote_and_what_was_cut_off_and_came_back() {
        let part =
            |size_bytes, ranges| Changed { of: Changes { size_bytes, ..page(vec![], 1, None) }, ranges };
        let way = |last_bytes| {
            let parts = vec![part(60, vec![(10, 5)]), part(last_bytes, vec![(12, 8), (30, 1)])];
            part(100, vec![]).followed_by(parts).ranges
        };
        assert_eq!(way(60), [(10, 10), (30, 1)]);
        assert_eq!(way(80), [(10, 10), (30, 1), (60, 20)]);
        assert_eq!(way(200), [(10, 10), (30, 1), (60, 40)]);
    }

    #[test]
    fn runs_alternate_from_any_place_on() {
        let changed = Changed { of: page(vec![], 1, None), ranges: vec![(10, 5), (20, 10), (100, 1)] };
        let all = [(10, false), (5, true), (5, false), (10, true), (70, false), (1, true), (99, false)];
        assert_eq!(changed.runs(0, 200, 100), all);
        assert_eq!(changed.runs(0, 200, 2), all[..2]);
        assert_eq!(changed.runs(0, 200, 1), all[..1]);
        assert_eq!(changed.runs(12, 8, 9), [(3, true), (5, false)]);
        assert_eq!(changed.runs(22, 1, 9), [(8, true)], "it may end behind what was asked for");
        assert_eq!(changed.runs(150, 10, 9), [(10, false)]);
    }
}
