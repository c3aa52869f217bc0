//! Everything about a pool except the content of its files. It changes when an entry is committed, identically on every replica, and
//! checkpoints store it.

mod changed;
mod delta;
mod local;
mod members;
mod names;
mod notes;
mod sessions;

use core::net::SocketAddr;
use std::ops::Range;

use bytes::Bytes;
use csnap_proto::Name;
use csnap_storage::replicated::protocol::{
    Answer, Change, FILE_BYTES_MAX, FileId, Outcome, Refusal, Row, SessionId, split_batch,
};
use csnap_storage::replicated::shown_notes::ShownNotes;
use serde::{Deserialize, Serialize};

pub use self::changed::Changed;
pub(crate) use self::delta::StateDelta;
pub(crate) use self::local::{
    Kinship, Leader, Leaders, Local, Mark, Recovery, Runs, ScrubProgress, Unfinished,
};
pub use self::members::{GroupChange, Member, Members};
pub use self::names::{Named, Names, PRIVATE};
pub(crate) use self::notes::Notes;
pub(crate) use self::sessions::SESSIONS_MAX;
use self::sessions::{Sessions, Turn};
use crate::ReplicaId;
use crate::message::Entry;

/// What a journal entry says. A new leader's first entry says nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// From a client; see [`Call::Change`](csnap_storage::replicated::protocol::Call::Change).
    #[allow(missing_docs, reason = "as in the call")]
    Change {
        session: SessionId,
        number: u64,
        answered: u64,
        /// `None` if the leader had no space for it. It still takes its turn.
        change: Option<Change>,
    },
    /// From the leader or an operator.
    Group(GroupChange),
    /// From a leader with a witness. Once it is agreed, the voters of that time have everything before it.
    Mark,
}

impl Command {
    /// The data of a write follows the rest, so that decoding does not copy it.
    #[must_use]
    pub fn encode(mut self) -> Bytes {
        let data = self.data().map(std::mem::take).unwrap_or_default();
        [crate::encode(&self), data].concat().into()
    }

    /// `None` if it is malformed.
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let (mut command, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        command.data().into_iter().for_each(|data| *data = bytes.slice_ref(rest));
        Some(command)
    }

    fn data(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::Change {
                change: Some(Change::Write { data, .. } | Change::Writes { data, .. }), ..
            } => Some(data),
            _ => None,
        }
    }
}

/// What an entry does to one file of the main store. None depends on what the file holds, so each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named for what they do")]
pub enum Effect {
    Create,
    Write { offset: u64, data: Bytes },
    Zero(Range<u64>),
    Resize(u64),
    Remove,
}

impl Effect {
    /// The bytes whose content it determines.
    #[must_use]
    pub fn bytes(&self) -> Range<u64> {
        match self {
            Self::Write { offset, data } => *offset..offset + data.len() as u64,
            Self::Zero(bytes) => bytes.clone(),
            Self::Resize(len) => *len..FILE_BYTES_MAX,
            Self::Create | Self::Remove => 0..FILE_BYTES_MAX,
        }
    }

    /// Applies it to a copy of the file's bytes from `start` on.
    pub(crate) fn lay_over(&self, copy: &mut [u8], start: u64) {
        let bytes = self.bytes();
        let bytes = bytes.start.max(start)..bytes.end.min(start + copy.len() as u64);
        let within = |start: u64| crate::len_of(start..bytes.start)..crate::len_of(start..bytes.end);
        match self {
            _ if bytes.is_empty() => {}
            Self::Write { offset, data } => copy[within(start)].copy_from_slice(&data[within(*offset)]),
            _ => copy[within(start)].fill(0),
        }
    }
}

/// What one entry does to the main store.
pub type Effects = Vec<(FileId, Effect)>;

/// What came of a client's entry.
#[derive(Debug, Default)]
pub struct Applied {
    /// `None` if the entry came out of turn, so that the client has given up the connection.
    pub outcome: Option<Outcome>,
    /// It took effect now, and not before.
    pub is_new: bool,
    /// For the main store, in order.
    pub effects: Effects,
}

/// See the module.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct State {
    /// Random; 0 until the replica has its first copy.
    pub group: u64,
    /// The last entry that it includes.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The replicas.
    pub members: Members,
    /// The files.
    pub names: Names,
    sessions: Sessions,
    /// Replicas differ in it: each forgets and coarsens on its own.
    pub changed: Changed,
    /// `None` until the first entry that a store of version 3 cannot read. Until then, such a store can open the checkpoint too.
    #[serde(skip)]
    pub(crate) notes: Option<Notes>,
    /// The entry from which the witness's claims count: the last change of the voters, except that from one to two. `None` until the
    /// first [`Command::Mark`].
    #[serde(skip)]
    pub(crate) era: Option<u64>,
    /// Never sent with the rest.
    #[serde(skip)]
    pub(crate) local: Local,
}

