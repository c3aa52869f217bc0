//! What the journal records of the state: every change, as plain facts.
//!
//! A record says what became so, never what was asked: it carries the epoch, the places, the ids that the server
//! chose, so that applying it needs no choice and gives the same state live and in replay. Records that must become
//! durable together (a change and the stored result that reports it) travel in one batch of the journal: one record
//! after the other, without a frame, for the journal frames the batch.
//!
//! Decoding checks every limit that can be checked without the state; `State::apply` checks the rest.

use csnap_proto::ids::{
    Epoch, FreeBatchId, InstanceId, Name, PoolId, RequestToken, Secret, Sequence, SessionId, Term, VolumeId,
};
use csnap_proto::limits::{CHUNKS_PER_MESSAGE_MAX, PATH_BYTES_MAX, VOLUME_BYTES_MAX};
use csnap_proto::message::merge::Merge;
use csnap_proto::message::operate::{BirthCursor, ContentHash, OperatorReply, Refusal};
use csnap_proto::units::{
    BLOCKS_PER_ARENA, Chunk, ChunkRange, ChunkSize, Layer, Location, StoreExtent, WallMillis,
};
use serde::{Deserialize, Serialize};

use super::{Corrupt, PolicyRecord};

/// Largest encoded record, bytes: a superseding of [`CHUNKS_PER_MESSAGE_MAX`] scattered chunks takes 170 KiB.
pub const RECORD_BYTES_MAX: usize = 256 << 10;

/// Largest stored reply, bytes. Replies to mutating requests describe one volume or snapshot: a few hundred bytes and
/// the path of an origin.
pub const RESULT_BYTES_MAX: usize = 64 << 10;

/// Most runs or extents in one record.
pub const RUNS_PER_RECORD_MAX: usize = 4096;

/// Where the head of a volume lies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// In the pool, named by the volume's id.
    Pool,
    /// A device or image outside that was adopted: never truncated, never unlinked.
    Adopted {
        /// Absolute path.
        path: String,
        /// What it was known by when it was adopted: of a file, the number of its file system on that host; of a block
        /// device, a digest of what it calls itself, 0 if nothing.
        device: u64,
        /// Inode of a file; 0 of a block device.
        inode: u64,
    },
}

/// Where the content of a version that left the head is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kept {
    /// It was all zeros: takes no space.
    Zero,
    /// In the store; of a run of chunks, contiguous from here.
    Store(Location),
    /// Where it was, in the layer of its birth: of a thin volume.
    Layer,
    /// Nowhere here: a clone has it from its parent. Once that is flattened: on its head, and not counted yet.
    Inherited,
    /// As `Layer`, and the layer has a hole there. It is read all the same, so that sums tell if the medium made that.
    Hole,
}

impl Kept {
    /// Whether it is read in the layer of its birth.
    pub(super) fn is_in_layer(self) -> bool {
        matches!(self, Self::Layer | Self::Hole)
    }

    /// Whether it takes space of the pool.
    pub(super) fn takes_space(self) -> bool {
        matches!(self, Self::Store(_) | Self::Layer)
    }
}

/// A run of chunks whose old content was moved out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupersededRun {
    /// Which chunks.
    pub range: ChunkRange,
    /// Birth of the content that moved, the same for all.
    pub old_birth: Epoch,
    /// Where it is now.
    pub place: Kept,
}

/// A run of chunks each of which loses its version of this birth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadRun {
    /// Which chunks.
    pub range: ChunkRange,
    /// Birth of the version.
    pub birth: Epoch,
}

/// What a session is attached to, by identity: names may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Attached {
    /// It is the one writer of a volume.
    Writer(VolumeId),
    /// It reads a snapshot.
    Snapshot(VolumeId, Epoch),
    /// It only asks and orders.
    Operator,
    /// It reads a snapshot, and locks what it reads on the origin: whichever server there is keeps the volume's writer away.
    LockingSnapshot(VolumeId, Epoch),
    /// It is one of several writers of a volume.
    Multi(VolumeId),
    /// Its process gave a volume to an operator, and alone may have it afterwards.
    Lender(VolumeId),
}

