//! Thin volumes that are rolled back to a snapshot at once: nothing is copied, so it is done in the step in which the snapshot of
//! what they held is made, and whoever has the volume attached stands still as long as for any other snapshot.
//!
//! What lies in the store, because it was overwritten in place, cannot be the content of a thin volume again. Then an operator's
//! process copies it back ([`super::restore`]).

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Epoch, Name, RequestToken, SHARED, Target, VolumeId};

use super::ServerCore;
use super::create::Then;
use super::operate::RequestKey;
use super::owners::Act;
use crate::state::{Record, Volume};

impl ServerCore {
    pub(super) fn on_volume_rollback(
        &mut self,
        key: RequestKey,
        target: &Target,
        identity: (VolumeId, Epoch),
        keep: Name,
        token: RequestToken,
    ) {
        let to = identity.1;
        match self.check_identity(target, identity).and_then(|of| self.check_rollback(of, to)) {
            Ok(true) => {
                let kept = Target { volume: target.volume.clone(), snapshot: Some(keep) };
                self.create_snapshots(key, &[kept], token, Then::RollBack { to });
            }
            Ok(false) => self.answer(key, Ok(OperatorReply::MustCopy)),
            Err(refusal) => self.answer(key, Err(refusal)),
        }
    }

    /// Whether the volume can be rolled back to the snapshot at once; refuses if it cannot be rolled back at all as it is.
    pub(super) fn check_rollback(&self, of: &Volume, to: Epoch) -> Result<bool, Refusal> {
        let name = &of.name;
        if self.state.snapshot(of.id, to).is_none() {
            let reason = format!("cannot roll back {name}: the snapshot no longer exists");
            return Err(Refusal::new(RefusalKind::NotFound, reason));
        }
        // Whoever began to copy goes on.
        if !of.is_settled(to) || of.restoring.is_some() {
            return Ok(false);
        }
        Self::check_rollbacks_left(of, 1)?;
        self.check_owners((of.id, None), Act::RollBack)?;
        self.check_size_stays(of, to).map(|()| true)
    }

    pub(super) fn check_rollbacks_left(of: &Volume, needed: usize) -> Result<(), Refusal> {
        if of.rollbacks_left() >= needed {
            return Ok(());
        }
        let reason = format!(
            "{} has reached the limit on rollbacks; delete snapshots taken before earlier rollbacks",
            of.name
        );
        Err(Refusal::new(RefusalKind::Invalid, reason))
    }

    /// Refuses where the volume would get another size under a guest.
    pub(super) fn check_size_stays(&self, of: &Volume, to: Epoch) -> Result<(), Refusal> {
        let (name, is) = (&of.name, of.size_bytes);
        let was = self.state.snapshot(of.id, to).map_or(is, |snapshot| snapshot.size_bytes);
        if was == is {
            return Ok(());
        }
        let Some(writer) = self.state.holder_of(of.id) else {
            self.check_owners((of.id, None), Act::Replace)?;
            return self.check_free(of.id);
        };
        let who =
            format!("node {} (pid {}){}", writer.node, writer.pid, self.for_guest(of.id, Some(&writer.node)));
        let how = if self.hands_over(writer) { SHARED } else { "" };
        let reason = format!(
            "cannot roll back {name}{how} while it is attached: its size would change from {is} to {was} bytes; \
             detach it on {who}"
        );
        Err(Refusal::new(RefusalKind::Busy, reason))
    }

    /// In the step in which what it held is kept.
    pub(super) fn roll_back(&mut self, volume: VolumeId, to: Epoch) {
        self.record(Record::VolumeRollback { volume, to });
        let size_bytes = self.state.snapshot(volume, to).map(|snapshot| snapshot.size_bytes);
        let is_other = |size: &u64| self.state.volume(volume).is_some_and(|of| of.size_bytes != *size);
        if let Some(size_bytes) = size_bytes.filter(is_other) {
            self.record(Record::VolumeResize { volume, size_bytes });
        }
    }
}
