//! The index of changed regions: which byte ranges were written since the replica that lags most, each with the last entry that did.
//! It may name too much, never too little.

use std::ops::Range;

use csnap_storage::replicated::protocol::{FILE_BYTES_MAX, FileId};
use serde::{Deserialize, Serialize};

use crate::tracked::Tracked;

/// See the module.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Changed {
    /// It covers the entries after this one.
    pub(super) since: u64,
    /// From file and start to end and entry. They do not overlap.
    pub(super) ranges: Tracked<(FileId, u64), (u64, u64)>,
}

impl Changed {
    pub(super) fn since(index: u64) -> Self {
        Self { since: index, ranges: Tracked::default() }
    }

    /// Whether it knows all that changed after this entry.
    #[must_use]
    pub fn covers(&self, index: u64) -> bool {
        index >= self.since
    }

    pub(super) fn add(&mut self, file: FileId, bytes: Range<u64>, index: u64) {
        while let Some((&(_, start), &(end, older))) = self
            .ranges
            .range((file, 0)..(file, bytes.end))
            .next_back()
            .filter(|(_, (end, _))| *end > bytes.start)
        {
            if start < bytes.start {
                self.ranges.insert((file, start), (bytes.start, older));
            } else {
                self.ranges.remove(&(file, start));
            }
            if end > bytes.end {
                self.ranges.insert((file, bytes.end), (end, older));
            }
        }
        self.ranges.insert((file, bytes.start), (bytes.end, index));
    }

    pub(super) fn forget_file(&mut self, file: FileId) {
        self.ranges.remove_if((file, 0)..=(file, u64::MAX), |_| true);
    }

    /// Forgets the entries up to `index`. If more than `ranges_max` ranges are left, joins the closest until half as many are.
    pub fn trim(&mut self, index: u64, ranges_max: usize) {
        if index > self.since {
            self.since = index;
            self.ranges.remove_if(.., |(_, changed)| *changed <= index);
        }
        if self.ranges.len() > ranges_max {
            let (mut rows, mut gap) =
                (Vec::from_iter(self.ranges.iter().map(|(key, value)| (*key, *value))), 0);
            while rows.len() > ranges_max / 2 && gap < FILE_BYTES_MAX {
                rows = joined(rows, gap);
                gap = 2 * gap + crate::BLOCK;
            }
            if rows.len() < self.ranges.len() {
                self.ranges.remove_if(.., |_| true);
                rows.into_iter().for_each(|(key, value)| self.ranges.insert(key, value));
            }
        }
    }

    /// What changed after this entry, unless that is forgotten.
    pub(super) fn after(&self, index: u64) -> Option<Vec<(FileId, Range<u64>)>> {
        let newer = self
            .ranges
            .iter()
            .filter(|(_, (_, changed))| *changed > index)
            .map(|(key, value)| (*key, *value));
        self.covers(index).then(|| {
            joined(newer, 0).into_iter().map(|((file, start), (end, _))| (file, start..end)).collect()
        })
    }
}

type Row = ((FileId, u64), (u64, u64));

/// Joins neighbours that are at most `gap` apart.
fn joined(rows: impl IntoIterator<Item = Row>, gap: u64) -> Vec<Row> {
    let mut joined: Vec<Row> = Vec::new();
    for ((file, start), (end, index)) in rows {
        match joined.last_mut() {
            Some(((same, _), last)) if *same == file && start.saturating_sub(last.0) <= gap => {
                *last = (end, index.max(last.1))
            }
            _ => joined.push(((file, start), (end, index))),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use csnap_storage::sim::Rng;

    use super::*;
    use crate::BLOCK;

    #[test]
    fn it_is_exact_until_it_is_coarsened_and_then_misses_nothing() {
        let (mut rng, mut changed, mut last) = (Rng::new(1), Changed::default(), [0; 2048]);
        for index in 1..=400 {
            let (first, count) = (rng.index(2040), 1 + rng.index(8));
            changed.add(7, first as u64 * BLOCK..(first + count) as u64 * BLOCK, index);
            last[first..first + count].fill(index);
        }
        let named = |changed: &Changed| {
            let ranges = changed.after(300).unwrap();
            (0..2048)
                .filter(|block| ranges.iter().any(|(_, bytes)| bytes.contains(&(*block as u64 * BLOCK))))
                .collect::<Vec<usize>>()
        };
        let written: Vec<usize> = (0..2048).filter(|block| last[*block] > 300).collect();
        assert_eq!(named(&changed), written);
        changed.trim(200, 64);
        let coarse = named(&changed);
        assert!(changed.ranges.len() <= 32 && written.iter().all(|block| coarse.contains(block)));
        assert_eq!(changed.after(199), None);
    }
}