impl Attached {
    /// The volume that it writes, alone or not.
    #[must_use]
    pub fn writes(self) -> Option<VolumeId> {
        match self {
            Self::Writer(volume) | Self::Multi(volume) => Some(volume),
            Self::Snapshot(..) | Self::LockingSnapshot(..) | Self::Lender(_) | Self::Operator => None,
        }
    }

    /// The snapshot that it reads.
    #[must_use]
    pub fn snapshot(self) -> Option<(VolumeId, Epoch)> {
        match self {
            Self::Snapshot(volume, epoch) | Self::LockingSnapshot(volume, epoch) => Some((volume, epoch)),
            Self::Writer(_) | Self::Multi(_) | Self::Lender(_) | Self::Operator => None,
        }
    }

    /// Whether the session may pass to another process. One with I/O may not: its end is what vouches that the I/O is over.
    #[must_use]
    pub fn may_be_inherited(self) -> bool {
        matches!(self, Self::Lender(_) | Self::Operator)
    }

    /// The volume that its reads keep others from writing.
    #[must_use]
    pub fn locks(self) -> Option<VolumeId> {
        match self {
            Self::LockingSnapshot(volume, _) => Some(volume),
            Self::Writer(_) | Self::Multi(_) | Self::Snapshot(..) | Self::Lender(_) | Self::Operator => None,
        }
    }
}

/// A version of a chunk in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVersion {
    /// Of which chunk.
    pub chunk: Chunk,
    /// When its content was written.
    pub birth: Epoch,
    /// Where it lies.
    pub at: Location,
}

/// Such a version gets another place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// Which, and where it lay.
    pub version: StoredVersion,
    /// Free until now.
    pub to: Location,
}

/// A volume that is being rolled back: half of it may be of the snapshot and half not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restoring {
    /// The snapshot, which lives as long as this lasts.
    pub to: Epoch,
    /// Of the operator who does it. If it is over before the work is, somebody else must begin anew.
    pub by: SessionId,
    /// The snapshot of what the volume held before; it may be gone.
    pub kept: Epoch,
}

