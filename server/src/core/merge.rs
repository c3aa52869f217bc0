//! Merges the layers that no snapshot tells apart, one round at a time: record the intent, copy, switch the map, recall the old locations.
//!
//! Invariants:
//! - a round begins only when every earlier server is dead or fenced, because a late punch or copy would hit live data;
//! - the layers of a round are not punched or removed during the copy, and its sources not before the recall has ended;
//! - a client hears of a switch before any answer that names a new location.
//!
//! The copy is no [`Output`](super::Output), because that type is released and cannot gain a variant.

mod backlog;
mod queue;
mod recall;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use csnap_proto::message::merge::{Merge, Stall};
use csnap_proto::message::operate::{BirthCursor, OperatorRequest};
use csnap_proto::{Epoch, Feature, Layer, Time, VolumeId};

use self::queue::Queue;
use self::recall::Recalls;
use super::canary::Flaw;
use super::paging::Work;
use super::ticks::TICK;
use super::{BatchId, ByVolume, ServerCore};
use crate::merge::{MergeFailure, MergeJob};
use crate::state::{MergePlan, Record, Session, Volume, Walk};

/// Groups that one turn looks at. After a takeover, most have nothing to merge.
const LOOKS_PER_TURN: usize = 16;

/// A diff that a merge has restarted gets this long for its next request.
const WALK_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Merging {
    is_enabled: bool,
    queue: Queue,
    recalls: Recalls,
    round: Option<(Merge, Phase)>,
    /// See [`ServerCore::group_in_flux`].
    in_flux: ByVolume<Range<Epoch>>,
    /// A target whose checksums are to be made before others.
    pub(super) awaits_checksums: Option<Layer>,
}

#[derive(Debug)]
enum Phase {
    /// The copy may start when this batch is settled.
    Recording(BatchId, MergeJob),
    Copying {
        since: Time,
    },
    Copied,
}

impl Merging {
    pub(super) fn is_copying(&self, volume: VolumeId) -> bool {
        self.round.as_ref().is_some_and(|(merge, _)| merge.target.volume == volume)
    }

    /// The layers that a copy reads or writes.
    pub(super) fn layers_in_use(&self) -> impl Iterator<Item = Layer> {
        self.round.iter().flat_map(|(merge, _)| merge.sources().chain([merge.target]))
    }

    /// Whether layers are about to be released for punching. A client that hangs is not waited for beyond its `lease`.
    pub(super) fn will_release_layers(&self, now: Time, lease: Duration) -> bool {
        self.round.is_some() || self.recalls.values().any(|recall| now < recall.since.after(lease))
    }
}

impl ServerCore {
    /// Lets the core merge layers, in a pool with that feature. The caller must then call [`Self::take_merge`] after every turn.
    pub fn enable_merging(&mut self) {
        self.merging.is_enabled = true;
        for id in Vec::from_iter(self.state.volumes().map(|volume| volume.id)) {
            let starts = self.state.snapshots(id).map(|snapshot| snapshot.epoch.next());
            Vec::from_iter(starts.chain([Epoch::BEFORE_ALL]))
                .into_iter()
                .for_each(|epoch| self.queue_group(id, epoch));
            self.begin_recall(id);
        }
    }

    /// The copy to start now with [`Workbench::merge`](crate::work::Workbench::merge), if any.
    pub fn take_merge(&mut self) -> Option<MergeJob> {
        let (_, phase) = self.merging.round.as_mut().filter(|_| !self.exiting)?;
        let Phase::Recording(batch, job) = phase else { return None };
        let job = self.pipeline.is_settled(*batch).then(|| job.clone())?;
        *phase = Phase::Copying { since: self.now };
        Some(job)
    }

    /// Takes the result of that copy. A turn must follow.
    pub fn on_merge_copied(&mut self, now: Time, result: Result<(), MergeFailure>) {
        let Some((merge, Phase::Copying { since })) = self.merging.round.take() else {
            panic!("only a copy that was started can end");
        };
        self.merging.queue.on_copy_ended(now.since(since), now);
        match result {
            Ok(()) => {
                merge.sources().chain([merge.target]).for_each(|layer| self.merging.queue.on_success(layer));
                self.merging.round = Some((merge, Phase::Copied));
            }
            Err(failure) => self.merging.queue.on_failure(failure.layer, failure.stall(), now),
        }
    }

