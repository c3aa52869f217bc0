//! The conversation between clients and the server: identify, make chunks writable, read snapshots, drain for a
//! snapshot, stay alive. Operators' requests ([`super::operate`]) travel on the same stream.
//!
//! Fully asynchronous: answers come in any order and are matched by the frame's request id. Each answer carries the
//! term of the server; a client drops anything of a term older than the newest that it identified with.

use serde::{Deserialize, Serialize};

use super::Family;
use super::merge::Merge;
use super::operate::{OperatorReply, OperatorRequest, Refusal};
use super::owner::{Access, GUESTS_MAX, Obstacle};
use crate::frame::Message;
use crate::ids::{
    Epoch, FreeBatchId, GuestId, InstanceId, Name, ReadId, RequestToken, Secret, Sequence, SessionId, Target,
    Term, VolumeId,
};
use crate::limits::{
    CHUNKS_PER_MESSAGE_MAX, CHUNKS_PER_PAGE, CLAIMS_MAX, PATH_BYTES_MAX, RANGES_PER_MESSAGE_MAX,
};
use crate::units::{ChunkRange, ChunkSize, Layer, Location, StoreExtent};

/// Bytes of uniqueness bits of one page.
pub const PAGE_BITS_BYTES: usize = (CHUNKS_PER_PAGE / 8) as usize;

/// What a connection is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Attach {
    /// The one writing session of a volume.
    Writer(Name),
    /// A reader of a snapshot.
    Snapshot(Target),
    /// An operator: no volume, only [`ToServer::Operate`].
    Operator,
    /// As [`Self::Writer`], of a volume that several have in turn: whoever has it like this is asked for it ([`FromServer::Wanted`]), and
    /// gives it back soon. Refused as busy meanwhile.
    InTurn(Name),
    /// As [`Self::Snapshot`], with three messages a read: what it reads on the origin is locked until it says that it is through.
    LockingSnapshot(Target),
    /// As [`Self::Snapshot`], for a clone: whatever the snapshot is called by now.
    Base(Base),
    /// One of several sessions that write a volume at the same time; all of them attach it so.
    Multi(Name),
    /// The process that writes a volume is about to release it for a rollback ([`FromServer::Wanted`]). As long as this session lasts
    /// nobody else may attach it but the operator who does that. It sends nothing but Renew and Release.
    Lender(VolumeId),
    /// As [`Self::Writer`], by a process that has such a session: whatever the volume is called by now. Refused as busy until the
    /// rollback is over.
    Lent(VolumeId),
    /// As [`Self::Writer`], [`Self::InTurn`] or [`Self::Multi`], by an exporter. Refused as busy unless all its guests own the volume.
    /// Except as a concurrent writer, it announces its [first write](super::owner::OwnerRequest::FirstWriteBy).
    Owned {
        /// The volume, whatever it is called by now.
        volume: VolumeId,
        /// Which of the three.
        access: Access,
        /// The guests that will use the attachment.
        owners: Vec<GuestId>,
    },
    /// As [`Self::Owned`], by an exporter that serves the volume only to tools. It never takes the volume from a guest.
    ///
    /// A refusal of the kind `Invalid` is final. `TimedOut` means that the volume's holder is lost, and that a write could fence it.
    Tool {
        /// The volume, whatever it is called by now.
        volume: VolumeId,
        /// With whom the tools share the volume.
        access: Access,
        /// What the tools need the attachment for.
        need: super::owner::Need,
    },
}

/// What one of several writers of a thin volume may claim. A request takes what it needs in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Claim {
    /// The chunks of this page (see [`UniquePage::page`]) that are not in the current layer yet.
    Page(u64),
    /// Making the file of the current layer.
    Layer,
}

/// What a claim allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClaimMode {
    /// Reading chunks where they lie: nobody raises them.
    Shared,
    /// Raising them, too: nobody else reads them.
    Exclusive,
}

/// A snapshot of an in-place volume, below its clones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Base {
    /// Its volume.
    pub volume: VolumeId,
    /// Its identity there.
    pub epoch: Epoch,
}