/// One change of the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum Record {
    /// The journal belongs to this pool.
    PoolInit {
        /// Must be the state's own.
        pool: PoolId,
    },
    /// A server begins to serve: its term's arenas are allocated from, older ones are not until their term is dead.
    TermBegin {
        /// Above every term before.
        term: Term,
        /// Where its server runs: what an operator who vouches for a lost node says is of these.
        node: Name,
    },
    /// The server of `term` is known dead with its I/O returned, or its node is fenced, and its clients came back or are
    /// fenced: its arenas are allocated from and punched from now on.
    TermDead {
        /// Below the current one.
        term: Term,
    },
    /// A volume exists; its head was made durable before.
    VolumeCreate {
        /// Of the current term, never used before.
        id: VolumeId,
        /// Free until now.
        name: Name,
        /// Bytes, not 0.
        size_bytes: u64,
        /// Chunk size.
        chunk: ChunkSize,
        /// Where its head lies.
        origin: Origin,
        /// For people.
        created: WallMillis,
        /// Hidden until published: this session fills it.
        importer: Option<SessionId>,
    },
    /// An imported volume is complete.
    VolumePublish {
        /// Which.
        volume: VolumeId,
    },
    /// A volume has another name.
    VolumeRename {
        /// Which.
        volume: VolumeId,
        /// Free until now.
        name: Name,
    },
    /// A volume without live snapshots and without a writer is gone from the names. What is left of it (deleted
    /// snapshots not reaped yet, then the head) goes in the background.
    VolumeDelete {
        /// Which.
        volume: VolumeId,
    },
    /// The head of a deleted volume was removed; nothing of it is left.
    HeadRemoved {
        /// Of which volume; see `State::removable_heads`.
        volume: VolumeId,
    },
    /// An epoch ended and has a name: a snapshot.
    SnapshotCreate {
        /// Of which volume.
        volume: VolumeId,
        /// The volume's epoch until now.
        epoch: Epoch,
        /// Free in that volume.
        name: Name,
        /// The volume's size, bytes.
        size_bytes: u64,
        /// For people.
        created: WallMillis,
        /// Of the request: recognises its resends.
        token: RequestToken,
    },
    /// A snapshot has another name.
    SnapshotRename {
        /// Of which volume.
        volume: VolumeId,
        /// Which.
        epoch: Epoch,
        /// Free in that volume.
        name: Name,
    },
    /// A snapshot is gone from the names, although sessions may still have it open; its space comes back in the
    /// background.
    SnapshotDelete {
        /// Of which volume.
        volume: VolumeId,
        /// Which.
        epoch: Epoch,
    },
    /// Old contents were moved out and are durable there: the chunks' heads are born in the current epoch.
    Superseded {
        /// Of which volume.
        volume: VolumeId,
        /// Its current epoch.
        birth: Epoch,
        /// Each chunk at most once, each shared until now.
        runs: Vec<SupersededRun>,
    },
    /// A slice of the work for a deleted snapshot: these versions are gone from the map, their space is in the batch.
    Reaped {
        /// Of which volume.
        volume: VolumeId,
        /// The deleted snapshot.
        snapshot: Epoch,
        /// What goes; may be empty, when everything that the slice looked at lives on.
        dead: Vec<DeadRun>,
        /// Where the next slice begins.
        next: BirthCursor,
        /// The open batch.
        batch: FreeBatchId,
    },
    /// Nothing is left to do for a deleted snapshot.
    SnapshotReaped {
        /// Of which volume.
        volume: VolumeId,
        /// Which.
        snapshot: Epoch,
    },
    /// Space in an arena is reserved on disk: writes there cannot run out of it. The arena exists, durably; a number
    /// that is new to the current term is recorded by its first reservation.
    ArenaReserve {
        /// Where.
        extent: StoreExtent,
    },
    /// The open batch of frees is closed: sessions that may know its places are asked to forget them.
    FreeBatchSealed {
        /// The open batch, not empty.
        batch: FreeBatchId,
    },
    /// A session forgot every place of the batches up to this one, with no I/O in flight.
    FreesConfirmed {
        /// Which.
        session: SessionId,
        /// A sealed batch, or one that is reusable already.
        upto: FreeBatchId,
    },
    /// Everybody confirmed: the batch's space is free. Recorded only after what it relies on was durable and the gate
    /// was then seen open; see `State::confirmed_batches`.
    BatchReusable {
        /// A sealed batch that nobody is waited for.
        batch: FreeBatchId,
    },
    /// Free space was given back to the file system: it is not reserved any more.
    Punched {
        /// Where.
        extents: Vec<StoreExtent>,
    },
    /// A session exists.
    SessionOpen {
        /// New.
        session: SessionId,
        /// Proof of ownership.
        secret: Secret,
        /// Run of the process.
        instance: InstanceId,
        /// Node of the process, for people.
        node: Name,
        /// Process on that node, for people.
        pid: u32,
        /// What it has open.
        attached: Attached,
        /// For people.
        opened: WallMillis,
    },
    /// A session is over, and with it its results and everything that waited for it.
    SessionEnd {
        /// Which.
        session: SessionId,
    },
    /// A mutating request was answered; a resend gets the same.
    Result {
        /// Who asked.
        session: SessionId,
        /// Position of the request.
        sequence: Sequence,
        /// Results before this position are dropped.
        lowest_unanswered: Sequence,
        /// The answer.
        result: Result<OperatorReply, Refusal>,
    },
    /// A volume has another size. What was cut off was zeroed before, so it reads as zeros if it comes back.
    VolumeResize {
        /// Which.
        volume: VolumeId,
        /// Bytes, not 0.
        size_bytes: u64,
    },
    /// A volume is being rolled back to a snapshot, or is whole again.
    VolumeRestore {
        /// Which.
        volume: VolumeId,
        /// To what and by whom; none when it is done.
        restoring: Option<Restoring>,
    },
    /// A volume is thin: what is written from an epoch on goes to layers.
    VolumeThin {
        /// Which; its head lies in the pool.
        volume: VolumeId,
        /// Its next epoch, or the present one if nobody needed to keep anything that was overwritten in that.
        from: Epoch,
        /// The snapshot that it is a clone of. Then it is new, and its chunks are of the same size.
        parent: Option<(VolumeId, Epoch)>,
    },
    /// Chunks of a thin volume lie in the layer of its current epoch, whole and durable.
    Raised {
        /// Of which volume.
        volume: VolumeId,
        /// Its current epoch.
        birth: Epoch,
        /// Which; those that were there already are no mistake.
        ranges: Vec<ChunkRange>,
    },
    /// Dead places of a layer were given back to the file system.
    LayerPunched {
        /// Which layer.
        layer: Layer,
        /// Which chunks.
        ranges: Vec<ChunkRange>,
    },
    /// A layer was removed that had nothing but dead places.
    LayerRemoved {
        /// Which.
        layer: Layer,
    },
    /// A clone has on its own head, whole and durable, what it had of its parent, and needs that no more.
    VolumeFlattened {
        /// Which; nobody reads through it but its writers.
        volume: VolumeId,
    },
    /// When space runs out, snapshots with a lower priority go first.
    SnapshotPriority {
        /// Of which volume.
        volume: VolumeId,
        /// Which.
        epoch: Epoch,
        /// 0 unless said; one of 127 never goes.
        priority: i8,
    },
    /// A snapshot was deleted that clones need: it goes with the last of them.
    SnapshotDoom {
        /// Of which volume.
        volume: VolumeId,
        /// Which.
        epoch: Epoch,
        /// What it is called until then, free in that volume.
        name: Name,
    },
    /// A volume was deleted that has snapshots: it goes with the last of them.
    VolumeDoom {
        /// Which; nobody writes it.
        volume: VolumeId,
        /// What it is called until then, free.
        name: Name,
    },
    /// Somebody read all of a snapshot for the first time.
    SnapshotHash {
        /// Of which volume.
        volume: VolumeId,
        /// Which.
        epoch: Epoch,
        /// What it holds.
        hash: ContentHash,
    },
    /// A thin volume goes on from a snapshot, in the epoch that has just begun. What it held is in the snapshot before.
    VolumeRollback {
        /// Which.
        volume: VolumeId,
        /// The snapshot.
        to: Epoch,
    },
    /// A volume that was rolled back, and is not any more: who reads what was written up to there was counted anew.
    Recounted {
        /// Which.
        volume: VolumeId,
        /// Up to there.
        next: BirthCursor,
    },
    /// An arena has sums from the start. Who does not know them must not write there: so it is said before there is any space.
    ArenaSummed {
        /// Whose.
        term: Term,
        /// Its number.
        arena: u32,
    },
    /// A closed layer has sums beside it, or was never there.
    LayerSummed {
        /// Which.
        layer: Layer,
    },
    /// Versions lie elsewhere in the store, where they were made durable before. Their old places go to the open batch of frees.
    Moved {
        /// Of which volume.
        volume: VolumeId,
        /// Which, and whither.
        moves: Vec<Move>,
    },
    /// An arena that takes no space is no part of the store any more; its file is unlinked afterwards.
    ArenaRemoved {
        /// Whose.
        term: Term,
        /// Its number.
        arena: u32,
    },
    /// Versions of a thin volume take no space, as far as they are still there.
    HolesFound {
        /// Whose.
        volume: VolumeId,
        /// Of the versions.
        birth: Epoch,
        /// Their chunks.
        ranges: Vec<ChunkRange>,
    },
    /// Versions that a flattened clone had of its parent count as its own.
    InheritanceTaken {
        /// Whose.
        volume: VolumeId,
        /// Their chunks.
        ranges: Vec<ChunkRange>,
        /// Where the next slice begins; none after the last.
        next: Option<Chunk>,
    },
    /// A volume with an adopted origin has another one. Only in a pool with [`Feature::Readopt`](csnap_proto::Feature::Readopt).
    VolumeReadopt {
        /// Which.
        volume: VolumeId,
        /// Adopted.
        origin: Origin,
    },
    /// Only in a pool with [`Feature::Policies`](csnap_proto::Feature::Policies), as is the next.
    Policy(PolicyRecord),
    /// A session that does no I/O belongs to another process of its node, and no longer ends with the first.
    SessionInherited {
        /// Which.
        session: SessionId,
        /// Run of the process.
        instance: InstanceId,
        /// Process on that node, for people.
        pid: u32,
    },
    /// Chunks are about to be copied to another layer. Only in a pool with
    /// [`Feature::MergedLayers`](csnap_proto::Feature::MergedLayers), as are the next two.
    MergeBegun(Merge),
    /// The copies are durable, and take the place of those chunks that still exist.
    MergeSwitched(Merge),
    /// No client reads the old locations of the last merge any more.
    MergeRecalled {
        /// Whose merge.
        volume: VolumeId,
    },
}

