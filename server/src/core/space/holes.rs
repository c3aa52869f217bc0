//! Finds out in the background which versions of thin volumes take no space. `state::holes` explains why.
//!
//! A new version is *in doubt* until it has been examined, and the figures that users see leave it out. Only this server knows which
//! versions those are. So a *sweep* examines all versions of a volume after a takeover, and after writers have outrun the search.
//!
//! Invariant: no space is promised for a hole. A version is examined, in doubt, or of a volume that awaits a sweep.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_proto::message::operate::BirthCursor;
use csnap_proto::{ChunkRange, Epoch, VolumeId};

use super::Space;
use crate::core::canary::Canary;
use crate::core::turn::{Purpose, Turn, Work};
use crate::core::{Task, TaskDone};
use crate::state::{LayerVersions, RaisedRun, Record, runs_of};

/// The most runs that wait. They take 4 MiB, and hold the largest commit of a writer.
const WAITING_MAX: usize = 1 << 17;

/// A search opens a file, and may cost a sync of the journal. A guest that flushes after each write must not cause one each time.
/// So after a burst, there are only so many in a tick.
const CATCH_UPS_PER_TICK: u8 = 2;
const BURST: u8 = 100;

/// The slices of a sweep in one tick, unless somebody waits for it.
const SWEPT_PER_TICK: u8 = 2;

/// Chunks, by their volume and the epoch in which they were copied up.
type Counts = BTreeMap<(VolumeId, Epoch), u64>;

#[derive(Debug, Default)]
pub(super) struct HoleSearch {
    waiting: VecDeque<RaisedRun>,
    /// The volumes of the search in flight, and the chunks that it takes out of doubt.
    under_way: Option<(BTreeSet<VolumeId>, Counts)>,
    /// Recent searches that left nothing waiting.
    catch_ups: u8,
    /// The chunks that wait, are under way, or found no place in `waiting`.
    in_doubt: Counts,
    /// The volumes that await a sweep, each with its chunks that found no place.
    unswept: BTreeMap<VolumeId, Counts>,
    /// Those of them, or the one being swept, for which somebody waits.
    urgent: BTreeSet<VolumeId>,
    sweeps_unasked: bool,
    sweep: Option<Sweep>,
    swept_in_tick: u8,
}

#[derive(Debug)]
struct Sweep {
    volume: VolumeId,
    runs: VecDeque<RaisedRun>,
    next: Option<BirthCursor>,
    settles: Counts,
}

impl HoleSearch {
    pub(super) fn new(turn: &Turn) -> Self {
        if turn.breaks(Canary::SkipSweep) {
            return Self::default();
        }
        let thin = turn.state().volumes().filter(|volume| volume.is_layered() && volume.has_history());
        Self { unswept: thin.map(|volume| (volume.id, Counts::new())).collect(), ..Self::default() }
    }

    pub(super) fn on_tick(&mut self) {
        (self.catch_ups, self.swept_in_tick) = (self.catch_ups.saturating_sub(CATCH_UPS_PER_TICK), 0);
    }

    pub(super) fn on_raised(&mut self, volume: VolumeId, epoch: Epoch, ranges: &[ChunkRange]) {
        for &range in ranges {
            *self.in_doubt.entry((volume, epoch)).or_default() += range.count;
            if self.waiting.len() < WAITING_MAX {
                self.waiting.push_back(RaisedRun { volume, epoch, range });
            } else {
                *self.unswept.entry(volume).or_default().entry((volume, epoch)).or_default() += range.count;
            }
        }
    }

    fn settle(&mut self, counts: Counts) {
        for (key, chunks) in counts {
            let left = self.in_doubt.get_mut(&key).expect("only a chunk in doubt is examined");
            *left -= chunks;
            if *left == 0 {
                self.in_doubt.remove(&key);
            }
        }
    }

    fn awaits_sweep(&self, volume: VolumeId) -> bool {
        self.unswept.contains_key(&volume) || self.sweep.as_ref().is_some_and(|sweep| sweep.volume == volume)
    }

    /// Ends a sweep that is complete, and begins the next one that is due. A sweep that nobody waits for gives way, and begins anew later.
    fn choose_sweep(&mut self) {
        if let Some(done) = self.sweep.take_if(|sweep| sweep.runs.is_empty() && sweep.next.is_none()) {
            self.urgent.remove(&done.volume);
            self.settle(done.settles);
        }
        if let Some(sweep) =
            self.sweep.take_if(|it| !self.urgent.is_empty() && !self.urgent.contains(&it.volume))
        {
            let counts = self.unswept.entry(sweep.volume).or_default();
            sweep.settles.into_iter().for_each(|(key, chunks)| *counts.entry(key).or_default() += chunks);
        }
        let unasked = self.unswept.keys().next().filter(|_| self.sweeps_unasked);
        if let Some(volume) = self.urgent.first().or(unasked).copied().filter(|_| self.sweep.is_none()) {
            let settles = self.unswept.remove(&volume).expect("only a volume that awaits a sweep is urgent");
            let next = Some(BirthCursor { epoch: Epoch::FIRST, page: 0 });
            self.sweep = Some(Sweep { volume, runs: VecDeque::new(), next, settles });
        }
    }
}

