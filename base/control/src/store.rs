//! A store's settings, and the orders and reports of `csnap store`.

#[cfg(feature = "shell")]
mod config;

use std::net::SocketAddr;
use std::ops::Range;

use bytes::Bytes;
use csnap_proto::Name;
use csnap_storage::replicated::protocol::FileId;
use serde::{Deserialize, Serialize};

#[cfg(feature = "shell")]
pub use self::config::{Quorum, StoreConfig};

/// The [`Replica::failure`] that a view shows for a store of another group.
pub const OF_ANOTHER_POOL: &str = "its directory holds a replica of another pool";

/// Whether a replica may take part in its group. The reasons are for people.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// It has everything that it has acknowledged.
    #[default]
    Complete,
    /// It may lack some of that. The leader refills it.
    Incomplete(String),
    /// It may have writes that the others lack. It keeps them, and waits for the operator.
    Excluded(String),
}

impl Condition {
    /// `None` if it is complete.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Complete => None,
            Self::Incomplete(why) | Self::Excluded(why) => Some(why),
        }
    }
}

/// The content of whole blocks of a file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Piece {
    /// What it covers.
    pub bytes: Range<u64>,
    /// By offset, in order. The rest is zeros.
    pub runs: Vec<(u64, Bytes)>,
    /// The offsets of blocks whose checksums are wrong.
    pub damaged: Vec<u64>,
    /// No byte is newer than this entry.
    pub index: u64,
}

/// See `Report`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as they say")]
pub struct Replica {
    pub node: Name,
    pub address: SocketAddr,
    pub pid: u32,
    pub dir: String,
    /// As configured. The leader's value is the one in force.
    pub quorum: usize,
    /// The last entry that it knows a majority to have.
    pub agreed: u64,
    /// The last entry that is synced in its main store, except for the ranges that a resync has yet to copy.
    pub synced: u64,
    pub free_bytes: u64,
    /// Why its disk is of no use.
    pub failure: Option<String>,
    pub resync: Option<Resync>,
    /// Since it started: bytes that resyncs copied, and blocks with a wrong checksum that were repaired or could not be.
    pub copied_bytes: u64,
    pub repaired_blocks: u64,
    pub lost_blocks: u64,
}

/// The progress of a resync.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Resync {
    /// It copies everything, and not only the changed regions.
    pub is_full: bool,
    /// Of the total.
    pub done_bytes: u64,
    /// The ranges to copy, with their holes.
    pub total_bytes: u64,
}

/// From the command line.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the subcommands of `csnap store`")]
pub enum Order {
    Show,
    Journal {
        count: u32,
    },
    Add {
        node: Name,
        address: SocketAddr,
    },
    Remove {
        node: Name,
    },
    Move {
        node: Name,
    },
    /// Begins a scrub. The replica rewrites its checkpoint, leaves its journal so far behind, and lists the files.
    Files,
    /// As `Body::Fetch`, for the checksums alone. The replica repairs the damage that it finds.
    Sums {
        file: FileId,
        bytes: Range<u64>,
        at_least: u64,
    },
    /// From protocol version 2 on.
    Condition,
    /// From protocol version 2 on.
    DataBytes,
    /// A store that does not know this order closes the connection.
    Upkeep,
    /// Likewise.
    Vitals,
}

/// To an [`Order`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "named after their orders")]
pub enum Response {
    Done,
    /// Ask again, and ask who leads first.
    Again,
    /// One line for people.
    Refused(String),
    View(View),
    Journal(Vec<JournalRow>),
    /// Each with one of its names, and its size.
    Files(Vec<(FileId, String, u64)>),
    /// The piece has no runs. The checksums are by offset, without the blocks of zeros.
    Sums(Piece, Vec<(u64, u32)>),
    /// With the id of the pool.
    Condition(Condition, Option<u64>),
    /// The size of the regions in which the replica has data.
    DataBytes(u64),
    Upkeep(Upkeep),
    Vitals(Vitals),
}

/// What only a store itself knows of its disk and of the witness.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "see their types")]
pub struct Vitals {
    pub tiebreak: Tiebreak,
    pub disk: DiskLatency,
}

