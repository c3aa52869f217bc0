//! What stores say to each other, and to the command line.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use csnap_storage::replicated::protocol::FileId;
use serde::{Deserialize, Serialize};

use crate::ReplicaId;
pub use crate::core::RaftMessage;
use crate::state::{Leaders, Mark, Recovery, Runs};
pub use csnap_control::store::{
    Condition, DiskLatency, EntryState, JournalRow, MemberView, OF_ANOTHER_POOL, Order, Piece, Replica,
    Response, Resync, Role, Tiebreak, Upkeep, View, Vitals,
};

/// No honest index or term gets here, so sums of them do not overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 60;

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
    /// An encoded state, followed by its extension. A store of version 3 would ignore those, and so must not understand this.
    NotedState(Bytes),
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

/// Whether the piece is a well-formed answer to a fetch of these bytes.
pub(crate) fn answers(piece: &Piece, asked: &Range<u64>) -> bool {
    let follow = |at: u64, (offset, data): &(u64, Bytes)| {
        let run = *offset..offset.checked_add(data.len() as u64)?;
        (at <= run.start && are_blocks(&run)).then_some(run.end)
    };
    are_blocks(&piece.bytes)
        && piece.bytes.start == asked.start
        && (asked.start + 1..=asked.end).contains(&piece.bytes.end)
        && piece.damaged.iter().all(|block| {
            piece.runs.iter().any(|(offset, data)| {
                block.checked_sub(*offset).is_some_and(|at| at < data.len() as u64 && at % crate::BLOCK == 0)
            })
        })
        && piece.runs.iter().try_fold(asked.start, follow).is_some_and(|end| end <= piece.bytes.end)
}

pub(crate) fn are_blocks(bytes: &Range<u64>) -> bool {
    bytes.start <= bytes.end
        && bytes.end <= csnap_storage::replicated::protocol::FILE_BYTES_MAX
        && *bytes == crate::blocks_around(bytes)
}
