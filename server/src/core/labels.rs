//! Sets and lists labels.
//!
//! Invariant: the labels of a new volume or snapshot are recorded in the same batch as its creation, so its owner can always find it.

use std::ops::Bound;

use csnap_proto::message::label::{self, Labels, ObjectId, RESERVATION};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::{Epoch, Name, VolumeId};

use super::ServerCore;
use super::canary::Flaw;
use super::operate::RequestKey;
use crate::state::{PolicyRecord, Record};

impl ServerCore {
    /// Gives a volume or snapshot that was just recorded the labels of its request.
    pub(super) fn label_created(&mut self, key: RequestKey, id: ObjectId) {
        if let Some(labels) = self.operations.labels.get(&key) {
            self.record(Record::Policy(PolicyRecord::Labelled(id, labels.clone())));
        }
    }

    /// Returns the labels after the change.
    pub(super) fn label(
        &mut self,
        id: ObjectId,
        changes: Vec<(String, Option<String>)>,
        only_if: Option<(String, Option<String>)>,
    ) -> Result<Labels, Refusal> {
        let stored = self.state.policies().labels().get(&id).filter(|_| !self.is_trashed(id.0));
        let before = stored.map(|labels| Labels::clone(labels)).unwrap_or_default();
        let only_if = only_if.filter(|_| !self.config.broken.has(Flaw::IgnoreLabelCondition));
        if changes.is_empty() || only_if.is_some_and(|(key, value)| before.get(&key) != value.as_ref()) {
            return Ok(before);
        }
        self.check_can_be_labelled(id)?;
        let mut after = before.clone();
        for (key, value) in changes {
            match value {
                Some(value) => after.insert(key, value),
                None => after.remove(&key),
            };
        }
        label::check(&after, 1).map_err(|rule| Refusal::new(RefusalKind::Invalid, rule))?;
        if after != before {
            self.record(Record::Policy(PolicyRecord::Labelled(id, after.clone())));
        }
        Ok(after)
    }

    /// Keeps the kernel device of this node, or of any, from ever reconnecting to the volume.
    pub(super) fn end_reservation(&mut self, volume: VolumeId, of: Option<&Name>) {
        let Some(labels) = self.state.policies().labels().get(&(volume, None)) else { return };
        let mut labels = Labels::clone(labels);
        let ends =
            labels.remove(RESERVATION).is_some_and(|holder| of.is_none_or(|node| node.as_str() == holder));
        if ends && !self.config.broken.has(Flaw::KeepStaleReservation) {
            self.record(Record::Policy(PolicyRecord::Labelled((volume, None), labels)));
        }
    }

    /// Whether a later backup or stream builds on a snapshot.
    pub(super) fn is_base(&self, volume: VolumeId, epoch: Epoch) -> bool {
        let labels = self.state.policies().labels().get(&(volume, Some(epoch)));
        labels.is_some_and(|labels| labels.keys().any(|key| key.starts_with(label::KEEP)))
    }

    pub(super) fn has_received(&self, volume: VolumeId) -> bool {
        let mut all = self.state.policies().labels().range((volume, None)..=(volume, Some(Epoch(u64::MAX))));
        all.any(|(_, labels)| labels.contains_key(label::RECEIVED))
    }

    fn check_can_be_labelled(&self, (volume, epoch): ObjectId) -> Result<(), Refusal> {
        let exists = match epoch {
            Some(epoch) => {
                self.state.snapshot(volume, epoch).is_some() && !self.state.is_doomed(volume, epoch)
            }
            None => self.state.volume(volume).is_some_and(|volume| !volume.is_doomed()),
        };
        if !exists {
            return Err(Refusal::new(RefusalKind::NotFound, "the volume or snapshot was deleted"));
        }
        self.check_not_trashed(volume)
    }

    pub(super) fn labels_after(
        &self,
        after: Option<ObjectId>,
        of_snapshots: bool,
    ) -> impl Iterator<Item = (ObjectId, Labels)> {
        let rest = self
            .state
            .policies()
            .labels()
            .range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        rest.filter(move |((volume, epoch), _)| epoch.is_some() == of_snapshots && !self.is_trashed(*volume))
            .map(|(id, labels)| (*id, Labels::clone(labels)))
    }
}
