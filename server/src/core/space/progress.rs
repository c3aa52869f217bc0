//! The progress of giving space back: what is under way, and what has failed.
//!
//! Invariant: at most one punch of the arenas, one removal of a volume, and for each layer one punch or removal are under way.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::{FreeBatchId, Layer, Time, VolumeId};

use crate::core::BatchId;
use crate::state::Burial;

/// Space that could not be freed is tried again after this. Such a failure harms no guest, so it must not end the server.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The state of punching free space out of the arenas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Punching {
    /// There was nothing to punch.
    #[default]
    Idle,
    /// A slice is under way.
    Since(Time),
    /// A slice is over, and guests come first.
    DelayedUntil(Time),
    /// A slice is over, and there are no guests, or space is short.
    Unthrottled,
}

/// Space that could not be freed, and is left alone for now.
#[derive(Debug, Default)]
struct Failure {
    /// The cause of the last failure.
    reason: String,
    in_arenas: bool,
    volumes: BTreeSet<VolumeId>,
    retry_at: Time,
}

#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    punching: Punching,
    /// The punches and removals of layers that are under way.
    burials: BTreeMap<Layer, Burial>,
    /// The volume of the last punch or removal. Volumes take turns.
    last_volume: Option<VolumeId>,
    /// Layers whose dead space this server could not free, and the reason for the last one.
    failed_layers: BTreeSet<Layer>,
    layer_failure: Option<String>,
    /// Where holes cannot be punched, or merges are due, dead chunks pile up in many layers. Those are searched once a tick, not once a turn.
    next_layer_search: Time,
    /// The deleted volume whose files are being removed. One removal at a time bounds the load on guests.
    removing: Option<VolumeId>,
    failure: Option<Failure>,
    /// Batches of frees that every reader has confirmed. They become reusable once the journal's batch is settled.
    freeing: Option<(BatchId, Vec<FreeBatchId>)>,
    /// When a version was last deleted or moved, or a batch became reusable.
    last_progress: Time,
}

impl Reclaim {
    pub(super) fn on_tick(&mut self, now: Time) {
        self.failure.take_if(|failure| failure.retry_at <= now);
    }

    pub(super) fn on_progress(&mut self, now: Time) {
        self.last_progress = now;
    }

    pub(super) fn last_progress(&self) -> Time {
        self.last_progress
    }

    /// Whether the storage is freeing something, or is about to go on.
    pub(super) fn is_busy(&self) -> bool {
        self.punching != Punching::Idle || !self.burials.is_empty() || self.removing.is_some()
    }

    /// Why space is not being freed, for `csnap status`.
    pub(super) fn failures(&self) -> impl Iterator<Item = String> {
        let layers = self
            .layer_failure
            .as_ref()
            .map(|why| format!("space in {} layers could not be reclaimed: {why}", self.failed_layers.len()));
        layers.into_iter().chain(self.failure.as_ref().map(|failure| failure.reason.clone()))
    }

    fn fail(&mut self, reason: String, now: Time) -> &mut Failure {
        let failure = self.failure.get_or_insert_default();
        (failure.reason, failure.retry_at) = (reason, now.after(RETRY_AFTER));
        failure
    }

    pub(super) fn punching(&self) -> Punching {
        self.punching
    }

    pub(super) fn has_punch_failed(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.in_arenas)
    }

    pub(super) fn set_punching(&mut self, next: Punching) {
        assert!(
            !matches!((self.punching, next), (Punching::Since(_), Punching::Since(_))),
            "one punch at a time"
        );
        self.punching = next;
    }

    pub(super) fn on_punch_failed(&mut self, reason: &str, now: Time) {
        self.punching = Punching::Idle;
        self.fail(format!("cannot free the space of deleted snapshots: {reason}"), now).in_arenas = true;
    }

    pub(super) fn may_search_layers(&self, now: Time) -> bool {
        now >= self.next_layer_search
    }

    pub(super) fn pause_layer_search(&mut self, until: Time) {
        self.next_layer_search = until;
    }

    pub(super) fn failed_layers(&self) -> &BTreeSet<Layer> {
        &self.failed_layers
    }

    /// The layers that are being punched or removed.
    pub(super) fn layers(&self) -> impl ExactSizeIterator<Item = Layer> {
        self.burials.keys().copied()
    }

    pub(super) fn last_volume(&self) -> Option<VolumeId> {
        self.last_volume
    }

    pub(super) fn is_removing_layer(&self, layer: Layer) -> bool {
        self.burials.get(&layer) == Some(&Burial::Remove { layer })
    }

    pub(super) fn begin_layer(&mut self, burial: Burial) {
        let (Burial::Punch { layer, .. } | Burial::Remove { layer }) = burial;
        self.last_volume = Some(layer.volume);
        assert!(self.burials.insert(layer, burial).is_none(), "one punch or removal of a layer at a time");
    }

    pub(super) fn end_layer(&mut self, layer: Layer, failure: Option<String>) {
        assert!(self.burials.remove(&layer).is_some(), "only a punch or removal that was started can end");
        if failure.is_some() {
            self.failed_layers.insert(layer);
            self.layer_failure = failure;
        }
    }

    pub(super) fn is_removing(&self) -> bool {
        self.removing.is_some()
    }

    /// Whether a deleted volume is neither being removed, nor waiting for a retry.
    pub(super) fn may_remove(&self, volume: VolumeId) -> bool {
        self.removing != Some(volume)
            && self.failure.as_ref().is_none_or(|failure| !failure.volumes.contains(&volume))
    }

    pub(super) fn begin_removal(&mut self, volume: VolumeId) {
        assert!(self.removing.replace(volume).is_none(), "one removal at a time");
    }

    /// `false` for the files of a volume whose creation failed, which are removed without being tracked.
    pub(super) fn end_removal(&mut self, volume: VolumeId) -> bool {
        self.removing.take_if(|removing| *removing == volume).is_some()
    }

    pub(super) fn on_removal_failed(&mut self, volume: VolumeId, reason: &str, now: Time) {
        self.end_removal(volume);
        self.fail(format!("cannot remove the files of a deleted volume: {reason}"), now)
            .volumes
            .insert(volume);
    }

    pub(super) fn is_freeing(&self) -> bool {
        self.freeing.is_some()
    }

    pub(super) fn free_after(&mut self, mark: BatchId, batches: Vec<FreeBatchId>) {
        assert!(self.freeing.replace((mark, batches)).is_none(), "one set of batches at a time");
    }

    /// The batches that waited for a mark that `is_settled`.
    pub(super) fn take_settled(&mut self, is_settled: impl FnOnce(BatchId) -> bool) -> Vec<FreeBatchId> {
        self.freeing.take_if(|(mark, _)| is_settled(*mark)).map(|(_, batches)| batches).unwrap_or_default()
    }
}
