//! Which guests a disk belongs to.
//!
//! The server journals the *owners* and a *generation* for each volume. The generation rises whenever the volume may have come to
//! differ from what a former owner last saw. An owner can always attach again, and a former owner only while its generation stands.
//! The exporter's side is [`crate::binding`].

use std::fmt;

use serde::{Deserialize, Serialize};

use super::label::ObjectId;
use crate::{Generation, GuestId, InstanceId, Name, Target, VolumeId};

/// Most owners of one volume or snapshot. Their list must fit in one journal record.
pub const GUESTS_MAX: usize = 512;

/// The kernel keeps 15 bytes of a program's name. Each invalid one becomes three.
const PROGRAM_BYTES_MAX: usize = 45;

/// One run of one guest, as its node tells it from others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consumer {
    /// The peer of a unix socket.
    Process {
        /// Its id, as the exporter sees it.
        pid: u32,
        /// When it started, in clock ticks after boot; 0 if `/proc` hides that.
        started: u64,
    },
    /// A kernel device, by the number that the device service drew for it.
    Device(u64),
    /// A client that states an id in its export name.
    Named(Name),
    /// Any client of one export name that has neither a visible process nor an id.
    Anonymous,
}

/// With whom a consumer shares its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// With no other guest.
    Exclusive,
    /// As `Exclusive`. This is the access of tools, of writable views, and of some guests in journals of release 0.4.
    Plain,
    /// With other movable guests, one node at a time.
    Movable,
    /// With other concurrent writers.
    Multi,
    /// With everyone: the disk is a snapshot.
    ReadOnly,
}

/// A guest that a disk belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredOwner", into = "StoredOwner")]
pub struct Owner {
    /// Drawn by the exporter.
    pub id: GuestId,
    /// The exporter's node.
    pub node: Name,
    /// Which guest.
    pub consumer: Consumer,
    /// The name of the consumer's program; empty if unknown.
    pub program: String,
    /// With whom it shares the disk.
    pub access: Access,
    /// A guest without a connection, whose node cannot see whether it runs.
    pub is_away: bool,
    /// The guest has written the volume. The destination of a migration has not.
    pub has_written: bool,
    /// A movable guest that has done no more than open the disk, as the destination of a migration has.
    pub is_waiting: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredOwner {
    id: GuestId,
    node: Name,
    consumer: Consumer,
    program: String,
    access: StoredAccess,
}

/// The first variants have the encoding of an [`Access`], which is what older journals and bindings hold here.
#[derive(Serialize, Deserialize)]
enum StoredAccess {
    Exclusive,
    Plain,
    Movable,
    Multi,
    ReadOnly,
    With { access: Access, is_away: bool, has_written: bool },
    Waiting { is_away: bool },
}

impl From<StoredOwner> for Owner {
    fn from(StoredOwner { id, node, consumer, program, access }: StoredOwner) -> Self {
        let is_waiting = matches!(access, StoredAccess::Waiting { .. });
        let (access, is_away, has_written) = match access {
            StoredAccess::Exclusive => (Access::Exclusive, false, false),
            StoredAccess::Plain => (Access::Plain, false, false),
            StoredAccess::Movable => (Access::Movable, false, false),
            StoredAccess::Multi => (Access::Multi, false, false),
            StoredAccess::ReadOnly => (Access::ReadOnly, false, false),
            StoredAccess::With { access, is_away, has_written } => (access, is_away, has_written),
            StoredAccess::Waiting { is_away } => (Access::Movable, is_away, false),
        };
        Self { id, node, consumer, program, access, is_away, has_written, is_waiting }
    }
}

impl From<Owner> for StoredOwner {
    fn from(Owner { id, node, consumer, program, access, is_away, has_written, is_waiting }: Owner) -> Self {
        let access = match is_waiting {
            true => StoredAccess::Waiting { is_away },
            false => StoredAccess::With { access, is_away, has_written },
        };
        Self { id, node, consumer, program, access }
    }
}

impl Owner {
    /// Whether both are the same run of one guest, which may have opened the disk under several export names.
    #[must_use]
    pub fn is_same_guest(&self, other: &Self) -> bool {
        (&self.node, &self.consumer) == (&other.node, &other.consumer)
    }

    fn is_bounded(&self) -> bool {
        self.program.len() <= PROGRAM_BYTES_MAX
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.consumer {
            Consumer::Process { pid, .. } if self.program.is_empty() => write!(f, "process {pid}"),
            Consumer::Process { pid, .. } => write!(f, "{} (pid {pid})", self.program.escape_debug()),
            Consumer::Device(_) => f.write_str("a kernel device"),
            Consumer::Named(id) => write!(f, "guest {id}"),
            Consumer::Anonymous => f.write_str("a guest without an id"),
        }?;
        write!(f, " on node {}", self.node)
    }
}

/// What the journal holds of one volume or snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// 0 for a snapshot, and for a volume that never had an owner.
    pub generation: Generation,
    /// In the order in which they began to run.
    pub owners: Vec<Owner>,
}

