//! Work that nobody waits for: reaping deleted snapshots, giving space back, removing heads, summing layers, ending operators'
//! sessions that were left behind. In slices, one a batch at most, so that it never stands before a request for long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::{Epoch, FreeBatchId, Layer, SessionId, Time, VolumeId};

use super::canary::Canary;
use super::paging::Work;
use super::punch::{PUNCH_SLICE_EXTENTS, Punching};
use super::{BatchId, Out, Output, ServerCore};
use crate::state::{Attached, Burial, Origin, Record, cost_of};

/// How often the core looks around when nothing happens: a fraction of what anyone would call soon.
pub(super) const TICK: Duration = Duration::from_millis(50);

/// Versions reaped in one slice: about a millisecond of work, a record of some 20 KiB. Several times as many where they lie side by side.
pub(super) const REAP_SLICE_VERSIONS: usize = 2048;

/// Records of one slice: what a small snapshot needs from its first version to its sealed batch, so that many deletes in a
/// row do not wait for many syncs each.
const REAP_SLICE_RECORDS: usize = 6;

/// Batches of frees that become free in one slice: some ten thousands of places, a few milliseconds.
const BATCHES_PER_SLICE: usize = 8;

/// Deleted volumes whose files are removed at once: each has one open, and the pace that guests bear is that of one.
const REMOVALS_AT_ONCE: usize = 1;

/// An operator's session whose owner vanished is kept this long for a resend.
const OPERATOR_PATIENCE: Duration = Duration::from_secs(600);

/// Space that could not be freed is tried again after this. Such a failure harms no guest, so it must not end the server.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Space that could not be freed, and is left alone for now.
#[derive(Debug, Default)]
pub(super) struct Failure {
    /// Of the last failure, for people.
    pub(super) reason: String,
    pub(super) in_store: bool,
    volumes: BTreeSet<VolumeId>,
    retry_at: Time,
}

/// What is under way.
#[derive(Debug, Default)]
pub(super) struct Background {
    pub(super) punching: Punching,
    pub(super) burying: bool,
    /// Layers whose dead space this server could not give back, and why the last one.
    pub(super) spared: BTreeSet<Layer>,
    pub(super) why_spared: Option<String>,
    pub(super) failure: Option<Failure>,
    /// Where holes cannot be punched, dead chunks pile up in many layers: those are searched once a tick, not once a turn.
    next_search: Time,
    /// A tick passed since the last slice: one is due even under load.
    due: bool,
    removing: BTreeSet<VolumeId>,
    /// Batches that everybody confirmed, free once this mark is settled.
    freeing: Option<(BatchId, Vec<FreeBatchId>)>,
    /// When a version was last reaped or moved, or a batch became free.
    pub(super) reclaimed: Time,
    next_sweep: Time,
    /// When the next tick is due, whatever else happens.
    pub(super) next_tick: Time,
    /// Operators' sessions that were absent at the last sweep, since when.
    absent: BTreeMap<SessionId, Time>,
}

impl ServerCore {
    pub(super) fn on_tick(&mut self, out: Out) {
        self.drop_silent(out);
        self.expire_creates();
        self.run_schedules();
        self.watch_space();
        self.background.failure.take_if(|failure| failure.retry_at <= self.now);
        self.background.due = true;
        self.background.next_tick = self.now.after(TICK);
        if self.now >= self.background.next_sweep {
            self.background.next_sweep = self.now.after(Duration::from_secs(1));
            self.sweep_operators();
            self.pages.sweep();
            self.grants.space_came_back();
        }
    }

    /// At the end of a turn: one slice, if nothing else is in flight or a tick passed.
    pub(super) fn work_in_background(&mut self, out: Out) {
        if self.draining || !(self.background.due || self.pipeline.is_idle()) {
            return;
        }
        self.background.due = false;
        self.remove_doomed();
        self.prune_slice();
        self.reap_slice();
        // Its turn is not over while it waits for pages.
        self.background.due = self.pages.is_waiting(Work::Reclaim);
        self.free_confirmed();
        self.punch_slice(out);
        if !self.background.burying
            && let Some(burial) = self.search_burial()
        {
            self.background.burying = true;
            let bury = Output::Bury { burial, gently_above: self.gently_above() };
            if self.config.broken.breaks(Canary::BuryBeforeRecord) {
                out.push(bury);
            } else {
                self.pipeline.then(bury);
            }
        }
        self.sum_next_layer(out);
        self.search_holes();
        self.count_layers();
        let room = REMOVALS_AT_ONCE - self.background.removing.len();
        let removable: Vec<VolumeId> = self.waiting_for_removal().take(room).collect();
        for volume in removable {
            if !self.has_pages_for(Work::RemoveFiles(volume), || self.removal_of(volume)) {
                continue;
            }
            self.background.removing.insert(volume);
            if self.state.removable_origin(volume) == Some(&Origin::Pool) {
                let removal = self.removal_of(volume);
                if self.config.broken.breaks(Canary::RemoveBeforeRecord) {
                    out.push(removal);
                } else {
                    self.pipeline.then(removal);
                }
            } else {
                self.on_head_removed(volume); // An adopted origin is its owner's.
            }
        }
    }