/// First message on every connection. Durable before its answer: the session record, if it is new.
///
/// It ends the session's older connection and its unprocessed requests first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identify {
    /// The session; new ones are drawn by the client.
    pub session: SessionId,
    /// Must equal the one that the session was opened with.
    pub secret: Secret,
    /// The run of the process that speaks; reaping is declared by instance.
    pub instance: InstanceId,
    /// Node of the process, for people.
    pub node: Name,
    /// Process id on that node, for people.
    pub pid: u32,
    /// What is wanted. Ignored for a session that exists: it keeps what it attached, also over renames.
    pub attach: Attach,
    /// Epoch that the client's caches belong to. Present on every Identify after the session's first IdentifyOk (never
    /// from operators): a server that does not know a session that says so refuses it as not found, it has ended; without
    /// it the session is new.
    pub cached_epoch: Option<Epoch>,
}

/// Where the head of a volume lies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Head {
    /// `POOL/head/<volume id>`.
    Pool,
    /// A device or image that was adopted. Whoever opens it checks that it still is the same.
    Adopted {
        /// Absolute path.
        path: String,
        /// What it was known by when it was adopted: of a file, the number of its file system on that host; of a block
        /// device, a digest of what it calls itself, 0 if nothing.
        device: u64,
        /// Inode of a file; 0 of a block device.
        inode: u64,
    },
    /// `POOL/head/<volume id>`, of a thin volume: what is written from this epoch on goes to layers beside it, and
    /// [`ToServer::QueryMap`] tells where a chunk lies.
    Thin {
        /// The first epoch with a layer of its own.
        from: Epoch,
        /// The snapshot whose content it has where it was never written.
        clone_of: Option<Target>,
    },
}

impl Head {
    /// Path of an adopted origin; none for a head in the pool.
    #[must_use]
    pub fn adopted_path(&self) -> Option<&str> {
        match self {
            Self::Pool | Self::Thin { .. } => None,
            Self::Adopted { path, .. } => Some(path),
        }
    }
}

/// What a client must know of what it attached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Geometry {
    /// Identity, stable over renames.
    pub volume: VolumeId,
    /// Of a snapshot: its identity in the volume, stable over renames.
    pub snapshot: Option<Epoch>,
    /// Name at this moment, for people.
    pub target: Target,
    /// Bytes; of the snapshot, if it is one.
    pub size_bytes: u64,
    /// Chunk size.
    pub chunk: ChunkSize,
    /// Where the origin is.
    pub head: Head,
}

impl Geometry {
    /// What the writer writes to in an epoch, if that is not the head.
    #[must_use]
    pub fn layer(&self, epoch: Epoch) -> Option<Layer> {
        match self.head {
            Head::Thin { from, .. } if epoch >= from => Some(Layer { volume: self.volume, epoch }),
            _ => None,
        }
    }
}

/// Answer to [`Identify`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentifyOk {
    /// Of the volume or snapshot; absent for operators, and for a reader whose snapshot was deleted by force while it was
    /// away: [`FromServer::SnapshotGone`] follows, and the session has only to forget, to renew and to release.
    pub geometry: Option<Geometry>,
    /// Current epoch of the volume; of a snapshot, its own. A writer whose cache is of another epoch drops it.
    pub epoch: Epoch,
    /// No snapshot lives: the writer needs no grant for any chunk in this epoch.
    pub all_unique: bool,
    /// How long the server counts a silent client as present, milliseconds.
    pub lease_ms: u64,
    /// An Advice follows: a client that is new, or has stopped, does not write until its Resume. Otherwise this is also the Resume.
    pub advice_follows: bool,
}

/// Uniqueness bits of one page of chunks: bit set, the chunk may be overwritten in place in this epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UniquePage {
    /// Number of the page: chunk index divided by [`CHUNKS_PER_PAGE`].
    pub page: u64,
    /// Little-endian bits, [`PAGE_BITS_BYTES`] bytes; empty means every chunk of the page.
    pub bits: Vec<u8>,
}

/// Where a run of chunks of a snapshot lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// Reads as zeros, takes no space.
    Zero,
    /// In the store, contiguous from here.
    Store(Location),
    /// Still on the origin: marked, to be confirmed by message 4; or locked, until message 3.
    Origin,
    /// In a layer of a thin volume, where it stays until a [`FromServer::Merged`]. What lies beyond the end of the file reads as zeros.
    Layer(Layer),
    /// Wherever that snapshot has it when it is read ([`Attach::Base`]). What lies beyond its end reads as zeros.
    Base(Base),
}

/// A run of chunks with its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Which chunks.
    pub range: ChunkRange,
    /// Where they lie.
    pub place: Place,
}

