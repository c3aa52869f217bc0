//! The trash, from which a deleted volume can be brought back with its snapshots.
//!
//! Invariants: a volume in the trash has no writer and no hold. The server deletes none of its snapshots until it has recorded that the
//! volume is being purged, and no such volume comes back.

use std::ops::Bound;

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::policy::{Actor, TrashInfo};
use csnap_proto::{Epoch, Feature, Name, VolumeId, WallMillis};

use super::ServerCore;
use super::canary::Flaw;
use super::paging::Work;
use crate::state::{Origin, PolicyRecord, Record, Trashed};

const DEFAULT_PERIOD_MS: u64 = 86_400_000;

impl ServerCore {
    pub(super) fn trash_period_ms(&self) -> u64 {
        let default = if self.features.has(Feature::ExtendedPolicies) { DEFAULT_PERIOD_MS } else { 0 };
        self.state.policies().trash_period_ms().unwrap_or(default)
    }

    pub(super) fn is_trashed(&self, volume: VolumeId) -> bool {
        self.state.policies().trash().contains_key(&volume)
    }

    /// A volume in the trash is listed only as the parent of clones.
    pub(super) fn is_hidden_in_trash(&self, volume: VolumeId) -> bool {
        self.is_trashed(volume)
            && self
                .state
                .snapshots(volume)
                .all(|snapshot| self.state.clones_of(volume, snapshot.epoch).next().is_none())
    }

    pub(super) fn check_not_trashed(&self, volume: VolumeId) -> Result<(), Refusal> {
        match self.state.policies().trash().get(&volume) {
            Some(Trashed { name, .. }) => {
                Err(Refusal::new(RefusalKind::Busy, format!("{name} was deleted; see csnap trash list")))
            }
            None => Ok(()),
        }
    }

