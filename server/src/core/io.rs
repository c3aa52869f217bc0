//! What goes into a [`ServerCore`](super::ServerCore), and what comes out, in the order in which it must be done.

use std::collections::BTreeMap;
use std::rc::Rc;

use csnap_proto::message::operate::{ProbeStep, Refusal};
use csnap_proto::message::volume::{FromServer, ToServer};
use csnap_proto::{ChunkRange, Features, Frame, Layer, Name, StoreExtent, Target, Term, VolumeId};
use csnap_storage::Identity;

use super::CloseReason;
use crate::extents::Extents;
use crate::state::{Burial, LayerVersions, Move, Origin, PageRead, State};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
        pub struct $name(pub u64);
    };
}

number! {
    /// A connection, numbered by the shell; never reused.
    ConnId
}
number! {
    /// A batch of records and effects.
    BatchId
}
number! {
    /// A copy-out in flight.
    CopyId
}
number! {
    /// A file operation on behalf of an operator.
    TaskId
}

/// One copy-out: chunks of a live volume that are copied to arenas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyOut {
    /// Whose head.
    pub volume: VolumeId,
    /// Where the head lies.
    pub origin: Origin,
    /// Bytes of a chunk.
    pub chunk_bytes: u64,
    /// Bytes of the volume; what lies beyond reads as zeros.
    pub size_bytes: u64,
    /// Each run of chunks, with the arena space that was reserved for it.
    pub moves: Vec<(ChunkRange, StoreExtent)>,
}

/// Why a copy-out did not happen. Nothing refers to what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyError {
    /// What was to be copied could not be read.
    Origin(String),
    /// The store has no room after all.
    NoSpace,
}

/// A file operation that a request waits for. None of them touches anything that is referred to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Make the head of a new volume: exclusive, sparse, synced.
    CreateHead {
        /// Its id.
        volume: VolumeId,
        /// Its size.
        size_bytes: u64,
    },
    /// Make durable what was written to a head that nobody has open.
    SyncHead {
        /// Its id.
        volume: VolumeId,
        /// Where it lies.
        origin: Origin,
        /// What is written now goes there, if it is a thin volume's. Perhaps there is none yet.
        layer: Option<Layer>,
    },
    /// Measure the free space, and the space of each volume's files.
    Measure,
    /// Measure only the free space.
    MeasureFree,
    /// Find the versions that take no space.
    FindHoles {
        /// Of these.
        among: Vec<LayerVersions>,
    },
    /// Do one step of a joining node's coherence test.
    Probe {
        /// Names the test file.
        id: u64,
        /// What to do.
        step: ProbeStep,
    },
    /// Check an origin and tie it to this copy of the pool. → [`TaskDone::Inspected`].
    Adopt(Adopt),
    /// Add these features to `pool.toml`.
    EnableFeatures(Features),
    /// Has the storage fence processes, and learns of that. → [`TaskDone::Fenced`].
    Fence {
        /// Clients by their instance, and servers by [`run_of`](super::run_of).
        runs: Vec<csnap_storage::Run>,
        /// Of all of them.
        fate: csnap_storage::Fate,
        /// Files in which the fence must hold at once.
        layers: Vec<Layer>,
        /// Files whose notes are read after the fence.
        noted: Vec<Layer>,
    },
    /// Drops notes that the map has adopted. → [`TaskDone::Done`].
    DropNotes(super::LayerNotes),
    /// Has a node's fence agent power it off, unless this server lacks a quorum. → [`TaskDone::Done`] once it is confirmed off.
    PowerOff {
        /// One of [`ServerCore::set_fence_agents`](super::ServerCore::set_fence_agents).
        node: Name,
    },
}

/// An origin that a volume is about to adopt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adopt {
    /// The volume.
    pub volume: VolumeId,
    /// Absolute path.
    pub path: String,
    /// The origin must be at least this large.
    pub size_bytes_min: u64,
    /// It must be none of these.
    pub taken: Vec<TakenOrigin>,
}