/// Whether lockd would let one of two replicas go on without the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tiebreak {
    /// The group has no witness, or needs none.
    Off,
    /// From the leader: either replica can go on alone.
    Ready,
    /// The leader does not know that yet, or this replica does not lead.
    NotReady,
    /// This replica has missed writes, so it cannot go on alone.
    Behind,
    /// It would go on alone, but lockd does not know it to be complete.
    NoClaim,
    /// It would go on alone, but lockd does not answer.
    NoLockd,
}

/// The writes to a replica's journal, and the time that they took.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as they say")]
pub struct DiskLatency {
    /// Since the store started.
    pub writes: u64,
    pub micros: u64,
    /// In the last 15 to 30 s.
    pub recent_writes: u64,
    pub recent_micros: u64,
    /// Those of them that took [`Self::SLOW_MICROS`] or longer.
    pub recent_slow_writes: u64,
    /// The age of the write in flight.
    pub waiting_micros: u64,
}

impl DiskLatency {
    /// Two turns of a slow spindle, and a seek.
    pub const SLOW_MICROS: u64 = 30_000;

    /// Unlike the mean, this ignores a single stall.
    #[must_use]
    pub fn is_mostly_slow(&self) -> bool {
        self.recent_slow_writes >= 10 && 2 * self.recent_slow_writes > self.recent_writes
    }

    /// The recent mean, or the age of a write that has hung for a second. `None` for an idle disk.
    #[must_use]
    pub fn mean_micros(&self) -> Option<u64> {
        let hung = Some(self.waiting_micros).filter(|micros| *micros >= 1_000_000);
        self.recent_micros.checked_div(self.recent_writes).max(hung)
    }
}

/// How near a store is to its limits, and how its own scrubs go.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Upkeep {
    /// The pool's files, and their limit.
    pub files: (usize, usize),
    /// The registered processes, and their limit.
    pub sessions: (usize, usize),
    /// The end of the last scrub, in seconds since 1970.
    pub scrubbed_at: Option<u64>,
    /// A scrub has begun, and not ended.
    pub is_scrubbing: bool,
}

/// The group as one replica sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as they say")]
pub struct View {
    pub seen_by: Name,
    pub leader: Option<Name>,
    pub term: u64,
    /// So many replicas must have a write before it is answered.
    pub quorum: usize,
    pub members: Vec<MemberView>,
    /// The processes that are connected to it as clients.
    pub clients: usize,
}

/// See [`View`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberView {
    /// Its name.
    pub node: Name,
    /// Where it listens.
    pub address: SocketAddr,
    /// What it does.
    pub role: Role,
    /// The entries that it lacks.
    pub lag_entries: u64,
    /// What it last said of itself.
    pub replica: Option<Replica>,
}

/// See [`MemberView`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// It serves the clients.
    Leader,
    /// It counts for the quorum.
    Follower,
    /// It is getting what it lacks.
    Resyncing,
    /// It is silent, or its disk has failed.
    Away,
}

/// One entry of a replica's journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as they say")]
pub struct JournalRow {
    pub index: u64,
    pub term: u64,
    pub state: EntryState,
    pub operation: String,
}

/// The life of an entry, in the terms of journal-based replication. "Committed" is more than Raft means by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EntryState {
    /// It is only in the journal.
    Uncommitted,
    /// It is being applied to the main store.
    InProgress,
    /// It is applied there.
    WaitingForSync,
    /// It is synced there, so this replica no longer needs it.
    Committed,
    /// A new leader has replaced it. It is never applied.
    Invalid,
}

/// The directory of a replica's own files. No name of the pool may hide it.
pub const PRIVATE: &str = ".replica";

impl Piece {
    /// The parts that are zeros.
    pub fn holes(&self) -> impl Iterator<Item = Range<u64>> {
        let starts = self.runs.iter().map(|(offset, data)| offset + data.len() as u64);
        let ends = self.runs.iter().map(|(offset, _)| *offset).chain([self.bytes.end]);
        let holes = [self.bytes.start].into_iter().chain(starts).zip(ends).map(|(start, end)| start..end);
        holes.filter(|hole| !hole.is_empty())
    }
}
