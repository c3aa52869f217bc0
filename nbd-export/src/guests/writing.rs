//! Decides the first write of each connection to each attachment, and notes the read that shows a movable guest to run.
//!
//! The steps are [`GuestTable::begin_write`], the attach if the volume is elsewhere, the [`Announcement`] to the server, the wait for
//! [`GuestTable::may_write`], and [`GuestTable::on_write_granted`].

use csnap_nbd::export::OpenError;
use csnap_proto::binding::Void;
use csnap_proto::message::owner::{Access, OwnedDisk, OwnerRequest, Writer};
use csnap_proto::{FORCE, GuestId, SHARED};

use super::peer::is_machine;
use super::{ConnectionId, Entry, Flaw, GuestTable, Mode, Stage, User};

/// Tells the server of a first write.
#[derive(Clone, Debug)]
pub struct Announcement {
    /// What to send.
    pub request: OwnerRequest,
    /// The volume's movable guests that were being served when the request was made. The server has evicted any that its answer lacks.
    served: Vec<GuestId>,
}

/// Before its guest runs, QEMU reads the partition table, and the header of a LUKS or qcow2 image. They lie within this many bytes.
const HEADER_BYTES: u64 = 4 << 20;

impl GuestTable {
    /// If the connection's guest is waiting, a read that ends after this offset must be reported to [`Self::on_guest_runs`].
    #[must_use]
    pub fn idle_reads_end(&self, id: ConnectionId) -> Option<u64> {
        let owner = &self.record(self.connections.get(&id)?.key.as_ref()?)?.binding.owner;
        let may_be_qemu = is_machine(&owner.program) || self.connections[&id].peer.is_none();
        owner.is_waiting.then_some(if may_be_qemu { HEADER_BYTES } else { 0 })
    }

    /// The guest may have cached what it has read, so the first write of a later guest ends its ownership.
    pub fn on_guest_runs(&mut self, id: ConnectionId) {
        if let Some(key) = self.key_of(id).filter(|_| !self.breaks(Flaw::KeepReaderWaiting)) {
            self.update(&key, |entry| entry.record.binding.owner.is_waiting = false);
        }
    }

    /// A connection is about to write. From now on, a tool without `+force` keeps new guests out.
    ///
    /// # Errors
    /// The connection is that of a tool, and a guest on this node has the disk.
    pub fn begin_write(&mut self, id: ConnectionId) -> Result<(), OpenError> {
        let connection = self.connections.get(&id).ok_or_else(closed)?;
        let User::Tool { is_forced, .. } = connection.user else { return Ok(()) };
        if !is_forced
            && let Some(guest) = self.guests_of(connection.disk).find(|guest| guest.mode != Mode::Multi)
        {
            return Err(OpenError::Busy(format!(
                "{0} belongs to {1}; stop that guest, or use the export name {0}{2}{FORCE}",
                guest.target,
                guest.binding.owner,
                if guest.mode == Mode::InTurn { SHARED } else { "" }
            )));
        }
        self.set_writes(id, true);
        Ok(())
    }

    /// What the server must grant before the connection writes an attachment with one writer.
    #[must_use]
    pub fn announcement(&self, id: ConnectionId) -> Option<Announcement> {
        let connection = self.connections.get(&id)?;
        let writer = match connection.user {
            User::Tool { is_forced: true, .. } => Writer::ForcedTool,
            User::Tool { is_forced: false, .. } => Writer::Tool,
            // The server has no record of the guest of a writable view.
            User::Guest(_) => self
                .record(connection.key.as_ref()?)?
                .binding
                .recorded_id()
                .map_or(Writer::ForcedTool, Writer::Guest),
        };
        let request = OwnerRequest::FirstWriteBy(connection.disk.0, writer);
        let is_served = |entry: &&Entry| {
            let binding = &entry.record.binding;
            binding.disk == connection.disk
                && binding.owner.access == Access::Movable
                && self.stages_of(entry).any(|stage| stage == Stage::Served)
        };
        let served =
            self.entries.values().filter(is_served).filter_map(|entry| entry.record.binding.recorded_id());
        Some(Announcement { request, served: served.collect() })
    }

    /// The server has answered an announcement with the node's owners of the volume.
    pub fn on_write_announced(&mut self, announcement: &Announcement, disks: &[OwnedDisk]) {
        for OwnedDisk { ownership, .. } in disks {
            self.update_all(
                |entry| ownership.has(entry.record.binding.owner.id),
                |entry| entry.record.binding.on_owned(entry.record.binding.owner.id, ownership.generation),
            );
        }
        let is_evicted =
            |id| announcement.served.contains(&id) && !disks.iter().any(|disk| disk.ownership.has(id));
        if !self.breaks(Flaw::KeepSupersededGuest) {
            self.update_all(
                |entry| entry.record.binding.recorded_id().is_some_and(is_evicted),
                |entry| entry.record.binding.void(Void::Changed),
            );
        }
    }

    /// The connection may write. A client that writes is taken for the one that had lost its connection.
    pub fn on_write_granted(&mut self, id: ConnectionId) {
        let Some(key) = self.key_of(id) else { return };
        self.update(&key, |Entry { record, .. }| match record.tool_of.pop() {
            Some(current) => record.tool_of = vec![current],
            None => record.binding.on_written(),
        });
    }

    /// The write does not take place. `is_gone` says that the server no longer has the connection's guest as an owner.
    pub fn on_write_refused(&mut self, id: ConnectionId, is_gone: bool) {
        self.set_writes(id, false);
        if let Some(key) = self.key_of(id).filter(|_| is_gone) {
            self.void(&key, Void::Changed);
        }
    }

    /// Whether every guest that has lost the connection's disk is disconnected.
    #[must_use]
    pub fn may_write(&self, id: ConnectionId) -> bool {
        let Some(connection) = self.connections.get(&id) else { return false };
        let is_leaving = |entry: &Entry| {
            entry.record.binding.disk == connection.disk
                && entry.must_expel()
                && self.stages_of(entry).any(|stage| stage == Stage::Served)
        };
        !self.entries.values().any(is_leaving)
    }

    fn set_writes(&mut self, id: ConnectionId, is_writing: bool) {
        if let Some(User::Tool { writes, .. }) =
            self.connections.get_mut(&id).map(|connection| &mut connection.user)
        {
            *writes = is_writing;
        }
    }
}

fn closed() -> OpenError {
    OpenError::Refused("the connection is closed".to_owned())
}