impl Record {
    /// Appends the record to a batch.
    #[must_use]
    pub fn encode_onto(&self, batch: Vec<u8>) -> Vec<u8> {
        debug_assert_eq!(self.check(), Ok(()));
        postcard::to_extend(self, batch).expect("records hold nothing that postcard cannot encode")
    }

    /// The records of a batch, in order; checks every limit. `batch` is at most as long as the journal allows.
    pub fn decode_batch(mut batch: &[u8]) -> Result<Vec<Self>, Corrupt> {
        let mut records = Vec::new();
        while !batch.is_empty() {
            let (record, rest) = postcard::take_from_bytes::<Self>(batch)
                .map_err(|error| Corrupt::new(format!("a journal record cannot be decoded: {error}")))?;
            if batch.len() - rest.len() > RECORD_BYTES_MAX {
                return Err(Corrupt::new("a journal record is longer than the limit"));
            }
            record.check()?;
            records.push(record);
            batch = rest;
        }
        Ok(records)
    }

    /// Checks what can be checked without the state: sizes, ranges, counts.
    pub fn check(&self) -> Result<(), Corrupt> {
        let good = match self {
            Self::VolumeCreate { size_bytes, origin, .. } => {
                (1..=VOLUME_BYTES_MAX).contains(size_bytes) && origin_is_bounded(origin)
            }
            Self::VolumeReadopt { origin, .. } => origin_is_bounded(origin),
            Self::VolumeResize { size_bytes, .. } => (1..=VOLUME_BYTES_MAX).contains(size_bytes),
            Self::Superseded { runs, .. } => {
                let ranges = runs.iter().map(|run| run.range);
                !runs.is_empty() && runs.len() <= RUNS_PER_RECORD_MAX && ranges_are_bounded(ranges)
            }
            Self::Reaped { dead, .. } => {
                dead.len() <= RUNS_PER_RECORD_MAX && ranges_are_bounded(dead.iter().map(|run| run.range))
            }
            Self::Moved { moves, .. } => moves.len() <= RUNS_PER_RECORD_MAX,
            Self::ArenaReserve { extent } => extent_fits_arena(*extent),
            Self::Punched { extents } => {
                extents.len() <= RUNS_PER_RECORD_MAX && extents.iter().copied().all(extent_fits_arena)
            }
            Self::Result { result, .. } => result_is_bounded(result),
            Self::Policy(record) => record.is_bounded(),
            Self::MergeBegun(merge) | Self::MergeSwitched(merge) => merge.check().is_ok(),
            Self::Raised { ranges, .. }
            | Self::HolesFound { ranges, .. }
            | Self::InheritanceTaken { ranges, .. }
            | Self::LayerPunched { ranges, .. } => {
                ranges.len() <= RUNS_PER_RECORD_MAX && ranges_are_bounded(ranges.iter().copied())
            }
            _ => true,
        };
        if good {
            Ok(())
        } else {
            Err(Corrupt::new(format!("a field of the {} record exceeds its limit", self.name())))
        }
    }

