//! Work that nobody waits for: reaping deleted snapshots, giving space back, removing heads, summing layers, ending operators'
//! sessions that were left behind. In slices, one a batch at most, so that it never stands before a request for long.

use csnap_proto::{Epoch, FreeBatchId, SessionId, VolumeId};

use super::canary::Canary;
use super::paging::Work;
use super::punch::{GENTLE_PUNCH_BYTES, PUNCH_SLICE_EXTENTS};
use super::ticks::TICK;
use super::{Out, Output, ServerCore};
use crate::state::{Attached, Burial, Origin, Record, cost_of};

/// Versions reaped in one slice: about a millisecond of work, a record of some 20 KiB. Several times as many where they lie side by side.
pub(super) const REAP_SLICE_VERSIONS: usize = 2048;

/// Records of one slice: what a small snapshot needs from its first version to its sealed batch, so that many deletes in a
/// row do not wait for many syncs each.
const REAP_SLICE_RECORDS: usize = 6;

/// Batches of frees that become free in one slice: some ten thousands of places, a few milliseconds.
const BATCHES_PER_SLICE: usize = 8;

/// With dead chunks in more layers than this, the pool has a backlog, and small layers are reclaimed without rests.
const GENTLE_LAYERS_MAX: usize = 64;

/// Small layers that are reclaimed at once during a backlog. Each waits for a dozen round trips to the storage, so one at a time
/// is slower than schedules, which snapshot many volumes in one batch.
const LAYERS_AT_ONCE_MAX: usize = 16;

impl ServerCore {
    pub(super) fn on_tick(&mut self, out: Out) {
        self.drop_silent(out);
        self.expire_creates();
        self.keep_clock();
        self.follow_patterns_when_due();
        self.run_schedules();
        self.advance_freezes();
        self.expire_trash();
        self.fence_earlier_servers();
        self.watch_space();
        self.reclaim.on_tick(self.now);
        self.holes.on_tick();
        if self.ticks.tick(self.now) {
            self.sweep_operators();
            self.pages.sweep();
            self.grants.space_came_back();
        }
    }

    /// At the end of a turn: one slice, if nothing else is in flight or a tick passed.
    pub(super) fn work_in_background(&mut self, out: Out) {
        if self.draining || !(self.ticks.is_slice_due() || self.pipeline.is_idle()) {
            return;
        }
        self.tidy_staging();
        self.remove_doomed();
        self.purge_slice();
        self.prune_slice();
        self.reap_slice();
        self.ticks.on_slice(!self.pages.is_waiting(Work::Reclaim));
        self.free_confirmed();
        self.punch_slice(out);
        self.merge_layers();
        while self.reclaim_next_layer(out).is_some() {}
        self.sum_next_layer(out);
        self.search_holes();
        self.count_layers();
        self.remove_next_volume(out);
    }

    /// Begins one more punch or removal of a layer, if there is any to begin.
    fn reclaim_next_layer(&mut self, out: Out) -> Option<()> {
        let under_way = self.reclaim.layers().len();
        let has_backlog = self.state.has_dead_in_more_than(GENTLE_LAYERS_MAX);
        if under_way >= if has_backlog { LAYERS_AT_ONCE_MAX } else { 1 } {
            return None;
        }
        let burial = self.search_burial()?;
        let (Burial::Punch { layer, .. } | Burial::Remove { layer }) = burial;
        let is_unthrottled = has_backlog && self.state.dead_bytes_in(layer) < GENTLE_PUNCH_BYTES;
        if under_way > 0 && !is_unthrottled {
            return None;
        }
        self.reclaim.begin_layer(burial.clone());
        let bury = Output::Bury { burial, gently_above: self.gently_above().filter(|_| !is_unthrottled) };
        if self.config.broken.breaks(Canary::BuryBeforeRecord) {
            out.push(bury);
        } else {
            self.pipeline.then(bury);
        }
        Some(())
    }

    fn remove_next_volume(&mut self, out: Out) {
        let next = if self.reclaim.is_removing() { None } else { self.waiting_for_removal().next() };
        let Some(volume) =
            next.filter(|volume| self.has_pages_for(Work::RemoveFiles(*volume), || self.removal_of(*volume)))
        else {
            return;
        };
        self.reclaim.begin_removal(volume);
        if self.state.removable_origin(volume) != Some(&Origin::Pool) {
            // An adopted origin belongs to its owner.
            return self.on_head_removed(volume);
        }
        let removal = self.removal_of(volume);
        if self.config.broken.breaks(Canary::RemoveBeforeRecord) {
            out.push(removal);
        } else {
            self.pipeline.then(removal);
        }
    }

    fn search_burial(&mut self) -> Option<Burial> {
        if !self.reclaim.may_search_layers(self.now) {
            return None;
        }
        let found = self.attempt(Work::Punch, || self.next_burial(PUNCH_SLICE_EXTENTS))?;
        if found.is_none() && !(self.capabilities.punch && self.is_all_merged()) {
            self.reclaim.pause_layer_search(self.now.after(TICK));
        }
        found
    }

    fn next_burial(&self, runs: usize) -> Option<Burial> {
        let in_use = self.merging.layers_in_use().chain(self.reclaim.layers());
        let spared = self.reclaim.failed_layers().iter().copied().chain(in_use).collect();
        let (can_wait, after) = (self.can_dead_space_wait(), self.reclaim.last_volume());
        self.state.next_burial_of(after, runs, &spared, |volume| match self.capabilities.punch {
            // A merge that overwrites small ranges in place keeps their file contiguous.
            true if can_wait && self.will_merge(volume) => GENTLE_PUNCH_BYTES,
            true => 0,
            false => u64::MAX,
        })
    }

