//! What operators ask of the server, and what it answers. Every request that changes something is replayed by
//! (session, sequence) when it is resent, also at another server.

mod reply;

use serde::{Deserialize, Serialize};

pub use self::reply::*;
use crate::features::Features;
use crate::ids::{Epoch, InstanceId, Name, RequestToken, SessionId, Target, Term, VolumeId};
use crate::limits::{LOOKED_AT_MAX, PATH_BYTES_MAX, SNAPSHOTS_PER_CREATE_MAX, SNAPSHOTS_PER_DELETE_MAX};
use crate::message::mirror::MirrorRequest;
use crate::message::owner::OwnerRequest;
use crate::message::policy::PolicyRequest;
use crate::message::staging::StagingRequest;
use crate::message::volume::check_ranges;
use crate::units::{ChunkRange, ChunkSize, WallMillis};

/// How the content of a new volume comes to be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// A new, empty head in the pool.
    Empty,
    /// An existing device or image, used where it lies.
    Adopt {
        /// Absolute path.
        path: String,
    },
    /// An empty head that the asking session fills; hidden until [`OperatorRequest::VolumePublish`].
    Import,
    /// As `Empty`, but thin: what a snapshot shares stays where it is, and what is written goes elsewhere.
    Thin,
    /// As `Import`, but thin.
    ImportThin,
    /// A thin volume that holds what a snapshot does, at once. `size_bytes` is 0 or at least the snapshot's, the chunk size is the
    /// snapshot's whatever is asked for. An in-place volume of the pool gets thin with it, unless it is attached or was
    /// overwritten since the snapshot: then the clone reads it as a [`Base`](super::volume::Base).
    Clone {
        /// The snapshot.
        of: Target,
    },
    /// The same, hidden, for the process that asks alone, and gone with the asking session.
    Scratch {
        /// The snapshot.
        of: Target,
    },
}

/// Who cannot write any more, by the operator's word.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fenced {
    /// One session.
    Session(SessionId),
    /// A node: every session of its processes, and every older server that ran there. Refused while one of the sessions
    /// is connected.
    Node(Name),
    /// As [`Self::Node`], but refused as `Exists` if the node has a volume attached, or a guest there owns one.
    NodeWithoutVolumes(Name),
}

