//! Volumes under an operator's hands: resized, or rolled back to a snapshot.
//!
//! The operator's process does the I/O, as the volume's one writer; the server sees to it that nobody else has the volume
//! meanwhile (but for growth, which needs no writes). What is half rolled back is of no use to a guest, so it stays blocked when the process is lost, until somebody
//! finishes the work. What the volume held before is in a snapshot that is made in the step in which it is blocked.

use csnap_proto::limits::{MULTI_BLOCK_BYTES, VOLUME_BYTES_MAX};
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::volume::Identify;
use csnap_proto::{Epoch, Name, RequestToken, Target, VolumeId};

use super::ServerCore;
use super::canary::Canary;
use super::create::Then;
use super::operate::RequestKey;
use super::owners::Act;
use crate::state::{Attached, Record, Restoring, Session, Volume};

impl ServerCore {
    /// A volume that the asking process has attached: nobody else writes meanwhile.
    fn held_by_asker(&self, key: RequestKey, name: &Name) -> Result<VolumeId, Refusal> {
        let volume = self.volume_id(name)?;
        let asker = self.state.session(key.session).map(|session| session.instance);
        match self.state.writer_of(volume) {
            Some(writer) if Some(writer.instance) == asker && writer.attached == Attached::Writer(volume) => {
                Ok(volume)
            }
            Some(writer) => Err(self.held_by(name.as_str(), writer)),
            None => {
                let reason = format!("only the session that has {name} attached can resize it");
                Err(Refusal::new(RefusalKind::Invalid, reason))
            }
        }
    }

