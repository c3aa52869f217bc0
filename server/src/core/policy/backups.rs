//! The server's part in backups and restores, which is to act on their labels.
//!
//! Invariant: nobody but the process that fills a draft can write it, and it gets no other name until it is complete.

use std::collections::BTreeMap;

use csnap_proto::message::label::{
    DRAFT, DRAFT_OF, FOR_SCHEDULE, KEEP, Labels, PENDING, REPOSITORY, RESTORED,
};
use csnap_proto::{Epoch, Name, VolumeId};

use super::{Policy, retention};
use crate::core::Outcome;
use crate::core::turn::{Turn, unfinished};
use crate::state::{Clock, PolicyRecord, Record, Stamp};

impl Policy {
    /// In the step that renames a volume.
    pub(super) fn end_draft(&self, turn: &mut Turn, volume: VolumeId) -> Outcome<()> {
        match turn.writer_of_draft(volume) {
            None => Ok(()),
            Some("") => self
                .label(turn, (volume, None), [DRAFT, DRAFT_OF].map(|key| (key.to_owned(), None)).into(), None)
                .map(drop),
            Some(_) => Err(unfinished()),
        }
    }

    /// The restored or moved snapshots that the next run of a schedule takes over. Each counts as a daily, weekly or monthly one by its
    /// creation, and its age begins `now`.
    pub(super) fn stamps_to_adopt(
        &self,
        turn: &Turn,
        volume: VolumeId,
        now: Clock,
    ) -> BTreeMap<Epoch, Stamp> {
        let mut stamps = BTreeMap::new();
        for (epoch, _) in snapshot_labels(turn, volume).filter(|(_, labels)| labels.contains_key(RESTORED)) {
            if let Some(snapshot) = turn.state().snapshot(volume, epoch) {
                let taken = Clock { wall: snapshot.created, ..now };
                stamps.insert(epoch, retention::stamp(taken, &stamps, self.time_of_day(turn, volume)));
            }
        }
        stamps
    }

    /// Keeps a schedule from taking over a restored or moved snapshot.
    pub(super) fn withhold_from_schedule(&self, turn: &mut Turn, volume: VolumeId, epoch: Epoch) {
        let id = (volume, Some(epoch));
        let mut labels =
            turn.state().policies().labels().get(&id).map(|all| Labels::clone(all)).unwrap_or_default();
        if labels.remove(RESTORED).is_some() {
            turn.record(Record::Policy(PolicyRecord::Labelled(id, labels)));
        }
    }

    /// Removes a volume's schedule. Its snapshots become ordinary ones, including those that the schedule has not taken over
    /// yet.
    pub(super) fn unschedule(&self, turn: &mut Turn, volume: VolumeId) {
        retain_snapshot_labels(turn, volume, |key, _| key != RESTORED);
        turn.record(Record::Policy(PolicyRecord::Unscheduled(volume)));
    }

    /// After a run, the schedule takes over the volume's restored snapshots. It also releases the bases of backups that it no
    /// longer makes.
    pub(super) fn review_kept(&self, turn: &mut Turn, volume: VolumeId, now: Clock) {
        let policies = turn.state().policies();
        let Some(schedule) = policies.schedule_of(volume) else { return };
        let repository = policies.options(schedule).backup.as_ref().map(|plan| plan.repository.clone());
        for (epoch, stamp) in self.stamps_to_adopt(turn, volume, now) {
            turn.record(Record::Policy(PolicyRecord::Stamped(volume, epoch, stamp)));
        }
        retain_snapshot_labels(turn, volume, |key, value| match key.strip_prefix(KEEP) {
            Some(PENDING) => repository.is_some(),
            Some(owner) if value == FOR_SCHEDULE => {
                owner.strip_prefix(REPOSITORY) == repository.as_ref().map(Name::as_str)
            }
            _ => key != RESTORED,
        });
    }
}

fn snapshot_labels(turn: &Turn, volume: VolumeId) -> impl Iterator<Item = (Epoch, &Labels)> {
    let snapshots = (volume, Some(Epoch::BEFORE_ALL))..=(volume, Some(Epoch(u64::MAX)));
    let all = turn.state().policies().labels().range(snapshots);
    all.filter_map(|(&(_, epoch), labels)| Some((epoch?, &**labels)))
        .filter(move |(epoch, _)| !turn.state().is_doomed(volume, *epoch))
}

fn retain_snapshot_labels(turn: &mut Turn, volume: VolumeId, stays: impl Fn(&str, &str) -> bool) {
    let change = |(epoch, old): (Epoch, &Labels)| {
        let mut labels = old.clone();
        labels.retain(|key, value| stays(key, value));
        (labels != *old).then_some(PolicyRecord::Labelled((volume, Some(epoch)), labels))
    };
    for record in Vec::from_iter(snapshot_labels(turn, volume).filter_map(change)) {
        turn.record(Record::Policy(record));
    }
}
