//! What the server answers to operators.

use serde::{Deserialize, Serialize};

#[cfg(doc)]
use super::{OperatorRequest, ProbeStep};
use crate::ids::{Epoch, InstanceId, Name, PoolId, RequestToken, SessionId, Target, VolumeId};
use crate::limits::REASON_BYTES_MAX;
use crate::message::owner::OwnerReply;
use crate::message::policy::PolicyReply;
use crate::message::volume::{Geometry, Head, check_runs};
use crate::units::{ChunkRange, ChunkSize, WallMillis};

/// The blake3 of a volume's or snapshot's content, from its first byte to its last.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display, derive_more::Debug)]
#[display("{}", hex::encode(_0))]
#[debug("ContentHash({self})")]
pub struct ContentHash(pub [u8; 32]);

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

impl SnapshotInfo {
    /// Whether it was deleted and stays for its clones, as its name `SNAP.deleted-EPOCH[-N]` says.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        let suffix = self.target.snapshot.as_ref().and_then(|name| name.as_str().rsplit_once(".deleted-"));
        suffix.is_some_and(|(_, numbers)| numbers.split('-').next() == Some(&self.epoch.to_string()))
    }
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
    /// Keeps the number of a reply that no supported release asks for.
    Retired(crate::message::Never),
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
    /// Answer to an [`OperatorRequest::Policy`].
    Policy(PolicyReply),
    /// Answer to an [`OperatorRequest::Owner`].
    Owner(OwnerReply),
    /// Keeps the number of a reply that no supported release sends.
    RetiredMapped(crate::message::Never),
    /// Answer to an [`OperatorRequest::MergeBacklog`], and where to continue.
    MergeBacklog(Vec<crate::message::merge::Backlog>, Option<crate::Layer>),
    /// Nothing was done, because the volume was written since the snapshot.
    Written,
    /// The volume continues from its parked data.
    Resumed,
    /// Answer to an [`OperatorRequest::Mirror`].
    Mirror(crate::message::mirror::MirrorReply),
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
    /// A receiver is making way. The client asks again, and the server ends that within seconds. It is never stored as a result.
    Later,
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

/// How the reason of a refusal ends if the obstacle is a lost node that is being fenced.
pub const FENCING: &str = "it is being fenced, so try again in a moment";

impl Refusal {
    /// Whether the same request may succeed once a fence is confirmed.
    #[must_use]
    pub fn is_for_fencing(&self) -> bool {
        self.reason.ends_with(FENCING)
    }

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