    pub(super) fn resize_volume(
        &mut self,
        key: RequestKey,
        name: &Name,
        size_bytes: u64,
    ) -> Result<OperatorReply, Refusal> {
        let volume = self.held_by_asker(key, name)?;
        if !(1..=VOLUME_BYTES_MAX).contains(&size_bytes) {
            let reason =
                format!("the volume size must be between 1 and {VOLUME_BYTES_MAX} bytes, not {size_bytes}");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        let writer = self.state.writer_of(volume).map(|writer| writer.id);
        let of = self.state.volume(volume);
        let was_rolled_back =
            writer.is_some_and(|writer| of.is_some_and(|of| of.was_rolled_back_under(writer)));
        if was_rolled_back && !self.config.broken.breaks(Canary::ResizeOverRollback) {
            // What was zeroed to be cut off is there again.
            let reason = format!("{name} was rolled back during the command; try again");
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        if self.grants.concern(volume) {
            let reason = format!("writes to {name} are still in flight; try again");
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        // A rollback or a receive was admitted when it blocked the volume.
        if of.is_some_and(|of| of.restoring.is_none() && size_bytes <= of.size_bytes) {
            self.check_not_held(volume, None)?;
            self.check_owners((volume, None), Act::Replace)?;
        }
        self.on_content_replaced(volume);
        self.end_reservation(volume, None);
        self.record(Record::VolumeResize { volume, size_bytes });
        Ok(OperatorReply::Done)
    }

    /// Nothing that the writer does within the old size is wrong in the new one, so it need not stand still.
    pub(super) fn grow_volume(
        &mut self,
        volume: VolumeId,
        size_bytes: u64,
    ) -> Result<OperatorReply, Refusal> {
        let of = self
            .state
            .volume(volume)
            .ok_or_else(|| Refusal::new(RefusalKind::NotFound, "the volume no longer exists"))?;
        self.check_not_doomed(volume)?;
        if of.restoring.is_some() {
            return Err(self.restoring(of));
        }
        if of.importer.is_some() {
            return Err(Refusal::new(RefusalKind::Busy, format!("{} is being imported", of.name)));
        }
        if !(of.size_bytes..=VOLUME_BYTES_MAX).contains(&size_bytes) {
            let reason = format!("{} has {} bytes, and cannot grow to {size_bytes}", of.name, of.size_bytes);
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        let has_several =
            self.state.writer_of(volume).is_some_and(|writer| writer.attached == Attached::Multi(volume));
        if has_several && !size_bytes.is_multiple_of(MULTI_BLOCK_BYTES.into()) {
            let reason = format!(
                "{} has several writers, so its size must be a multiple of {MULTI_BLOCK_BYTES} bytes",
                of.name
            );
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        self.record(Record::VolumeResize { volume, size_bytes });
        // It learns the size with its next IdentifyOk, as it would from a successor; no answer made for the old size follows that.
        let present =
            self.state.writers_of(volume).filter_map(|writer| self.connections.of_session(writer.id));
        for conn in present.collect::<Vec<_>>() {
            self.part_with(conn, None);
        }
        Ok(OperatorReply::Done)
    }

    /// Blocks a volume for whoever rolls it back, and keeps what it holds.
    pub(super) fn on_volume_restore(
        &mut self,
        key: RequestKey,
        (target, (volume, epoch), anew): (&Target, (VolumeId, Epoch), bool),
        keep: Name,
        token: RequestToken,
    ) {
        if let Err(refusal) = self.check_restore(key, target, (volume, epoch), anew) {
            return self.answer(key, Err(refusal));
        }
        let Some(interrupted) = self.state.volume(volume).and_then(|v| v.restoring) else {
            let kept = Target { volume: target.volume.clone(), snapshot: Some(keep) };
            let then = Then::Block { to: epoch, by: key.session };
            return self.create_snapshots(key, &[kept], token, then);
        };
        // What it held before is kept already; what it holds now is worth nothing.
        let restoring = Some(Restoring { to: epoch, by: key.session, ..interrupted });
        self.record(Record::VolumeRestore { volume, restoring });
        let kept = self.state.snapshot(volume, interrupted.kept).is_some();
        let reply = if kept {
            OperatorReply::Snapshot(self.snapshot_info(volume, interrupted.kept))
        } else {
            OperatorReply::Done
        };
        self.answer(key, Ok(reply));
    }

    /// The volume of a snapshot, if the name still means the one that the asker knows.
    pub(super) fn check_identity(
        &self,
        target: &Target,
        identity: (VolumeId, Epoch),
    ) -> Result<&Volume, Refusal> {
        let of = self.state.volume(identity.0).filter(|_| self.snapshot_id(target) == Ok(identity));
        of.ok_or_else(|| {
            let reason = format!(
                "{target} was replaced by another snapshot during the command; check csnap snapshot list"
            );
            self.snapshot_id(target).err().unwrap_or_else(|| Refusal::new(RefusalKind::NotFound, reason))
        })
    }

    /// Whether this session may roll the volume back to the snapshot.
    fn check_restore(
        &self,
        key: RequestKey,
        target: &Target,
        identity: (VolumeId, Epoch),
        anew: bool,
    ) -> Result<(), Refusal> {
        let of = self.check_identity(target, identity)?;
        let (volume, epoch) = identity;
        // Whoever rolled it back before this one must be gone.
        let asker = self.state.session(key.session).map(|session| session.instance);
        let is_gone = self.restorer_of(of).is_none_or(|by| Some(by.instance) == asker);
        if of.restoring.is_some_and(|interrupted| !is_gone || (!anew && interrupted.to != epoch)) {
            return Err(self.restoring(of));
        }
        // It is lent for a rollback, not for a stream to be received.
        let lender = self.state.lender_of(volume).filter(|_| !anew);
        if let Some(holder) = self.state.writer_of(volume).or(lender) {
            return Err(self.held_by(target.volume.as_str(), holder));
        }
        // A guest that waits for an interrupted rollback needs it finished.
        if of.restoring.is_none() {
            self.check_owners((volume, None), if anew { Act::RollBack } else { Act::Replace })?;
        }
        self.check_size_stays(of, epoch)?;
        self.check_free(volume)
    }

    pub(super) fn on_volume_restored(
        &mut self,
        key: RequestKey,
        name: &Name,
        forget: bool,
    ) -> Result<OperatorReply, Refusal> {
        let volume = self.volume_id(name)?;
        let by = self.state.volume(volume).and_then(|v| v.restoring).map(|restoring| restoring.by);
        if by != Some(key.session) {
            let reason = format!("this session is not rolling back {name}");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        self.open_restored(volume, forget);
        Ok(OperatorReply::Done)
    }

    /// A volume that was blocked is whole; the snapshot of what it held before stays, or goes if nobody reads it.
    pub(super) fn open_restored(&mut self, volume: VolumeId, forget: bool) {
        let kept = self.state.volume(volume).and_then(|v| v.restoring).map(|restoring| restoring.kept);
        self.record(Record::VolumeRestore { volume, restoring: None });
        self.borrowed.on_restored(volume);
        let Some(epoch) = kept.filter(|kept| forget && self.state.snapshot(volume, *kept).is_some()) else {
            return;
        };
        if self.state.readers_of(volume, epoch).next().is_none() && self.may_delete_unasked(volume, epoch) {
            self.break_all_marks(volume);
            self.record(Record::SnapshotDelete { volume, epoch });
        }
    }

    /// A volume that is being rolled back is for nobody else.
    pub(super) fn check_restored(&self, volume: VolumeId, identify: &Identify) -> Result<(), Refusal> {
        let blocked = self.state.volume(volume).filter(|v| v.restoring.is_some());
        let Some(volume) = blocked else { return Ok(()) };
        let mine = self.restorer_of(volume).is_some_and(|by| by.instance == identify.instance);
        if mine { Ok(()) } else { Err(self.restoring(volume)) }
    }

    /// Refuses for a snapshot that its volume is being rolled back to: it must stay, under its name.
    pub(super) fn refuse_restored_from(&self, volume: VolumeId, snapshot: Epoch) -> Option<Refusal> {
        let of = self.state.volume(volume)?;
        (of.restoring?.to == snapshot).then(|| self.restoring(of))
    }

    /// Refuses for a volume that is being rolled back, or was to be.
    pub(super) fn restoring(&self, volume: &Volume) -> Refusal {
        let to = volume.restoring.and_then(|restoring| self.state.snapshot(volume.id, restoring.to));
        let to = to.map_or_else(|| volume.name.to_string(), |to| format!("{}@{}", volume.name, to.name));
        let (name, is_receive) = (&volume.name, volume.restoring.is_some_and(Restoring::is_receive));
        let reason = match (self.restorer_of(volume), is_receive) {
            (Some(by), true) => format!("{name} is receiving a stream on node {} (pid {})", by.node, by.pid),
            (Some(by), false) => {
                format!("{name} is being rolled back to {to} on node {} (pid {})", by.node, by.pid)
            }
            (None, true) => format!(
                "a receive of {name} was interrupted; send the stream again, or run csnap snapshot rollback {to}"
            ),
            (None, false) => {
                format!("a rollback of {name} was interrupted; run csnap snapshot rollback {to}")
            }
        };
        Refusal::new(RefusalKind::Busy, reason)
    }

    /// Whether the volume is blocked for a process that has ended, or that is absent and has nothing attached.
    pub(super) fn is_interrupted(&self, volume: &Volume) -> bool {
        let is_absent = |by: &Session| {
            self.connections.of_session(by.id).is_none()
                && self.ticks.is_absent_for(by.id, self.config.client_lease, self.now)
        };
        volume.restoring.is_some()
            && self.state.writer_of(volume.id).is_none()
            && self.restorer_of(volume).is_none_or(is_absent)
    }

    /// In the step after which nobody can attach the volume any more, so that its snapshots can be deleted.
    pub(super) fn unblock_for_delete(&mut self, volume: VolumeId) {
        if self.state.volume(volume).is_some_and(|of| of.restoring.is_some()) {
            self.record(Record::VolumeRestore { volume, restoring: None });
        }
    }

    fn restorer_of(&self, volume: &Volume) -> Option<&Session> {
        self.state.session(volume.restoring?.by)
    }
}