/// The origin of another volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakenOrigin {
    /// That volume.
    pub volume: Name,
    /// Absolute path.
    pub path: String,
    /// As of its adoption.
    pub identity: Identity,
}

/// What came of a [`Task`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskDone {
    /// Created, or synced.
    Done,
    /// An origin, with its canonical path.
    Inspected {
        /// Absolute, without symbolic links.
        path: String,
        /// Bytes.
        size_bytes: u64,
        /// Device number.
        device: u64,
        /// Inode.
        inode: u64,
        /// It lies in the pool itself.
        in_pool: bool,
    },
    /// What is free in the file system.
    Free {
        /// Bytes.
        bytes: u64,
    },
    /// The result of [`Task::Fence`].
    Fenced(super::LayerNotes),
    /// Versions that take no space.
    Holes(Vec<LayerVersions>),
    /// A head was opened, and its sync failed: nothing is known of what was written to it since the last good one.
    SyncFailed {
        /// The storage's error.
        reason: String,
    },
    /// It failed, and changed nothing.
    Failed(Refusal),
    /// The result of [`Task::Measure`].
    Measured {
        /// Free in the file system, bytes.
        free_bytes: u64,
        /// Bytes that each head takes.
        heads: BTreeMap<VolumeId, u64>,
        /// Bytes that each volume's layers and checksums take; empty where the storage does not report allocation.
        others: BTreeMap<VolumeId, u64>,
    },
    /// The byte that a [`Task::Probe`] read, if any.
    Probed(Option<u8>),
}

/// What happened.
#[derive(Debug)]
pub enum Input {
    /// A connection came in. The shell passes on no frame before the client has authenticated.
    Accepted {
        /// Its number.
        conn: ConnId,
    },
    /// A connection is gone.
    Closed {
        /// Its number.
        conn: ConnId,
    },
    /// A frame arrived.
    Frame {
        /// On this connection.
        conn: ConnId,
        /// The frame.
        frame: Frame<ToServer>,
    },
    /// The batch is in the journal, durable.
    Appended {
        /// Which.
        batch: BatchId,
    },
    /// The gate was read for the batch.
    Gate {
        /// Which.
        batch: BatchId,
        /// Whether it was open.
        open: bool,
    },
    /// A copy-out ended: the data is durable.
    CopiedOut {
        /// Which.
        copy: CopyId,
        /// Runs whose content was all zeros (nothing was written for them), or why it failed.
        result: Result<Vec<ChunkRange>, CopyError>,
    },
    /// Versions were copied within the store, durably.
    Moved {
        /// Why not, if so.
        failed: Option<String>,
    },
    /// An arena has grown, or has failed to.
    ArenaGrown {
        /// Where.
        extent: StoreExtent,
        /// False when the file system is full.
        grown: bool,
    },
    /// A task ended.
    TaskEnded {
        /// Which.
        task: TaskId,
        /// How.
        done: TaskDone,
    },
    /// Space was given back to the file system.
    Punched {
        /// Which.
        extents: Vec<StoreExtent>,
    },
    /// Heads were removed.
    HeadRemoved {
        /// Of which volume.
        volume: VolumeId,
    },
    /// Dead ranges of a layer were punched, or the layer was removed.
    Buried {
        /// What was done.
        burial: Burial,
        /// Why it was not, if so.
        failed: Option<String>,
    },
    /// A closed layer has checksums, or was removed.
    Summed {
        /// Which.
        layer: Layer,
        /// Why it has none, if so.
        failed: Option<String>,
    },
    /// The servers of earlier terms are confirmed dead, and their I/O has finished.
    TermsDead {
        /// Which.
        terms: Vec<Term>,
    },
    /// The journal wants a checkpoint with one of the next batches.
    CheckpointDue,
    /// The agent wants the server to go: finish what is in flight, then exit. Grants are left to its successor.
    Drain,
    /// Time passed.
    Tick,
    /// An [`Output::Punch`] failed. The space stays allocated.
    NotPunched {
        /// What was to be punched.
        extents: Vec<StoreExtent>,
        /// For people.
        reason: String,
    },
    /// An [`Output::RemoveHead`] failed. Some of the files may be left.
    HeadNotRemoved {
        /// Of which volume.
        volume: VolumeId,
        /// For people.
        reason: String,
    },
    /// An [`Output::ReadPage`] ended.
    PageRead,
}

