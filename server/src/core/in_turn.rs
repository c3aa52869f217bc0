//! Volumes that several exporters have in turn: who asks for one, and who has it next.
//!
//! There is one writer at any moment, as of every volume. This only says whom it is given to, so nothing is lost with a server
//! that forgets it.

use std::time::Duration;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::{Attach, FromServer, Identify};
use csnap_proto::{InstanceId, RequestId, SHARED, Time, VolumeId};

use super::{ByVolume, ServerCore};
use crate::state::{Attached, Session};

/// Who asked for a volume that others have in turn has it next, if he comes for it within this: he asks several times a second.
const HEIR_PATIENCE: Duration = Duration::from_secs(1);

/// So long a volume that was had in turn is given to nobody who would have it alone: others may have it open, and look for it
/// once a second.
const IN_TURN_PATIENCE: Duration = Duration::from_secs(3);

/// Volumes that several have in turn. Not known to the next server: then somebody may have to ask again.
#[derive(Debug, Default)]
pub(super) struct InTurn {
    /// Who gets them next. Whoever comes first would often be the one that gave it back.
    heirs: ByVolume<(InstanceId, Time)>,
    /// Until when they are for those who have them in turn, if nobody has them; no time as long as somebody does.
    held: ByVolume<Option<Time>>,
}

impl InTurn {
    /// He asked; he has it next unless another one did before.
    pub(super) fn ask(&mut self, volume: VolumeId, instance: InstanceId, now: Time) {
        if !self.is_for_another(volume, instance, now) {
            self.heirs.retain(|_, (_, until)| now < *until);
            self.heirs.insert(volume, (instance, now.after(HEIR_PATIENCE)));
        }
    }

    pub(super) fn is_for_another(&self, volume: VolumeId, instance: InstanceId, now: Time) -> bool {
        self.heirs.get(&volume).is_some_and(|(heir, until)| *heir != instance && now < *until)
    }

    /// Somebody has it now.
    pub(super) fn attach(&mut self, volume: VolumeId, in_turn: bool) {
        self.heirs.remove(&volume);
        if in_turn {
            self.held.insert(volume, None);
        } else {
            self.held.remove(&volume);
        }
    }

    /// Nobody has it any more.
    pub(super) fn end(&mut self, volume: VolumeId, now: Time) {
        self.held.retain(|_, until| until.is_none_or(|until| now < until));
        if let Some(until) = self.held.get_mut(&volume) {
            *until = Some(now.after(IN_TURN_PATIENCE));
        }
    }

    pub(super) fn is_free(&self, volume: VolumeId, now: Time) -> bool {
        self.held.get(&volume).is_none_or(|until| until.is_some_and(|until| until <= now))
    }
}

impl ServerCore {
    /// Whether the holder of a volume is there, and gives it to nobody else.
    pub(super) fn keeps(&self, holder: &Session) -> bool {
        let peer = self.connections.of_session(holder.id).and_then(|conn| self.connections.peer(conn));
        peer.is_some_and(|peer| !peer.hands_over)
    }

    /// Whether the holder of a volume is connected, and has attached it as `+shared`.
    pub(super) fn hands_over(&self, holder: &Session) -> bool {
        self.connections.of_session(holder.id).is_some() && !self.keeps(holder)
    }

    /// Somebody could not have a volume: whoever has it in turn hears of that, and the next one is who asked.
    pub(super) fn ask_for(&mut self, identify: &Identify) {
        let Attach::InTurn(name) = &identify.attach else { return };
        let holder = self.state.volume_by_name(name).and_then(|volume| self.state.writer_of(volume.id));
        let Some((holder, Attached::Writer(volume))) =
            holder.filter(|holder| !self.keeps(holder)).map(|holder| (holder.id, holder.attached))
        else {
            return;
        };
        if let Some(conn) = self.connections.of_session(holder) {
            self.in_turn.ask(volume, identify.instance, self.now);
            self.send(conn, RequestId(0), FromServer::Wanted);
        }
    }

    /// Refuses where others may have the volume open, in turn, and expect it as it is.
    pub(super) fn check_free(&self, volume: VolumeId) -> Result<(), Refusal> {
        if self.in_turn.is_free(volume, self.now) {
            return Ok(());
        }
        let name = self.state.volume(volume).map_or_else(|| volume.to_string(), |of| of.name.to_string());
        let on = self.state.writer_of(volume).map(|by| format!(" on node {}", by.node)).unwrap_or_default()
            + &self.for_guest(volume, None);
        let reason = format!(
            "{name} is in use as {name}{SHARED}{on}, or was a few seconds ago; close those connections and try \
             again"
        );
        Err(Refusal::new(RefusalKind::Busy, reason))
    }
}
