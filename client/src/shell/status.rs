//! Block status. QEMU asks for one extent at a time, and a trim for 16 MiB, so a scan is answered from runs that were found ahead of it.
//!
//! Invariant: every change of this attachment cuts [`Lookahead`] short before it is acknowledged, even while the search is under way.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use csnap_proto::limits::{CHUNKS_PER_MESSAGE_MAX, CHUNKS_PER_PAGE};
use csnap_proto::message::volume::{Geometry, Head};

use super::shared::Shared;
use crate::core::{Op, RequestError};
use crate::files::{BlockRun, RUNS_MAX, RunList, as_len};

/// The chunks of a thin volume in one step of block status. They lie in fewer map ranges than are always cached.
const THIN_STEP_CHUNKS: RangeInclusive<u64> = 1..=16 * CHUNKS_PER_PAGE;

/// The same for a snapshot, where each step is a message. Looking at 64 chunks costs less than another message.
const SNAPSHOT_STEP_CHUNKS: RangeInclusive<u64> = 64..=CHUNKS_PER_MESSAGE_MAX;

/// One request takes at most this many of the largest steps.
const STEPS_MAX: u64 = 16;

/// Each search of a scan, and each step of a search, goes this many times further than the one before.
const GROWTH: u64 = 4;

/// The result of the last search.
#[derive(Debug, Default)]
pub(super) struct Lookahead {
    search: u64,
    /// The part of the searched range that has not changed since the search began.
    unchanged: Range<u64>,
    found: RunList,
}

impl Lookahead {
    /// The answer, if it is as complete as that of a new search.
    fn get(&self, bytes: Range<u64>, most: usize) -> Option<Vec<BlockRun>> {
        self.found.get(bytes, most, self.unchanged.end)
    }

    /// Begins a search for `most` runs of `bytes`. Returns its number, and the range and the runs to search for instead.
    fn begin(&mut self, mut bytes: Range<u64>, mut most: usize, size_bytes: u64) -> (u64, Range<u64>, usize) {
        let known = self.unchanged.start..self.unchanged.end.min(self.found.end());
        if !known.is_empty() && (known.start..=known.end).contains(&bytes.start) {
            bytes.end = bytes.end.max(size_bytes.min(bytes.start + GROWTH * (known.end - known.start)));
            most = most.max(RUNS_MAX.min(self.found.len() * as_len(GROWTH)));
        }
        *self = Self { search: self.search + 1, unchanged: bytes.clone(), found: RunList::default() };
        (self.search, bytes, most)
    }

    fn finish(&mut self, search: u64, found: RunList) {
        if search == self.search {
            self.found = found;
        }
    }

    pub(super) fn forget(&mut self) {
        self.unchanged = 0..0;
    }

    pub(super) fn on_changed(&mut self, bytes: Range<u64>) {
        if bytes.end > self.unchanged.start {
            self.unchanged.end = self.unchanged.end.min(bytes.start);
        }
    }
}

impl Shared {
    /// At most `most` runs from the start of `bytes`, which lie within the volume.
    pub(super) async fn block_status(
        self: &Arc<Self>,
        geometry: &Geometry,
        bytes: Range<u64>,
        most: usize,
    ) -> Result<Vec<BlockRun>, RequestError> {
        if self.is_multi {
            return self.search(geometry, bytes, most).await;
        }
        let (search, wider, more) = {
            let lookahead = &mut self.lock().lookahead;
            if let Some(runs) = lookahead.get(bytes.clone(), most) {
                return Ok(runs);
            }
            lookahead.begin(bytes.clone(), most, self.size_bytes.load(Ordering::Acquire))
        };
        let found = RunList::new(bytes.start, self.search(geometry, wider, more).await?);
        let runs = found.slice(bytes, most);
        self.lock().lookahead.finish(search, found);
        Ok(runs)
    }

    /// Looks at as many chunks as runs are wanted, and then at more and more. So the cost follows the runs that are returned.
    async fn search(
        self: &Arc<Self>,
        geometry: &Geometry,
        bytes: Range<u64>,
        most: usize,
    ) -> Result<Vec<BlockRun>, RequestError> {
        let (chunks_min, chunks_max) = match (&geometry.head, self.files.head()) {
            _ if self.target.snapshot.is_some() => SNAPSHOT_STEP_CHUNKS.into_inner(),
            (Head::Thin { .. }, _) => THIN_STEP_CHUNKS.into_inner(),
            (_, Some(head)) => return Ok(head.runs(bytes, most).await?),
            (_, None) => return Err(RequestError::Released),
        };
        let (chunk_bytes, mut chunks) = (geometry.chunk.bytes(), (most as u64).clamp(chunks_min, chunks_max));
        let (mut at, mut steps, mut all) = (bytes.start, 0, Vec::new());
        while at < bytes.end && all.len() <= most && steps < STEPS_MAX {
            let (rest, step) = (bytes.end - at, chunks * chunk_bytes - at % chunk_bytes);
            if chunks == chunks_max && rest > step {
                let survey = self.request(Op::Survey, at, rest, Bytes::new()).await;
                at += survey.map_or(0, |answer| answer.append_runs(&mut all, most));
                if at == bytes.end || all.len() > most {
                    break;
                }
            }
            let len = (bytes.end - at).min(chunks * chunk_bytes - at % chunk_bytes);
            let covered = self.request(Op::Status, at, len, Bytes::new()).await?.append_runs(&mut all, most);
            at = if covered == len { at + len } else { bytes.end };
            steps += u64::from(chunks == chunks_max);
            chunks = (GROWTH * chunks).min(chunks_max);
        }
        all.truncate(most);
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SIZE: u64 = 300;

    fn search(disk: &[bool], bytes: Range<u64>, most: usize) -> Vec<BlockRun> {
        let mut runs = Vec::new();
        bytes.for_each(|at| BlockRun::new(1, !disk[as_len(at)]).append_to(&mut runs));
        runs.truncate(most);
        runs
    }

    #[test]
    fn a_scan_by_single_extents_takes_few_searches() {
        let disk: Vec<bool> = (0..SIZE).map(|at| at % 2 == 0).collect();
        let mut lookahead = Lookahead::default();
        for at in 0..SIZE {
            if lookahead.get(at..SIZE, 1).is_none() {
                let (number, bytes, most) = lookahead.begin(at..SIZE, 1, SIZE);
                lookahead.finish(number, RunList::new(at, search(&disk, bytes, most)));
            }
        }
        assert!(lookahead.search <= 6, "{} searches", lookahead.search);
    }

    proptest! {
        #[test]
        fn it_answers_like_a_search_whatever_changes_during_or_after_one(
            mut disk in prop::collection::vec(any::<bool>(), 300),
            steps in prop::collection::vec((0..SIZE, 1..60u64, 1..9usize, 0..SIZE, 0..3), 1..200),
        ) {
            let mut lookahead = Lookahead::default();
            for (at, len, most, changed, when) in steps {
                let bytes = at..SIZE.min(at + len);
                let known = lookahead.get(bytes.clone(), most);
                prop_assert!(known.as_ref().is_none_or(|known| *known == search(&disk, bytes.clone(), most)));
                let searched = known.is_none().then(|| {
                    let (number, wider, more) = lookahead.begin(bytes, most, SIZE);
                    (number, RunList::new(at, search(&disk, wider, more)))
                });
                if when == 0 {
                    disk[as_len(changed)] ^= true;
                    lookahead.on_changed(changed..changed + 1);
                }
                searched.into_iter().for_each(|(number, found)| lookahead.finish(number, found));
            }
        }
    }
}
