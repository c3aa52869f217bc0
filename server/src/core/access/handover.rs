//! Exclusive handover of a `+shared` volume between exporters, as in a live migration.
//!
//! The volume has one writer at any moment. This module only decides who gets it next, so a new server that has forgotten the
//! order loses nothing.

use std::time::Duration;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::{Attach, FromServer, Identify};
use csnap_proto::{InstanceId, RequestId, SHARED, Time, VolumeId};

use super::Access;
use crate::core::{ByVolume, Canary, Outcome, Turn};
use crate::state::{Attached, Session};

/// A client that asked for the volume keeps its turn for this long. It asks several times a second.
const TURN_KEPT_FOR: Duration = Duration::from_secs(1);

/// After a `+shared` writer has left, no exclusive writer is admitted for this long. Other guests may still have the volume
/// open, and their exporters look for it once a second.
const SHARED_KEPT_FOR: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Handovers {
    /// The client that gets each volume next. Without this, the former holder would often win it back.
    next: ByVolume<(InstanceId, Time)>,
    /// Until when each volume is reserved for `+shared` clients. `None` while one of them holds it.
    held: ByVolume<Option<Time>>,
}

impl Handovers {
    /// Gives the next turn to this client, unless another one asked first.
    pub(super) fn ask(&mut self, volume: VolumeId, instance: InstanceId, now: Time) {
        if !self.is_for_another(volume, instance, now) {
            self.next.retain(|_, (_, until)| now < *until);
            self.next.insert(volume, (instance, now.after(TURN_KEPT_FOR)));
        }
    }

    pub(super) fn is_for_another(&self, volume: VolumeId, instance: InstanceId, now: Time) -> bool {
        self.next.get(&volume).is_some_and(|(next, until)| *next != instance && now < *until)
    }

    pub(super) fn attach(&mut self, volume: VolumeId, is_shared: bool) {
        self.next.remove(&volume);
        if is_shared {
            self.held.insert(volume, None);
        } else {
            self.held.remove(&volume);
        }
    }

    pub(super) fn end(&mut self, volume: VolumeId, now: Time) {
        self.held.retain(|_, until| until.is_none_or(|until| now < until));
        if let Some(until) = self.held.get_mut(&volume) {
            *until = Some(now.after(SHARED_KEPT_FOR));
        }
    }

    pub(super) fn is_free(&self, volume: VolumeId, now: Time) -> bool {
        self.held.get(&volume).is_none_or(|until| until.is_some_and(|until| until <= now))
    }
}

impl Access {
    /// Whether the holder of a volume is connected, and does not hand the volume over.
    pub(super) fn holds_exclusively(&self, holder: &Session) -> bool {
        let peer = self.connection_of(holder.id).and_then(|conn| self.peer(conn));
        peer.is_some_and(|peer| !peer.hands_over)
    }

    /// Whether the holder of a volume is connected, and has attached it as `+shared`.
    pub(crate) fn hands_over(&self, holder: &Session) -> bool {
        self.connection_of(holder.id).is_some() && !self.holds_exclusively(holder)
    }

    /// After a refused `+shared` attach: asks the holder to release the volume, and gives the refused client the next turn.
    pub(super) fn ask_for(&mut self, turn: &mut Turn, identify: &Identify) {
        let Attach::InTurn(name) = &identify.attach else { return };
        let holder = turn.state().volume_by_name(name).and_then(|volume| turn.state().writer_of(volume.id));
        let Some((holder, Attached::Writer(volume))) = holder
            .filter(|holder| !self.holds_exclusively(holder))
            .map(|holder| (holder.id, holder.attached))
        else {
            return;
        };
        if let Some(conn) = self.connection_of(holder) {
            self.handovers.ask(volume, identify.instance, turn.now());
            turn.send(conn, RequestId(0), FromServer::Wanted);
        }
    }

    /// Refuses while `+shared` guests may have the volume open, and expect it unchanged.
    pub(crate) fn check_free(&self, turn: &Turn, volume: VolumeId) -> Outcome<()> {
        if self.handovers.is_free(volume, turn.now()) {
            return Ok(());
        }
        let name = turn.state().volume(volume).map_or_else(|| volume.to_string(), |of| of.name.to_string());
        let on = turn.state().writer_of(volume).map(|by| format!(" on node {}", by.node)).unwrap_or_default()
            + &self.for_guest(turn, volume, None);
        let reason = format!(
            "{name} is in use as {name}{SHARED}{on}, or was a few seconds ago; close those connections and try \
             again"
        );
        Err(Refusal::new(RefusalKind::Busy, reason))
    }

    /// Whether a guest may have the volume open although no node holds it, as after a cancelled migration or an exporter's crash.
    pub(crate) fn is_between_nodes(&self, turn: &Turn, volume: VolumeId) -> bool {
        turn.state().writer_of(volume).is_none()
            && (!self.handovers.is_free(volume, turn.now())
                || !self.ownership(turn, (volume, None)).owners.is_empty())
            && !turn.breaks(Canary::FreezeBetweenNodes)
    }
}