    /// The record's name, for messages and statistics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.into()
    }
}

impl Record {
    /// The volume that it changes, if it is of one.
    pub(super) fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::VolumeCreate { id, .. } => Some(*id),
            Self::VolumePublish { volume }
            | Self::VolumeRename { volume, .. }
            | Self::VolumeDelete { volume }
            | Self::HeadRemoved { volume }
            | Self::VolumeResize { volume, .. }
            | Self::VolumeRestore { volume, .. }
            | Self::VolumeThin { volume, .. }
            | Self::VolumeFlattened { volume }
            | Self::VolumeDoom { volume, .. }
            | Self::VolumeReadopt { volume, .. }
            | Self::VolumeRollback { volume, .. }
            | Self::Recounted { volume, .. }
            | Self::SnapshotCreate { volume, .. }
            | Self::SnapshotRename { volume, .. }
            | Self::SnapshotDelete { volume, .. }
            | Self::SnapshotPriority { volume, .. }
            | Self::SnapshotDoom { volume, .. }
            | Self::SnapshotHash { volume, .. }
            | Self::Superseded { volume, .. }
            | Self::Raised { volume, .. }
            | Self::HolesFound { volume, .. }
            | Self::InheritanceTaken { volume, .. }
            | Self::Moved { volume, .. }
            | Self::Reaped { volume, .. }
            | Self::MergeRecalled { volume }
            | Self::SnapshotReaped { volume, .. } => Some(*volume),
            Self::MergeBegun(merge) | Self::MergeSwitched(merge) => Some(merge.target.volume),
            Self::LayerPunched { layer, .. } | Self::LayerRemoved { layer } | Self::LayerSummed { layer } => {
                Some(layer.volume)
            }
            Self::PoolInit { .. }
            | Self::TermBegin { .. }
            | Self::TermDead { .. }
            | Self::ArenaReserve { .. }
            | Self::ArenaSummed { .. }
            | Self::ArenaRemoved { .. }
            | Self::FreeBatchSealed { .. }
            | Self::FreesConfirmed { .. }
            | Self::BatchReusable { .. }
            | Self::Punched { .. }
            | Self::SessionOpen { .. }
            | Self::SessionEnd { .. }
            | Self::SessionInherited { .. }
            | Self::Policy(_)
            | Self::Result { .. } => None,
        }
    }
}

/// Whether an origin's path is one that messages can carry.
pub(super) fn origin_is_bounded(origin: &Origin) -> bool {
    match origin {
        Origin::Pool => true,
        Origin::Adopted { path, .. } => path.len() <= PATH_BYTES_MAX,
    }
}

/// Whether a stored answer keeps its limit.
pub(super) fn result_is_bounded(result: &Result<OperatorReply, Refusal>) -> bool {
    postcard::to_stdvec(result).is_ok_and(|bytes| bytes.len() <= RESULT_BYTES_MAX)
}

/// Whether an extent is not empty and lies in one arena.
pub(super) fn extent_fits_arena(extent: StoreExtent) -> bool {
    let end = u64::from(extent.at.block) + u64::from(extent.blocks);
    extent.blocks > 0 && end <= u64::from(BLOCKS_PER_ARENA)
}

/// Whether no range is empty or overflows and all together are what one message can ask for.
fn ranges_are_bounded(mut ranges: impl Iterator<Item = ChunkRange>) -> bool {
    let mut chunks = 0u64;
    ranges.all(|range| {
        chunks = chunks.saturating_add(range.count);
        range.count > 0 && range.checked_end().is_some() && chunks <= CHUNKS_PER_MESSAGE_MAX
    })
}
