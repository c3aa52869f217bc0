//! What a client and the leader of the stores say to each other. [`Change`] and [`Outcome`] are also stored, so variants are only ever added.

use std::net::SocketAddr;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::sums::{Forms, Layout};
use crate::{Fate, Run};

/// What every [`Hello`] names. The protocol's actual version is at the end of the [greeting](super::frame).
pub const VERSION: u32 = 1;

/// Most replicas of a pool.
pub const REPLICAS_MAX: usize = 9;

/// Most files of a pool, and most names. It keeps a store's state small enough for memory, and for one message.
pub const FILES_MAX: usize = 200_000;

/// Most bytes of one read or write.
pub const PIECE_BYTES: usize = 256 << 10;

/// Most writes of a batch. Their data is at most [`PIECE_BYTES`].
pub const ROWS_MAX: usize = 64;
/// Most notes of a pool: 13 s of 20,000 first writes a second, while no server commits them. Further writes get no note.
pub const NOTES_MAX: usize = 1 << 18;
/// Most ranges of a [`Change::DropNotes`].
pub const DROPS_MAX: usize = 4096;
/// The longest file that ext4 holds.
pub const FILE_BYTES_MAX: u64 = (16 << 40) - 4096;

/// Most ranges in an [`Answer::Extents`].
pub const EXTENTS_MAX: u32 = 4096;

/// A client has at most so many requests unanswered, with so many bytes to read or write.
pub const WINDOW: (usize, usize) = (256, 4 << 20);

/// Random, and the same for as long as the client's process runs.
pub type SessionId = u128;

/// The journal index of the entry that created the file.
pub type FileId = u64;
/// Identifies a replica's disk. It is random, and never 0.
pub type ReplicaId = u64;

/// The first frame of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`VERSION`].
    pub version: u32,
    /// Who speaks.
    pub party: Party,
}

/// Each has its own messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Party {
    /// Sends [`Request`]s.
    Client(SessionId),
    /// Another store.
    Peer,
    /// The command line.
    Operator,
    /// A client on the store's host. After the greetings, its [`Request`]s go over a unix socket.
    LocalClient(SessionId),
}

/// The answer to a [`Hello`]. The error is one line for people.
pub type Welcome = Result<(), String>;

/// Goes through the journal. Paths are as in [`Storage`](crate::Storage).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the methods of `Storage`")]
pub enum Change {
    Create {
        path: String,
    },
    CreateDir {
        path: String,
    },
    Unlink {
        path: String,
    },
    RemoveDir {
        path: String,
    },
    Link {
        from: String,
        to: String,
    },
    Rename {
        from: String,
        to: String,
    },
    /// Removes a file that has no name.
    Free {
        file: FileId,
    },
    /// An urgent write may use the space that is held back so that a full pool can delete.
    Write {
        file: FileId,
        offset: u64,
        is_urgent: bool,
        #[serde(with = "super::payload")]
        data: Bytes,
    },
    Punch {
        file: FileId,
        bytes: Range<u64>,
    },
    SetLen {
        file: FileId,
        len: u64,
    },
    Extend {
        file: FileId,
        len: u64,
    },
    Register {
        run: Run,
    },
    Fence {
        run: Run,
        fate: Fate,
    },
    /// Several ordinary writes in one entry. `data` has the data of the rows, in their order. The answer is [`Answer::Done`] if every
    /// row was done as asked, and otherwise [`Answer::Rows`]. Like all later variants, it needs stores of version 4.
    Writes {
        rows: Vec<Row>,
        #[serde(with = "super::payload")]
        data: Bytes,
    },
    /// Drops the notes that have exactly these ranges.
    DropNotes {
        file: FileId,
        ranges: Vec<Range<u64>>,
    },
}

/// One write of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as in a write")]
pub struct Row {
    pub file: FileId,
    pub offset: u64,
    pub len: u32,
    /// The stores keep a note of the range, together with the data.
    pub is_noted: bool,
}

impl Row {
    /// The bytes that it writes.
    #[must_use]
    pub fn bytes(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.len.into())
    }
}

/// Each row of a batch with its data. `None` if the batch is malformed.
#[must_use]
pub fn split_batch<'a>(
    rows: &'a [Row],
    data: &Bytes,
) -> Option<impl Iterator<Item = (Row, Bytes)> + use<'a>> {
    let (mut rest, len) = (data.clone(), rows.iter().map(|row| row.len as usize).sum::<usize>());
    (rows.len() <= ROWS_MAX && len == data.len())
        .then(|| rows.iter().map(move |row| (*row, rest.split_to(row.len as usize))))
}