impl Ownership {
    /// Whether it is within the limits.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        self.owners.len() <= GUESTS_MAX && self.owners.iter().all(Owner::is_bounded)
    }

    /// Whether this is one of the owners.
    #[must_use]
    pub fn has(&self, id: GuestId) -> bool {
        self.owners.iter().any(|owner| owner.id == id)
    }
}

/// Each request can be repeated, so no result is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerRequest {
    /// Makes a guest an owner, or confirms that it is one. → [`OwnerReply::Owned`]. A refusal of the kind `Gone` is final.
    Own {
        /// Which disk.
        disk: ObjectId,
        /// Which guest.
        owner: Owner,
        /// The last generation that the guest was told; `None` for a new guest.
        generation: Option<Generation>,
    },
    /// Ends an ownership.
    Release {
        /// Which disk.
        disk: ObjectId,
        /// Which owner.
        owner: GuestId,
        /// Writes that this owner saw completed are lost.
        lost_writes: bool,
    },
    /// The asking node still watches its guests. → [`OwnerReply::Disks`], with only that node's owners.
    Renew {
        /// The last row of the previous page.
        after: Option<ObjectId>,
    },
    /// → [`OwnerReply::Disks`], without snapshots.
    List {
        /// Only this volume.
        of: Option<VolumeId>,
        /// The last row of the previous page.
        after: Option<ObjectId>,
    },
    /// From now on, a refusal on this connection is preceded by its [`Obstacle`], if it has one.
    WantObstacles,
    /// As [`Self::FirstWriteBy`] for [`Writer::ForcedTool`]. Only 0.5 sends this.
    FirstWrite(VolumeId),
    /// A tool connects again. Refused as `Gone` if a fence took its volume from its last exporter, unless it gets that volume unchanged.
    ToolReturns {
        /// The volume that the tool had.
        had: VolumeId,
        /// The volume that its export name means now.
        gets: VolumeId,
        /// The exporter that the tool was connected to.
        exporter: InstanceId,
    },
    /// A client of the asking process is about to change a volume for the first time in the session. → [`OwnerReply::Disks`], with that
    /// volume if the node has owners of it. Refused as `Gone` for a guest that is no owner, and as
    /// `Busy` for a tool while the volume has an owner.
    FirstWriteBy(VolumeId, Writer),
    /// Applies to the later snapshots and rollbacks on this connection. If one of them lacks consent, its answer is
    /// [`OwnerReply::Losses`].
    Consent(Consent),
}

/// Who is about to write a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Writer {
    /// One of its owners.
    Guest(GuestId),
    /// A client that is no guest.
    Tool,
    /// A tool whose export name ends in [`FORCE`](crate::FORCE), or the guest of a writable view, of which the server has no record.
    ForcedTool,
}

/// What a tool needs a volume for. A later variant may take more from a lost node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Need {
    /// To finish its handshake. No other node is fenced.
    Handshake,
    /// To read. The storage may fence a lost node that has no guest.
    Read,
    /// To write. A lost node is fenced by any means.
    Write,
}

/// Whether a request may stop or override guests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consent {
    /// The request is carried out only if it harms no guest.
    Withheld,
    /// The request is carried out.
    Given,
    /// The request is never carried out.
    DryRun,
}

/// What a request would do to one guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestLoss {
    /// The guest's disk.
    pub disk: Target,
    /// The guest.
    pub guest: Owner,
    /// The guest's node would be fenced. Otherwise the guest would go on with a changed disk.
    pub is_stopped: bool,
}

impl OwnerRequest {
    pub(super) fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::Own { owner, .. } if !owner.is_bounded() => Err("length of a program's name"),
            Self::Own { disk, owner, .. } if disk.1.is_some() != (owner.access == Access::ReadOnly) => {
                Err("kind of access")
            }
            _ => Ok(()),
        }
    }
}

/// The answer to an [`OwnerRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerReply {
    /// The disk's generation and its current name.
    Owned(Generation, Target),
    /// One page of the disks that have owners, by id. The last page is empty.
    Disks(Vec<OwnedDisk>),
    /// The request was not carried out. The list has at most [`GUESTS_MAX`] entries. This reply is never stored in the journal.
    Losses(Vec<GuestLoss>),
}

/// A row of [`OwnerReply::Disks`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedDisk {
    /// Which disk.
    pub disk: ObjectId,
    /// Its generation and owners.
    pub ownership: Ownership,
    /// Always `false`. Clients of 0.5 expect the field.
    pub is_contested: bool,
}

/// Why a volume is busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// Its lost writer is being fenced.
    Fencing,
    /// It is attached as `+shared`, or was a few seconds ago.
    SharedUse,
    /// It belongs to a guest.
    Owned,
    /// A tool has it attached.
    Attached,
}
