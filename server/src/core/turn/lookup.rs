//! Finds volumes and snapshots, and answers the questions about them that need only the state.

use std::ops::Range;

use csnap_proto::message::label::DRAFT;
use csnap_proto::message::mirror::Role;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::Head;
use csnap_proto::{ChunkRange, Epoch, InstanceId, Name, Target, VolumeId};

use super::Turn;
use super::refusals::{check_not_reserved, no_volume};
use crate::core::Outcome;
use crate::state::{Origin, Session, Volume};

impl Turn {
    pub(crate) fn volume_id(&self, name: &Name) -> Outcome<VolumeId> {
        self.state.volume_by_name(name).map(|v| v.id).ok_or_else(|| no_volume(name))
    }

    pub(crate) fn snapshot_id(&self, target: &Target) -> Outcome<(VolumeId, Epoch)> {
        let id = self.any_snapshot_id(target)?;
        target.snapshot.iter().try_for_each(check_not_reserved).map(|()| id)
    }

    /// Also finds the hidden snapshot of a parked stream, which can be shown and deleted by its name.
    pub(crate) fn any_snapshot_id(&self, target: &Target) -> Outcome<(VolumeId, Epoch)> {
        let volume = self.volume_id(&target.volume)?;
        let Some(name) = &target.snapshot else {
            return Err(Refusal::new(RefusalKind::Invalid, "a snapshot is named VOLUME@SNAPSHOT"));
        };
        let missing = || {
            Refusal::new(RefusalKind::NotFound, format!("{target} does not exist; see csnap snapshot list"))
        };
        self.state.snapshot_by_name(volume, name).map(|s| (volume, s.epoch)).ok_or_else(missing)
    }

    pub(crate) fn target(&self, volume: VolumeId, epoch: Epoch) -> Option<Target> {
        let snapshot = self.state.snapshot(volume, epoch)?.name.clone();
        Some(Target { volume: self.state.volume(volume)?.name.clone(), snapshot: Some(snapshot) })
    }

    /// Where a volume's data lies, in the form that clients get.
    pub(crate) fn head_of(&self, volume: &Volume) -> Head {
        match (&volume.origin, volume.layers_from()) {
            (Origin::Pool, None) => Head::Pool,
            (Origin::Pool, Some(from)) => {
                Head::Thin { from, clone_of: volume.parent().and_then(|(of, epoch)| self.target(of, epoch)) }
            }
            (Origin::Adopted { path, device, inode }, _) => {
                Head::Adopted { path: path.clone(), device: *device, inode: *inode }
            }
        }
    }

    pub(crate) fn are_inside(&self, volume: VolumeId, ranges: &[ChunkRange]) -> bool {
        let chunks = self.state.volume(volume).map_or(0, |v| v.chunks());
        ranges.iter().all(|range| range.end().0 <= chunks)
    }

    /// The snapshots that are not marked for deletion, oldest first.
    pub(crate) fn kept_snapshots(&self, volume: VolumeId) -> impl Iterator<Item = Epoch> {
        self.state
            .snapshots(volume)
            .filter(|snapshot| !snapshot.is_partial())
            .map(|snapshot| snapshot.epoch)
            .filter(move |epoch| !self.state.is_doomed(volume, *epoch))
    }

    pub(crate) fn is_trashed(&self, volume: VolumeId) -> bool {
        self.state.policies().trash().contains_key(&volume)
    }

    /// A volume in the trash is listed only as the parent of clones.
    pub(crate) fn is_hidden_in_trash(&self, volume: VolumeId) -> bool {
        self.is_trashed(volume)
            && self
                .state
                .snapshots(volume)
                .all(|snapshot| self.state.clones_of(volume, snapshot.epoch).next().is_none())
    }

    pub(crate) fn is_held(&self, volume: VolumeId, epoch: Epoch) -> bool {
        let policies = self.state.policies();
        policies.marks(volume, epoch).is_held || policies.holds().contains_key(&(volume, Some(epoch)))
    }

    pub(crate) fn held_target(&self, volume: VolumeId, epoch: Option<Epoch>) -> Target {
        let found = match epoch {
            Some(epoch) => self.target(volume, epoch),
            None => self.state.volume(volume).map(|of| Target { volume: of.name.clone(), snapshot: None }),
        };
        found.expect("a hold ends with its volume or snapshot")
    }

    /// Whether no hold, trash entry, clone, copy or rollback keeps the server from deleting a snapshot on its own.
    pub(crate) fn may_delete_unasked(&self, volume: VolumeId, epoch: Epoch) -> bool {
        let restoring = self.state.volume(volume).and_then(|volume| volume.restoring);
        !self.is_held(volume, epoch)
            && !self.is_trashed(volume)
            && !self.is_base_of_copy(volume, epoch)
            && !self.state.is_needed(volume, epoch)
            && restoring.is_none_or(|restoring| restoring.to != epoch && restoring.kept != epoch)
    }

    /// `None` for a volume that is in no mirror.
    pub(crate) fn role(&self, volume: VolumeId) -> Option<Role> {
        Some(self.state.policies().mirrored().get(&volume)?.role)
    }

    pub(crate) fn is_base_of_copy(&self, volume: VolumeId, epoch: Epoch) -> bool {
        self.state
            .policies()
            .mirrored()
            .get(&volume)
            .is_some_and(|it| it.role.is_copy() && it.base == Some(epoch))
    }

    /// The instance that may write a draft. It is empty once the draft is complete, and `None` if the volume is no draft.
    pub(crate) fn writer_of_draft(&self, volume: VolumeId) -> Option<&str> {
        Some(self.state.policies().labels().get(&(volume, None))?.get(DRAFT)?)
    }

    pub(crate) fn is_draft_of(&self, volume: VolumeId, instance: InstanceId) -> bool {
        self.writer_of_draft(volume).is_some_and(|writer| writer == instance.to_string())
    }

    pub(crate) fn restorer_of(&self, volume: &Volume) -> Option<&Session> {
        self.state.session(volume.restoring?.by)
    }

    /// The epochs around `epoch` that no snapshot tells apart, if their layers may need merging.
    pub(crate) fn mergeable_group(&self, volume: VolumeId, epoch: Epoch) -> Option<Range<Epoch>> {
        let of = self.state.volume(volume)?;
        Some(of.group_of(epoch)).filter(|group| of.may_merge(group))
    }
}