/// Locations that the client must forget: no I/O to them may be in flight when it confirms the batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forget {
    /// Number of the batch; confirmed by [`ToServer::Renew`].
    pub batch: FreeBatchId,
    /// The places; empty means "everything that you cached" (a batch too large for a frame).
    pub extents: Vec<StoreExtent>,
}

/// Client or operator to server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum ToServer {
    /// Who I am. First on every connection, and only there.
    Identify(Identify),
    /// Make these chunks mine to overwrite in the current epoch. → [`FromServer::WriteOk`].
    QueryWrite {
        /// The runs, in any order, each within the volume.
        ranges: Vec<ChunkRange>,
    },
    /// Message 1 of a snapshot read. → [`FromServer::SnapshotRead`].
    QuerySnapshotRead {
        /// New in this session.
        read: ReadId,
        /// The runs.
        ranges: Vec<ChunkRange>,
    },
    /// Message 3 of the four-message read: the origin has been read. → [`FromServer::FinishSnapshotReadOk`] or
    /// [`FromServer::Retry`].
    FinishSnapshotRead {
        /// The read of message 1, on this same connection.
        read: ReadId,
    },
    /// Everything issued before the Advice is durable, nothing is writable any more. Its frame carries the id of the
    /// Advice's frame: a late answer to an earlier Advice of the same create does not count for a later one.
    SnapshotAdviceOk {
        /// Of the Advice that is answered.
        advice: RequestToken,
    },
    /// I am alive. → [`FromServer::Renewed`].
    Renew {
        /// Highest batch of [`Forget`] that is forgotten with no I/O in flight; 0 for none.
        forgotten: FreeBatchId,
    },
    /// The session ends: drained, synced, nothing cached. → [`FromServer::Released`].
    Release,
    /// A request of an operator. → [`FromServer::Operated`] or [`FromServer::Refused`].
    Operate {
        /// Position in this session; a resend carries the same.
        sequence: Sequence,
        /// Lowest sequence that the session still awaits an answer to; stored results below are dropped.
        lowest_unanswered: Sequence,
        /// What is wanted.
        request: OperatorRequest,
    },
    /// Where does the current content of these chunks lie? From the writer of a thin volume. → [`FromServer::Map`].
    QueryMap {
        /// The runs, in any order, each within the volume.
        ranges: Vec<ChunkRange>,
    },
    /// These chunks lie in the layer of this epoch from now on, whole and durable. From the writer of a thin volume. Telling it
    /// twice does no harm. → [`FromServer::Committed`].
    Commit {
        /// The volume's epoch.
        epoch: Epoch,
        /// The runs.
        raised: Vec<ChunkRange>,
    },
    /// Message 3 of the three-message read: the origin has been read, its chunks need no lock any more. Has no answer.
    EndSnapshotRead {
        /// The read of message 1.
        read: ReadId,
    },
    /// A read of the origin that began on an earlier connection, perhaps with another server, and goes on: its chunks stay locked.
    /// Between an [`IdentifyOk`] and [`Self::UploadDone`]. Has no answer.
    UploadReadLock {
        /// The read of message 1.
        read: ReadId,
        /// What it reads.
        ranges: Vec<ChunkRange>,
    },
    /// These were all. From a session that locks what it reads, after each [`IdentifyOk`] and before its next read: until then a
    /// new server grants its writer no chunk of the volume. Has no answer.
    UploadDone,
    /// From one of several writers of a thin volume, which does not have this claim. [`FromServer::Claimed`] follows when nobody is in
    /// the way: that may take long, so it does not count as an answer.
    Claim(Claim, ClaimMode),
    /// Gives a claim back: no I/O relies on it, and what was raised under it is committed. Has no answer.
    Unclaim(Claim),
    /// All that the session has, first after each [`IdentifyOk`]: until then a new server gives nobody a claim of the volume. Has no
    /// answer.
    Reclaim(Vec<(Claim, ClaimMode)>),
    /// Instead of [`Self::SnapshotAdviceOk`], with the same id: much is to be written out, and the guest goes on meanwhile. Has no
    /// answer. A server that does not know this message hangs up; it is not told again of that create.
    Presyncing {
        /// Of the Advice.
        advice: RequestToken,
    },
    /// After [`Self::Presyncing`], with the same id: a drain would be short now. Has no answer; another Advice follows, or the Resume.
    Presynced {
        /// Of the Advice.
        advice: RequestToken,
    },
    /// Confirms the [`FromServer::Merged`] of this volume: no I/O uses the old locations. Has no answer.
    MergeFollowed(VolumeId),
    /// Which of these chunks, from the first on, have no entry in the map of the attached volume or of an ancestor?
    /// → [`FromServer::Map`], with the place that they share, or with no extent.
    QueryUnmapped {
        /// Of any length.
        range: ChunkRange,
    },
}

