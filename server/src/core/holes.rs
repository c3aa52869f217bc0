//! Finding out, in the background, which versions of thin volumes take no space; what for, `state::holes` says.
//!
//! What is still to be looked at only this server knows. If it ends first, or writers outrun it for long, those versions go on counting
//! as whole chunks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_proto::{ChunkRange, Epoch, VolumeId};

use super::operate::Purpose;
use super::paging::Work;
use super::{ServerCore, Task, TaskDone};
use crate::state::{LayerVersions, RaisedRun, Record, runs_of};

/// Runs that wait: 4 MiB, and as many as a writer may say at once.
const WAITING_MAX: usize = 1 << 17;

/// A search opens a file, and may cost a sync of the journal. A guest that flushes after each write must not cause one each time.
/// So after a burst, there are only so many in a tick.
const CATCH_UPS_PER_TICK: u8 = 2;
const BURST: u8 = 100;

/// See the module.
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

impl ServerCore {
    pub(super) fn search_holes(&mut self) {
        if self.holes.under_way.is_some() || self.holes.waiting.is_empty() || self.holes.catch_ups == BURST {
            return;
        }
        let slice = || self.state.superseded_by(self.holes.waiting.iter().copied());
        let Some((among, chunks)) = self.attempt(Work::FindHoles, slice) else { return };
        RaisedRun::drop_chunks(&mut self.holes.waiting, chunks);
        self.holes.catch_ups += u8::from(self.holes.waiting.is_empty());
        self.holes.under_way = Some(among.clone());
        self.start_task(Purpose::FindHoles, Task::FindHoles { among });
    }

    pub(super) fn on_holes_found(&mut self, done: &TaskDone) {
        self.holes.under_way = None;
        self.records_of_holes(done).into_iter().for_each(|record| self.record(record));
    }

    pub(super) fn records_of_holes(&self, done: &TaskDone) -> Vec<Record> {
        let TaskDone::Holes(holes) = done else { return Vec::new() };
        let record = |LayerVersions { layer, birth, chunks, .. }: &LayerVersions| {
            let ranges = runs_of(BTreeSet::from_iter(chunks.iter().copied()).into_iter()).collect();
            Record::HolesFound { volume: layer.volume, birth: *birth, ranges }
        };
        holes
            .iter()
            .filter(|of| !of.chunks.is_empty() && self.state.volume(of.layer.volume).is_some())
            .map(record)
            .collect()
    }
}
