//! Reclaims the space of deleted snapshots and volumes. The work is done in slices, at most one for each batch, so that it
//! never delays a request for long.

use std::time::Duration;

use csnap_proto::{Epoch, FreeBatchId, SessionId, VolumeId};

use super::Space;
use super::punch::{GENTLE_PUNCH_BYTES, PUNCH_SLICE_EXTENTS};
use crate::core::ticks::TICK;
use crate::core::turn::{Turn, Work};
use crate::core::{Access, Canary, Data, Output};
use crate::state::{Burial, Origin, Record, cost_of};

/// The most records in one slice. They take a small snapshot from its first version to its sealed batch, so that many deletes
/// do not each wait for several syncs.
const SLICE_RECORDS_MAX: usize = 6;

/// The most batches of frees that become reusable in one slice: tens of thousands of locations, or a few milliseconds.
const BATCHES_PER_SLICE: usize = 8;

/// With dead chunks in more layers than this, the pool has a backlog, and small layers are reclaimed unthrottled.
const BACKLOG_LAYERS: usize = 64;

/// Small layers that are reclaimed at once during a backlog. Each waits for a dozen round trips to the storage, so one at a time
/// is slower than schedules, which snapshot many volumes in one batch.
const LAYERS_AT_ONCE_MAX: usize = 16;

/// For this long after a takeover, a write waits for the space of an earlier server. On one host, that server is confirmed dead
/// within a second.
const TAKEOVER_GRACE: Duration = Duration::from_secs(5);

impl Space {
    /// Begins one more punch or removal of a layer, if there is any to begin.
    pub(super) fn reclaim_next_layer(&mut self, turn: &mut Turn, out: &mut Vec<Output>) -> Option<()> {
        let under_way = self.reclaim.layers().len();
        let has_backlog = turn.state().has_dead_in_more_than(BACKLOG_LAYERS);
        if under_way >= if has_backlog { LAYERS_AT_ONCE_MAX } else { 1 } {
            return None;
        }
        let burial = self.search_burial(turn)?;
        let (Burial::Punch { layer, .. } | Burial::Remove { layer }) = burial;
        let is_unthrottled = has_backlog && turn.state().dead_bytes_in(layer) < GENTLE_PUNCH_BYTES;
        if under_way > 0 && !is_unthrottled {
            return None;
        }
        assert!(
            self.merging.layers_in_use().all(|merged| merged != layer),
            "no layer is reclaimed during its merge"
        );
        self.reclaim.begin_layer(burial.clone());
        let bury = Output::Bury { burial, gently_above: self.gently_above(turn).filter(|_| !is_unthrottled) };
        if turn.breaks(Canary::BuryBeforeRecord) {
            out.push(bury);
        } else {
            turn.after_commit(bury);
        }
        Some(())
    }

    pub(super) fn remove_next_volume(&mut self, turn: &mut Turn, data: &mut Data, out: &mut Vec<Output>) {
        let next = if self.reclaim.is_removing() { None } else { self.waiting_for_removal(turn).next() };
        let Some(volume) = next.filter(|volume| {
            turn.has_pages_for(Work::RemoveFiles(*volume), || self.removal_of(turn, *volume))
        }) else {
            return;
        };
        assert!(turn.state().volume(volume).is_none(), "only the files of a deleted volume are removed");
        self.reclaim.begin_removal(volume);
        if turn.state().removable_origin(volume) != Some(&Origin::Pool) {
            // An adopted origin belongs to its owner.
            return self.on_head_removed(turn, data, volume);
        }
        let removal = self.removal_of(turn, volume);
        if turn.breaks(Canary::RemoveBeforeRecord) {
            out.push(removal);
        } else {
            turn.after_commit(removal);
        }
    }

    fn search_burial(&mut self, turn: &Turn) -> Option<Burial> {
        if !self.reclaim.may_search_layers(turn.now()) {
            return None;
        }
        let found = turn.attempt(Work::Punch, || self.next_burial(turn, PUNCH_SLICE_EXTENTS))?;
        if found.is_none() && !(turn.capabilities().punch && self.is_all_merged()) {
            self.reclaim.pause_layer_search(turn.now().after(TICK));
        }
        found
    }

    fn next_burial(&self, turn: &Turn, runs: usize) -> Option<Burial> {
        let in_use = self.merging.layers_in_use().chain(self.reclaim.layers());
        let spared = self.reclaim.failed_layers().iter().copied().chain(in_use).collect();
        let (can_wait, after) = (self.can_dead_space_wait(turn), self.reclaim.last_volume());
        turn.state().next_burial_of(after, runs, &spared, |volume| match turn.capabilities().punch {
            // A merge that overwrites small ranges in place keeps their file contiguous.
            true if can_wait && self.will_merge(volume) => GENTLE_PUNCH_BYTES,
            true => 0,
            false => u64::MAX,
        })
    }

    /// The deleted volumes whose files may be removed, and are not being removed yet.
    fn waiting_for_removal(&self, turn: &Turn) -> impl Iterator<Item = VolumeId> {
        let all_dead = turn.state().older_terms().next().is_none();
        turn.state().removable_heads().filter(move |volume| {
            all_dead && self.reclaim.may_remove(*volume) && !self.merging.is_copying(*volume)
        })
    }

    /// The output that removes the files of a volume that was deleted, or whose creation failed.
    pub(crate) fn removal_of(&self, turn: &Turn, volume: VolumeId) -> Output {
        let (layers, is_read) = (turn.state().removable_layers(volume), turn.state().is_read(volume));
        Output::RemoveHead { volume, layers, is_read, gently_above: self.gently_above(turn) }
    }

