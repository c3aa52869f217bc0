//! Block status: runs of data and holes, from a function that finds the next data.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Extents that [`Seen`] remembers, in about 3 MiB. It forgets all of them when it is full.
const SEEN_MAX: usize = 1 << 16;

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

/// At most `most` runs from the start of `bytes`. `next_data` gives the first data at or after an offset.
pub(super) fn runs_of<E>(
    bytes: Range<u64>,
    most: usize,
    next_data: impl Fn(u64) -> Result<Range<u64>, E>,
) -> Result<Vec<BlockRun>, E> {
    let (mut runs, mut at) = (Vec::<BlockRun>::new(), bytes.start);
    while at < bytes.end && runs.len() < most {
        let data = next_data(at)?;
        let (start, end) = (data.start.min(bytes.end), data.end.min(bytes.end));
        for (len, hole) in [(start - at, true), (end - start, false)] {
            match runs.last_mut() {
                Some(last) if last.hole == hole => last.len += len,
                _ if len > 0 => runs.push(BlockRun { len, hole, zero: hole }),
                _ => {}
            }
        }
        at = end;
    }
    runs.truncate(most);
    Ok(runs)
}

/// Where data was found in the head of an in-place volume, since a snapshot of it was attached.
///
/// Under a writing guest, the snapshot's share of the head falls into thousands of pieces, and each is asked about several times. On
/// FUSE every seek is a round trip that also waits for the guest's writes. An old answer is good for as long as the snapshot still
/// reads those chunks from the head, because until then nobody has changed them.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// By the end of the data: from where it was searched for, and where it starts.
    extents: Mutex<BTreeMap<u64, (u64, u64)>>,
    /// Held during a search, so that threads do not all search for the same extent.
    searching: Mutex<()>,
}

impl Seen {
    fn extents(&self) -> MutexGuard<'_, BTreeMap<u64, (u64, u64)>> {
        self.extents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first data at or after `offset`, if an earlier search covers that offset.
    pub(super) fn known(&self, offset: u64) -> Option<Range<u64>> {
        let extents = self.extents();
        let (end, (from, start)) = extents.range(offset + 1..).next()?;
        (*from <= offset).then(|| offset.max(*start)..*end)
    }

    /// The same, from `search` if need be.
    pub(super) fn next_data<E>(
        &self,
        offset: u64,
        search: impl FnOnce() -> Result<Range<u64>, E>,
    ) -> Result<Range<u64>, E> {
        let _searching = self.searching.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(data) = self.known(offset) {
            return Ok(data);
        }
        let data = search()?;
        let mut extents = self.extents();
        if extents.len() == SEEN_MAX {
            extents.clear();
        }
        extents.extract_if(offset + 1..data.end, |_, _| true).for_each(drop);
        extents.insert(data.end, (offset, data.start));
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const DATA: [Range<u64>; 3] = [10..20, 20..30, 50..60];

    fn search(at: u64) -> Result<Range<u64>, ()> {
        let found = DATA.iter().find(|data| data.end > at);
        Ok(found.map_or(u64::MAX..u64::MAX, |data| data.start.max(at)..data.end))
    }

    #[test]
    fn neighbouring_extents_are_one_run() {
        let runs = runs_of(5..70, 9, search).expect("nothing fails");
        let runs: Vec<_> = runs.iter().map(|run| (run.len, run.hole)).collect();
        assert_eq!(runs, [(5, true), (20, false), (20, true), (10, false), (10, true)]);
    }

    #[test]
    fn each_extent_is_searched_for_once() {
        let (seen, searches) = (Seen::default(), Cell::new(0));
        let counted = |at| {
            searches.set(searches.get() + 1);
            search(at)
        };
        for at in (0..70).chain(0..70) {
            assert_eq!(
                runs_of(at..at + 3, 9, |at| seen.next_data(at, || counted(at))),
                runs_of(at..at + 3, 9, search)
            );
        }
        assert_eq!(searches.get(), DATA.len() + 1);
    }
}