    fn search_burial(&mut self) -> Option<Burial> {
        if self.now < self.background.next_search {
            return None;
        }
        let found = self.attempt(Work::Punch, || self.next_burial(PUNCH_SLICE_EXTENTS))?;
        if found.is_none() && !self.capabilities.punch {
            self.background.next_search = self.now.after(TICK);
        }
        found
    }

    fn next_burial(&self, runs: usize) -> Option<Burial> {
        match self.capabilities.punch {
            true => self.state.next_burial(runs, &self.background.spared),
            false => self.state.next_removal(&self.background.spared),
        }
    }

    pub(super) fn note_failure(&mut self, reason: String) -> &mut Failure {
        let failure = self.background.failure.get_or_insert_default();
        (failure.reason, failure.retry_at) = (reason, self.now.after(RETRY_AFTER));
        failure
    }

    pub(super) fn on_head_not_removed(&mut self, volume: VolumeId, reason: &str) {
        self.background.removing.remove(&volume);
        self.note_failure(format!("cannot remove the files of a deleted volume: {reason}"))
            .volumes
            .insert(volume);
    }

    /// Deleted volumes whose files may go, and are not being removed yet.
    fn waiting_for_removal(&self) -> impl Iterator<Item = VolumeId> {
        let all_dead = self.state.older_terms().next().is_none();
        let has_failed = |volume: &VolumeId| {
            self.background.failure.as_ref().is_some_and(|failure| failure.volumes.contains(volume))
        };
        self.state.removable_heads().filter(move |volume| {
            all_dead && !self.background.removing.contains(volume) && !has_failed(volume)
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
            self.background.reclaimed = self.now;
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
        let waiting = self.background.freeing.take_if(|(mark, _)| early || self.pipeline.is_settled(*mark));
        for batch in waiting.into_iter().flat_map(|(_, batches)| batches) {
            self.record(Record::BatchReusable { batch });
            self.background.reclaimed = self.now;
        }
        if self.background.freeing.is_none() {
            let batches: Vec<FreeBatchId> = self.state.confirmed_batches().take(BATCHES_PER_SLICE).collect();
            if !batches.is_empty() {
                self.background.freeing = Some((self.pipeline.mark(), batches));
            }
        }
    }

    /// Whether space is on its way back: from snapshots that were deleted, from their readers, to the file system. A reader
    /// that is connected, or may still be `coming_back`, confirms within two Renews; one that does not for a lease reads
    /// from a disk that hangs, or means no good, and nobody waits for it.
    pub(super) fn is_reclaiming(&self, coming_back: bool) -> bool {
        let since = self.background.reclaimed.max(self.began);
        let patient = self.now < since.after(self.config.client_lease);
        let will_confirm =
            |session: &SessionId| patient && (coming_back || self.connections.of_session(*session).is_some());
        self.background.punching != Punching::Idle
            || self.background.burying
            || !self.background.removing.is_empty()
            || self.waiting_for_removal().next().is_some()
            || self.state.awaited().any(|sessions| sessions.iter().all(will_confirm))
            || self.state.next_doomed().is_some()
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
        if self.background.removing.remove(&volume) {
            self.record(Record::HeadRemoved { volume });
            self.grants.space_came_back();
        }
    }

    /// An operator's session holds nothing but results for resends: a long absence ends it.
    fn sweep_operators(&mut self) {
        let now = self.now;
        let is_absent = |id: &SessionId| self.connections.of_session(*id).is_none();
        let operators = self.state.sessions().filter(|s| s.attached == Attached::Operator).map(|s| s.id);
        let absent: BTreeSet<SessionId> = operators.filter(is_absent).collect();
        self.background.absent.retain(|id, _| absent.contains(id));
        for id in absent {
            self.background.absent.entry(id).or_insert(now);
        }
        let late = |(&id, &since): (&SessionId, &Time)| (since.after(OPERATOR_PATIENCE) <= now).then_some(id);
        let late: Vec<SessionId> = self.background.absent.iter().filter_map(late).collect();
        for id in late {
            self.background.absent.remove(&id);
            self.end_session(id);
        }
    }
}