impl Space {
    pub(crate) fn sweep_unasked(&mut self) {
        self.holes.sweeps_unasked = true;
    }

    /// Whether no version is in doubt, and no volume awaits a sweep.
    pub(crate) fn is_all_examined(&self) -> bool {
        self.holes.in_doubt.is_empty() && self.holes.unswept.is_empty() && self.holes.sweep.is_none()
    }

    /// Whether the figures of a volume may still count holes. If so, its sweep goes first, and at full speed.
    pub(crate) fn hurry_sweep(&mut self, volume: VolumeId) -> bool {
        let awaits = self.holes.awaits_sweep(volume);
        self.holes.urgent.extend(awaits.then_some(volume));
        awaits
    }

    /// The bytes in doubt, of the versions whose newest reader is a snapshot that `counts`.
    pub(crate) fn bytes_in_doubt(
        &self,
        turn: &Turn,
        volume: VolumeId,
        counts: impl Fn(Epoch) -> bool,
    ) -> u64 {
        let Some(of) = turn.state().volume(volume) else { return 0 };
        let all = self.holes.in_doubt.range((volume, Epoch::BEFORE_ALL)..=(volume, Epoch(u64::MAX)));
        let counted = all.filter(|((_, epoch), _)| of.snapshot_before(*epoch).is_some_and(&counts));
        counted.map(|(_, chunks)| chunks * of.chunk.bytes()).sum()
    }

    pub(super) fn search_holes(&mut self, turn: &mut Turn) {
        if self.holes.under_way.is_some() {
            return;
        }
        if self.holes.waiting.is_empty() || self.holes.catch_ups == BURST || self.is_turn_of_sweep() {
            return self.sweep_slice(turn);
        }
        let slice = || turn.state().superseded_by(self.holes.waiting.iter().copied());
        let Some((among, chunks)) = turn.attempt(Work::FindHoles, slice) else { return };
        let (mut counts, mut left) = (Counts::new(), chunks);
        for run in &self.holes.waiting {
            let taken = left.min(run.range.count);
            if taken == 0 {
                break;
            }
            *counts.entry((run.volume, run.epoch)).or_default() += taken;
            left -= taken;
        }
        RaisedRun::drop_chunks(&mut self.holes.waiting, chunks);
        self.holes.catch_ups += u8::from(self.holes.waiting.is_empty());
        self.start_search(turn, among, counts);
    }

    /// Busy writers must not keep an operator waiting for ever.
    fn is_turn_of_sweep(&self) -> bool {
        !self.holes.urgent.is_empty() && self.holes.swept_in_tick < SWEPT_PER_TICK
    }

    fn sweep_slice(&mut self, turn: &mut Turn) {
        self.holes.choose_sweep();
        let holes = &mut self.holes;
        let is_due = holes.swept_in_tick < SWEPT_PER_TICK || !holes.urgent.is_empty();
        let Some(sweep) = holes.sweep.as_mut().filter(|_| is_due) else { return };
        if let Some(from) = sweep.next.filter(|_| sweep.runs.is_empty()) {
            let list = || turn.state().raised_from(sweep.volume, from);
            let Some((runs, next)) = turn.attempt(Work::FindHoles, list) else { return };
            (sweep.runs, sweep.next) = (runs, next);
        }
        let slice = || turn.state().superseded_by(sweep.runs.iter().copied());
        let Some((among, chunks)) = turn.attempt(Work::FindHoles, slice) else { return };
        RaisedRun::drop_chunks(&mut sweep.runs, chunks);
        holes.swept_in_tick = holes.swept_in_tick.saturating_add(1);
        self.start_search(turn, among, Counts::new());
    }

    fn start_search(&mut self, turn: &mut Turn, among: Vec<LayerVersions>, settles: Counts) {
        self.holes.under_way = Some((among.iter().map(|of| of.layer.volume).collect(), settles));
        turn.start_task(Purpose::FindHoles, Task::FindHoles { among });
    }

    pub(crate) fn on_holes_found(&mut self, turn: &mut Turn, done: &TaskDone) {
        let (volumes, counts) = self.holes.under_way.take().expect("only a search that was started can end");
        self.records_of_holes(turn, done).into_iter().for_each(|record| turn.record(record));
        self.holes.settle(counts);
        for volume in volumes.into_iter().filter(|_| !matches!(done, TaskDone::Holes(_))) {
            self.holes.unswept.entry(volume).or_default();
        }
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
