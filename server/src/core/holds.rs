//! Holds, which protect volumes and snapshots from every kind of deletion.
//!
//! A snapshot's hold without an owner is one of its marks, which older releases understand too.

use std::ops::Bound;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::policy::{Held, Marks, OWNERS_MAX};
use csnap_proto::{Epoch, Name, Target, VolumeId};

use super::ServerCore;
use crate::state::{PolicyRecord, Record};

impl ServerCore {
    pub(super) fn hold(&mut self, target: &Target, is_held: bool) -> Result<(), Refusal> {
        let (volume, epoch) = self.holdable_snapshot(target)?;
        self.mark(volume, epoch, |marks| Marks { is_held, ..marks });
        Ok(())
    }

    pub(super) fn hold_as(&mut self, target: &Target, owner: Name, is_held: bool) -> Result<(), Refusal> {
        let (volume, epoch) = match target.snapshot {
            Some(_) => self.holdable_snapshot(target).map(|(volume, epoch)| (volume, Some(epoch)))?,
            None => (self.settable_volume(&target.volume)?, None),
        };
        let mut owners = self.state.policies().holds().get(&(volume, epoch)).cloned().unwrap_or_default();
        let is_changed = if is_held { owners.insert(owner) } else { owners.remove(&owner) };
        if owners.len() > OWNERS_MAX {
            return Err(Refusal::new(
                RefusalKind::Invalid,
                format!("{target} has {OWNERS_MAX} holds, which is the limit"),
            ));
        }
        if is_changed {
            self.record(Record::Policy(PolicyRecord::Held(volume, epoch, owners)));
        }
        Ok(())
    }

    fn holdable_snapshot(&self, target: &Target) -> Result<(VolumeId, Epoch), Refusal> {
        let (volume, epoch) = self.snapshot_id(target)?;
        if self.state.is_doomed(volume, epoch) {
            return Err(self.goes_with_clones(target, volume, epoch));
        }
        self.check_not_trashed(volume).map(|()| (volume, epoch))
    }

    pub(super) fn is_held(&self, volume: VolumeId, epoch: Epoch) -> bool {
        let policies = self.state.policies();
        policies.marks(volume, epoch).is_held || policies.holds().contains_key(&(volume, Some(epoch)))
    }

    /// Refuses to delete a held volume or snapshot.
    pub(super) fn check_not_held(&self, volume: VolumeId, epoch: Option<Epoch>) -> Result<(), Refusal> {
        let owner = self.state.policies().holds().get(&(volume, epoch)).and_then(|owners| owners.first());
        if owner.is_none() && !epoch.is_some_and(|epoch| self.is_held(volume, epoch)) {
            return Ok(());
        }
        let (target, kind) =
            (self.held_target(volume, epoch), if epoch.is_some() { "snapshot" } else { "volume" });
        let flag = owner.map(|owner| format!(" --owner {owner}")).unwrap_or_default();
        Err(Refusal::new(
            RefusalKind::Busy,
            format!("{target} is held; run csnap {kind} release {target}{flag} first"),
        ))
    }

    pub(super) fn holds_after(&self, after: Option<(VolumeId, Option<Epoch>)>) -> impl Iterator<Item = Held> {
        let rest = self
            .state
            .policies()
            .holds()
            .range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        rest.map(|(&id, owners)| Held {
            id,
            target: self.held_target(id.0, id.1),
            owners: owners.iter().cloned().collect(),
        })
    }

    fn held_target(&self, volume: VolumeId, epoch: Option<Epoch>) -> Target {
        let found = match epoch {
            Some(epoch) => self.target(volume, epoch),
            None => self.state.volume(volume).map(|of| Target { volume: of.name.clone(), snapshot: None }),
        };
        found.expect("a hold ends with its volume or snapshot")
    }
}