/// A request of an operator. New kinds come last: during an upgrade old programs speak with new ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperatorRequest {
    /// Make a volume. Programs send this as a [`PolicyRequest::CreateLabelled`], except those of 0.5. → [`OperatorReply::Volume`].
    VolumeCreate {
        /// Must be free.
        name: Name,
        /// Bytes; 0 with `Adopt` takes the origin's size.
        size_bytes: u64,
        /// Chunk size.
        chunk: ChunkSize,
        /// Where the content comes from.
        source: Source,
    },
    /// An imported volume is complete: it gets visible. → [`OperatorReply::Done`].
    VolumePublish {
        /// Of the create.
        name: Name,
    },
    /// Volumes in name order, a page at a time. → [`OperatorReply::Volumes`].
    VolumeList {
        /// Continue after this one, which need not be there any more.
        after: Option<Name>,
    },
    /// One volume. → [`OperatorReply::Volume`].
    VolumeShow {
        /// Its name.
        name: Name,
    },
    /// → [`OperatorReply::Done`].
    VolumeRename {
        /// Old name.
        from: Name,
        /// New name, free.
        to: Name,
    },
    /// Refused while attached or while it has snapshots. If all of those were deleted and have clones, it goes with the last of
    /// them, and is called otherwise until then: → [`OperatorReply::Volume`]. Else → [`OperatorReply::Done`].
    VolumeDelete {
        /// Its name.
        name: Name,
    },
    /// Programs send this as a [`PolicyRequest::CreateLabelled`], except those of 0.5. → [`OperatorReply::Snapshot`] once drained and
    /// durable.
    SnapshotCreate {
        /// New snapshot.
        target: Target,
        /// Kept over resends and failover: makes the create idempotent.
        token: RequestToken,
    },
    /// Snapshots of a volume, or of all. → [`OperatorReply::Snapshots`].
    SnapshotList {
        /// Only of this one.
        volume: Option<Name>,
        /// Continue after this one, which need not be there any more.
        after: Option<(Name, Epoch)>,
    },
    /// → [`OperatorReply::Snapshot`].
    SnapshotShow {
        /// Which.
        target: Target,
    },
    /// → [`OperatorReply::Done`].
    SnapshotRename {
        /// Which.
        target: Target,
        /// New name, free in that volume.
        to: Name,
    },
    /// Acknowledged at once; space comes back in the background. One that has clones goes with the last of them, and is called
    /// otherwise until then: → [`OperatorReply::Snapshot`]. Else → [`OperatorReply::Done`]. Only 0.5 sends this; see
    /// [`Self::SnapshotsDelete`].
    SnapshotDelete {
        /// Which.
        target: Target,
        /// Also while it is read: the readers get I/O errors.
        force: bool,
    },
    /// → [`OperatorReply::Status`].
    Status,
    /// The process `instance` is known dead with its I/O returned: its sessions end. Only an agent says this, after
    /// it obtained the locks that the process held. Refused as busy while the process has a volume open for writing whose
    /// head the agent did not look at: lists are read a page at a time, and a volume that is renamed meanwhile may be on
    /// none. → [`OperatorReply::Done`].
    Reaped {
        /// Run of the dead process.
        instance: InstanceId,
        /// Volumes whose heads have no I/O of the process left; at most [`LOOKED_AT_MAX`].
        looked_at: Vec<VolumeId>,
    },
    /// The server of `term` is known dead with its I/O returned. → [`OperatorReply::Done`].
    ServerReaped {
        /// Of the dead server.
        term: Term,
    },
    /// The operator vouches that these cannot write any more: their sessions end, and a node's older servers count as dead,
    /// although nobody saw them die. → [`OperatorReply::Done`].
    Fence {
        /// Whoever is lost.
        whom: Fenced,
    },
    /// Snapshots that are all of one instant, or none. → as `SnapshotCreate`, or [`OperatorReply::Done`] of several.
    SnapshotsCreate {
        /// New snapshots, at most [`SNAPSHOTS_PER_CREATE_MAX`].
        targets: Vec<Target>,
        /// As with `SnapshotCreate`.
        token: RequestToken,
    },
    /// What was written after a snapshot, a page at a time. → [`OperatorReply::Changes`].
    Diff {
        /// The older snapshot. A volume stands for the last one that `to` goes on from, or for the parent of a clone that has none;
        /// where there is neither, everything was written.
        from: Target,
        /// A younger one of the same volume, or the volume as it is; or of a clone that was made of the older one.
        to: Target,
        /// Continue there.
        after: Option<BirthCursor>,
    },
    /// A volume has another size. The asking process has it attached, made its head large enough, and zeroed what is cut
    /// off. → [`OperatorReply::Done`].
    VolumeResize {
        /// Its name.
        name: Name,
        /// New size, bytes.
        size_bytes: u64,
    },
    /// A volume is about to be rolled back to a snapshot. It gets a snapshot as it is now, and from then on only the asking
    /// process may attach it, until [`Self::VolumeRestored`]; if that one is lost, whoever asks for this again. Then no other
    /// snapshot is made. Refused while attached, but see [`Self::VolumeBorrow`]. → [`OperatorReply::Snapshot`] of what it held, [`OperatorReply::Done`] if that is gone.
    VolumeRestore {
        /// What it is rolled back to.
        target: Target,
        /// Identity of the volume and of the snapshot, as the asker knows them: somebody may have given their names to others.
        identity: (VolumeId, Epoch),
        /// Also where somebody was interrupted who rolled it back to another snapshot.
        anew: bool,
        /// Name of the snapshot that it gets, free.
        keep: Name,
        /// As with `SnapshotCreate`.
        token: RequestToken,
    },
    /// The volume holds what it was rolled back to. → [`OperatorReply::Done`].
    VolumeRestored {
        /// Its name.
        name: Name,
        /// The snapshot of what it held before is of no use, and goes with this.
        forget: bool,
    },
    /// A volume that the asking session imports, or had blocked by `VolumeRestore`, holds what a snapshot elsewhere holds. It gets
    /// that snapshot, and is everybody's. → [`OperatorReply::Snapshot`]. Only 0.5 sends this; see [`Self::VolumeReceivedAt`].
    VolumeReceived {
        /// The snapshot.
        target: Target,
        /// That of the snapshot elsewhere: by it they know each other.
        token: RequestToken,
        /// As with `VolumeRestored`.
        forget: bool,
    },
    /// The process `writer` is dead, with its I/O returned. What it had written to the layer of a thin volume's current epoch
    /// is durable, and these chunks are there as a whole, which the server may not have heard. To be told before
    /// [`Self::Reaped`]. → [`OperatorReply::Done`].
    Redo {
        /// Run of the dead process.
        writer: InstanceId,
        /// What it wrote.
        volume: VolumeId,
        /// The epoch of the layer.
        epoch: Epoch,
        /// The runs.
        raised: Vec<ChunkRange>,
    },
    /// A clone has on its own head what it had of its parent, and is none any more. The asking process put it there, durably; whoever
    /// has the clone attached goes on. Refused while anybody else may know places in the parent: a reader of one of its snapshots, or whoever
    /// has a clone of one. → [`OperatorReply::Done`].
    VolumeFlatten {
        /// The one whose head that is.
        volume: VolumeId,
        /// All is there that its oldest snapshot, or else the clone itself, has of the parent. Without this nothing is changed, and the
        /// answer says whether it would be refused.
        is_copied: bool,
    },
    /// What a snapshot is worth when space runs out. → [`OperatorReply::Done`], or [`OperatorReply::Priority`] if none is given.
    SnapshotPriority {
        /// Which.
        target: Target,
        /// From now on: the lower, the sooner it goes; one of 127 never does. 0 unless said.
        priority: Option<i8>,
    },
    /// What deleting snapshots would free. → [`OperatorReply::Bytes`].
    SnapshotsWeigh {
        /// Which, at most [`SNAPSHOTS_PER_CREATE_MAX`].
        targets: Vec<Target>,
    },
    /// Keeps the number of a request that no supported release sends.
    Retired(super::Never),
    /// What a snapshot holds, by its hash. → [`OperatorReply::Hash`], with the one that is known.
    SnapshotHash {
        /// Of which volume.
        volume: VolumeId,
        /// Which: a name may mean another one by now.
        epoch: Epoch,
        /// What was read of it, to be known from now on if none is.
        hash: Option<ContentHash>,
    },
    /// A thin volume holds what a snapshot of it does, from one instant on, whether it is attached or not. It gets a snapshot of what it
    /// held. → [`OperatorReply::Snapshot`] of that, or [`OperatorReply::MustCopy`].
    VolumeRollback {
        /// What it is rolled back to.
        target: Target,
        /// As with `VolumeRestore`.
        identity: (VolumeId, Epoch),
        /// Name of the snapshot that it gets, free.
        keep: Name,
        /// As with `SnapshotCreate`.
        token: RequestToken,
    },
    /// As [`Self::SnapshotDelete`], one after another; the first that is refused ends it, those before it are gone.
    /// → [`OperatorReply::Renamed`] with those that stay, or [`OperatorReply::Partly`].
    SnapshotsDelete {
        /// Which, at most [`SNAPSHOTS_PER_DELETE_MAX`].
        targets: Vec<Target>,
        /// As with `SnapshotDelete`.
        force: bool,
    },
    /// A volume gets larger, whoever has it attached. The asking process made its head large enough. → [`OperatorReply::Done`].
    VolumeGrow {
        /// The one whose head that is.
        volume: VolumeId,
        /// New size, bytes; at least the present one.
        size_bytes: u64,
    },
    /// Whoever has a volume is asked to lend it for `VolumeRestore`, and gets it back afterwards. → [`OperatorReply::Asked`], then
    /// [`OperatorReply::Lent`]; or [`OperatorReply::Done`] if nobody has it who could be asked.
    VolumeBorrow {
        /// What it is to be rolled back to.
        target: Target,
    },
    /// Which snapshots hold how much space of a volume, a page of it. → [`OperatorReply::HeldPage`].
    SpaceHeldFrom {
        /// The volume.
        name: Name,
        /// What those hold of which the oldest is of this epoch or later.
        from: Epoch,
        /// Only what this snapshot holds together with others.
        with: Option<Epoch>,
    },
    /// How much of a volume's old data stays allocated when all its snapshots are deleted, because the storage cannot punch holes.
    /// The figure is closest after a [`Self::Status`], which measures the files. → [`OperatorReply::Bytes`].
    SpaceUnreclaimable {
        /// The volume.
        name: Name,
    },
    /// One step of the coherence test of a node that joins a shared pool. → [`OperatorReply::Probed`].
    Probe {
        /// Names the test file, which the asking node removes.
        id: u64,
        /// What the server does to the file.
        step: ProbeStep,
    },
    /// As [`Self::VolumeReceived`], and the snapshot keeps the time at which it was taken elsewhere.
    VolumeReceivedAt {
        /// The snapshot.
        target: Target,
        /// That of the snapshot elsewhere.
        token: RequestToken,
        /// When it was taken.
        created: WallMillis,
    },
    /// A detached volume takes this file or device as its origin from now on. → [`OperatorReply::Volume`].
    VolumeReadopt {
        /// Its name.
        name: Name,
        /// Absolute path.
        path: String,
    },
    /// Enables features of the pool. The asker has checked that every node supports them. → [`OperatorReply::Done`].
    PoolUpgrade(Features),
    /// About schedules, holds, limits or the history. → [`OperatorReply::Policy`], or [`OperatorReply::Done`].
    Policy(PolicyRequest),
    /// About the guests that own disks. → [`OperatorReply::Owner`], or [`OperatorReply::Done`].
    Owner(OwnerRequest),
    /// Keeps the number of a request that no supported release sends.
    RetiredMapped(super::Never),
    /// The layers that wait to be merged, a page at a time. → [`OperatorReply::MergeBacklog`].
    MergeBacklog {
        /// The first layer to count.
        from: crate::Layer,
    },
    /// About the data that a receive or a move brings in.
    Staging(StagingRequest),
    /// About a second site. → [`OperatorReply::Mirror`], or [`OperatorReply::Done`].
    Mirror(MirrorRequest),
}