    /// Deleted volumes whose files may go, and are not being removed yet.
    fn waiting_for_removal(&self) -> impl Iterator<Item = VolumeId> {
        let all_dead = self.state.older_terms().next().is_none();
        self.state.removable_heads().filter(move |volume| {
            all_dead && self.reclaim.may_remove(*volume) && !self.merging.is_copying(*volume)
        })
    }

    /// What removes the files of a volume that was deleted, or never came to be.
    pub(super) fn removal_of(&self, volume: VolumeId) -> Output {
        let (layers, is_read) = (self.state.removable_layers(volume), self.state.is_read(volume));
        Output::RemoveHead { volume, layers, is_read, gently_above: self.gently_above() }
    }

    /// Takes a slice of versions out of the map, of one deleted snapshot or of several small ones.
    fn reap_slice(&mut self) {
        let mut budget = self.config.reap_slice_versions;
        for _ in 0..REAP_SLICE_RECORDS {
            let next = || {
                self.state
                    .next_reap(budget)
                    .inspect(|record| self.state.rehearse(std::slice::from_ref(record)))
            };
            let Some(record) = self.attempt(Work::Reclaim, next).flatten() else { return };
            match &record {
                Record::Reaped { dead, .. } => {
                    // A search that found nothing used up the slice as well.
                    let cost = usize::try_from(dead.iter().map(cost_of).sum::<u64>()).unwrap_or(usize::MAX);
                    budget = if cost == 0 { 0 } else { budget.saturating_sub(cost) };
                }
                Record::Recounted { .. } => budget = 0,
                Record::InheritanceTaken { volume, ranges, .. } => {
                    self.holes.on_raised(*volume, Epoch::FIRST, ranges);
                    budget = 0;
                }
                _ => {}
            }
            self.record(record);
            self.reclaim.on_progress(self.now);
            self.grants.space_came_back();
            if budget == 0 {
                return;
            }
        }
    }

    /// Batches of frees that no session may still read become free, once what says so is settled.
    fn free_confirmed(&mut self) {
        if self.config.broken.breaks(Canary::ReuseHeldSpace) {
            self.forget_for_everybody();
        }
        let early = self.config.broken.breaks(Canary::FreeBeforeRecord);
        for batch in self.reclaim.take_settled(|mark| early || self.pipeline.is_settled(mark)) {
            self.record(Record::BatchReusable { batch });
            self.reclaim.on_progress(self.now);
        }
        if !self.reclaim.is_freeing() {
            let batches: Vec<FreeBatchId> = self.state.confirmed_batches().take(BATCHES_PER_SLICE).collect();
            if !batches.is_empty() {
                self.reclaim.free_after(self.pipeline.mark(), batches);
            }
        }
    }

    /// Whether space is on its way back: from snapshots that were deleted, from their readers, to the file system. A reader
    /// that is connected, or may still be `coming_back`, confirms within two Renews; one that does not for a lease reads
    /// from a disk that hangs, or means no good, and nobody waits for it.
    pub(super) fn is_reclaiming(&self, coming_back: bool) -> bool {
        let since = self.reclaim.last_progress().max(self.began);
        let patient = self.now < since.after(self.config.client_lease);
        let will_confirm =
            |session: &SessionId| patient && (coming_back || self.connections.of_session(*session).is_some());
        self.reclaim.is_busy()
            || self.merging.will_release_layers(self.now, self.config.client_lease)
            || self.waiting_for_removal().next().is_some()
            || self.state.awaited().any(|sessions| sessions.iter().all(will_confirm))
            || self.state.next_doomed().is_some()
            || self.next_to_purge().is_some()
            || self.has_versions_to_reap()
            || self.attempt(Work::ForeseeSpace, || self.next_burial(1).is_some()) != Some(false)
    }

    /// Only a volume that has some makes the search read a page.
    pub(super) fn has_versions_to_reap(&self) -> bool {
        self.if_in_memory(|| self.state.next_reap(1).is_some()) != Some(false)
    }

    /// Confirms in the name of sessions that did not: never, but for the tests of the tests.
    fn forget_for_everybody(&mut self) {
        let last = |id: SessionId| self.state.unconfirmed_frees(id).last().map(|(upto, _)| (id, upto));
        let confirmed: Vec<_> = self.state.sessions().filter_map(|session| last(session.id)).collect();
        for (session, upto) in confirmed {
            self.record(Record::FreesConfirmed { session, upto });
        }
    }

    pub(super) fn on_head_removed(&mut self, volume: VolumeId) {
        if self.reclaim.end_removal(volume) {
            self.record(Record::HeadRemoved { volume });
            self.grants.space_came_back();
        }
    }

    /// An operator's session holds nothing but results for resends: a long absence ends it.
    fn sweep_operators(&mut self) {
        let is_absent = |id: &SessionId| self.connections.of_session(*id).is_none();
        let operators = self.state.sessions().filter(|s| s.attached == Attached::Operator).map(|s| s.id);
        for id in self.ticks.overdue_operators(operators.filter(is_absent).collect(), self.now) {
            self.end_session(id);
        }
    }
}
