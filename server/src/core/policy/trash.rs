//! The trash, from which a deleted volume can be brought back with its snapshots.
//!
//! Invariants: a volume in the trash has no writer and no hold. The server deletes none of its snapshots until it has recorded that the
//! volume is being purged, and no such volume comes back.

use std::ops::Bound;

use csnap_proto::message::mirror::Role;
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::policy::{Actor, TrashInfo};
use csnap_proto::{Name, VolumeId, WallMillis};

use super::Policy;
use crate::core::turn::{Turn, Work};
use crate::core::{Canary, Lower, Operations, Outcome};
use crate::state::{Origin, PolicyRecord, Record, Trashed};

const DEFAULT_PERIOD_MS: u64 = 86_400_000;

impl Policy {
    pub(super) fn trash_period_ms(&self, turn: &Turn) -> u64 {
        turn.state().policies().trash_period_ms().unwrap_or(DEFAULT_PERIOD_MS)
    }

    /// Whether a delete moves a volume to the trash. Refused if the trash is on and cannot keep the volume, unless it is bypassed.
    pub(super) fn goes_to_trash(
        &self,
        lower: &Lower,
        operations: &Operations,
        name: &Name,
        recursive: bool,
        bypass: bool,
    ) -> Outcome<bool> {
        let Lower { turn, space, .. } = lower;
        let id = turn.volume_id(name)?;
        operations.check_deletable(lower, id, recursive)?;
        let volume = turn.state().volume(id).expect("just looked up");
        if bypass || self.trash_period_ms(turn) == 0 || volume.importer.is_some() {
            return Ok(false);
        }
        // The owner of an adopted origin may change it as soon as the volume is deleted.
        if volume.origin != Origin::Pool {
            if turn.kept_snapshots(id).next().is_none() {
                return Ok(false);
            }
            let reason = format!(
                "{name} has an adopted origin, so it cannot go to the trash; add --now to delete its snapshots for good"
            );
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        if space.is_low() && !turn.breaks(Canary::TrashInLowPool) {
            let reason = format!(
                "the pool is low on space, so the trash cannot keep {name}; add --now to delete it for good"
            );
            return Err(Refusal::new(RefusalKind::NoSpace, reason));
        }
        Ok(true)
    }

    /// `None` if the volume can be deleted, but does not go to the trash.
    pub(super) fn move_to_trash(
        &self,
        lower: &mut Lower,
        operations: &Operations,
        name: &Name,
        recursive: bool,
        bypass: bool,
    ) -> Outcome<Option<TrashInfo>> {
        let (is_kept, id) =
            (self.goes_to_trash(lower, operations, name, recursive, bypass)?, lower.turn.volume_id(name)?);
        // A half-written volume must not become free while its snapshots are deleted one by one, and a mirror must take no more of them.
        // So the server purges those.
        let is_mirrored = lower.turn.role(id).is_some_and(|role| role != Role::Excluded);
        if !is_kept && !is_mirrored && lower.turn.state().volume(id).is_some_and(|of| of.restoring.is_none())
        {
            return Ok(None);
        }
        assert!(lower.turn.state().writer_of(id).is_none(), "a volume in the trash has no writer");
        assert!(
            lower.turn.kept_snapshots(id).all(|epoch| !lower.turn.is_held(id, epoch)),
            "a volume in the trash has no hold"
        );
        let period_ms = is_kept.then(|| self.trash_period_ms(&lower.turn));
        let trashed = Trashed { name: name.clone(), deleted: self.clock(&lower.turn), period_ms };
        self.record_clock(&mut lower.turn);
        lower.turn.record(Record::VolumeRename {
            volume: id,
            name: operations.name_of_deleted(&lower.turn, name, id),
        });
        lower.turn.record(Record::Policy(PolicyRecord::Trashed(id, Some(trashed.clone()))));
        Ok(self.trash_info(lower, id, &trashed))
    }

    pub(super) fn undelete(
        &self,
        lower: &mut Lower,
        operations: &Operations,
        volume: VolumeId,
        name: Name,
    ) -> Outcome {
        let is_whole = |trashed: &Trashed| {
            trashed.period_ms.is_some() || lower.turn.breaks(Canary::UndeleteWhilePurging)
        };
        if !lower.turn.state().policies().trash().get(&volume).is_some_and(is_whole) {
            return Err(Refusal::new(RefusalKind::NotFound, "the volume is no longer in the trash"));
        }
        if operations.is_name_taken(&lower.turn, &name) {
            return Err(Refusal::new(
                RefusalKind::Exists,
                format!("volume {name} exists; choose another name with --as"),
            ));
        }
        lower.turn.record(Record::Policy(PolicyRecord::Trashed(volume, None)));
        lower.turn.record(Record::VolumeRename { volume, name });
        self.leave_outdated_pattern(&mut lower.turn, volume);
        Ok(OperatorReply::Volume(operations.volume_info(lower, volume)))
    }

    /// Returns the name that the volume had.
    pub(super) fn begin_purge(&self, turn: &mut Turn, volume: VolumeId) -> Outcome<Name> {
        let trashed = turn.state().policies().trash().get(&volume).cloned();
        let trashed = trashed
            .ok_or_else(|| Refusal::new(RefusalKind::NotFound, "the volume is no longer in the trash"))?;
        turn.record(Record::Policy(PolicyRecord::Trashed(
            volume,
            Some(Trashed { period_ms: None, ..trashed.clone() }),
        )));
        Ok(trashed.name)
    }

    pub(crate) fn purge_unasked(&self, turn: &mut Turn, volume: VolumeId, actor: Actor) {
        let name = self.begin_purge(turn, volume).expect("the caller found it in the trash");
        turn.log(actor, "trash empty", name.to_string());
    }

    /// At each tick. The wall clock cannot shorten a volume's time in the trash.
    pub(crate) fn expire_trash(&self, turn: &mut Turn) {
        let expired = turn
            .state()
            .policies()
            .trash()
            .iter()
            .find(|(_, trashed)| self.left_ms(turn, trashed) == Some(0));
        if let Some((&volume, _)) = expired.filter(|_| !turn.is_draining()) {
            self.purge_unasked(turn, volume, Actor::Schedule);
        }
    }

    /// In the background: deletes at most one snapshot or volume.
    pub(crate) fn purge_slice(&self, lower: &mut Lower, operations: &Operations) {
        let next = lower.space.next_to_purge(&lower.turn, &lower.access);
        next.into_iter().for_each(|(volume, _)| operations.unblock_for_delete(&mut lower.turn, volume));
        match next {
            Some((volume, Some(epoch))) => {
                let target = lower.turn.target(volume, epoch).expect("just found");
                if lower.turn.has_pages_for(Work::Purge, || {
                    operations.rehearse_deletes(&lower.turn, std::slice::from_ref(&target))
                }) {
                    operations.remove_or_defer_snapshot(lower, volume, epoch);
                }
            }
            Some((volume, None))
                if lower.turn.has_pages_for(Work::Purge, || lower.turn.state().store_bytes(volume)) =>
            {
                let name = lower.turn.state().policies().trash()[&volume].name.clone();
                operations.remove_or_defer_volume(lower, &name, volume);
            }
            _ => {}
        }
    }

    pub(super) fn trash_after(
        &self,
        lower: &Lower,
        after: Option<VolumeId>,
    ) -> impl Iterator<Item = TrashInfo> {
        let rest = lower
            .turn
            .state()
            .policies()
            .trash()
            .range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        rest.filter_map(|(volume, trashed)| self.trash_info(lower, *volume, trashed))
    }

    /// `None` for a volume that is being purged.
    fn left_ms(&self, turn: &Turn, trashed: &Trashed) -> Option<u64> {
        Some(
            trashed
                .deleted
                .served_ms
                .saturating_add(trashed.period_ms?)
                .saturating_sub(self.clock(turn).served_ms),
        )
    }

    fn trash_info(&self, lower: &Lower, volume: VolumeId, trashed: &Trashed) -> Option<TrashInfo> {
        let Lower { turn, space, .. } = lower;
        let of = turn.state().volume(volume)?;
        let expires = WallMillis(turn.wall().0.saturating_add(self.left_ms(turn, trashed)?));
        Some(TrashInfo {
            volume,
            name: trashed.name.clone(),
            parent_name: (!turn.is_hidden_in_trash(volume)).then(|| of.name.clone()),
            size_bytes: of.size_bytes,
            snapshots: turn.kept_snapshots(volume).count() as u64,
            deleted: trashed.deleted.wall,
            expires: if space.is_low() { trashed.deleted.wall } else { expires },
        })
    }
}