    /// Removes a slice of dead versions from the map, of one deleted snapshot or of several small ones.
    pub(super) fn reclaim_slice(&mut self, turn: &mut Turn, data: &mut Data) {
        let mut budget = turn.config().reap_slice_versions;
        for _ in 0..SLICE_RECORDS_MAX {
            let next = || {
                turn.state()
                    .next_reap(budget)
                    .inspect(|record| turn.state().rehearse(std::slice::from_ref(record)))
            };
            let Some(record) = turn.attempt(Work::Reclaim, next).flatten() else { return };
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
            turn.record(record);
            self.reclaim.on_progress(turn.now());
            data.on_space_freed();
            if budget == 0 {
                return;
            }
        }
    }

    /// Makes batches of frees reusable once every session has confirmed them, and those confirmations are settled.
    pub(super) fn free_confirmed(&mut self, turn: &mut Turn) {
        if turn.breaks(Canary::ReuseHeldSpace) {
            forget_for_everybody(turn);
        }
        let early = turn.breaks(Canary::FreeBeforeRecord);
        for batch in self.reclaim.take_settled(|mark| early || turn.is_settled(mark)) {
            turn.record(Record::BatchReusable { batch });
            self.reclaim.on_progress(turn.now());
        }
        if !self.reclaim.is_freeing() {
            let batches: Vec<FreeBatchId> =
                turn.state().confirmed_batches().take(BATCHES_PER_SLICE).collect();
            if !batches.is_empty() {
                self.reclaim.free_after(turn.mark_batch(), batches);
            }
        }
    }

    /// Whether deleted data is still being freed. A reader that is connected, or may be `coming_back`, confirms within two
    /// renewals. A reader that has not confirmed for a whole lease hangs, and is not waited for.
    fn is_reclaiming(&self, turn: &Turn, access: &Access, coming_back: bool) -> bool {
        let since = self.reclaim.last_progress().max(turn.began());
        let is_recent = turn.now() < since.after(turn.config().client_lease);
        let will_confirm =
            |session: &SessionId| is_recent && (coming_back || access.connection_of(*session).is_some());
        self.reclaim.is_busy()
            || self.merging.will_release_layers(turn.now(), turn.config().client_lease)
            || self.waiting_for_removal(turn).next().is_some()
            || turn.state().awaited().any(|sessions| sessions.iter().all(will_confirm))
            || turn.state().next_doomed().is_some()
            || self.next_to_purge(turn, access).is_some()
            || self.has_dead_versions(turn)
            || turn.attempt(Work::ForeseeSpace, || self.next_burial(turn, 1).is_some()) != Some(false)
    }

    /// The search reads a page only if a volume has dead versions, so a missing page means yes.
    pub(super) fn has_dead_versions(&self, turn: &Turn) -> bool {
        turn.if_in_memory(|| turn.state().next_reap(1).is_some()) != Some(false)
    }

    pub(crate) fn on_head_removed(&mut self, turn: &mut Turn, data: &mut Data, volume: VolumeId) {
        if self.reclaim.end_removal(volume) {
            turn.record(Record::HeadRemoved { volume });
            data.on_space_freed();
        }
    }

    pub(crate) fn on_buried(
        &mut self,
        turn: &mut Turn,
        data: &mut Data,
        burial: Burial,
        failed: Option<String>,
    ) {
        let (Burial::Punch { layer, .. } | Burial::Remove { layer }) = &burial;
        let has_failed = failed.is_some();
        self.reclaim.end_layer(*layer, failed);
        if has_failed {
            return;
        }
        turn.record(match burial {
            Burial::Punch { layer, ranges, .. } => Record::LayerPunched { layer, ranges },
            Burial::Remove { layer } => Record::LayerRemoved { layer },
        });
        data.on_space_freed();
    }

    /// Whether it is too early to refuse a write: deleted data is being freed, or an earlier server is about to be confirmed
    /// dead.
    pub(crate) fn space_may_come_back(&self, turn: &Turn, access: &Access) -> bool {
        let taking_over = turn.now() < turn.began().after(TAKEOVER_GRACE);
        self.is_reclaiming(turn, access, taking_over)
            || (taking_over && turn.state().older_terms().next().is_some())
    }

    /// The next snapshot to purge, or the volume itself after its last. A snapshot that is attached waits for its readers.
    pub(crate) fn next_to_purge(&self, turn: &Turn, access: &Access) -> Option<(VolumeId, Option<Epoch>)> {
        let mut purging =
            turn.state().policies().trash().iter().filter(|(_, trashed)| trashed.period_ms.is_none());
        purging.find_map(|(&volume, _)| {
            if turn.kept_snapshots(volume).next().is_none() {
                return Some((volume, None));
            }
            let unread = turn
                .kept_snapshots(volume)
                .find(|epoch| access.check_unread(turn, volume, *epoch).is_ok())?;
            Some((volume, Some(unread)))
        })
    }

    pub(crate) fn on_head_not_removed(&mut self, turn: &Turn, volume: VolumeId, reason: &str) {
        self.reclaim.on_removal_failed(volume, reason, turn.now());
    }

    /// Why space is not being freed, for `csnap status`.
    pub(crate) fn reclaim_failures(&self) -> impl Iterator<Item = String> {
        self.reclaim.failures()
    }
}

/// For a canary only: confirms frees on behalf of sessions that have not done so.
fn forget_for_everybody(turn: &mut Turn) {
    let last = |id: SessionId| turn.state().unconfirmed_frees(id).last().map(|(upto, _)| (id, upto));
    let confirmed: Vec<_> = turn.state().sessions().filter_map(|session| last(session.id)).collect();
    for (session, upto) in confirmed {
        turn.record(Record::FreesConfirmed { session, upto });
    }
}