    /// Whether no layer is being merged or waits for that.
    #[must_use]
    pub fn is_all_merged(&self) -> bool {
        let Merging { queue, recalls, round, .. } = &self.merging;
        !self.merges() || (queue.is_empty() && recalls.is_empty() && round.is_none())
    }

    /// The group of a volume whose chunks are moving. The catalogue has no indexes of its layers, so only the first round makes the
    /// catalogue stale.
    #[must_use]
    pub fn group_in_flux(&self, volume: VolumeId) -> Option<Range<Epoch>> {
        self.merging.in_flux.get(&volume).cloned()
    }

    fn end_flux(&mut self, volume: VolumeId) {
        if self.merging.in_flux.remove(&volume).is_some() {
            self.catalogue.count(false);
        }
    }

    /// The server drains, and switches no map any more.
    pub(super) fn stop_merging(&mut self) {
        Vec::from_iter(self.merging.in_flux.keys().copied())
            .into_iter()
            .for_each(|volume| self.end_flux(volume));
    }

    fn merges(&self) -> bool {
        self.merging.is_enabled && self.features.has(Feature::MergedLayers)
    }

    /// Whether a merge is about to fill dead ranges of the volume, or to empty their layers.
    pub(super) fn will_merge(&self, volume: VolumeId) -> bool {
        self.merges() && self.merging.queue.is_moving(volume)
    }

    /// Called after a record was applied.
    pub(super) fn note_for_merging(&mut self, record: &Record) {
        match *record {
            Record::SnapshotCreate { volume, epoch, .. } | Record::SnapshotDelete { volume, epoch } => {
                self.queue_group(volume, epoch);
            }
            Record::SessionEnd { session } => {
                for recall in self.merging.recalls.values_mut() {
                    recall.waiting.remove(&session);
                }
            }
            Record::VolumeDelete { volume } => {
                self.merging.queue.remove(volume);
                self.merging.recalls.remove(&volume);
                self.end_flux(volume);
            }
            _ => {}
        }
    }

    fn queue_group(&mut self, id: VolumeId, epoch: Epoch) {
        let Some(volume) = self.state.volume(id) else { return };
        let group = volume.group_of(epoch);
        if volume.may_merge(&group) {
            self.merging.queue.add(id, group);
        }
    }

    /// Keeps merges from restarting a client's [`Walk`] again and again.
    pub(super) fn pause_merges_for(&mut self, request: &OperatorRequest) {
        let (volume, after): (_, Option<BirthCursor>) = match request {
            OperatorRequest::Diff { to, after, .. } => (self.state.volume_by_name(&to.volume), *after),
            OperatorRequest::Mapped { volume, after } => (self.state.volume(*volume), *after),
            _ => return,
        };
        if let Some(volume) = volume.filter(|volume| Walk::resume(volume, after).restarts > 0) {
            self.merging.queue.delay(volume.id, self.now.after(WALK_PAUSE));
        }
    }

    pub(super) fn merge_layers(&mut self) {
        if !self.merges() {
            return;
        }
        self.switch_map();
        self.end_recalls();
        if self.merging.queue.is_empty() || (self.merging.queue.is_resting(self.now) && self.has_guests()) {
            return;
        }
        for _ in 0..LOOKS_PER_TURN {
            if self.merging.round.is_some() || self.look_at_next_group().is_none() {
                return;
            }
        }
    }