impl State {
    /// The state of a new group.
    #[must_use]
    pub fn founded(group: u64, members: Members) -> Self {
        Self { group, index: 1, term: 1, members, changed: Changed::since(1), ..Self::default() }
    }

    /// Makes it the first state of a group whose only voter is `node`. The other members keep their places, for new disks.
    ///
    /// Every client is fenced, because it may know of changes that this state lacks.
    pub(crate) fn begin_group(
        &mut self,
        (group, time): (u64, u64),
        node: &Name,
        id: ReplicaId,
        address: SocketAddr,
    ) {
        self.members.0.values_mut().for_each(|member| (member.id, member.is_voter) = (None, false));
        self.members.0.insert(node.clone(), Member { address, id: Some(id), is_voter: true });
        while !self.members.are_valid() {
            let other =
                self.members.0.keys().find(|other| *other != node).expect("one member is valid").clone();
            self.members.0.remove(&other);
        }
        self.sessions.fence_all();
        self.changed = Changed::since(self.index);
        let recovery = Recovery::new(self.group, self.local.recovery_of(self.group), group, time);
        (self.group, self.local) = (group, Local { recovery: Some(recovery), ..Local::default() });
    }

    /// Identifies the pool, also across recoveries. `None` until the replica has its first copy.
    #[must_use]
    pub fn pool(&self) -> Option<u64> {
        let origin = self.local.recovery_of(self.group).map_or(self.group, |recovery| recovery.origin);
        (origin != 0).then_some(origin)
    }

    pub(crate) fn is_from_newer_release(entry: &Entry) -> bool {
        !entry.command.is_empty() && Command::decode(&entry.command).is_none()
    }

    /// Applies the next entry outside a running store.
    pub(crate) fn replay(&mut self, entry: &Entry) -> Effects {
        assert_eq!(entry.index, self.index + 1, "entries are applied in order");
        (self.index, self.term) = (entry.index, entry.term);
        match Command::decode(&entry.command) {
            Some(Command::Change { session, number, answered, change }) => {
                return self.apply(session, number, answered, change).effects;
            }
            Some(Command::Group(change)) if let Ok(members) = self.members.changed(&change) => {
                self.set_members(members);
            }
            Some(Command::Mark) => self.mark(),
            _ => {}
        }
        Effects::new()
    }

    /// Returns the former members. A sole voter has every agreed entry, so its claim stays true when a second one joins.
    pub(crate) fn set_members(&mut self, members: Members) -> Members {
        let has_sole_voter = self.members.voters().count() == 1;
        if !has_sole_voter && !members.voters().eq(self.members.voters()) {
            self.era = self.era.map(|_| self.index);
        }
        std::mem::replace(&mut self.members, members)
    }

    pub(crate) fn mark(&mut self) {
        self.notes.get_or_insert_default();
        self.era.get_or_insert(self.index);
    }

    /// What version 3 lacks, which follows everything else in a checkpoint or a message: the notes, and then the era if there is one.
    pub(crate) fn encode_extension(&self) -> Option<Bytes> {
        let era = self.era.as_ref().map(crate::encode).unwrap_or_default();
        Some([crate::encode(self.notes.as_ref()?), era].concat().into())
    }

    pub(crate) fn decode_extension(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        if !bytes.is_empty() {
            let (notes, era) = postcard::take_from_bytes(bytes)?;
            self.notes = Some(notes);
            self.era = (!era.is_empty()).then(|| postcard::from_bytes(era)).transpose()?;
        }
        Ok(())
    }

    pub(crate) fn notes_by_path(&self) -> ShownNotes {
        let Some(notes) = &self.notes else { return ShownNotes::new() };
        let of_path = |(path, named): (&str, Named)| {
            let Named::File(file) = named else { return None };
            Some((path.to_owned(), Vec::from_iter(notes.of(file)))).filter(|(_, notes)| !notes.is_empty())
        };
        self.names.paths().filter_map(of_path).collect()
    }

    /// Whether the storage refuses this client.
    #[must_use]
    pub fn is_fenced(&self, session: SessionId) -> bool {
        self.sessions.is_fenced(session)
    }

    pub(crate) fn registered_sessions(&self) -> usize {
        self.sessions.registered()
    }

