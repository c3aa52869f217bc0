//! Deletes volumes and snapshots. A delete is answered when its record is durable, and its space is reclaimed in the
//! background.
//!
//! A volume or snapshot that clones still need is only marked for deletion. It is renamed at once, and removed with its last
//! clone.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use csnap_proto::limits::NAME_BYTES_MAX;
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::policy::Actor;
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Epoch, Name, RequestId, Target, VolumeId};

use super::Operations;
use crate::core::access::{Access, Act};
use crate::core::turn::{RequestKey, Turn, Work};
use crate::core::{ByVolume, Lower, Outcome, Output};
use crate::state::{Origin, Record, Session, Volume};

/// The most [work](crate::state::State::cost_of_delete) that one request may cause: a few milliseconds, here and on each
/// standby. A request's first delete is done whatever it costs.
const COST_PER_REQUEST_MAX: usize = 2048;

impl Operations {
    pub(super) fn delete_volume(&self, lower: &mut Lower, name: &Name) -> Outcome {
        let id = lower.turn.volume_id(name)?;
        self.check_deletable(lower, id, false)?;
        Ok(self.remove_or_defer_volume(lower, name, id))
    }

    /// The volume is renamed, and removed with its last snapshot.
    pub(crate) fn delete_keeping_snapshots(&self, lower: &mut Lower, name: &Name) -> Outcome {
        let id = lower.turn.volume_id(name)?;
        if lower.turn.kept_snapshots(id).next().is_none() {
            return self.delete_volume(lower, name);
        }
        if self.check_unused(&lower.turn, &lower.access, id)?.origin != Origin::Pool {
            let reason =
                format!("the snapshots of {name} need its adopted origin, so they cannot outlive it");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        Ok(self.remove_or_defer_volume(lower, name, id))
    }

    /// Refuses to delete a volume for any reason but the snapshots that it has.
    fn check_unused<'a>(&self, turn: &'a Turn, access: &Access, id: VolumeId) -> Outcome<&'a Volume> {
        let volume = turn.state().volume(id).expect("the caller looked it up");
        if let Some(holder) = turn.state().holder_of(id) {
            return Err(access.held_by(turn, volume.name.as_str(), holder));
        }
        access.check_owners(turn, (id, None), Act::Replace)?;
        access.check_free(turn, id)?;
        turn.check_not_deleted(id)?;
        turn.check_not_held(id, None)?;
        if volume.restoring.is_some() && !access.is_interrupted(turn, volume) {
            return Err(turn.restoring(volume));
        }
        if self.creates.is_pending(id) {
            let reason =
                format!("a snapshot of {} is being created; delete that snapshot first", volume.name);
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        Ok(volume)
    }

    /// Refuses unless the volume can be deleted; with `recursive`, together with all its snapshots.
    pub(crate) fn check_deletable(&self, lower: &Lower, id: VolumeId, recursive: bool) -> Outcome<()> {
        let Lower { turn, access, .. } = lower;
        let volume = self.check_unused(turn, access, id)?;
        let (name, busy) = (&volume.name, |reason| Err(Refusal::new(RefusalKind::Busy, reason)));
        match turn.kept_snapshots(id).count() {
            1 if !recursive => {
                return busy(format!(
                    "{name} has a snapshot; delete it first, or add --recursive or --keep-snapshots"
                ));
            }
            count @ 2.. if !recursive => {
                return busy(format!(
                    "{name} has {count} snapshots; delete them first, or add --recursive or --keep-snapshots"
                ));
            }
            _ => {}
        }
        for epoch in turn.kept_snapshots(id) {
            turn.check_not_held(id, Some(epoch))?;
            access.check_unread(turn, id, epoch)?;
        }
        if let Some(Session { node, pid, .. }) = reader_of_adopted(turn, id) {
            return busy(format!(
                "a deleted snapshot of {name} is still attached on node {node} (pid {pid}); detach it"
            ));
        }
        let stays = |epoch| turn.state().is_doomed(id, epoch) || turn.state().is_needed(id, epoch);
        if volume.origin != Origin::Pool && turn.state().snapshots(id).any(|snapshot| stays(snapshot.epoch)) {
            // The origin's owner would assume that it is free.
            return busy(format!(
                "clones still read the origin of {name}; delete or flatten them first, and empty them from the trash"
            ));
        }
        Ok(())
    }

