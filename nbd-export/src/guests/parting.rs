//! What follows when a connection ends, a guest stays away, or writes are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::binding::{Binding, Parting, Standing, Void};
use csnap_proto::message::label::ObjectId;
use csnap_proto::message::owner::{Access, Consumer, Owner, OwnerRequest};
use csnap_proto::{Name, Time, VolumeId};

use super::{ConnectionId, Effect, Entry, GuestTable, Key, Record};

/// Guests with an id that vanish leave their bindings behind. Beyond this many, the one that has been away longest is forgotten.
const ABANDONED_MAX: usize = 4096;

/// Over vhost-user, QEMU tries to reconnect every second, even while it is idle or paused.
const STAYS_AWAY_AFTER: Duration = Duration::from_secs(5);

impl GuestTable {
    /// A client has ended a connection. `open_sockets` are those of [`Self::sockets_of`] that are open. Returns what to tell the server.
    pub fn part(
        &mut self,
        id: ConnectionId,
        parting: Parting,
        mut open_sockets: BTreeSet<u32>,
    ) -> Option<OwnerRequest> {
        let gone = self.connections.get(&id)?;
        let (key, socket, is_local) = (gone.key.clone(), gone.socket, gone.peer.is_some());
        self.forget(id);
        let key = key?;
        let entry = self.entries.get_mut(&key).expect("a connection keeps its entry");
        let (owner, is_last) = (entry.record.binding.recorded_id(), !entry.is_connected());
        let stays =
            entry.change(&mut self.effects, |Entry { record: Record { binding, tool_of, .. }, .. }| {
                if !tool_of.is_empty() {
                    // Its connections to earlier exporters may still return.
                    return !(is_last && parting == Parting::Closed)
                        || tool_of.len() > 1 && tool_of.pop().is_some();
                }
                open_sockets.retain(|open| Some(*open) != socket);
                binding.connections.sockets = open_sockets;
                let stays = binding.on_parting(parting, is_last);
                // No network lies between a local process and the exporter, so that process has dropped the connection itself.
                let Owner { consumer, access, .. } = &binding.owner;
                if is_local
                    && is_last
                    && parting == Parting::Dropped
                    && matches!(consumer, Consumer::Named(_))
                    && *access != Access::Movable
                {
                    binding.lapse();
                }
                stays
            });
        assert!(stays || is_last, "a binding outlives its connections");
        let binding = &entry.record.binding;
        let release = owner
            .filter(|_| is_last)
            .and_then(|owner| Binding::release(stays.then_some(binding), binding.disk, owner));
        if !stays {
            self.entries.remove(&key);
            self.effects.extend([Effect::Remove(key), Effect::Reconcile]);
        }
        release
    }

    /// The consumers of the bindings without a connection.
    pub fn disconnected(&self) -> impl Iterator<Item = &Consumer> {
        self.entries.iter().filter(|(_, entry)| !entry.is_connected()).map(|((consumer, _), _)| consumer)
    }

    /// Forgets the disconnected guests that have exited. `is_running` has each of [`Self::disconnected`] that the node can see.
    pub fn sweep(&mut self, now: Time, is_running: &BTreeMap<Consumer, bool>) {
        let mut abandoned = Vec::new();
        self.retain_disconnected(now, |key @ (consumer, _), entry| {
            let (since, is_running) =
                (*entry.absent_since.get_or_insert(now), is_running.get(consumer).copied());
            entry.record.has_stayed_away |=
                is_running.is_some() && now.since(entry.last_seen) > STAYS_AWAY_AFTER;
            if is_running.is_none() && !entry.record.binding.is_active() {
                abandoned.push((since, key.clone()));
            }
            entry.record.binding.on_absence(now.since(since), is_running)
        });
        if let Some((_, oldest)) = abandoned.iter().min().filter(|_| abandoned.len() > ABANDONED_MAX) {
            self.retain_disconnected(now, |key, _| key != oldest);
        }
    }

    /// The operator says that the disconnected guests of a volume and its snapshots no longer use them. Returns those guests.
    pub fn disown(&mut self, name: &Name, volume: Option<VolumeId>, now: Time) -> Vec<String> {
        let mut guests = Vec::new();
        self.retain_disconnected(now, |(consumer, _), entry| {
            let Record { binding, target, is_dismissed, .. } = &mut entry.record;
            // A guest is still refused if it returns to a changed disk. But that would also refuse every later guest without an id.
            let is_known = *consumer != Consumer::Anonymous;
            let is_reported = matches!(binding.standing(), Standing::Void(_)) && !*is_dismissed;
            let is_meant = match volume == Some(binding.disk.0) {
                true => binding.is_active() || !is_known || is_reported,
                false => target.volume == *name && !binding.is_active() && (!is_known || is_reported),
            };
            if is_meant {
                *is_dismissed = is_reported;
                guests.push(binding.owner.to_string());
                binding.lapse();
            }
            is_known || !is_meant
        });
        guests.dedup();
        guests
    }

    /// All writes to the disk on this node are durable.
    pub fn on_released(&mut self, disk: ObjectId) {
        self.update_all(
            |entry| entry.record.binding.disk == disk && entry.record.binding.is_active(),
            |entry| entry.record.is_flushed = true,
        );
    }

    /// Every guest that has had this volume here may have lost writes.
    pub fn on_lost_writes(&mut self, volume: VolumeId) {
        self.update_all(
            |entry| {
                entry.is_established && !entry.record.is_tool() && entry.record.binding.disk == (volume, None)
            },
            |entry| entry.record.binding.void(Void::LostWrites),
        );
    }

    /// Lets `change` alter each established entry without a connection. Removes those for which it returns `false`, and all others without
    /// a connection.
    pub(super) fn retain_disconnected(
        &mut self,
        now: Time,
        mut change: impl FnMut(&Key, &mut Entry) -> bool,
    ) {
        let effects = &mut self.effects;
        self.entries.retain(|key, entry| {
            if entry.is_connected() {
                entry.last_seen = now;
                return true;
            }
            let stays = entry.is_established && entry.change(effects, |entry| change(key, entry));
            if !stays {
                effects.extend([Effect::Remove(key.clone()), Effect::Reconcile]);
            }
            stays
        });
    }
}
