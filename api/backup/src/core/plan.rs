//! Decides which blocks a backup stores: those that changed, and those whose old copies should go.
//!
//! Nothing is ever repacked. Instead, a backup stores the last live blocks of a mostly dead pack again, from the snapshot. The pack is
//! then free as soon as the older backups are forgotten. Damaged packs are replaced in the same way.

use std::collections::BTreeSet;
use std::ops::Range;

use super::source::Changes;
use crate::format::{BLOCK, Index, Map, PackId, REGION_BLOCKS, REGION_BYTES, narrow};

/// For each byte that changed, a backup stores at most this many again to free sparse packs, and one more pack.
const REWRITE_RATIO: u64 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Keep,
    Zero,
    Store,
}

pub(super) struct Plan {
    changes: Changes,
    /// Packs that the new index is not to need.
    vacated: BTreeSet<PackId>,
}

/// What happens to one region. Both lists ascend.
pub(super) struct Edit {
    /// The blocks whose old copies are dropped.
    pub(super) cleared: Vec<u16>,
    /// The blocks that are read from the snapshot.
    pub(super) stored: Vec<u16>,
}

impl Plan {
    /// Packs that `is_shared` with a clone's parent are never sparse: they stay anyway.
    pub(super) fn new(
        index: &Index,
        changes: Changes,
        damaged: &BTreeSet<PackId>,
        is_shared: impl Fn(&PackId) -> bool,
    ) -> Self {
        let changed = changes.written.iter().chain(&changes.zeroed).map(|range| range.end - range.start);
        let mut budget = changed.sum::<u64>().saturating_mul(REWRITE_RATIO);
        let mut sparse: Vec<_> =
            index.packs.iter().filter(|(id, of)| of.live < of.total - of.live && !is_shared(id)).collect();
        sparse.sort_by_key(|(_, of)| (u64::from(of.live) << 16) / u64::from(of.total));
        let mut vacated = damaged.clone();
        for (id, of) in sparse {
            if budget > 0 {
                vacated.insert(*id);
            }
            budget = budget.saturating_sub(u64::from(of.live) * if of.holds_maps { 1 } else { BLOCK });
        }
        Self { changes, vacated }
    }

    pub(super) fn vacates(&self, pack: PackId) -> bool {
        self.vacated.contains(&pack)
    }

    /// The regions that may change, in order.
    pub(super) fn regions(&self, index: &Index) -> BTreeSet<u64> {
        let span = |bytes: &Range<u64>| bytes.start / REGION_BYTES..bytes.end.div_ceil(REGION_BYTES);
        let zeroed = self.changes.zeroed.iter().flat_map(|bytes| index.maps.range(span(bytes)));
        let mut regions = BTreeSet::new();
        regions.extend(self.changes.written.iter().flat_map(span));
        regions.extend(zeroed.map(|(region, _)| *region));
        regions.extend(self.vacated.iter().flat_map(|pack| index.regions_of(*pack)));
        regions
    }

    pub(super) fn edit(&self, region: u64, map: &Map, runs_max: usize) -> Edit {
        let mut fates = vec![Fate::Keep; REGION_BLOCKS.into()];
        let mut set = |blocks: Range<u64>, fate| {
            fates
                .get_mut(narrow::<usize, _>(blocks.start)..narrow(blocks.end))
                .unwrap_or_default()
                .fill(fate);
        };
        for bytes in within(region, &self.changes.zeroed) {
            set(bytes.start / BLOCK..bytes.end.div_ceil(BLOCK), Fate::Store);
            set(bytes.start.div_ceil(BLOCK)..bytes.end / BLOCK, Fate::Zero);
        }
        for bytes in within(region, &self.changes.written) {
            set(bytes.start / BLOCK..bytes.end.div_ceil(BLOCK), Fate::Store);
        }
        let mut runs =
            map.by_run((0..REGION_BLOCKS).filter(|block| fates[usize::from(*block)] == Fate::Keep));
        runs.sort_by_key(|(run, blocks)| (!self.vacates(run.pack), blocks.len()));
        let vacated = runs.partition_point(|(run, _)| self.vacates(run.pack));
        if vacated > 0 || fates.contains(&Fate::Store) {
            runs.truncate(vacated.max(runs.len().saturating_sub(runs_max)));
            for block in runs.into_iter().flat_map(|(_, blocks)| blocks) {
                fates[usize::from(block)] = Fate::Store;
            }
        }
        let touched = || (0..REGION_BLOCKS).filter(|block| fates[usize::from(*block)] != Fate::Keep);
        Edit {
            cleared: touched().filter(|block| map.has_data(*block)).collect(),
            stored: touched().filter(|block| fates[usize::from(*block)] == Fate::Store).collect(),
        }
    }
}

/// The parts of sorted `ranges` that lie in a region, relative to its start.
fn within(region: u64, ranges: &[Range<u64>]) -> impl Iterator<Item = Range<u64>> {
    let (start, end) = (region * REGION_BYTES, (region + 1) * REGION_BYTES);
    ranges[ranges.partition_point(|range| range.end <= start)..]
        .iter()
        .take_while(move |range| range.start < end)
        .map(move |range| range.start.max(start) - start..range.end.min(end) - start)
}
