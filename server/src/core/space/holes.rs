//! Finds out in the background which versions of thin volumes take no space. `state::holes` explains why.
//!
//! Only this server knows which versions are still to be examined. If it ends first, or writers outrun it for long, those
//! versions go on counting as whole chunks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_proto::{ChunkRange, Epoch, VolumeId};

use super::Space;
use crate::core::turn::{Purpose, Turn, Work};
use crate::core::{Task, TaskDone};
use crate::state::{LayerVersions, RaisedRun, Record, runs_of};

/// The most runs that wait. They take 4 MiB, and hold the largest commit of a writer.
const WAITING_MAX: usize = 1 << 17;

/// A search opens a file, and may cost a sync of the journal. A guest that flushes after each write must not cause one each time.
/// So after a burst, there are only so many in a tick.
const CATCH_UPS_PER_TICK: u8 = 2;
const BURST: u8 = 100;

#[derive(Debug, Default)]
pub(super) struct HoleSearch {
    waiting: VecDeque<RaisedRun>,
    under_way: Option<Vec<LayerVersions>>,
    /// Recent searches that left nothing waiting.
    catch_ups: u8,
}

impl HoleSearch {
    pub(super) fn on_tick(&mut self) {
        self.catch_ups = self.catch_ups.saturating_sub(CATCH_UPS_PER_TICK);
    }

    pub(super) fn on_raised(&mut self, volume: VolumeId, epoch: Epoch, ranges: &[ChunkRange]) {
        let runs = ranges.iter().map(|&range| RaisedRun { volume, epoch, range });
        self.waiting.extend(runs.take(WAITING_MAX - self.waiting.len()));
    }

    /// How many chunks of each volume may yet turn out to be holes.
    pub(super) fn in_doubt(&self) -> BTreeMap<VolumeId, u64> {
        let waiting = self.waiting.iter().map(|run| (run.volume, run.range.count));
        let under_way = self.under_way.iter().flatten().map(|of| (of.layer.volume, of.chunks.len() as u64));
        let mut all = BTreeMap::new();
        waiting.chain(under_way).for_each(|(volume, chunks)| *all.entry(volume).or_default() += chunks);
        all
    }
}

impl Space {
    pub(super) fn search_holes(&mut self, turn: &mut Turn) {
        if self.holes.under_way.is_some() || self.holes.waiting.is_empty() || self.holes.catch_ups == BURST {
            return;
        }
        let slice = || turn.state().superseded_by(self.holes.waiting.iter().copied());
        let Some((among, chunks)) = turn.attempt(Work::FindHoles, slice) else { return };
        RaisedRun::drop_chunks(&mut self.holes.waiting, chunks);
        self.holes.catch_ups += u8::from(self.holes.waiting.is_empty());
        self.holes.under_way = Some(among.clone());
        turn.start_task(Purpose::FindHoles, Task::FindHoles { among });
    }

    pub(crate) fn on_holes_found(&mut self, turn: &mut Turn, done: &TaskDone) {
        assert!(self.holes.under_way.take().is_some(), "only a search that was started can end");
        self.records_of_holes(turn, done).into_iter().for_each(|record| turn.record(record));
    }

    pub(crate) fn records_of_holes(&self, turn: &Turn, done: &TaskDone) -> Vec<Record> {
        let TaskDone::Holes(holes) = done else { return Vec::new() };
        let record = |LayerVersions { layer, birth, chunks, .. }: &LayerVersions| {
            let ranges = runs_of(BTreeSet::from_iter(chunks.iter().copied()).into_iter()).collect();
            Record::HolesFound { volume: layer.volume, birth: *birth, ranges }
        };
        holes
            .iter()
            .filter(|of| !of.chunks.is_empty() && turn.state().volume(of.layer.volume).is_some())
            .map(record)
            .collect()
    }
}