    pub(crate) fn knows(&self, session: SessionId) -> bool {
        self.sessions.contains(session)
    }

    /// Applies a client's entry, whose index is [`Self::index`].
    pub fn apply(
        &mut self,
        session: SessionId,
        number: u64,
        answered: u64,
        change: Option<Change>,
    ) -> Applied {
        match self.sessions.take_turn(session, number, answered, self.index) {
            Turn::Now => {}
            Turn::Settled(outcome) => return Applied { outcome: Some(outcome), ..Applied::default() },
            Turn::Early => return Applied::default(),
        }
        let mut effects = Effects::new();
        let outcome =
            change.ok_or(Refusal::NoSpace).and_then(|change| self.change(session, change, &mut effects));
        self.sessions.remember(session, number, &outcome);
        Applied { outcome: Some(outcome), is_new: true, effects }
    }

    fn change(&mut self, session: SessionId, change: Change, effects: &mut Effects) -> Outcome {
        let (names, orphan) =
            (&mut self.names, |file: Option<FileId>| file.map_or(Answer::Done, Answer::Orphan));
        match change {
            Change::Create { path } => {
                names.create(&path, self.index)?;
                effects.push((self.index, Effect::Create));
                return Ok(Answer::File(self.index));
            }
            Change::CreateDir { path } => names.create_dir(&path)?,
            Change::Unlink { path } => return names.unlink(&path).map(orphan),
            Change::RemoveDir { path } => names.remove_dir(&path)?,
            Change::Link { from, to } => names.link(&from, &to)?,
            Change::Rename { from, to } => return names.rename(&from, &to).map(orphan),
            Change::Free { file } => {
                if names.free(file) {
                    self.changed.forget_file(file);
                    self.notes.iter_mut().for_each(|notes| notes.forget_file(file));
                    effects.push((file, Effect::Remove));
                }
            }
            Change::Write { file, offset, data, .. } => self.write(file, offset, data, effects)?,
            Change::Writes { rows, data } => return self.write_rows(&rows, &data, effects),
            Change::DropNotes { file, ranges } => {
                self.notes.get_or_insert_default().drop_exactly(file, &ranges)
            }
            Change::Punch { file, bytes } => {
                let bytes = bytes.start..bytes.end.min(names.size(file)?);
                effects.extend(self.touch(file, bytes.clone(), Effect::Zero(bytes)));
            }
            Change::SetLen { file, len } => {
                let cut = len..names.size(file)?;
                names.resize(file, len)?;
                effects.extend(self.touch(file, cut, Effect::Resize(len)));
            }
            Change::Extend { file, len } => names.resize(file, names.size(file)?.max(len))?,
            Change::Register { run } => self.sessions.register(session, run),
            Change::Fence { run, fate } => self.sessions.fence(run, fate),
        }
        Ok(Answer::Done)
    }

    fn write(
        &mut self,
        file: FileId,
        offset: u64,
        data: Bytes,
        effects: &mut Effects,
    ) -> Result<(), Refusal> {
        let end = offset.saturating_add(data.len() as u64);
        if end > self.names.size(file)? {
            self.names.resize(file, end)?;
        }
        effects.extend(self.touch(file, offset..end, Effect::Write { offset, data }));
        Ok(())
    }

    fn write_rows(&mut self, rows: &[Row], data: &Bytes, effects: &mut Effects) -> Outcome {
        let write = |(row, data): (Row, Bytes)| {
            self.write(row.file, row.offset, data, effects)?;
            let notes = self.notes.get_or_insert_default();
            Ok(!row.is_noted || notes.add(row.file, row.bytes()))
        };
        let outcomes = Vec::from_iter(split_batch(rows, data).ok_or(Refusal::Invalid)?.map(write));
        Ok(if outcomes.iter().all(|row| *row == Ok(true)) { Answer::Done } else { Answer::Rows(outcomes) })
    }

    fn touch(&mut self, file: FileId, bytes: Range<u64>, effect: Effect) -> Option<(FileId, Effect)> {
        (!bytes.is_empty()).then(|| {
            self.changed.add(file, crate::blocks_around(&bytes), self.index);
            (file, effect)
        })
    }

    /// The ranges in which a replica that has applied the entries up to `index` may differ from this state. They are whole blocks.
    #[must_use]
    pub fn differences(&self, index: u64) -> Vec<(FileId, Range<u64>)> {
        self.changed
            .after(index)
            .unwrap_or_else(|| self.names.sizes().map(|(file, _)| (file, 0..FILE_BYTES_MAX)).collect())
    }
}
