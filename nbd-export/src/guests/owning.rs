//! Keeps the server's record of owners equal to the bindings, and says how a volume is attached.

use std::collections::BTreeMap;

use csnap_nbd::export::OpenError;
use csnap_proto::binding::{Binding, Void};
use csnap_proto::message::label::ObjectId;
use csnap_proto::message::owner::{Access, Need, Obstacle, OwnedDisk, Owner, OwnerRequest};
use csnap_proto::message::volume::Attach;
use csnap_proto::{Generation, GuestId, VolumeId};

use super::{Entry, GuestTable, Key, Mode, User};

/// One step towards a correct record on the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Chore {
    /// Send this release of an owner that has no active binding.
    Release(OwnerRequest),
    /// Have the server confirm this guest, and pass the result to [`GuestTable::note_trouble`].
    Confirm(Key),
}

impl GuestTable {
    /// The server has confirmed the owner `id` of a binding.
    pub fn on_owned(&mut self, key: &Key, id: GuestId, generation: Generation) {
        self.update(key, |entry| entry.record.binding.on_owned(id, generation));
    }

    /// The server has refused to confirm a guest. Returns the final refusal, if trying again cannot help.
    pub fn on_own_refused(
        &mut self,
        key: &Key,
        is_gone: bool,
        obstacle: Option<Obstacle>,
    ) -> Option<OpenError> {
        // Such a guest had the disk before the pool recorded owners, and has no generation by which the server could refuse it later.
        let is_unrecorded = |entry: &Entry| {
            entry.record.binding.recorded_id().is_none()
                && entry.is_established
                && entry.absent_since.is_some()
        };
        let is_taken = matches!(obstacle, Some(Obstacle::Owned | Obstacle::Attached))
            && self.entries.get(key).is_some_and(is_unrecorded);
        (is_gone || is_taken).then(|| self.void(key, Void::Changed))
    }

    /// Remembers why a guest waits for its disk, or that it no longer does.
    pub fn note_trouble(&mut self, key: &Key, why: Option<String>) {
        if let Some(entry) = self.entries.get_mut(key).filter(|entry| entry.record.binding.is_active()) {
            entry.trouble = why;
        }
    }

    /// How to attach a volume: for all its guests on this node, or else for its tools.
    #[must_use]
    pub fn attach_request(&self, volume: VolumeId, access: Access, is_handshake: bool) -> Attach {
        let owners = self.users_of((volume, None));

        let users = || self.connections.values().filter(|connection| connection.disk == (volume, None));
        let is_forced =
            users().any(|connection| matches!(connection.user, User::Tool { is_forced: true, .. }));
        if !owners.is_empty() || is_forced {
            return Attach::Owned { volume, access, owners };
        }
        let need = match self.has_writing_tool((volume, None)) {
            true => Need::Write,
            false if is_handshake => Need::Handshake,
            false => Need::Read,
        };
        Attach::Tool { volume, access, need }
    }

    /// Whether an attach that has succeeded covers every guest that it would serve. If not, it must be released and repeated.
    ///
    /// Only a movable volume is attached under connections. Any other guest is confirmed after the attach.
    #[must_use]
    pub fn covers_all_guests(&self, attach: &Attach) -> bool {
        let (volume, owners) = match attach {
            Attach::Owned { volume, access: Access::Movable, owners } => (volume, &owners[..]),
            Attach::Tool { volume, access: Access::Movable, .. } => (volume, &[][..]),
            _ => return true,
        };
        self.users_of((*volume, None)).iter().all(|user| owners.contains(user))
    }

    /// The owner ids of every guest that an attachment of the disk could serve.
    fn users_of(&self, disk: ObjectId) -> Vec<GuestId> {
        let may_use = |entry: &&Entry| {
            entry.record.binding.disk == disk && (entry.record.binding.is_active() || entry.is_connected())
        };
        self.entries.values().filter(may_use).filter_map(|entry| entry.record.binding.recorded_id()).collect()
    }

    /// The guests whose disks stay attached although they have no connection. An idle QEMU reconnects only at its next request.
    pub fn absent_guests(&self) -> impl Iterator<Item = &Key> {
        let is_kept = |entry: &Entry| {
            entry.is_established
                && entry.absent_since.is_some()
                && entry.record.binding.is_active()
                && entry.record.mode != Mode::Scratch
        };
        self.entries.iter().filter(move |(_, entry)| is_kept(entry)).map(|(key, _)| key)
    }

    /// Compares the bindings with the server's list of this node's owners.
    pub fn reconcile(&mut self, disks: &[OwnedDisk]) -> Vec<Chore> {
        let guests = self.entries.iter().filter(|(_, entry)| !entry.record.is_tool());
        let mut unlisted =
            BTreeMap::from_iter(guests.map(|(key, entry)| (entry.record.binding.owner.id, key.clone())));
        let mut chores = Vec::new();
        for OwnedDisk { disk, ownership, .. } in disks {
            for &Owner { id, is_away, is_waiting, .. } in &ownership.owners {
                let key = unlisted.remove(&id);
                let binding = key.as_ref().map(|key| &self.entries[key].record.binding);
                let is_outdated = binding.is_some_and(|Binding { owner, .. }| {
                    owner.is_away != is_away || is_waiting && !owner.is_waiting
                });
                if let Some(release) = Binding::release(binding, *disk, id) {
                    chores.push(Chore::Release(release));
                } else if let Some(key) = key {
                    self.on_owned(&key, id, ownership.generation);
                    chores.extend(is_outdated.then_some(Chore::Confirm(key)));
                }
            }
        }
        let is_missing = |key: &Key| self.is_established(key) && self.active(key).is_ok();
        chores.extend(unlisted.into_values().filter(is_missing).map(Chore::Confirm));
        chores
    }
}
