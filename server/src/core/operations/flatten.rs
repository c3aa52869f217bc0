//! Flattens clones, also under running guests.
//!
//! An operator's process copies the inherited data to the clone's head file, which nobody reads yet. After that the parent may
//! be deleted, so the clone's writer must forget every location in it. It drains as for a rollback, and gets a new epoch from a
//! snapshot that is deleted in the same step. No other client can be told to forget, so none may be reading through the clone.

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Name, RequestToken, Target, VolumeId};

use super::Operations;
use super::snapshot_queue::Then;
use crate::core::turn::{RequestKey, Turn};
use crate::core::{Lower, Outcome};
use crate::state::Volume;

impl Operations {
    pub(super) fn on_volume_flatten(
        &mut self,
        lower: &mut Lower,
        key: RequestKey,
        volume: VolumeId,
        is_copied: bool,
    ) {
        let Some(of) = lower.turn.state().volume(volume) else {
            return lower
                .turn
                .answer(key, Err(Refusal::new(RefusalKind::NotFound, "the volume no longer exists")));
        };
        match self.check_flatten(&lower.turn, of) {
            Ok(()) if is_copied => {
                let snapshot = Some(Name::new(format!("flatten-{}", key.session)).expect("a name"));
                let (target, token) =
                    (Target { volume: of.name.clone(), snapshot }, RequestToken(key.session.0));
                self.create_snapshots(lower, key, &[target], token, Then::Flatten);
            }
            checked => lower.turn.answer(key, checked.map(|()| OperatorReply::Done)),
        }
    }

    /// Refuses unless the volume is a clone, and only its own writers know locations in its parent.
    pub(super) fn check_flatten(&self, turn: &Turn, of: &Volume) -> Outcome<()> {
        let name = &of.name;
        if of.parent().is_none() {
            let reason = format!("{name} is not a clone, so there is nothing to flatten");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        let Some((through, reader)) = turn.state().reader_through(of.id) else { return Ok(()) };
        let what = match reader.attached.snapshot() {
            Some(_) => format!("a snapshot of {}", through.name),
            None => through.name.to_string(),
        };
        let who = format!("node {} (pid {})", reader.node, reader.pid);
        let reason = format!("{what} is attached on {who}, and reads the parent of {name}; detach it first");
        Err(Refusal::new(RefusalKind::Busy, reason))
    }
}
