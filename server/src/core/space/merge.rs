//! Merges the layers that no snapshot tells apart, one round at a time: record the intent, copy, switch the map, recall the old
//! locations.
//!
//! A round begins only when every earlier server is dead or fenced, because a late punch or copy would hit live data. Its
//! layers are not punched or removed during the copy, and its sources not before the recall has ended. A client hears of a
//! switch before any answer that names a new location.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use csnap_proto::message::merge::{Merge, Stall};
use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::{Epoch, Layer, Time, VolumeId};

use super::Space;
use super::merge_queue::Queue;
use super::merge_recall::Recalls;
use crate::core::ticks::TICK;
use crate::core::turn::{Turn, Work};
use crate::core::{Access, BatchId, ByVolume, Canary};
use crate::merge::{MergeFailure, MergeJob};
use crate::state::{MergePlan, Record, Session, Volume, Walk};

/// Groups that one turn looks at. After a takeover, most have nothing to merge.
const LOOKS_PER_TURN: usize = 16;

/// A diff that a merge has restarted gets this long for its next request.
const WALK_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Merging {
    is_enabled: bool,
    pub(super) queue: Queue,
    pub(super) recalls: Recalls,
    round: Option<(Merge, Phase)>,
    /// See [`Space::group_in_flux`].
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

impl Space {
    /// Queues every group that may need merging, and repeats the unfinished recalls of earlier servers.
    pub(crate) fn enable_merging(&mut self, turn: &mut Turn, access: &Access) {
        self.merging.is_enabled = true;
        for id in Vec::from_iter(turn.state().volumes().map(|volume| volume.id)) {
            let starts = turn.state().snapshots(id).map(|snapshot| snapshot.epoch.next());
            for group in starts.chain([Epoch::BEFORE_ALL]).filter_map(|epoch| turn.mergeable_group(id, epoch))
            {
                self.queue_group(id, group);
            }
            self.begin_recall(turn, access, id);
        }
    }

    /// The copy whose intent is settled, if it has not started yet.
    pub(crate) fn take_merge(&mut self, turn: &Turn) -> Option<MergeJob> {
        let (_, phase) = self.merging.round.as_mut().filter(|_| !turn.is_exiting())?;
        let Phase::Recording(batch, job) = phase else { return None };
        let job = turn.is_settled(*batch).then(|| job.clone())?;
        *phase = Phase::Copying { since: turn.now() };
        Some(job)
    }

    pub(crate) fn on_merge_copied(&mut self, now: Time, result: Result<(), MergeFailure>) {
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
    pub(crate) fn is_all_merged(&self) -> bool {
        let Merging { queue, recalls, round, .. } = &self.merging;
        !self.merging.is_enabled || (queue.is_empty() && recalls.is_empty() && round.is_none())
    }

    /// The group of a volume whose chunks are moving. The catalogue has no indexes of its layers, so only the first round makes the
    /// catalogue stale.
    pub(crate) fn group_in_flux(&self, volume: VolumeId) -> Option<Range<Epoch>> {
        self.merging.in_flux.get(&volume).cloned()
    }

    fn end_flux(&mut self, turn: &mut Turn, volume: VolumeId) {
        if self.merging.in_flux.remove(&volume).is_some() {
            turn.note_catalogue_change(false);
        }
    }

    /// The server drains, and switches no map any more.
    pub(crate) fn stop_merging(&mut self, turn: &mut Turn) {
        Vec::from_iter(self.merging.in_flux.keys().copied())
            .into_iter()
            .for_each(|volume| self.end_flux(turn, volume));
    }

    /// Whether a merge is about to fill dead ranges of the volume, or to empty their layers.
    pub(super) fn will_merge(&self, volume: VolumeId) -> bool {
        self.merging.is_enabled && self.merging.queue.is_moving(volume)
    }

    /// Keeps merges from restarting a client's [`Walk`] again and again.
    pub(crate) fn pause_merges_for(&mut self, turn: &Turn, request: &OperatorRequest) {
        let OperatorRequest::Diff { to, after, .. } = request else { return };
        let volume = turn.state().volume_by_name(&to.volume);
        if let Some(volume) = volume.filter(|volume| Walk::resume(volume, *after).restarts > 0) {
            self.merging.queue.delay(volume.id, turn.now().after(WALK_PAUSE));
        }
    }

    pub(super) fn merge_layers(&mut self, turn: &mut Turn, access: &Access) {
        if !self.merging.is_enabled {
            return;
        }
        self.switch_map(turn, access);
        self.end_recalls(turn);
        if self.merging.queue.is_empty()
            || (self.merging.queue.is_delayed(turn.now()) && self.has_guests(turn))
        {
            return;
        }
        for _ in 0..LOOKS_PER_TURN {
            if self.merging.round.is_some() || self.look_at_next_group(turn, access).is_none() {
                return;
            }
        }
    }

    /// Begins a round if the group allows one. `None` if there is no group, or pages of the map must be read first.
    fn look_at_next_group(&mut self, turn: &mut Turn, access: &Access) -> Option<()> {
        let is_ready = |volume: &Volume| volume.is_reclaimed() && volume.recall().is_none();
        let (id, epoch) =
            self.merging.queue.next(turn.now(), |id| turn.state().volume(id).is_some_and(is_ready))?;
        let (volume, failed) = (turn.state().volume(id)?, self.merging.queue.failed_layers(id, turn.now()));
        let (plan, job) = turn.attempt(Work::Merge, || plan_round(turn, volume, epoch, &failed))?;
        self.merging.queue.pass(id);
        match plan {
            MergePlan::Nothing => {
                self.merging.queue.on_group_done(id, epoch, volume.group_of(epoch), turn.now());
                self.end_flux(turn, id);
            }
            MergePlan::Checksum(target) => {
                self.merging.awaits_checksums = Some(target);
                self.merging.queue.delay(id, turn.now().after(TICK));
                let stall = self.checksumming.has_failed(target).then(|| Stall {
                    cause: format!("cannot compute the checksums of {}", target.path()),
                    cure: "see the server's log".to_owned(),
                });
                self.set_stall(turn, id, stall);
            }
            MergePlan::Copy(merge) => {
                let stall = self.hindrance(turn, access, volume);
                let may_begin = stall.is_none() && self.reclaim.layers().all(|layer| layer != merge.target);
                self.set_stall(turn, id, stall);
                if may_begin {
                    turn.record(Record::MergeBegun(merge.clone()));
                    let job = job.expect("every copy has a job");
                    assert!(self.merging.round.is_none(), "one merge at a time");
                    assert!(
                        merge.sources().all(|source| source != merge.target),
                        "a layer is not merged into itself"
                    );
                    self.merging.round = Some((merge, Phase::Recording(turn.mark_batch(), job)));
                } else {
                    return None;
                }
            }
        }
        Some(())
    }

    fn set_stall(&mut self, turn: &mut Turn, volume: VolumeId, stall: Option<Stall>) {
        if stall.is_some() {
            self.end_flux(turn, volume);
        }
        self.merging.queue.set_stall(volume, stall, turn.now());
    }

    fn switch_map(&mut self, turn: &mut Turn, access: &Access) {
        let Some((merge, Phase::Copied)) = &self.merging.round else { return };
        let id = merge.target.volume;
        let Some(volume) =
            turn.state().volume(id).filter(|volume| self.hindrance_by_client(turn, access, volume).is_none())
        else {
            self.merging.round = None;
            return;
        };
        let record = Record::MergeSwitched(merge.clone());
        if volume.is_reclaimed()
            && turn.has_pages_for(Work::Merge, || turn.state().rehearse(std::slice::from_ref(&record)))
        {
            let group = volume.group_of(merge.target.epoch);
            if self.merging.in_flux.insert(id, group.clone()) != Some(group) {
                turn.note_catalogue_change(true);
            }
            self.merging.round = None;
            turn.record(record);
            self.begin_recall(turn, access, id);
        }
    }

    fn hindrance(&self, turn: &Turn, access: &Access, volume: &Volume) -> Option<Stall> {
        let older =
            turn.state().older_servers().next().filter(|_| !turn.breaks(Canary::MergeBesideOlderServer));
        if let Some((term, node)) = older {
            let cause = format!("the server of term {term} on node {node} is not confirmed dead");
            return Some(Stall { cause, cure: cure_for_node(node) });
        }
        // Without holes, merging is the only way to free space. The copy then finds out whether it needs any.
        if self.watch.is_low && turn.capabilities().punch {
            return Some(crate::merge::lack_of_space());
        }
        self.hindrance_by_client(turn, access, volume)
    }

    fn hindrance_by_client(&self, turn: &Turn, access: &Access, volume: &Volume) -> Option<Stall> {
        if let Some(reader) = turn.state().late_reader(volume) {
            return Some(self.stall_by(access, reader, "still has a deleted snapshot open"));
        }
        let sessions = turn.state().sessions_through(volume.id);
        let absent = sessions.into_iter().find(|session| access.connection_of(session.id).is_none())?;
        Some(self.stall_by(access, absent, "is not connected"))
    }

    pub(super) fn stall_by(
        &self,
        access: &Access,
        Session { id, node, pid, .. }: &Session,
        if_connected: &str,
    ) -> Stall {
        let (what, cure) = match access.connection_of(*id) {
            Some(_) => (if_connected, "restart that process".to_owned()),
            None => ("is lost, and may still read the layers", cure_for_node(node)),
        };
        Stall { cause: format!("process {pid} on node {node} {what}"), cure }
    }

    pub(crate) fn queue_group(&mut self, volume: VolumeId, group: Range<Epoch>) {
        self.merging.queue.add(volume, group);
    }

    pub(crate) fn on_volume_deleted(&mut self, turn: &mut Turn, volume: VolumeId) {
        self.merging.queue.remove(volume);
        self.merging.recalls.remove(&volume);
        self.end_flux(turn, volume);
    }
}

fn plan_round(
    turn: &Turn,
    volume: &Volume,
    epoch: Epoch,
    failed: &BTreeSet<Layer>,
) -> (MergePlan, Option<MergeJob>) {
    let plan = turn.state().plan_merge(volume, epoch, failed);
    let MergePlan::Copy(merge) = &plan else { return (plan, None) };
    turn.state().rehearse(&[Record::MergeBegun(merge.clone())]);
    let job = MergeJob::new(turn.state(), volume, merge, turn.config().low_bytes);
    (plan, Some(job))
}

fn cure_for_node(node: &csnap_proto::Name) -> String {
    format!("start that node's agent, or power the node off and run csnap node fence {node} --fenced")
}
