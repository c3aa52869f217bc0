//! The server's part in backups and restores, which is to act on their labels.
//!
//! Invariant: nobody but its restore can write a draft, and it gets no other name until it is complete.

use std::collections::BTreeMap;

use csnap_proto::message::label::{
    DRAFT, DRAFT_OF, FOR_SCHEDULE, KEEP, Labels, PENDING, REPOSITORY, RESTORED,
};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::{Epoch, InstanceId, VolumeId};

use super::{ServerCore, retention};
use crate::state::{Clock, PolicyRecord, Record};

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

    /// After a run of its schedule, which takes over the restored snapshots, and lets go of those that were kept for backups that it no
    /// longer makes.
    pub(super) fn review_kept(&mut self, volume: VolumeId, now: Clock) {
        let policies = self.state.policies();
        let Some(schedule) = policies.schedule_of(volume) else { return };
        let repository = policies.options(schedule).backup.as_ref().map(|plan| plan.repository.as_str());
        let stays = |key: &str, value: &str| match key.strip_prefix(KEEP) {
            Some(PENDING) => repository.is_some(),
            Some(owner) if value == FOR_SCHEDULE => owner.strip_prefix(REPOSITORY) == repository,
            _ => key != RESTORED,
        };
        let (mut records, mut adopted) = (Vec::new(), BTreeMap::new());
        for (&(_, epoch), labels) in
            policies.labels().range((volume, Some(Epoch::BEFORE_ALL))..=(volume, Some(Epoch(u64::MAX))))
        {
            let Some(epoch) = epoch.filter(|epoch| !self.state.is_doomed(volume, *epoch)) else { continue };
            if let Some(snapshot) =
                self.state.snapshot(volume, epoch).filter(|_| labels.contains_key(RESTORED))
            {
                // It counts as a daily, weekly or monthly one by its creation, and its age begins now.
                let stamp = retention::stamp(Clock { wall: snapshot.created, ..now }, &adopted);
                adopted.insert(epoch, stamp);
                records.push(PolicyRecord::Stamped(volume, epoch, stamp));
            }
            if !labels.iter().all(|(key, value)| stays(key, value)) {
                let mut labels = Labels::clone(labels);
                labels.retain(|key, value| stays(key, value));
                records.push(PolicyRecord::Labelled((volume, Some(epoch)), labels));
            }
        }
        records.into_iter().for_each(|record| self.record(Record::Policy(record)));
    }
}

fn unfinished() -> Refusal {
    Refusal::new(
        RefusalKind::Busy,
        "the volume is an unfinished restore; run csnap restore again, or delete it",
    )
}
