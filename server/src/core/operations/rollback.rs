//! Instant rollback of thin volumes. Nothing is copied, so it happens in the step that takes a snapshot of the former content,
//! and guests pause only as for any snapshot.
//!
//! Data in arenas cannot become live content again. Such a rollback needs [a copy](super::restore).

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Epoch, Name, RequestToken, SHARED, Target, VolumeId};

use super::Operations;
use super::snapshot_queue::Then;
use crate::core::access::Act;
use crate::core::turn::{RequestKey, Turn};
use crate::core::{Lower, Outcome};
use crate::state::{Record, Volume};

impl Operations {
    pub(super) fn on_volume_rollback(
        &mut self,
        lower: &mut Lower,
        key: RequestKey,
        target: &Target,
        identity: (VolumeId, Epoch),
        keep: Name,
        token: RequestToken,
    ) {
        let to = identity.1;
        match self
            .check_identity(&lower.turn, target, identity)
            .and_then(|of| self.check_rollback(lower, of, to))
        {
            Ok(true) => {
                let kept = Target { volume: target.volume.clone(), snapshot: Some(keep) };
                self.create_snapshots(lower, key, &[kept], token, Then::RollBack { to });
            }
            Ok(false) => lower.turn.answer(key, Ok(OperatorReply::MustCopy)),
            Err(refusal) => lower.turn.answer(key, Err(refusal)),
        }
    }

    /// Whether the rollback can be instant. Refuses if it is not possible at all.
    pub(super) fn check_rollback(&self, lower: &Lower, of: &Volume, to: Epoch) -> Outcome<bool> {
        let name = &of.name;
        if lower.turn.state().snapshot(of.id, to).is_none() {
            let reason = format!("cannot roll back {name}: the snapshot no longer exists");
            return Err(Refusal::new(RefusalKind::NotFound, reason));
        }
        // A rollback that began by copying must end that way.
        if !of.is_settled(to) || of.restoring.is_some() {
            return Ok(false);
        }
        check_rollbacks_left(of, 1)?;
        lower.access.check_owners(&lower.turn, (of.id, None), Act::RollBack)?;
        self.check_size_stays(lower, of, to).map(|()| true)
    }

    /// Refuses where the volume would get another size under a guest.
    pub(super) fn check_size_stays(&self, lower: &Lower, of: &Volume, to: Epoch) -> Outcome<()> {
        let Lower { turn, access, .. } = lower;
        let (name, is) = (&of.name, of.size_bytes);
        let was = turn.state().snapshot(of.id, to).map_or(is, |snapshot| snapshot.size_bytes);
        if was == is {
            return Ok(());
        }
        let Some(writer) = turn.state().holder_of(of.id) else {
            access.check_owners(turn, (of.id, None), Act::Replace)?;
            return access.check_free(turn, of.id);
        };
        let who = format!(
            "node {} (pid {}){}",
            writer.node,
            writer.pid,
            access.for_guest(turn, of.id, Some(&writer.node))
        );
        let how = if access.hands_over(writer) { SHARED } else { "" };
        let reason = format!(
            "cannot roll back {name}{how} while it is attached: its size would change from {is} to {was} bytes; \
             detach it on {who}"
        );
        Err(Refusal::new(RefusalKind::Busy, reason))
    }

    /// Call this in the step that takes the snapshot of the former content.
    pub(super) fn roll_back(&self, turn: &mut Turn, volume: VolumeId, to: Epoch) {
        turn.record(Record::VolumeRollback { volume, to });
        let size_bytes = turn.state().snapshot(volume, to).map(|snapshot| snapshot.size_bytes);
        let is_other = |size: &u64| turn.state().volume(volume).is_some_and(|of| of.size_bytes != *size);
        if let Some(size_bytes) = size_bytes.filter(is_other) {
            turn.record(Record::VolumeResize { volume, size_bytes });
        }
    }
}

pub(crate) fn check_rollbacks_left(of: &Volume, needed: usize) -> Outcome<()> {
    if of.rollbacks_left() >= needed {
        return Ok(());
    }
    let reason = format!(
        "{} has reached the limit on rollbacks; delete snapshots taken before earlier rollbacks",
        of.name
    );
    Err(Refusal::new(RefusalKind::Invalid, reason))
}
