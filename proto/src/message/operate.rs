//! What operators ask of the server, and what it answers. Every request that changes something is replayed by
//! (session, sequence) when it is resent, also at another server.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, InstanceId, Name, PoolId, RequestToken, SessionId, Target, Term, VolumeId};
use crate::limits::{
    LOOKED_AT_MAX, PATH_BYTES_MAX, REASON_BYTES_MAX, SNAPSHOTS_PER_CREATE_MAX, SNAPSHOTS_PER_DELETE_MAX,
};
use crate::message::volume::{Geometry, Head, check_ranges, check_runs};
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
}

/// A request of an operator. New kinds come last: during an upgrade old programs speak with new ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperatorRequest {
    /// Make a volume. → [`OperatorReply::Volume`].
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
    /// → [`OperatorReply::Snapshot`] once drained and durable.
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
    /// otherwise until then: → [`OperatorReply::Snapshot`]. Else → [`OperatorReply::Done`].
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
    /// that snapshot, and is everybody's. → [`OperatorReply::Snapshot`].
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
    /// As earlier commands ask for the first page of [`Self::SpaceHeldFrom`]. → [`OperatorReply::Held`].
    SpaceHeld {
        /// The volume.
        name: Name,
    },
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

/// The blake3 of a volume's or snapshot's content, from its first byte to its last.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentHash(pub [u8; 32]);

impl fmt::Display for ContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ContentHash({self})")
    }
}

/// Space that neighbouring snapshots hold together: it comes back when all of them are deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldSpace {
    /// The first of them.
    pub oldest: Name,
    /// The last of them; the same if it is one alone.
    pub youngest: Name,
    /// How many they are.
    pub snapshots: u32,
    /// Bytes.
    pub bytes: u64,
}

/// Rows of a [`HeldPage`].
pub const HELD_ROWS_MAX: usize = 256;

/// As much of what snapshots hold as a server looks through at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldPage {
    /// The largest first, at most [`HELD_ROWS_MAX`].
    pub rows: Vec<HeldSpace>,
    /// Of all of the page, also of what is not among the rows.
    pub bytes: u64,
    /// From where the next page is asked for.
    pub next: Option<Epoch>,
}

/// A place in a volume's index of births: everything before it was looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BirthCursor {
    /// Epoch of the births that are looked at next.
    pub epoch: Epoch,
    /// First page of them, of [`CHUNKS_PER_PAGE`](crate::limits::CHUNKS_PER_PAGE) chunks each.
    pub page: u64,
}

/// Most rows in one page of a list; fewer where they would not fit a frame.
pub const PAGE_ROWS_MAX: usize = 1000;

/// Most reasons for held space that are told one by one: more than anybody reads, and few enough for a frame.
pub const HELD_REASONS_MAX: usize = 100;

/// A volume, as shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeInfo {
    /// Identity.
    pub id: VolumeId,
    /// Name.
    pub name: Name,
    /// Bytes.
    pub size_bytes: u64,
    /// Chunk size.
    pub chunk: ChunkSize,
    /// Where its content is.
    pub head: Head,
    /// When it was made.
    pub created: WallMillis,
    /// Live snapshots.
    pub snapshots: u64,
    /// Current epoch.
    pub epoch: Epoch,
    /// Store space of its snapshots, bytes.
    pub store_bytes: u64,
    /// Who has it or its snapshots open, the writer first: a list that is cut short still has it.
    pub attached: Vec<Attachment>,
    /// Why nobody can have it, or whom its writer waits for, if so.
    pub blocked: Option<String>,
}

impl VolumeInfo {
    /// What its writer would be told.
    #[must_use]
    pub fn geometry(&self) -> Geometry {
        let target = Target { volume: self.name.clone(), snapshot: None };
        let Self { id: volume, size_bytes, chunk, .. } = *self;
        Geometry { volume, snapshot: None, target, size_bytes, chunk, head: self.head.clone() }
    }
}

/// An open session of a volume or snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Its session.
    pub session: SessionId,
    /// Run of the exporter: what a node's agent knows it by.
    pub instance: InstanceId,
    /// Node of the exporter.
    pub node: Name,
    /// Process on that node.
    pub pid: u32,
    /// Snapshot that it reads; none for the writer.
    pub snapshot: Option<Name>,
    /// Connected and renewing, or lost.
    pub present: bool,
}

/// A snapshot, as shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// Identity of the volume.
    pub volume: VolumeId,
    /// Volume and name.
    pub target: Target,
    /// Identity in the volume.
    pub epoch: Epoch,
    /// Size of the volume then, bytes.
    pub size_bytes: u64,
    /// When it was made.
    pub created: WallMillis,
    /// Bytes that deleting it would free: versions that only it holds.
    pub own_bytes: u64,
    /// Sessions that read it.
    pub readers: Vec<Attachment>,
}

/// Which chunks were written between two epochs of a volume, a page of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Identity of the volume.
    pub volume: VolumeId,
    /// The older snapshot; 0 if the volume is a clone of it.
    pub from: Epoch,
    /// Of the request that made it: a snapshot and its copies elsewhere have the same. All zeros if there is none.
    pub from_token: RequestToken,
    /// The younger one; none for the volume as it is.
    pub to: Option<Epoch>,
    /// Its token.
    pub to_token: Option<RequestToken>,
    /// Size of that, bytes.
    pub size_bytes: u64,
    /// Chunk size.
    pub chunk: ChunkSize,
    /// In no order; chunks that were written in several epochs are in several ranges.
    pub ranges: Vec<ChunkRange>,
    /// Ask again from there; none at the end.
    pub next: Option<BirthCursor>,
}

