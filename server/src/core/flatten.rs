//! Clones that become flat, also under their guests.
//!
//! An operator's process copies what the clone has of its parent to the clone's own head, which nobody reads yet. Then the parent may
//! go, so the writer must know no place in it: it stands still as for a rollback, and forgets. The new epoch that tells it to comes of a
//! snapshot, which is deleted in the step in which it is made.

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Epoch, Name, RequestToken, Target, VolumeId};

use super::ServerCore;
use super::create::Then;
use super::operate::RequestKey;

impl ServerCore {
    pub(super) fn on_volume_flatten(
        &mut self,
        key: RequestKey,
        name: Name,
        is_copied: bool,
        since: (VolumeId, Epoch),
    ) {
        match self.check_flatten(&name, since) {
            Ok(()) if is_copied => {
                let snapshot = Some(Name::new("flatten").expect("a name"));
                let (target, token) = (Target { volume: name, snapshot }, RequestToken(key.session.0));
                self.create_snapshots(key, &[target], token, Then::Flatten { since: since.1 });
            }
            checked => self.answer(key, checked.map(|()| OperatorReply::Done)),
        }
    }

    /// Refuses unless only the clone itself needs its parent, and for no chunk that it did not need it for `since` then.
    pub(super) fn check_flatten(&self, name: &Name, since: (VolumeId, Epoch)) -> Result<(), Refusal> {
        let id = self.volume_id(name)?;
        let volume = self.state.volume(id).expect("just looked up");
        if volume.parent().is_none() {
            let reason = format!("{name} is no clone: it needs no other volume");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        let snapshots = self.state.snapshot_count(id);
        let reader = self.state.sessions_of(id).find(|session| session.attached.snapshot().is_some());
        let reason = if snapshots > 0 {
            format!("{name} has {snapshots} snapshots, which need its parent, too; delete them first")
        } else if let Some(reader) = reader {
            let who = format!("node {} (pid {})", reader.node, reader.pid);
            format!("a snapshot of {name} that was deleted is still open on {who}; detach it")
        } else if volume.has_history() || (id, volume.epoch) != since {
            format!("a snapshot of {name} was just made or deleted; try again")
        } else {
            return Ok(());
        };
        Err(Refusal::new(RefusalKind::Busy, reason))
    }
}