    /// Whether a delete moves a volume to the trash. Refused if the trash is on and cannot keep the volume, unless it is bypassed.
    pub(super) fn goes_to_trash(&self, name: &Name, recursive: bool, bypass: bool) -> Result<bool, Refusal> {
        let id = self.volume_id(name)?;
        self.check_deletable(id, recursive)?;
        let volume = self.state.volume(id).expect("just looked up");
        if bypass || self.trash_period_ms() == 0 || volume.importer.is_some() {
            return Ok(false);
        }
        // The owner of an adopted origin may change it as soon as the volume is deleted.
        if volume.origin != Origin::Pool {
            if self.kept_snapshots(id).next().is_none() {
                return Ok(false);
            }
            let reason = format!(
                "{name} has an adopted origin, so it cannot go to the trash; add --now to delete its snapshots for good"
            );
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        if self.watch.is_low && !self.config.broken.has(Flaw::TrashInLowPool) {
            let reason = format!(
                "the pool is low on space, so the trash cannot keep {name}; add --now to delete it for good"
            );
            return Err(Refusal::new(RefusalKind::NoSpace, reason));
        }
        Ok(true)
    }

    /// `None` if the volume can be deleted, but does not go to the trash.
    pub(super) fn move_to_trash(
        &mut self,
        name: &Name,
        recursive: bool,
        bypass: bool,
    ) -> Result<Option<TrashInfo>, Refusal> {
        let (is_kept, id) = (self.goes_to_trash(name, recursive, bypass)?, self.volume_id(name)?);
        // A half-written volume must not become free while its snapshots are deleted one by one, so the server purges it.
        if !is_kept && self.state.volume(id).is_some_and(|of| of.restoring.is_none()) {
            return Ok(None);
        }
        let period_ms = is_kept.then(|| self.trash_period_ms());
        let trashed = Trashed { name: name.clone(), deleted: self.clock(), period_ms };
        self.record_clock();
        self.record(Record::VolumeRename { volume: id, name: self.name_of_deleted(name, id) });
        self.record(Record::Policy(PolicyRecord::Trashed(id, Some(trashed.clone()))));
        Ok(self.trash_info(id, &trashed))
    }

    pub(super) fn undelete(&mut self, volume: VolumeId, name: Name) -> Result<OperatorReply, Refusal> {
        let is_whole = |trashed: &Trashed| {
            trashed.period_ms.is_some() || self.config.broken.has(Flaw::UndeleteWhilePurging)
        };
        if !self.state.policies().trash().get(&volume).is_some_and(is_whole) {
            return Err(Refusal::new(RefusalKind::NotFound, "the volume is no longer in the trash"));
        }
        if self.is_name_taken(&name) {
            return Err(Refusal::new(
                RefusalKind::Exists,
                format!("volume {name} exists; choose another name with --as"),
            ));
        }
        self.record(Record::Policy(PolicyRecord::Trashed(volume, None)));
        self.record(Record::VolumeRename { volume, name });
        self.leave_outdated_pattern(volume);
        Ok(OperatorReply::Volume(self.volume_info(volume)))
    }

    /// Returns the name that the volume had.
    pub(super) fn begin_purge(&mut self, volume: VolumeId) -> Result<Name, Refusal> {
        let trashed = self.state.policies().trash().get(&volume).cloned();
        let trashed = trashed
            .ok_or_else(|| Refusal::new(RefusalKind::NotFound, "the volume is no longer in the trash"))?;
        self.record(Record::Policy(PolicyRecord::Trashed(
            volume,
            Some(Trashed { period_ms: None, ..trashed.clone() }),
        )));
        Ok(trashed.name)
    }

    fn purge_unasked(&mut self, volume: VolumeId, actor: Actor) {
        let name = self.begin_purge(volume).expect("the caller found it in the trash");
        self.log(actor, "trash empty", name.to_string());
    }

    /// At each tick. The wall clock cannot shorten a volume's time in the trash.
    pub(super) fn expire_trash(&mut self) {
        let expired =
            self.state.policies().trash().iter().find(|(_, trashed)| self.left_ms(trashed) == Some(0));
        if let Some((&volume, _)) = expired.filter(|_| !self.draining) {
            self.purge_unasked(volume, Actor::Schedule);
        }
    }

    /// Gives up the volume that was deleted first. `false` if the trash is empty.
    pub(super) fn purge_for_space(&mut self) -> bool {
        let whole = self.state.policies().trash().iter().filter(|(_, trashed)| trashed.period_ms.is_some());
        let Some((&oldest, _)) = whole.min_by_key(|(_, trashed)| trashed.deleted.served_ms) else {
            return false;
        };
        self.purge_unasked(oldest, Actor::FullPool);
        true
    }

    /// The next snapshot to purge, or the volume itself after its last. A snapshot that is attached waits for its readers.
    pub(super) fn next_to_purge(&self) -> Option<(VolumeId, Option<Epoch>)> {
        let mut purging =
            self.state.policies().trash().iter().filter(|(_, trashed)| trashed.period_ms.is_none());
        purging.find_map(|(&volume, _)| {
            if self.kept_snapshots(volume).next().is_none() {
                return Some((volume, None));
            }
            let unread =
                self.kept_snapshots(volume).find(|epoch| self.check_unread(volume, *epoch).is_ok())?;
            Some((volume, Some(unread)))
        })
    }

    /// In the background: deletes at most one snapshot or volume.
    pub(super) fn purge_slice(&mut self) {
        let next = self.next_to_purge();
        next.into_iter().for_each(|(volume, _)| self.unblock_for_delete(volume));
        match next {
            Some((volume, Some(epoch))) => {
                let target = self.target(volume, epoch).expect("just found");
                if self.has_pages_for(Work::Purge, || self.rehearse_deletes(std::slice::from_ref(&target))) {
                    self.remove_or_defer_snapshot(volume, epoch);
                }
            }
            Some((volume, None)) if self.has_pages_for(Work::Purge, || self.state.store_bytes(volume)) => {
                let name = self.state.policies().trash()[&volume].name.clone();
                self.remove_or_defer_volume(&name, volume);
            }
            _ => {}
        }
    }

    pub(super) fn trash_after(&self, after: Option<VolumeId>) -> impl Iterator<Item = TrashInfo> {
        let rest = self
            .state
            .policies()
            .trash()
            .range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        rest.filter_map(|(volume, trashed)| self.trash_info(*volume, trashed))
    }

    /// `None` for a volume that is being purged.
    fn left_ms(&self, trashed: &Trashed) -> Option<u64> {
        Some(
            trashed
                .deleted
                .served_ms
                .saturating_add(trashed.period_ms?)
                .saturating_sub(self.clock().served_ms),
        )
    }

    fn trash_info(&self, volume: VolumeId, trashed: &Trashed) -> Option<TrashInfo> {
        let of = self.state.volume(volume)?;
        let expires = WallMillis(self.wall.0.saturating_add(self.left_ms(trashed)?));
        Some(TrashInfo {
            volume,
            name: trashed.name.clone(),
            parent_name: (!self.is_hidden_in_trash(volume)).then(|| of.name.clone()),
            size_bytes: of.size_bytes,
            snapshots: self.kept_snapshots(volume).count() as u64,
            deleted: trashed.deleted.wall,
            expires: if self.watch.is_low { trashed.deleted.wall } else { expires },
        })
    }
}
