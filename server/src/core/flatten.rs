//! Clones that become flat, also under their guests.
//!
//! An operator's process copies what the clone has of its parent to the clone's own head, which nobody reads yet. Then the parent may
//! go, so the writer must know no place in it: it stands still as for a rollback, and forgets. The new epoch that tells it to comes of a
//! snapshot, which is deleted in the step in which it is made. Nobody else who reads through the clone can be told to forget, so
//! there must be nobody.

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Name, RequestToken, Target, VolumeId};

use super::ServerCore;
use super::create::Then;
use super::operate::RequestKey;
use crate::state::Volume;

impl ServerCore {
    pub(super) fn on_volume_flatten(&mut self, key: RequestKey, volume: VolumeId, is_copied: bool) {
        let Some(of) = self.state.volume(volume) else {
            return self.answer(key, Err(Refusal::new(RefusalKind::NotFound, "the volume no longer exists")));
        };
        match self.check_flatten(of) {
            Ok(()) if is_copied => {
                let snapshot = Some(Name::new(format!("flatten-{}", key.session)).expect("a name"));
                let (target, token) =
                    (Target { volume: of.name.clone(), snapshot }, RequestToken(key.session.0));
                self.create_snapshots(key, &[target], token, Then::Flatten);
            }
            checked => self.answer(key, checked.map(|()| OperatorReply::Done)),
        }
    }

    /// Refuses unless it is a clone, and only its own writers know places in its parent.
    pub(super) fn check_flatten(&self, of: &Volume) -> Result<(), Refusal> {
        let name = &of.name;
        if of.parent().is_none() {
            let reason = format!("{name} is not a clone, so there is nothing to flatten");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        let Some((through, reader)) = self.state.reader_through(of.id) else { return Ok(()) };
        let what = match reader.attached.snapshot() {
            Some(_) => format!("a snapshot of {}", through.name),
            None => through.name.to_string(),
        };
        let who = format!("node {} (pid {})", reader.node, reader.pid);
        let reason = format!("{what} is attached on {who}, and reads the parent of {name}; detach it first");
        Err(Refusal::new(RefusalKind::Busy, reason))
    }
}