/// What is to be done, in the order given.
#[derive(Debug)]
pub enum Output {
    /// Append to the journal, sync, report [`Input::Appended`]. A failure ends the process.
    Append {
        /// Which.
        batch: BatchId,
        /// Records.
        body: Vec<u8>,
        /// The state as of this batch, if the journal wanted one: to be written beside, while serving.
        checkpoint: Option<Box<State>>,
    },
    /// Read the own gate, report [`Input::Gate`].
    ReadGate {
        /// For which batch.
        batch: BatchId,
    },
    /// Send a frame.
    Send {
        /// On this connection.
        conn: ConnId,
        /// The frame.
        frame: Frame<FromServer>,
    },
    /// Close a connection, after what was sent on it.
    Close {
        /// Which.
        conn: ConnId,
        /// For the log; none where nothing is wrong.
        reason: Option<CloseReason>,
    },
    /// Copy heads' content to the store and sync it, report [`Input::CopiedOut`].
    CopyOut {
        /// Which.
        copy: CopyId,
        /// What.
        job: CopyOut,
    },
    /// Copy versions within the store and sync them, report [`Input::Moved`].
    Move {
        /// Of each.
        blocks: u32,
        /// Which, and the places that were reserved for them.
        moves: Vec<Move>,
    },
    /// Unlink an arena that nothing refers to. If it stays, it is a leftover that takes no space.
    RemoveArena {
        /// Whose.
        term: Term,
        /// Its number.
        arena: u32,
    },
    /// Reserve room in the store, report [`Input::ArenaGrown`].
    GrowArena {
        /// Where.
        extent: StoreExtent,
        /// The arena is new: make its file first.
        create: bool,
    },
    /// Do a file operation, report [`Input::TaskEnded`].
    Start {
        /// Which.
        task: TaskId,
        /// What.
        what: Task,
    },
    /// Give space back to the file system, report [`Input::Punched`].
    Punch {
        /// Which.
        extents: Vec<StoreExtent>,
    },
    /// Remove a head that nothing refers to, report [`Input::HeadRemoved`].
    RemoveHead {
        /// Of which volume.
        volume: VolumeId,
        /// What it may have beside its head.
        layers: Vec<Layer>,
        /// A client still reads a snapshot that was deleted by force, so the files are only unlinked.
        is_read: bool,
        /// As of [`Output::Bury`].
        gently_above: Option<u64>,
    },
    /// Punch dead ranges of a layer or remove it, and report [`Input::Buried`].
    Bury {
        /// What to do.
        burial: Burial,
        /// The work is throttled while the pool has more free bytes than this. `None` if there are no guests.
        gently_above: Option<u64>,
    },
    /// Compute the checksums of a closed layer, and report [`Input::Summed`].
    Sum {
        /// Which.
        layer: Layer,
    },
    /// Log that the pool is low on space, or no longer is.
    Space {
        /// What is free, bytes.
        free_bytes: u64,
        /// Less than there should be.
        is_low: bool,
    },
    /// Log that a snapshot was dropped, because the pool is full.
    Dropped {
        /// Which.
        snapshot: Target,
        /// It had.
        priority: i8,
    },
    /// End the process.
    Exit {
        /// Why.
        reason: Exit,
    },
    /// As [`Output::Sum`], of a layer whose data the map knows.
    SumWithin {
        /// Which.
        layer: Layer,
        /// Nobody reads anything else of it.
        extents: Extents,
    },
    /// Read a page of the map, report [`Input::PageRead`].
    ReadPage {
        /// Takes the result.
        page: Rc<PageRead>,
    },
}

/// Why a server ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The gate is closed, because a successor has taken over.
    Deposed,
    /// Drained for a hand-over.
    Drained,
    /// Part of the map cannot be read: [`State::damage`] says which.
    Damaged,
}
