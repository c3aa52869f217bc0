//! Converts the Raft library's entries and messages to the forms that stores send and keep.

use bytes::Bytes;
use raft::eraftpb::{self, EntryType, MessageType};
use serde::{Deserialize, Serialize};

use crate::ReplicaId;
use crate::message::{Entry, NUMBER_MAX};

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
