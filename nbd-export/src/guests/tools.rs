//! A tool's handshake, which keeps a tool of a fenced exporter from overwriting its successor.
//!
//! A tool owns nothing, but some reconnect by themselves, such as a remote QEMU with a plain export name. While such a tool is connected,
//! it has a lapsed binding that names its exporter. An exporter that finds the binding of another asks the server what became of that one.

use csnap_nbd::export::OpenError;
use csnap_proto::binding::Void;
use csnap_proto::message::label::ObjectId;
use csnap_proto::message::owner::{Consumer, OwnerRequest};
use csnap_proto::{Time, VolumeId};

use super::{ConnectionId, Disk, Effect, Entry, Flaw, GuestTable, Key, Mode, Peer, Record, User};

/// How the names of local programs begin that can reconnect without their user's knowledge.
const RECONNECTING_PROGRAMS: [&str; 3] = ["qemu", "nbd-client", "nbdkit"];

/// Earlier exporters that the binding of a tool remembers.
const EXPORTERS_MAX: usize = 16;

/// `name` is the export's canonical name. No export name has a space, so no guest has this key.
#[must_use]
pub fn tool_key(peer: &Peer, name: &str) -> Key {
    (peer.consumer.clone().unwrap_or(Consumer::Anonymous), format!("tool {name}"))
}

impl GuestTable {
    /// Adds the connection of a tool. A forced one must be added before its disk is attached, because it may take the disk from a guest.
    pub fn add_tool(&mut self, disk: ObjectId, peer: &Peer, is_forced: bool) -> ConnectionId {
        let is_forced = is_forced || self.breaks(Flaw::ForceEveryTool);
        self.connect(disk, peer, User::Tool { is_forced, writes: false })
    }

    /// The questions for the server before a tool gets the volume `gets`. If one is refused as `Gone`, call [`Self::bar_tool`].
    ///
    /// # Errors
    /// The tool was barred earlier, or returns to another volume.
    pub fn check_tool(
        &mut self,
        peer: &Peer,
        name: &str,
        gets: VolumeId,
    ) -> Result<Vec<OwnerRequest>, OpenError> {
        let Some(record) = self.record(&tool_key(peer, name)) else { return Ok(Vec::new()) };
        if let Some(why) = record.refusal() {
            return Err(OpenError::Refused(why));
        }
        // Only a local process is known to be the tool whose connection has broken.
        let had_other = |(exporter, had): &(_, _)| *exporter != self.exporter && *had != gets;
        if peer.consumer.is_some() && record.tool_of.iter().any(had_other) {
            return Err(self.bar_tool(peer, name));
        }
        Ok(record
            .tool_of
            .iter()
            .map(|&(exporter, had)| OwnerRequest::ToolReturns { had, gets, exporter })
            .collect())
    }

    /// The tool's volume was replaced, or has changed since its exporter was fenced. Returns the refusal.
    pub fn bar_tool(&mut self, peer: &Peer, name: &str) -> OpenError {
        self.void(&tool_key(peer, name), Void::Changed)
    }

    /// Gives a tool a binding if it can reconnect. The tool is served even if the file cannot be written, because it may be needed to make
    /// space.
    pub fn bind_tool(
        &mut self,
        id: ConnectionId,
        peer: &Peer,
        name: &str,
        (disk, size_bytes): (Disk, u64),
        now: Time,
    ) {
        let may_reconnect = peer.consumer.is_none()
            || RECONNECTING_PROGRAMS.iter().any(|program| peer.program.starts_with(program));
        if !may_reconnect || disk.id.1.is_some() || matches!(disk.mode, Mode::Scratch | Mode::Multi) {
            return;
        }
        let (key, current) = (tool_key(peer, name), (self.exporter, disk.id.0));
        let mut record = Record::new(key.clone(), disk, self.node.clone(), peer);
        record.binding.lapse();
        record.size_bytes = size_bytes;
        let mut earlier = self.record(&key).map(|known| known.tool_of.clone()).unwrap_or_default();
        earlier.retain(|of| *of != current);
        record.tool_of = earlier.split_off(earlier.len().saturating_sub(EXPORTERS_MAX));
        record.tool_of.push(current);
        if self.record(&key) != Some(&record) {
            self.effects.push(Effect::Save(Box::new(record.clone())));
        }
        let entry = self.entries.entry(key.clone()).or_insert_with(|| Entry::new(record.clone(), true, now));
        (entry.record, entry.absent_since) = (record, None);
        self.link(id, &key);
    }

    /// Whether a tool without `+force` has begun to write the disk, and is still connected.
    pub(super) fn has_writing_tool(&self, disk: ObjectId) -> bool {
        let mut users = self.connections.values().filter(|connection| connection.disk == disk);
        users.any(|connection| connection.user == User::Tool { is_forced: false, writes: true })
    }
}