    /// Begins a round if the group allows one. `None` if there is no group, or pages of the map must be read first.
    fn look_at_next_group(&mut self) -> Option<()> {
        let is_ready = |volume: &Volume| volume.is_reclaimed() && volume.recall().is_none();
        let (id, epoch) =
            self.merging.queue.next(self.now, |id| self.state.volume(id).is_some_and(is_ready))?;
        let (volume, failed) = (self.state.volume(id)?, self.merging.queue.failed_layers(id, self.now));
        let (plan, job) = self.attempt(Work::Merge, || self.plan_round(volume, epoch, &failed))?;
        self.merging.queue.pass(id);
        match plan {
            MergePlan::Nothing => {
                self.merging.queue.on_group_done(id, epoch, volume.group_of(epoch), self.now);
                self.end_flux(id);
            }
            MergePlan::Checksum(target) => {
                self.merging.awaits_checksums = Some(target);
                self.merging.queue.delay(id, self.now.after(TICK));
                let stall = self.summing.has_failed(target).then(|| Stall {
                    cause: format!("cannot compute the checksums of {}", target.path()),
                    cure: "see the server's log".to_owned(),
                });
                self.set_stall(id, stall);
            }
            MergePlan::Copy(merge) => {
                let stall = self.hindrance(volume);
                let may_begin = stall.is_none() && self.reclaim.layers().all(|layer| layer != merge.target);
                self.set_stall(id, stall);
                if may_begin {
                    self.record(Record::MergeBegun(merge.clone()));
                    let job = job.expect("every copy has a job");
                    self.merging.round = Some((merge, Phase::Recording(self.pipeline.mark(), job)));
                } else {
                    return None;
                }
            }
        }
        Some(())
    }

    fn set_stall(&mut self, volume: VolumeId, stall: Option<Stall>) {
        if stall.is_some() {
            self.end_flux(volume);
        }
        self.merging.queue.set_stall(volume, stall, self.now);
    }

    fn plan_round(
        &self,
        volume: &Volume,
        epoch: Epoch,
        failed: &BTreeSet<Layer>,
    ) -> (MergePlan, Option<MergeJob>) {
        let plan = self.state.plan_merge(volume, epoch, failed);
        let MergePlan::Copy(merge) = &plan else { return (plan, None) };
        self.state.rehearse(&[Record::MergeBegun(merge.clone())]);
        let job = MergeJob::new(&self.state, volume, merge, self.config.low_bytes);
        (plan, Some(job))
    }

    fn switch_map(&mut self) {
        let Some((merge, Phase::Copied)) = &self.merging.round else { return };
        let id = merge.target.volume;
        let Some(volume) = self.state.volume(id).filter(|volume| self.hindrance_by_client(volume).is_none())
        else {
            self.merging.round = None;
            return;
        };
        let record = Record::MergeSwitched(merge.clone());
        if volume.is_reclaimed()
            && self.has_pages_for(Work::Merge, || self.state.rehearse(std::slice::from_ref(&record)))
        {
            let group = volume.group_of(merge.target.epoch);
            if self.merging.in_flux.insert(id, group.clone()) != Some(group) {
                self.catalogue.count(true);
            }
            self.merging.round = None;
            self.record(record);
            self.begin_recall(id);
        }
    }

    fn hindrance(&self, volume: &Volume) -> Option<Stall> {
        let older = self
            .state
            .older_servers()
            .next()
            .filter(|_| !self.config.broken.has(Flaw::MergeBesideOlderServer));
        if let Some((term, node)) = older {
            let cause = format!("the server of term {term} on node {node} is not confirmed dead");
            return Some(Stall { cause, cure: cure_for_node(node) });
        }
        // Without holes, merging is the only way to free space. The copy then finds out whether it needs any.
        if self.watch.is_low && self.capabilities.punch {
            return Some(crate::merge::lack_of_space());
        }
        self.hindrance_by_client(volume)
    }

    fn hindrance_by_client(&self, volume: &Volume) -> Option<Stall> {
        if let Some(reader) = self.state.late_reader(volume) {
            return Some(self.stall_by(reader, "still has a deleted snapshot open"));
        }
        let sessions = self.state.sessions_through(volume.id);
        let deaf = sessions.into_iter().find(|session| self.follower(session.id).is_none())?;
        Some(self.stall_by(deaf, "is of an older release"))
    }

    fn stall_by(&self, Session { id, node, pid, .. }: &Session, if_connected: &str) -> Stall {
        let (what, cure) = match self.connections.of_session(*id) {
            Some(_) => (if_connected, "restart that process".to_owned()),
            None => ("is lost, and may still read the layers", cure_for_node(node)),
        };
        Stall { cause: format!("process {pid} on node {node} {what}"), cure }
    }
}

fn cure_for_node(node: &csnap_proto::Name) -> String {
    format!("start that node's agent, or power the node off and run csnap node fence {node} --fenced")
}