    /// A volume that has snapshots is removed with the last of them.
    pub(crate) fn remove_or_defer_volume(
        &self,
        lower: &mut Lower,
        name: &Name,
        id: VolumeId,
    ) -> OperatorReply {
        assert!(lower.turn.state().writer_of(id).is_none(), "a volume is not deleted under a writer");
        self.unblock_for_delete(&mut lower.turn, id);
        if lower.turn.state().snapshot_count(id) == 0 {
            lower.turn.record(Record::VolumeDelete { volume: id });
            return OperatorReply::Done;
        }
        lower
            .turn
            .record(Record::VolumeDoom { volume: id, name: self.name_of_deleted(&lower.turn, name, id) });
        OperatorReply::Volume(self.volume_info(lower, id))
    }

    pub(crate) fn name_of_deleted(&self, turn: &Turn, name: &Name, id: VolumeId) -> Name {
        deleted_name(name, id.file_name(), |to| self.is_name_taken(turn, to))
    }

    pub(crate) fn is_name_taken(&self, turn: &Turn, name: &Name) -> bool {
        turn.state().volume_by_name(name).is_some() || self.names.contains(name)
    }

    pub(super) fn delete_snapshot(&self, lower: &mut Lower, target: &Target, force: bool) -> Outcome {
        let (volume, epoch) = lower.turn.any_snapshot_id(target)?;
        lower.turn.check_not_trashed(volume)?;
        lower.turn.check_not_held(volume, Some(epoch))?;
        if lower.turn.is_base_of_copy(volume, epoch) {
            let reason = format!(
                "{target} is the state that a promotion of this copy continues from; the mirror deletes it later"
            );
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        if !force {
            lower.turn.check_not_kept_for_mirror(target, volume, epoch)?;
            lower
                .access
                .check_unread(&lower.turn, volume, epoch)
                .map_err(|refusal| Refusal::new(refusal.kind, refusal.reason + ", or use --force"))?;
        }
        if let Some(refusal) = self.refuse_restored_from(&lower.turn, volume, epoch) {
            return Err(refusal);
        }
        if lower.turn.state().is_needed(volume, epoch) && lower.turn.state().is_doomed(volume, epoch) {
            return Err(lower.turn.goes_with_clones(target, volume, epoch));
        }
        Ok(self.remove_or_defer_snapshot(lower, volume, epoch))
    }

    pub(crate) fn remove_or_defer_snapshot(
        &self,
        lower: &mut Lower,
        volume: VolumeId,
        epoch: Epoch,
    ) -> OperatorReply {
        if !lower.turn.state().is_needed(volume, epoch) {
            self.remove_snapshot(lower, volume, epoch);
            return OperatorReply::Done;
        }
        let snapshot = &lower.turn.state().snapshot(volume, epoch).expect("the caller looked it up").name;
        let is_taken = |to: &Name| lower.turn.state().snapshot_by_name(volume, to).is_some();
        let name = deleted_name(snapshot, epoch, is_taken);
        lower.turn.record(Record::SnapshotDoom { volume, epoch, name });
        OperatorReply::Snapshot(self.snapshot_info(lower, volume, epoch))
    }

    /// Deletes snapshots in order, in one batch, until the request's budget is spent.
    pub(crate) fn delete_snapshots(
        &mut self,
        lower: &mut Lower,
        key: RequestKey,
        targets: &[Target],
        force: bool,
    ) -> Outcome {
        let (mut done, mut cost, mut renamed) = (0, 0, Vec::new());
        let mut delete_some = || {
            for target in targets {
                let (volume, epoch) = lower.turn.any_snapshot_id(target)?;
                cost += lower.turn.state().cost_of_delete(volume, epoch);
                if done > 0 && cost > COST_PER_REQUEST_MAX {
                    break;
                }
                if let OperatorReply::Snapshot(doomed) = self.delete_snapshot(lower, target, force)? {
                    renamed.push((target.clone(), doomed.target));
                }
                done += 1;
            }
            Ok(())
        };
        let result = delete_some();
        self.log_request(&mut lower.turn, key, done as usize);
        result.map(|()| {
            if done as usize == targets.len() {
                OperatorReply::Renamed(renamed)
            } else {
                OperatorReply::Partly { done, renamed }
            }
        })
    }

    pub(crate) fn rehearse_deletes(&self, turn: &Turn, targets: &[Target]) {
        let (mut rehearsal, mut cost) = (turn.state().rehearsal(), 0);
        for (done, (volume, epoch)) in
            targets.iter().map_while(|target| turn.any_snapshot_id(target).ok()).enumerate()
        {
            cost += rehearsal.of(volume).cost_of_delete(volume, epoch);
            if done > 0 && cost > COST_PER_REQUEST_MAX {
                return;
            }
            if turn.state().is_needed(volume, epoch) {
                let _ = rehearsal.of(volume).own_bytes(volume, epoch);
            } else {
                rehearsal.apply(&Record::SnapshotDelete { volume, epoch });
            }
        }
    }

    /// Removes a snapshot without clones, and tells its readers.
    pub(crate) fn remove_snapshot(&self, lower: &mut Lower, volume: VolumeId, epoch: Epoch) {
        let Lower { turn, access, data, .. } = lower;
        assert!(!turn.state().is_needed(volume, epoch), "a snapshot that clones need is not removed");
        data.break_all_marks(turn, volume);
        turn.record(Record::SnapshotDelete { volume, epoch });
        for conn in access.connections_reading(volume, epoch) {
            turn.send(conn, RequestId(0), FromServer::SnapshotGone);
        }
    }

    /// Removes one volume or snapshot that is marked for deletion and no longer needed.
    pub(crate) fn remove_deferred(&self, lower: &mut Lower) {
        let next = lower.turn.state().next_doomed();
        match next {
            Some(_)
                if !lower
                    .turn
                    .has_pages_for(Work::DeferredDelete, || lower.turn.state().rehearse(next.as_slice())) => {
            }
            Some(Record::SnapshotDelete { volume, epoch }) => self.remove_snapshot(lower, volume, epoch),
            Some(Record::VolumeDelete { volume })
                if self.creates.is_pending(volume) || reader_of_adopted(&lower.turn, volume).is_some() => {}
            Some(record) => lower.turn.record(record),
            None => {}
        }
    }

    /// The bytes that deleting these snapshots would free. Snapshots with clones would stay.
    pub(super) fn weigh(&self, lower: &Lower, targets: &[Target]) -> Outcome {
        let Lower { turn, space, .. } = lower;
        let mut wanted: ByVolume<BTreeSet<Epoch>> = BTreeMap::new();
        for target in targets {
            let (volume, epoch) = turn.snapshot_id(target)?;
            if !turn.state().is_needed(volume, epoch) {
                wanted.entry(volume).or_default().insert(epoch);
            }
        }
        let freed = wanted.iter().map(|(volume, epochs)| space.freed_by(turn, *volume, epochs));
        Ok(OperatorReply::Bytes(freed.sum()))
    }

    /// Deletes the snapshot that a full pool gives up, and tells the operator.
    pub(crate) fn drop_snapshot(&self, lower: &mut Lower, volume: VolumeId, epoch: Epoch) {
        let snapshot = lower.turn.target(volume, epoch).expect("a victim exists");
        let priority = lower.turn.state().priority(volume, epoch);
        self.remove_snapshot(lower, volume, epoch);
        lower.turn.log(Actor::FullPool, "snapshot delete", snapshot.to_string());
        lower.turn.after_commit(Output::Dropped { snapshot, priority });
    }
}

/// A session that reads an adopted origin without asking for confirmation. The origin's owner may change it as soon as the
/// volume is gone.
fn reader_of_adopted(turn: &Turn, volume: VolumeId) -> Option<&Session> {
    turn.state().volume(volume).filter(|of| of.origin != Origin::Pool)?;
    turn.state().sessions_of(volume).find(|session| session.attached.locks().is_some())
}

/// A free name for a volume or snapshot that is marked for deletion. It begins with the old name.
fn deleted_name(name: &Name, number: impl Display, is_taken: impl Fn(&Name) -> bool) -> Name {
    let nth_name = |nth: u32| {
        let end = if nth == 0 { format!(".deleted-{number}") } else { format!(".deleted-{number}-{nth}") };
        let kept = name.as_str().len().min(NAME_BYTES_MAX - end.len());
        Name::new(format!("{}{end}", &name.as_str()[..kept]))
            .expect("a name's start, and characters of names")
    };
    (0..).map(nth_name).find(|name| !is_taken(name)).expect("more names than there can be volumes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_names_are_unique() {
        let name = |text: &str| Name::new(text).expect("a name");
        assert_eq!(deleted_name(&name("v1"), 7, |_| false), name("v1.deleted-7"));
        let taken = [name("v1.deleted-7"), name("v1.deleted-7-1")];
        assert_eq!(deleted_name(&name("v1"), 7, |name| taken.contains(name)), name("v1.deleted-7-2"));
        let long = name(&"x".repeat(NAME_BYTES_MAX));
        assert_eq!(deleted_name(&long, 7, |_| false).as_str().len(), NAME_BYTES_MAX);
    }
}
