//! Resizes volumes, and rolls them back by copying.
//!
//! The operator's process does the I/O as the volume's only writer, and the server keeps everyone else out. Growing needs no
//! writes, and so no exclusion. A half-finished rollback is useless to a guest, so the volume stays blocked if the process is
//! lost, until the rollback is repeated. The step that blocks the volume takes a snapshot of its former content.

use csnap_proto::limits::{MULTI_BLOCK_BYTES, VOLUME_BYTES_MAX};
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Epoch, Name, RequestToken, Target, VolumeId};

use super::Operations;
use super::snapshot_queue::Then;
use crate::core::access::{Access, Act};
use crate::core::turn::{RequestKey, Turn};
use crate::core::{Canary, Lower, Outcome};
use crate::state::{Attached, Record, Restoring, Volume};

impl Operations {
    pub(super) fn resize_volume(
        &self,
        lower: &mut Lower,
        key: RequestKey,
        name: &Name,
        size_bytes: u64,
    ) -> Outcome {
        let Lower { turn, access, data, .. } = lower;
        let volume = held_by_asker(turn, access, key, name)?;
        if !(1..=VOLUME_BYTES_MAX).contains(&size_bytes) {
            let reason =
                format!("the volume size must be between 1 and {VOLUME_BYTES_MAX} bytes, not {size_bytes}");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        let writer = turn.state().writer_of(volume).map(|writer| writer.id);
        let of = turn.state().volume(volume);
        let was_rolled_back =
            writer.is_some_and(|writer| of.is_some_and(|of| of.was_rolled_back_under(writer)));
        if was_rolled_back && !turn.breaks(Canary::ResizeOverRollback) {
            // The rollback has brought back the data that was zeroed for the shrink.
            let reason = format!("{name} was rolled back during the command; try again");
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        if data.has_pending_grants(volume) {
            let reason = format!("writes to {name} are still in flight; try again");
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        // A rollback or a receive was admitted when it blocked the volume.
        if of.is_some_and(|of| of.restoring.is_none() && size_bytes <= of.size_bytes) {
            turn.check_not_held(volume, None)?;
            access.check_owners(turn, (volume, None), Act::Replace)?;
        }
        access.on_content_replaced(turn, volume);

        turn.record(Record::VolumeResize { volume, size_bytes });
        Ok(OperatorReply::Done)
    }

    /// A writer need not drain for growth, because its I/O within the old size stays valid.
    pub(super) fn grow_volume(&self, lower: &mut Lower, volume: VolumeId, size_bytes: u64) -> Outcome {
        let Lower { turn, access, .. } = lower;
        let of = turn
            .state()
            .volume(volume)
            .ok_or_else(|| Refusal::new(RefusalKind::NotFound, "the volume no longer exists"))?;
        turn.check_not_deleted(volume)?;
        if of.restoring.is_some() {
            return Err(turn.restoring(of));
        }
        if of.importer.is_some() {
            return Err(Refusal::new(RefusalKind::Busy, format!("{} is being imported", of.name)));
        }
        if !(of.size_bytes..=VOLUME_BYTES_MAX).contains(&size_bytes) {
            let reason = format!("{} has {} bytes, and cannot grow to {size_bytes}", of.name, of.size_bytes);
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        let has_several =
            turn.state().writer_of(volume).is_some_and(|writer| writer.attached == Attached::Multi(volume));
        if has_several && !size_bytes.is_multiple_of(MULTI_BLOCK_BYTES.into()) {
            let reason = format!(
                "{} has several writers, so its size must be a multiple of {MULTI_BLOCK_BYTES} bytes",
                of.name
            );
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        turn.record(Record::VolumeResize { volume, size_bytes });
        // A writer learns the new size when it reconnects, so no answer for the old size can follow.
        let present = turn.state().writers_of(volume).filter_map(|writer| access.connection_of(writer.id));
        for conn in present.collect::<Vec<_>>() {
            turn.disconnect(conn, None);
        }
        Ok(OperatorReply::Done)
    }

    /// Takes a snapshot of a volume, and blocks it for the session that rolls it back.
    pub(super) fn on_volume_restore(
        &mut self,
        lower: &mut Lower,
        key: RequestKey,
        (target, (volume, epoch), anew): (&Target, (VolumeId, Epoch), bool),
        keep: Name,
        token: RequestToken,
    ) {
        if let Err(refusal) = self.check_restore(lower, key, target, (volume, epoch), anew) {
            return lower.turn.answer(key, Err(refusal));
        }
        let Some(interrupted) = lower.turn.state().volume(volume).and_then(|v| v.restoring) else {
            let kept = Target { volume: target.volume.clone(), snapshot: Some(keep) };
            let then = Then::Block { to: epoch, by: key.session };
            return self.create_snapshots(lower, key, &[kept], token, then);
        };
        // The interrupted rollback has kept the former content, and the present content is worthless.
        let restoring = Some(Restoring { to: epoch, by: key.session, ..interrupted });
        lower.turn.record(Record::VolumeRestore { volume, restoring });
        let kept = lower.turn.state().snapshot(volume, interrupted.kept).is_some();
        let reply = if kept {
            OperatorReply::Snapshot(self.snapshot_info(lower, volume, interrupted.kept))
        } else {
            OperatorReply::Done
        };
        lower.turn.answer(key, Ok(reply));
    }

    /// The volume of a snapshot, if the name still means the snapshot that the client looked up.
    pub(super) fn check_identity<'a>(
        &self,
        turn: &'a Turn,
        target: &Target,
        identity: (VolumeId, Epoch),
    ) -> Outcome<&'a Volume> {
        let of = turn.state().volume(identity.0).filter(|_| turn.snapshot_id(target) == Ok(identity));
        of.ok_or_else(|| {
            let reason = format!(
                "{target} was replaced by another snapshot during the command; check csnap snapshot list"
            );
            turn.snapshot_id(target).err().unwrap_or_else(|| Refusal::new(RefusalKind::NotFound, reason))
        })
    }

    /// Whether this session may roll the volume back to the snapshot.
    fn check_restore(
        &self,
        lower: &Lower,
        key: RequestKey,
        target: &Target,
        identity: (VolumeId, Epoch),
        anew: bool,
    ) -> Outcome<()> {
        let Lower { turn, access, .. } = lower;
        let of = self.check_identity(turn, target, identity)?;
        let (volume, epoch) = identity;
        // The process of an earlier rollback must have ended.
        let asker = turn.state().session(key.session).map(|session| session.instance);
        let is_gone = turn.restorer_of(of).is_none_or(|by| Some(by.instance) == asker);
        if of.restoring.is_some_and(|interrupted| !is_gone || (!anew && interrupted.to != epoch)) {
            return Err(turn.restoring(of));
        }
        // A guest is suspended for a rollback only, never for a receive.
        let lender = turn.state().lender_of(volume).filter(|_| !anew);
        if let Some(holder) = turn.state().writer_of(volume).or(lender) {
            return Err(access.held_by(turn, target.volume.as_str(), holder));
        }
        // A guest that waits for an interrupted rollback needs it finished.
        if of.restoring.is_none() {
            access.check_owners(turn, (volume, None), if anew { Act::RollBack } else { Act::Replace })?;
        }
        self.check_size_stays(lower, of, epoch)?;
        access.check_free(turn, volume)
    }

    pub(super) fn on_volume_restored(
        &self,
        lower: &mut Lower,
        key: RequestKey,
        name: &Name,
        forget: bool,
    ) -> Outcome {
        let volume = lower.turn.volume_id(name)?;
        let by = lower.turn.state().volume(volume).and_then(|v| v.restoring).map(|restoring| restoring.by);
        if by != Some(key.session) {
            let reason = format!("this session is not rolling back {name}");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        self.open_restored(lower, volume, forget);
        Ok(OperatorReply::Done)
    }

    /// Unblocks a volume. With `forget`, the snapshot of its former content is deleted unless it is in use.
    pub(super) fn open_restored(&self, lower: &mut Lower, volume: VolumeId, forget: bool) {
        let Lower { turn, access, data, .. } = lower;
        let kept = turn.state().volume(volume).and_then(|v| v.restoring).map(|restoring| restoring.kept);
        turn.record(Record::VolumeRestore { volume, restoring: None });
        access.on_rolled_back(volume);
        let Some(epoch) = kept.filter(|kept| forget && turn.state().snapshot(volume, *kept).is_some()) else {
            return;
        };
        if turn.state().readers_of(volume, epoch).next().is_none() && turn.may_delete_unasked(volume, epoch) {
            data.break_all_marks(turn, volume);
            turn.record(Record::SnapshotDelete { volume, epoch });
        }
    }

    /// The refusal to delete or rename the snapshot to which its volume is being rolled back.
    pub(super) fn refuse_restored_from(
        &self,
        turn: &Turn,
        volume: VolumeId,
        snapshot: Epoch,
    ) -> Option<Refusal> {
        let of = turn.state().volume(volume)?;
        (of.restoring?.to == snapshot).then(|| turn.restoring(of))
    }

    /// In the step after which nobody can attach the volume any more, so that its snapshots can be deleted.
    pub(crate) fn unblock_for_delete(&self, turn: &mut Turn, volume: VolumeId) {
        if turn.state().volume(volume).is_some_and(|of| of.restoring.is_some()) {
            turn.record(Record::VolumeRestore { volume, restoring: None });
        }
    }

    /// Asks the volume's exporter to suspend its guest for a rollback to `target`.
    pub(super) fn suspend_for_rollback(&self, lower: &mut Lower, target: &Target) -> Outcome {
        let (volume, to) = lower.turn.snapshot_id(target)?;
        self.check_size_stays(lower, lower.turn.state().volume(volume).expect("just looked up"), to)?;
        Ok(lower.access.ask_to_suspend(&mut lower.turn, volume))
    }
}

/// Refuses unless the asking process is the volume's only writer.
fn held_by_asker(turn: &Turn, access: &Access, key: RequestKey, name: &Name) -> Outcome<VolumeId> {
    let volume = turn.volume_id(name)?;
    let asker = turn.state().session(key.session).map(|session| session.instance);
    match turn.state().writer_of(volume) {
        Some(writer) if Some(writer.instance) == asker && writer.attached == Attached::Writer(volume) => {
            Ok(volume)
        }
        Some(writer) => Err(access.held_by(turn, name.as_str(), writer)),
        None => {
            let reason = format!("only the session that has {name} attached can resize it");
            Err(Refusal::new(RefusalKind::Invalid, reason))
        }
    }
}
