//! The server's part in backups and restores, which is to act on their labels.
//!
//! Invariant: nobody but the process that fills a draft can write it, and it gets no other name until it is complete.

use std::collections::BTreeMap;

use csnap_proto::message::label::{
    DRAFT, DRAFT_OF, FOR_SCHEDULE, KEEP, Labels, PENDING, REPOSITORY, RESTORED,
};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::{Epoch, InstanceId, Name, VolumeId};

use super::{ServerCore, retention};
use crate::state::{Clock, PolicyRecord, Record, Stamp};

impl ServerCore {
    /// `None` unless the volume is a draft.
    pub(super) fn writer_of_draft(&self, volume: VolumeId) -> Option<&str> {
        Some(self.state.policies().labels().get(&(volume, None))?.get(DRAFT)?)
    }

    pub(super) fn is_draft_of(&self, volume: VolumeId, instance: InstanceId) -> bool {
        self.writer_of_draft(volume).is_some_and(|writer| writer == instance.to_string())
    }

    pub(super) fn check_draft(&self, volume: VolumeId, writer: InstanceId) -> Result<(), Refusal> {
        if self.writer_of_draft(volume).is_none() || self.is_draft_of(volume, writer) {
            Ok(())
        } else {
            Err(unfinished())
        }
    }

    /// In the step that renames a volume.
    pub(super) fn end_draft(&mut self, volume: VolumeId) -> Result<(), Refusal> {
        match self.writer_of_draft(volume) {
            None => Ok(()),
            Some("") => self
                .label((volume, None), [DRAFT, DRAFT_OF].map(|key| (key.to_owned(), None)).into(), None)
                .map(drop),
            Some(_) => Err(unfinished()),
        }
    }

    fn snapshot_labels(&self, volume: VolumeId) -> impl Iterator<Item = (Epoch, &Labels)> {
        let snapshots = (volume, Some(Epoch::BEFORE_ALL))..=(volume, Some(Epoch(u64::MAX)));
        let all = self.state.policies().labels().range(snapshots);
        all.filter_map(|(&(_, epoch), labels)| Some((epoch?, &**labels)))
            .filter(move |(epoch, _)| !self.state.is_doomed(volume, *epoch))
    }

    /// The restored or moved snapshots that the next run of a schedule takes over. Each counts as a daily, weekly or monthly one by its
    /// creation, and its age begins `now`.
    pub(super) fn stamps_to_adopt(&self, volume: VolumeId, now: Clock) -> BTreeMap<Epoch, Stamp> {
        let mut stamps = BTreeMap::new();
        for (epoch, _) in self.snapshot_labels(volume).filter(|(_, labels)| labels.contains_key(RESTORED)) {
            if let Some(snapshot) = self.state.snapshot(volume, epoch) {
                let taken = Clock { wall: snapshot.created, ..now };
                stamps.insert(epoch, retention::stamp(taken, &stamps, self.time_of_day(volume)));
            }
        }
        stamps
    }

    fn retain_snapshot_labels(&mut self, volume: VolumeId, stays: impl Fn(&str, &str) -> bool) {
        let change = |(epoch, old): (Epoch, &Labels)| {
            let mut labels = old.clone();
            labels.retain(|key, value| stays(key, value));
            (labels != *old).then_some(PolicyRecord::Labelled((volume, Some(epoch)), labels))
        };
        for record in Vec::from_iter(self.snapshot_labels(volume).filter_map(change)) {
            self.record(Record::Policy(record));
        }
    }

    /// Keeps a schedule from taking over a restored or moved snapshot.
    pub(super) fn withhold_from_schedule(&mut self, volume: VolumeId, epoch: Epoch) {
        let id = (volume, Some(epoch));
        let mut labels =
            self.state.policies().labels().get(&id).map(|all| Labels::clone(all)).unwrap_or_default();
        if labels.remove(RESTORED).is_some() {
            self.record(Record::Policy(PolicyRecord::Labelled(id, labels)));
        }
    }

    /// Its snapshots become ordinary ones, including those that the schedule has not taken over yet.
    pub(super) fn unschedule(&mut self, volume: VolumeId) {
        self.retain_snapshot_labels(volume, |key, _| key != RESTORED);
        self.record(Record::Policy(PolicyRecord::Unscheduled(volume)));
    }

    /// After a run of its schedule, which takes over the restored snapshots, and lets go of those that were kept for backups that it no
    /// longer makes.
    pub(super) fn review_kept(&mut self, volume: VolumeId, now: Clock) {
        let policies = self.state.policies();
        let Some(schedule) = policies.schedule_of(volume) else { return };
        let repository = policies.options(schedule).backup.as_ref().map(|plan| plan.repository.clone());
        for (epoch, stamp) in self.stamps_to_adopt(volume, now) {
            self.record(Record::Policy(PolicyRecord::Stamped(volume, epoch, stamp)));
        }
        self.retain_snapshot_labels(volume, |key, value| match key.strip_prefix(KEEP) {
            Some(PENDING) => repository.is_some(),
            Some(owner) if value == FOR_SCHEDULE => {
                owner.strip_prefix(REPOSITORY) == repository.as_ref().map(Name::as_str)
            }
            _ => key != RESTORED,
        });
    }
}

pub(super) fn unfinished() -> Refusal {
    Refusal::new(
        RefusalKind::Busy,
        "the volume is an unfinished restore, receive or move; repeat that command, or delete the volume",
    )
}
