//! Block status: runs of data and holes, from the extents of a file.

use std::collections::BTreeMap;
use std::ops::Range;

use tokio::sync::Mutex;

/// Extents that [`Extents`] remembers, in about 3 MiB. It forgets all of them when it is full.
const EXTENTS_MAX: usize = 1 << 16;

/// A run of bytes of one allocation state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockRun {
    /// Length, bytes; not zero.
    pub len: u64,
    /// Takes no space; a write there may find the medium full.
    pub hole: bool,
    /// Reads as zeros.
    pub zero: bool,
}

impl BlockRun {
    pub(crate) fn new(len: u64, hole: bool) -> Self {
        Self { len, hole, zero: hole }
    }

    /// Appends it to `runs`, or to the last of them if that is of the same kind.
    pub(crate) fn append_to(self, runs: &mut Vec<Self>) {
        match runs.last_mut().filter(|last| (last.hole, last.zero) == (self.hole, self.zero)) {
            Some(last) => last.len += self.len,
            None => runs.extend((self.len > 0).then_some(self)),
        }
    }
}

/// Consecutive runs, in which any range can be looked up.
#[derive(Debug, Default)]
pub(crate) struct RunList {
    start: u64,
    /// Each run with its end.
    runs: Vec<(BlockRun, u64)>,
}

impl RunList {
    pub(crate) fn new(start: u64, runs: Vec<BlockRun>) -> Self {
        let with_end = |end: &mut u64, run: BlockRun| {
            *end += run.len;
            Some((run, *end))
        };
        Self { start, runs: runs.into_iter().scan(start, with_end).collect() }
    }

    pub(crate) fn len(&self) -> usize {
        self.runs.len()
    }

    pub(crate) fn end(&self) -> u64 {
        self.runs.last().map_or(self.start, |(_, end)| *end)
    }

    /// At most `most` runs of `bytes`, which begin within the list, as far as the list goes.
    pub(crate) fn slice(&self, bytes: Range<u64>, most: usize) -> Vec<BlockRun> {
        let runs = &self.runs[self.runs.partition_point(|(_, end)| *end <= bytes.start)..];
        let cut = |&(run, end): &(BlockRun, u64)| {
            let len = end.min(bytes.end).saturating_sub((end - run.len).max(bytes.start));
            (len > 0).then_some(BlockRun { len, ..run })
        };
        runs.iter().map_while(cut).take(most).collect()
    }

    /// The same, but only if the list has the whole answer before `limit`.
    pub(crate) fn get(&self, bytes: Range<u64>, most: usize, limit: u64) -> Option<Vec<BlockRun>> {
        let end = bytes.end.min(limit).min(self.end());
        let mut runs =
            (bytes.start >= self.start).then(|| self.slice(bytes.start..end, most.saturating_add(1)))?;
        let is_whole = end == bytes.end || runs.len() > most;
        runs.truncate(most);
        is_whole.then_some(runs)
    }
}

/// At most `most` runs from the start of `bytes`, as far as `extents` go.
pub(super) fn runs_of(bytes: Range<u64>, most: usize, extents: Vec<Range<u64>>) -> Vec<BlockRun> {
    let (mut runs, mut at) = (Vec::new(), bytes.start);
    for data in extents {
        let (start, end) = (data.start.min(bytes.end), data.end.min(bytes.end));
        BlockRun::new(start - at, true).append_to(&mut runs);
        BlockRun::new(end - start, false).append_to(&mut runs);
        at = end;
    }
    runs.truncate(most);
    runs
}

/// Where data was found in the head of an in-place volume, since a snapshot of it was attached.
///
/// Under a writing guest, the snapshot's share of the head falls into thousands of pieces, and each is asked about several times. On
/// FUSE every seek is a round trip that also waits for the guest's writes. An old answer is good for as long as the snapshot still
/// reads those chunks from the head, because until then they have not changed.
///
/// The key is the end of an extent; the value is where the search for it began, and its start. Locked during a search, so that
/// requests do not all search for the same extent.
#[derive(Debug, Default)]
pub(super) struct Extents(Mutex<BTreeMap<u64, (u64, u64)>>);

impl Extents {
    /// At most `most` extents of `bytes`. `search` finds those that earlier searches do not cover.
    pub(super) async fn get_or_search<E, F: Future<Output = Result<Vec<Range<u64>>, E>>>(
        &self,
        bytes: Range<u64>,
        most: usize,
        search: impl FnOnce(Range<u64>, usize) -> F,
    ) -> Result<Vec<Range<u64>>, E> {
        let mut known = self.0.lock().await;
        let (mut found, mut at) = (Vec::new(), bytes.start);
        while let Some((&end, &(_, start))) =
            known.range(at + 1..).next().filter(|(_, (from, _))| *from <= at)
        {
            found.push(start.max(at)..end);
            if end >= bytes.end || found.len() == most {
                return Ok(found);
            }
            at = end;
        }
        let more = search(at..bytes.end, most - found.len()).await?;
        if known.len() + more.len() > EXTENTS_MAX {
            known.clear();
        }
        for data in more {
            known.extract_if(at + 1..data.end, |_, _| true).for_each(drop);
            known.insert(data.end, (at, data.start));
            at = data.end;
            found.push(data);
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const DATA: [Range<u64>; 4] = [10..20, 20..30, 50..60, csnap_storage::NO_MORE_DATA];

    fn search(bytes: Range<u64>) -> Vec<Range<u64>> {
        let [first, last] = [bytes.start + 1, bytes.end].map(|at| DATA.partition_point(|data| data.end < at));
        DATA[first..=last].iter().map(|data| data.start.max(bytes.start)..data.end).collect()
    }

    #[test]
    fn neighbouring_extents_are_one_run() {
        let runs: Vec<_> = runs_of(5..70, 9, search(5..70)).iter().map(|run| (run.len, run.hole)).collect();
        assert_eq!(runs, [(5, true), (20, false), (20, true), (10, false), (10, true)]);
    }

    #[test]
    fn each_extent_is_searched_for_once() {
        let (extents, mut searches) = (Extents::default(), 0);
        for bytes in (0..70).chain(0..70).map(|at| at..at + 3) {
            let counted = |bytes, _| {
                searches += 1;
                std::future::ready(Ok::<_, ()>(search(bytes)))
            };
            let found = extents.get_or_search(bytes.clone(), 9, counted).now_or_never();
            assert_eq!(found, Some(Ok(search(bytes))));
        }
        assert_eq!(searches, DATA.len());
    }
}