/// Is answered after a quorum has confirmed the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the methods of `Storage`")]
pub enum Query {
    Look {
        path: String,
    },
    List {
        path: String,
    },
    Stat {
        file: FileId,
    },
    Read {
        file: FileId,
        offset: u64,
        len: u32,
    },
    Extents {
        file: FileId,
        bytes: Range<u64>,
        most: u32,
    },
    /// The files that have no name.
    Orphans,
    FreeBytes,
    /// Is answered with [`Answer::Extents`]. Since version 4.
    Notes {
        file: FileId,
    },
}

/// See [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// The stores apply a session's changes in the order of their numbers, each once.
    Change {
        /// Counts from 1.
        number: u64,
        /// The client has the outcomes up to this number, so the stores can forget them.
        answered: u64,
        /// What to do.
        change: Change,
    },
    /// Changes nothing.
    Query(Query),
    /// Begins a connection of a session that has registered a run. If the stores do not know the session, they have lost its
    /// changes, and refuse its queries. It has no reply.
    Resume,
    /// Asks for [`Reply::OutcomeAt`] on this connection. It has no reply.
    WantPositions,
    /// A [`Query::Read`] that any replica answers by itself, once it has reached `at_least`. A replica that cannot do so soon
    /// redirects.
    #[allow(missing_docs, reason = "as in the query")]
    LocalRead { file: FileId, offset: u64, len: u32, at_least: Position },
    /// Asks the replica on the client's host for a [`Permit`], under the same conditions as a local read. Since version 4.
    #[allow(missing_docs, reason = "as in the permit")]
    AskPermit { file: FileId, zone: u64, at_least: Position },
}

/// Lets a client read one [zone](super::sums::ZONE_SPAN) of a file from the replica's own files. Their descriptors travel beside it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permit {
    /// The file.
    pub file: FileId,
    /// The files may be read once they have this entry.
    pub floor: u64,
    /// The size of the file.
    pub size_bytes: u64,
    /// What the [board](super::board) showed. Any change revokes the permit.
    pub generations: [u64; 2],
    /// The replica to which the file's stamp is bound.
    pub replica: ReplicaId,
    /// Where the board has that stamp.
    pub stamp_slot: u64,
    /// The first stamp of the store's next run.
    pub stamps_end: u64,
    /// Of the checksum file.
    pub layout: Layout,
    /// Of the zone's regions.
    pub forms: Forms,
}

/// An agreed entry of the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as in Raft")]
pub struct Position {
    /// Random. A recovery begins a new group, which reuses indexes.
    pub group: u64,
    pub term: u64,
    pub index: u64,
}

impl Call {
    /// What it counts for in the [`WINDOW`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Change { change: Change::Write { data, .. } | Change::Writes { data, .. }, .. } => {
                data.len()
            }
            Self::Query(Query::Read { len, .. }) | Self::LocalRead { len, .. } => *len as usize,
            _ => 0,
        }
    }
}

/// From a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The reply repeats it.
    pub id: u64,
    /// What is asked.
    pub call: Call,
}

/// From a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// To the request with this id.
    Outcome(u64, Outcome),
    /// It does not lead, and nothing more will be answered on this connection. The leader may be at this address.
    Redirect(Option<SocketAddr>),
    /// It still leads.
    Alive,
    /// A random number that identifies the pool, and the addresses of its replicas. It is the first reply of a
    /// connection, and comes again when they change.
    Pool(u64, Vec<SocketAddr>),
    /// An outcome, and an entry whose state includes it.
    OutcomeAt(u64, Outcome, Position),
}

/// The error if no pool is [most named](most_named).
pub const OF_SEVERAL_POOLS: &str =
    "the listed stores serve different pools; remove the wrong addresses from the configuration";

/// The pool that more than half of `count` stores have named.
#[must_use]
pub fn most_named(pools: &[u64], count: usize) -> Option<u64> {
    pools.iter().copied().find(|pool| 2 * pools.iter().filter(|other| *other == pool).count() > count)
}

/// What came of a call.
pub type Outcome = Result<Answer, Refusal>;

/// Of a call that succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "named after their queries")]
pub enum Answer {
    Done,
    File(FileId),
    Directory,
    /// This file has lost its last name.
    Orphan(FileId),
    Names(Vec<String>),
    Stat {
        size_bytes: u64,
        allocated_bytes: u64,
    },
    Data(#[serde(with = "super::payload")] Bytes),
    Extents(Vec<Range<u64>>),
    Orphans(Vec<FileId>),
    FreeBytes(u64),
    Permit(Box<Permit>),
    /// The outcome of each row of a batch: whether it has the note that it asked for, or why it was refused.
    Rows(Vec<Result<bool, Refusal>>),
}

/// Of a call that changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "named after their errors")]
pub enum Refusal {
    NotFound,
    Exists,
    IsDirectory,
    NotDirectory,
    NotEmpty,
    Invalid,
    TooLarge,
    NoSpace,
    /// The file was freed.
    Stale,
    Fenced,
    /// The stores have forgotten the session.
    SessionLost,
    /// No replica has a copy with the right checksum.
    Damaged,
}