/// The server's part of `csnap status`, but for the volumes, which are a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// Pool.
    pub pool: PoolId,
    /// Store space in use by live versions, and heads of the pool as allocated, bytes.
    pub used_bytes: u64,
    /// Space that the file system has free for the pool, bytes. What is set aside (segments of journals to come, reserved
    /// parts of arenas) takes room on it already, so it is not in here. `u64::MAX` if the storage does not report it.
    pub free_bytes: u64,
    /// Freed or reserved, and not reusable until lost clients or older servers are known gone; or freed where the storage cannot
    /// punch holes. Bytes.
    pub held_bytes: u64,
    /// Why space is held, a line a reason; [`HELD_REASONS_MAX`] and how many more.
    pub held_because: Vec<String>,
    /// How long snapshot creates took.
    pub creates: CreateTimes,
}

/// Snapshot creates of a server's term, timed from taking the request to letting the answer go, microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateTimes {
    /// How many it made.
    pub count: u64,
    /// How many of them, the last ones, the other figures are of; 0: they say nothing.
    pub recent: u64,
    /// Median of all of it, the writer's drain included.
    pub total_p50_micros: u64,
    /// Longest of those.
    pub total_max_micros: u64,
    /// Median of what was the server's own: without the wait for the writer's drain.
    pub own_p50_micros: u64,
    /// Longest of those.
    pub own_max_micros: u64,
}

/// Answer to an [`OperatorRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperatorReply {
    /// Done, nothing to tell.
    Done,
    /// One volume.
    Volume(VolumeInfo),
    /// A page of volumes, ordered by name, and whether more follow.
    Volumes {
        /// At most [`PAGE_ROWS_MAX`]; at least one, if there are any.
        rows: Vec<VolumeInfo>,
        /// Ask again after the last row.
        more: bool,
    },
    /// One snapshot.
    Snapshot(SnapshotInfo),
    /// A page of snapshots, ordered by (volume name, epoch), and whether more follow.
    Snapshots {
        /// At most [`PAGE_ROWS_MAX`]; at least one, if there are any.
        rows: Vec<SnapshotInfo>,
        /// Ask again after the last row.
        more: bool,
    },
    /// Status.
    Status(Box<ServerStatus>),
    /// What changed, a page of it.
    Changes(Changes),
    /// Of a snapshot.
    Priority(i8),
    /// So much space.
    Bytes(u64),
    /// The largest first, at most [`HELD_ROWS_MAX`].
    Held(Vec<HeldSpace>),
    /// What a snapshot holds, if somebody ever looked.
    Hash(Option<ContentHash>),
    /// What is called otherwise now, each with its new name.
    Renamed(Vec<(Target, Target)>),
    /// Nothing was done: chunks of the volume were overwritten in place after that snapshot, or may be, so somebody has to copy them back
    /// (`VolumeRestore`).
    MustCopy,
    /// The volume's writer was asked for it: ask again.
    Asked,
    /// It has lent it, and waits. It takes it back unless the rollback begins within a second.
    Lent,
    /// More at once would have kept others waiting: ask for the rest.
    Partly {
        /// So many of the first were dealt with, at least one.
        done: u32,
        /// As [`Self::Renamed`], of those.
        renamed: Vec<(Target, Target)>,
    },
    /// What some of a volume's snapshots hold.
    HeldPage(HeldPage),
    /// The first byte of the block that a [`ProbeStep::Read`] found, if any.
    Probed(Option<u8>),
}

impl OperatorReply {
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::Changes(changes) => check_runs(&changes.ranges),
            _ => Ok(()),
        }
    }
}

/// Kinds of refusal that a caller tells apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalKind {
    /// No such volume, snapshot or session.
    NotFound,
    /// The name is taken.
    Exists,
    /// Held or in use by someone; the reason names them.
    Busy,
    /// No space left.
    NoSpace,
    /// The request makes no sense (sizes, ranges, wrong kind of session).
    Invalid,
    /// A client did not drain within its time.
    TimedOut,
    /// Wrong secret.
    Denied,
    /// The snapshot is gone.
    Gone,
    /// The storage reported an error.
    Media,
}

/// A request that is not done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct Refusal {
    /// What the caller may branch on.
    pub kind: RefusalKind,
    /// What, why, what to do: one line for people.
    pub reason: String,
}

impl Refusal {
    /// A refusal with its reason, cut to what a message may carry.
    #[must_use]
    pub fn new(kind: RefusalKind, reason: impl Into<String>) -> Self {
        let mut reason = reason.into();
        if reason.len() > REASON_BYTES_MAX {
            let cut = (0..=REASON_BYTES_MAX).rev().find(|&at| reason.is_char_boundary(at)).unwrap_or(0);
            reason.truncate(cut);
        }
        Self { kind, reason }
    }
}

impl OperatorRequest {
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::VolumeCreate { source: Source::Adopt { path }, .. } if path.len() > PATH_BYTES_MAX => {
                Err("length of a path")
            }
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
        !matches!(
            self,
            Self::VolumeList { .. }
                | Self::VolumeShow { .. }
                | Self::SnapshotList { .. }
                | Self::SnapshotShow { .. }
                | Self::SnapshotPriority { priority: None, .. }
                | Self::SnapshotsWeigh { .. }
                | Self::SpaceHeld { .. }
                | Self::SpaceHeldFrom { .. }
                | Self::SpaceUnreclaimable { .. }
                | Self::Probe { .. }
                | Self::SnapshotHash { hash: None, .. }
                | Self::Diff { .. }
                | Self::VolumeBorrow { .. }
                | Self::Status
        )
    }
}