/// Server to client or operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum FromServer {
    /// Answer to [`ToServer::Identify`].
    IdentifyOk(IdentifyOk),
    /// Grant. Durable before it: the copied-out data, then its record.
    WriteOk {
        /// Epoch that the grant belongs to; a client that is in another one asks again.
        epoch: Epoch,
        /// Runs of the request that could not be made unique for want of space; all others are granted.
        no_space: Vec<ChunkRange>,
        /// No snapshot lives: every chunk of the volume is unique in this epoch; `pages` is empty.
        all_unique: bool,
        /// The bits of every page that the request touched.
        pages: Vec<UniquePage>,
    },
    /// Message 2. If no extent is [`Place::Origin`] it is final; otherwise the server keeps a mark for (connection, read id) and the
    /// client must finish, or it keeps a lock for (session, read id) until the client says that it is through.
    SnapshotRead {
        /// Of message 1.
        read: ReadId,
        /// Covers the ranges of message 1 exactly, in their order.
        extents: Vec<Extent>,
    },
    /// Message 4: what was read from the origin is the snapshot's content.
    FinishSnapshotReadOk {
        /// Of message 3.
        read: ReadId,
    },
    /// Message 4, the other way: the mark was broken or is not known on this connection; read again from message 1.
    Retry {
        /// Of message 3.
        read: ReadId,
    },
    /// Stop writing, drain, make durable, forget what is writable, then answer. Its frame's id is new on the connection
    /// with each Advice, also with one of a create that was advised before.
    SnapshotAdvice {
        /// Identity of the create; an Advice seen before is drained anew all the same.
        advice: RequestToken,
    },
    /// The create is over, either way; or it waits for another writer, and this one is advised again later.
    Resume {
        /// Of the Advice.
        advice: RequestToken,
        /// Epoch from now on.
        epoch: Epoch,
        /// As in [`IdentifyOk::all_unique`].
        all_unique: bool,
    },
    /// Answer to [`ToServer::Renew`], in stream order with everything else.
    Renewed {
        /// Batches to forget, oldest first.
        forget: Vec<Forget>,
        /// No snapshot lives any more: as in [`IdentifyOk::all_unique`].
        all_unique: bool,
        /// Epoch that `all_unique` speaks of.
        epoch: Epoch,
    },
    /// The session is gone.
    Released,
    /// Answer to [`ToServer::Operate`].
    Operated(OperatorReply),
    /// Any request that is not done, with the reason. On [`ToServer::Identify`] the connection closes after it.
    Refused(Refusal),
    /// The snapshot that this session reads was deleted by force: every read of it is an I/O error from now on.
    SnapshotGone,
    /// Answer to [`ToServer::QueryMap`].
    Map {
        /// Covers the ranges of the question exactly, in their order.
        extents: Vec<Extent>,
    },
    /// Answer to [`ToServer::Commit`]: durable.
    Committed,
    /// As [`Self::SnapshotAdvice`], to the writer of a thin volume that is about to be rolled back, or to be flat: when another
    /// epoch begins, nothing is known any more of where chunks lie. A writer that does not know this message leaves, and the
    /// volume stays as it is.
    RollbackAdvice {
        /// As with [`Self::SnapshotAdvice`].
        advice: RequestToken,
    },
    /// Somebody else wants the volume: one who has it in turn with this session, or an operator who rolls it back. Said again each time
    /// that he asks.
    Wanted,
    /// The session has what it asked for with [`ToServer::Claim`]. What it knew of the page before may be stale.
    Claimed(Claim),
    /// Another writer waits for this claim. → [`ToServer::Unclaim`].
    Recall(Claim),
    /// To a writer, unasked: the limit of its volume. Every connection starts without one.
    Limit(super::policy::Limit),
    /// The cause of the [`Self::Refused`] that follows, for an operator that has asked for causes.
    Obstacle(Obstacle),
    /// Unasked: chunks of the attached volume, or of an ancestor, have moved. → [`ToServer::MergeFollowed`].
    Merged(Merge),
    /// Only a client of 0.5 needs this, before it sends [`ToServer::QueryUnmapped`].
    AnswersUnmapped,
    /// Only a client of 0.5 needs this, before it leaves notes.
    AdoptsNotes,
}