/// What a server does to the test file of an [`OperatorRequest::Probe`], in blocks of 4 KiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeStep {
    /// Creates it.
    Create,
    /// Fills a block with one value.
    Write {
        /// Number of the block.
        block: u8,
        /// The value.
        byte: u8,
    },
    /// Reads a block.
    Read {
        /// Number of the block.
        block: u8,
    },
}

impl ProbeStep {
    /// Path in the pool of the test file of `id`.
    #[must_use]
    pub fn path(id: u64) -> String {
        format!(".csnap-coherence-{id:016x}")
    }
}

impl OperatorRequest {
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::VolumeCreate { source: Source::Adopt { path }, .. } | Self::VolumeReadopt { path, .. }
                if path.len() > PATH_BYTES_MAX =>
            {
                Err("length of a path")
            }
            Self::Policy(request) => request.check(),
            Self::Owner(request) => request.check(),
            Self::Mirror(request) => request.check(),
            Self::Redo { raised, .. } => check_ranges(raised),
            Self::Reaped { looked_at, .. } if looked_at.len() > LOOKED_AT_MAX => Err("number of volumes"),
            Self::SnapshotsCreate { targets, .. } | Self::SnapshotsWeigh { targets }
                if targets.is_empty() || targets.len() > SNAPSHOTS_PER_CREATE_MAX =>
            {
                Err("number of snapshots")
            }
            Self::SnapshotsDelete { targets, .. }
                if targets.is_empty() || targets.len() > SNAPSHOTS_PER_DELETE_MAX =>
            {
                Err("number of snapshots")
            }
            _ => Ok(()),
        }
    }

    /// Whether it changes durable state, so that its result is stored for resends.
    #[must_use]
    pub fn is_mutating(&self) -> bool {
        if let Self::Policy(request) = self {
            return request.is_mutating();
        } else if let Self::Mirror(request) = self {
            return request.is_mutating();
        }
        !matches!(
            self,
            Self::VolumeList { .. }
                | Self::VolumeShow { .. }
                | Self::SnapshotList { .. }
                | Self::SnapshotShow { .. }
                | Self::SnapshotPriority { priority: None, .. }
                | Self::SnapshotsWeigh { .. }
                | Self::SpaceHeldFrom { .. }
                | Self::SpaceUnreclaimable { .. }
                | Self::Probe { .. }
                | Self::SnapshotHash { hash: None, .. }
                | Self::Diff { .. }
                | Self::MergeBacklog { .. }
                | Self::VolumeBorrow { .. }
                | Self::Owner(_)
                | Self::Status
        )
    }
}
