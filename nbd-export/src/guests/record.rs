//! What a node stores of one guest or tool.

use csnap_proto::binding::Binding;
use csnap_proto::message::label::ObjectId;
use csnap_proto::message::owner::{Access, Consumer, Owner};
use csnap_proto::{GuestId, InstanceId, Name, Target, VolumeId};
use serde::{Deserialize, Serialize};

use super::Peer;

/// A consumer and an export name.
pub type Key = (Consumer, String);

/// A pool's id, and for a replicated pool its group of stores.
pub type PoolIdentity = (String, Option<u64>);

/// How an export is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// By one node, or as a snapshot.
    Own,
    /// As a writable view of a snapshot.
    Scratch,
    /// By one node at a time, with handovers.
    InTurn,
    /// By several nodes at once.
    Multi,
}

/// What an export name means at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// The volume or snapshot. A writable view is a volume of its own.
    pub id: ObjectId,
    /// Its name, or that of the snapshot behind a writable view.
    pub target: Target,
    /// How it is attached.
    pub mode: Mode,
}

/// The content of a binding's file. Later releases read it too, so a new field needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The disk, the owner and the generation.
    pub binding: Binding,
    /// The name that the guest connects by.
    pub export: String,
    /// What that name meant at first.
    pub target: Target,
    /// How the disk is attached.
    pub mode: Mode,
    /// The pool that has the disk.
    pub pool: PoolIdentity,
    /// Writes that were lost before this time after boot are not the guest's.
    pub since: u64,
    /// Empty for a guest. For a tool, each exporter and volume to which a connection of it may still return. Oldest first.
    #[serde(default)]
    pub(super) tool_of: Vec<(InstanceId, VolumeId)>,
    /// The operator has said that this refused guest no longer uses the disk.
    #[serde(default)]
    pub(super) is_dismissed: bool,
    /// The size in the guest's last handshake.
    #[serde(default)]
    pub size_bytes: u64,
    /// The guest has not tried to connect for some seconds, although an exporter ran.
    #[serde(default)]
    pub(super) has_stayed_away: bool,
    /// The disk was released in good order after the guest's last connection.
    #[serde(default)]
    pub(super) is_flushed: bool,
    /// The pool has made each of the guest's writes durable before it was answered.
    #[serde(default)]
    pub(super) are_writes_durable: bool,
}

impl Record {
    /// A record without an owner id or a pool.
    pub(super) fn new((consumer, export): Key, disk: Disk, node: Name, peer: &Peer) -> Self {
        let access = match disk.mode {
            _ if disk.id.1.is_some() => Access::ReadOnly,
            Mode::InTurn => Access::Movable,
            Mode::Multi => Access::Multi,
            Mode::Scratch => Access::Plain,
            Mode::Own => Access::Exclusive,
        };
        let program = peer.program.clone();
        let owner = Owner {
            id: GuestId(0),
            node,
            consumer,
            program,
            access,
            is_away: false,
            has_written: false,
            is_waiting: false,
        };
        Self {
            binding: Binding::new(disk.id, owner),
            export,
            target: disk.target,
            mode: disk.mode,
            pool: PoolIdentity::default(),
            since: peer.since.0,
            tool_of: Vec::new(),
            is_dismissed: false,
            size_bytes: 0,
            has_stayed_away: false,
            is_flushed: false,
            are_writes_durable: false,
        }
    }

    pub(super) fn is_tool(&self) -> bool {
        !self.tool_of.is_empty()
    }

    /// What the record is found by.
    #[must_use]
    pub fn key(&self) -> Key {
        (self.binding.owner.consumer.clone(), self.export.clone())
    }

    /// The node has rebooted since the record was saved.
    pub fn on_reboot(&mut self) {
        self.since = 0;
        self.binding.on_reboot(self.is_flushed || self.are_writes_durable);
    }
}

/// Whether a binding's client can outlive a reboot of the node.
#[must_use]
pub fn is_durable((consumer, _): &Key) -> bool {
    matches!(consumer, Consumer::Named(_) | Consumer::Anonymous)
}
