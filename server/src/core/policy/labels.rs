//! Sets and lists labels.
//!
//! Invariant: the labels of a new volume or snapshot are recorded in the same batch as its creation, so its owner can always find it.

use std::ops::Bound;

use csnap_proto::message::label;
use csnap_proto::message::label::{Labels, ObjectId};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::{Epoch, VolumeId};

use super::Policy;
use crate::core::{Canary, Outcome, Turn};
use crate::state::{PolicyRecord, Record};

impl Policy {
    /// Returns the labels after the change.
    pub(super) fn label(
        &self,
        turn: &mut Turn,
        id: ObjectId,
        changes: Vec<(String, Option<String>)>,
        only_if: Option<(String, Option<String>)>,
    ) -> Outcome<Labels> {
        let mut before =
            turn.state().policies().labels().get(&id).map(|labels| Labels::clone(labels)).unwrap_or_default();
        before.retain(|key, _| key == label::KEY || !turn.is_trashed(id.0));
        let only_if = only_if.filter(|_| !turn.breaks(Canary::IgnoreLabelCondition));
        if changes.is_empty() || only_if.is_some_and(|(key, value)| before.get(&key) != value.as_ref()) {
            return Ok(before);
        }
        check_can_be_labelled(turn, id)?;
        let mut after = before.clone();
        for (key, value) in changes {
            match value {
                Some(value) => after.insert(key, value),
                None => after.remove(&key),
            };
        }
        label::check(&after, 1).map_err(|rule| Refusal::new(RefusalKind::Invalid, rule))?;
        if after.get(label::KEY) != before.get(label::KEY) {
            return Err(Refusal::new(RefusalKind::Invalid, "the key of a volume cannot change"));
        } else if after != before {
            turn.record(Record::Policy(PolicyRecord::Labelled(id, after.clone())));
        }
        Ok(after)
    }

    /// Whether a later backup or stream builds on a snapshot.
    pub(super) fn is_base(&self, turn: &Turn, volume: VolumeId, epoch: Epoch) -> bool {
        let labels = turn.state().policies().labels().get(&(volume, Some(epoch)));
        labels.is_some_and(|labels| labels.keys().any(|key| key.starts_with(label::KEEP)))
    }

    pub(super) fn has_received(&self, turn: &Turn, volume: VolumeId) -> bool {
        let mut all =
            turn.state().policies().labels().range((volume, None)..=(volume, Some(Epoch(u64::MAX))));
        all.any(|(_, labels)| labels.contains_key(label::RECEIVED))
    }

    pub(super) fn labels_after(
        &self,
        turn: &Turn,
        after: Option<ObjectId>,
        of_snapshots: bool,
    ) -> impl Iterator<Item = (ObjectId, Labels)> {
        let rest = turn
            .state()
            .policies()
            .labels()
            .range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        rest.filter(move |((volume, epoch), _)| epoch.is_some() == of_snapshots && !turn.is_trashed(*volume))
            .map(|(id, labels)| (*id, Labels::clone(labels)))
    }
}

fn check_can_be_labelled(turn: &Turn, (volume, epoch): ObjectId) -> Outcome<()> {
    let exists = match epoch {
        Some(epoch) => {
            turn.state().snapshot(volume, epoch).is_some() && !turn.state().is_doomed(volume, epoch)
        }
        None => turn.state().volume(volume).is_some_and(|volume| !volume.is_doomed()),
    };
    if !exists {
        return Err(Refusal::new(RefusalKind::NotFound, "the volume or snapshot was deleted"));
    }
    turn.check_not_trashed(volume)
}
