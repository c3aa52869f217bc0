//! What stores say to each other, and to the command line.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

use bytes::Bytes;
use csnap_proto::Name;
use csnap_storage::replicated::protocol::FileId;
use raft::eraftpb::{self, EntryType, MessageType};
use serde::{Deserialize, Serialize};

use crate::ReplicaId;
use crate::state::{Leaders, Mark, Recovery, Runs};

/// No honest index or term gets here, so sums of them do not overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 60;

/// The [`Replica::failure`] that a view shows for a store of another group.
pub const OF_ANOTHER_POOL: &str = "its directory holds a replica of another pool";

/// From one store to another. It may be lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Envelope {
    /// See [`State::group`](crate::state::State::group).
    pub group: u64,
    /// The sender.
    pub from: ReplicaId,
    /// What it says.
    pub body: Body,
}

/// See [`Envelope`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Body {
    Raft(RaftMessage),
    /// Never sent. The variant keeps the numbers of the later ones, which postcard encodes.
    Unused,
    /// The sender begins a resync.
    AskState,
    /// An encoded [`State`](crate::state::State).
    State(Bytes),
    /// Asks for the first data in whole blocks of a file, as of entry `at_least` or later.
    Fetch {
        id: u64,
        file: FileId,
        bytes: Range<u64>,
        at_least: u64,
    },
    /// `None` means "not now". `is_busy` says that the sender also serves clients.
    Fetched {
        id: u64,
        piece: Option<Piece>,
        is_busy: bool,
    },
    /// Four times a second, to every other store.
    Status(Box<Report>, Box<Evidence>),
}

impl Body {
    /// The report in it, if any.
    #[must_use]
    pub fn report(&self) -> Option<&Report> {
        match self {
            Self::Status(report, _) => Some(report),
            _ => None,
        }
    }
}

/// What lets the receiver of a report find out that it must not take part.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Evidence {
    pub(crate) runs: Runs,
    pub(crate) remembered: BTreeMap<ReplicaId, Mark>,
    /// The index and the term of the sender's last agreed entry.
    pub(crate) agreed: (u64, u64),
    /// From a leader: the last agreed entry that the receiver has reported, and whether the leader lacks it.
    pub(crate) your_entry: Option<(u64, bool)>,
    pub(crate) leaders: Leaders,
    /// The sender has no copy because its own is in doubt. So the pool is not new.
    pub(crate) is_incomplete: bool,
    /// The recovery that began the sender's group.
    pub(crate) recovery: Option<Recovery>,
    /// How long the sender's journal writes take, so that a stuck leader knows whether to hand over.
    pub(crate) write_ticks: u64,
}

/// Whether a replica may take part in its group. The reasons are for people.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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

/// How a store is doing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// What operators see of it.
    pub replica: Replica,
    /// It leads in this term, and its journal begins after this entry.
    pub leads: Option<(u64, u64)>,
    /// The disk that the sender's group has for the receiver's node.
    pub your_id: Option<ReplicaId>,
    /// The leader's journal no longer has the entry that it would send the receiver next.
    pub you_are_behind: bool,
}

/// See [`Report`].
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
    /// As [`Body::Fetch`], for the checksums alone. The replica repairs the damage that it finds.
    Sums {
        file: FileId,
        bytes: Range<u64>,
        at_least: u64,
    },

    Condition,

    DataBytes,
    /// A store that does not know this order closes the connection.
    Upkeep,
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
    /// With the [pool](crate::state::State::pool).
    Condition(Condition, Option<u64>),
    /// The size of the regions in which the replica has data.
    DataBytes(u64),
    Upkeep(Upkeep),
}

/// How near a store is to its limits, and how its own scrubs go.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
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

/// An entry in a message or on the disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its place.
    pub index: u64,
    /// That of the leader that made it.
    pub term: u64,
    /// Raft allows one uncommitted change of the group at a time.
    pub changes_group: bool,
    /// An encoded [`Command`](crate::state::Command), or nothing.
    #[serde(with = "csnap_storage::replicated::payload")]
    pub command: Bytes,
}

impl From<&eraftpb::Entry> for Entry {
    fn from(entry: &eraftpb::Entry) -> Self {
        let changes_group = entry.entry_type == EntryType::EntryConfChange;
        let command = if changes_group { &entry.context } else { &entry.data }.clone();
        Self { index: entry.index, term: entry.term, changes_group, command }
    }
}

impl From<&Entry> for eraftpb::Entry {
    /// The library would parse the data of a change of the group, so that goes into the context.
    fn from(entry: &Entry) -> Self {
        let (plain, command) =
            (Self { index: entry.index, term: entry.term, ..Self::default() }, entry.command.clone());
        if entry.changes_group {
            Self { entry_type: EntryType::EntryConfChange, context: command, ..plain }
        } else {
            Self { data: command, ..plain }
        }
    }
}

/// The kinds of the library's messages that stores exchange. A message has the position here.
const KINDS: [MessageType; 9] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgTimeoutNow,
];

/// The fields of the library's message that those kinds use.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RaftMessage {
    kind: usize,
    pub(crate) to: ReplicaId,
    /// Term, index, log term, commit, commit term and reject hint.
    numbers: [u64; 6],
    reject: bool,
    context: Bytes,
    entries: Vec<Entry>,
}

impl RaftMessage {
    pub(crate) fn of(message: &eraftpb::Message) -> Option<Self> {
        let eraftpb::Message { to, term, index, log_term, commit, commit_term, reject, reject_hint, .. } =
            *message;
        Some(Self {
            kind: KINDS.iter().position(|kind| *kind == message.msg_type)?,
            to,
            numbers: [term, index, log_term, commit, commit_term, reject_hint],
            reject,
            context: message.context.clone(),
            entries: message.entries.iter().map(Entry::from).collect(),
        })
    }

    pub(crate) fn has_entries(&self) -> bool {
        !self.entries.is_empty()
    }

    /// Of a heartbeat: an entry that the receiver has acknowledged to the sender.
    pub(crate) fn acknowledged(&self) -> Option<u64> {
        (KINDS.get(self.kind) == Some(&MessageType::MsgHeartbeat)).then_some(self.numbers[3])
    }

    /// `None` for what no correct replica sends to one whose journal ends at `last`. The library would panic at some of that.
    pub(crate) fn checked(self, from: ReplicaId, last: u64) -> Option<eraftpb::Message> {
        let (msg_type, [term, index, log_term, commit, commit_term, reject_hint]) =
            (*KINDS.get(self.kind)?, self.numbers);
        let follow = |(index, before), entry: &Entry| {
            (entry.index == index + 1 && (before..=term).contains(&entry.term))
                .then_some((entry.index, entry.term))
        };
        let is_sound = term > 0
            && self.numbers.iter().all(|number| *number <= NUMBER_MAX)
            && match msg_type {
                MessageType::MsgAppend => {
                    log_term > 0 && self.entries.iter().try_fold((index, log_term), follow).is_some()
                }
                MessageType::MsgAppendResponse => self.reject || index <= last,
                MessageType::MsgHeartbeat => commit <= last,
                _ => true,
            };
        is_sound.then(|| eraftpb::Message {
            msg_type,
            from,
            to: self.to,
            term,
            index,
            log_term,
            commit,
            commit_term,
            reject: self.reject,
            reject_hint,
            context: self.context,
            entries: self.entries.iter().map(eraftpb::Entry::from).collect(),
            ..eraftpb::Message::default()
        })
    }
}