pub(super) fn check_ranges(ranges: &[ChunkRange]) -> Result<(), &'static str> {
    if ranges.is_empty() || ranges.len() > RANGES_PER_MESSAGE_MAX {
        return Err("number of ranges");
    }
    check_runs(ranges)?;
    let chunks = ranges.iter().fold(0u64, |chunks, range| chunks.saturating_add(range.count));
    if chunks > CHUNKS_PER_MESSAGE_MAX { Err("number of chunks") } else { Ok(()) }
}

pub(super) fn check_runs(ranges: &[ChunkRange]) -> Result<(), &'static str> {
    let good = |range: &ChunkRange| range.count > 0 && range.checked_end().is_some();
    if ranges.iter().all(good) { Ok(()) } else { Err("an empty or overflowing range") }
}

impl Message for ToServer {
    const FAMILY: Family = Family::ToServer;

    fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::QueryWrite { ranges }
            | Self::QuerySnapshotRead { ranges, .. }
            | Self::QueryMap { ranges }
            | Self::UploadReadLock { ranges, .. }
            | Self::Commit { raised: ranges, .. } => check_ranges(ranges),
            Self::QueryUnmapped { range } => check_runs(&[*range]),
            Self::Operate { request, .. } => request.check(),
            Self::Identify(Identify { attach: Attach::Owned { owners, .. }, .. })
                if owners.len() > GUESTS_MAX =>
            {
                Err("number of guests")
            }
            Self::Reclaim(claims) if claims.len() > CLAIMS_MAX => Err("number of claims"),
            _ => Ok(()),
        }
    }
}

impl Message for FromServer {
    const FAMILY: Family = Family::FromServer;

    fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::WriteOk { pages, .. } => {
                let whole = |p: &UniquePage| p.bits.is_empty() || p.bits.len() == PAGE_BITS_BYTES;
                if pages.iter().all(whole) { Ok(()) } else { Err("length of uniqueness bits") }
            }
            Self::SnapshotRead { extents, .. } => {
                let good = |e: &Extent| e.range.count > 0 && e.range.checked_end().is_some();
                if extents.iter().all(good) { Ok(()) } else { Err("an empty or overflowing extent") }
            }
            Self::Operated(reply) => reply.check(),
            Self::Merged(merge) => merge.check(),
            Self::IdentifyOk(IdentifyOk {
                geometry: Some(Geometry { head: Head::Adopted { path, .. }, .. }),
                ..
            }) => {
                if path.len() <= PATH_BYTES_MAX {
                    Ok(())
                } else {
                    Err("length of a path")
                }
            }
            _ => Ok(()),
        }
    }
}

/// Names of the messages as `status` counts them: one a frame sent by a client or answered to it.
impl ToServer {
    /// The message's name in docs/internals/protocol.md.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.into()
    }

    /// Whether the peer waits for an answer, so that it counts as a request that has none yet.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        !matches!(
            self,
            Self::EndSnapshotRead { .. }
                | Self::UploadReadLock { .. }
                | Self::UploadDone
                | Self::Claim(..)
                | Self::Unclaim(_)
                | Self::Reclaim(_)
                | Self::Presyncing { .. }
                | Self::Presynced { .. }
                | Self::MergeFollowed(_)
        )
    }
}

impl FromServer {
    /// The message's name in docs/internals/protocol.md.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::SnapshotRead { extents, .. } => {
                let origin = extents.iter().any(|e| e.place == Place::Origin);
                if origin { "SnapshotReadOriginOk" } else { "SnapshotReadOk" }
            }
            other => other.into(),
        }
    }
}

/// The term in the header of a frame that no server sends, except for [`CLIENT_RELEASE`].
pub const NO_TERM: Term = Term(0);

/// The term in the [`Identify`] frame of a client that attaches something. It names the client's release.
pub const CLIENT_RELEASE: Term = Term(4);

/// The same for release 0.5. A server admits no older client, which would ignore owners and encryption.
pub const CLIENT_RELEASE_MIN: Term = Term(3);
