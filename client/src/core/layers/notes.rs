//! The sole writer of a thin volume on storage that [keeps notes](csnap_storage::Capabilities::keeps_notes).
//!
//! A copy-up of data carries a note, which the server reads if this process is fenced. So neither the write nor a flush waits for the
//! server, which hears of many copy-ups at once. Any other copy-up is committed before it is answered.
//!
//! Invariants:
//! - every chunk of an answered write is committed, or lies in a note;
//! - a note is left only in a pool whose every server adopts it;
//! - a note is dropped only after its chunks are committed, and before their epoch or the session ends;
//! - no chunk is zeroed while it depends on a note, because that may remove the note.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use csnap_proto::{ChunkRange, Features, Time};

use super::Layers;
use crate::core::{Canary, ClientCore, IoFor, IoId, IoOp, Op, Output, RequestKey};

/// The server hears of a noted copy-up within this time.
const COMMIT_AFTER: Duration = Duration::from_millis(100);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The bytes of each noted write, with the number of its copy-up, oldest first.
    held: VecDeque<(u64, Range<u64>)>,
    /// The numbers of the uncommitted copy-ups that have no note.
    unnoted: BTreeSet<u64>,
    /// While notes are being dropped: those that the shell has yet to take.
    dropping: Option<Vec<Range<u64>>>,
    commit_at: Option<Time>,
}

impl Notes {
    pub(super) fn are_all_dropped(&self) -> bool {
        self.held.is_empty() && self.dropping.is_none()
    }

    /// The attachment has failed. The server adopts the notes if this process is fenced.
    pub(super) fn abandon(&mut self) {
        *self = Self { dropping: self.dropping.take(), ..Self::default() };
    }
}

impl Layers {
    /// The newest copy-up has ended, with a note of these bytes or without one.
    pub(super) fn on_copied_up(&mut self, note: Option<Range<u64>>) {
        let (Some(notes), number) = (&mut self.notes, self.unsaid.last()) else { return };
        match note {
            Some(bytes) => notes.held.push_back((number, bytes)),
            None => {
                notes.unnoted.insert(number);
                self.unsaid.made_durable(number);
            }
        }
    }

    /// Whether some of these chunks are in the layer, but neither committed nor noted.
    pub(super) fn is_unnoted(&self, range: ChunkRange) -> bool {
        self.notes.as_ref().filter(|notes| !notes.unnoted.is_empty()).is_some_and(|notes| {
            self.unsaid.numbers_meeting(range).any(|number| notes.unnoted.contains(&number))
        })
    }
}

impl ClientCore {
    /// Takes the features that `pool.toml` lists. Until then, and without the baseline, this writer leaves no notes, because a server of
    /// 0.5 that takes over such a pool would ignore them.
    pub fn on_pool_features(&mut self, listed: Features) {
        self.are_notes_adopted =
            listed.contains(Features::BASELINE) || self.config.canaries.breaks(Canary::NoteInAnyPool);
    }

    /// Whether an answered write is durable, and known to be in its layer, without a flush.
    pub(in crate::core) fn keeps_notes(&self) -> bool {
        self.layers.as_ref().is_some_and(|layers| layers.notes.is_some())
    }

    pub(in crate::core) fn commit_deadline(&self) -> Option<Time> {
        self.layers.as_ref()?.notes.as_ref()?.commit_at
    }

    /// Whether a trim or a zeroing must wait until its chunks are committed. If so, they are committed at once.
    pub(in crate::core) fn would_remove_notes(&mut self, key: RequestKey) -> bool {
        let request = self.write(key).request();
        if matches!(request.op, Op::Write { .. })
            || !self.keeps_notes()
            || self.config.canaries.breaks(Canary::ZeroOverNotes)
        {
            return false;
        }
        let layers = self.layers();
        let newest = layers.unsaid.numbers_meeting(layers.chunk.covering(request.offset, request.len)).max();
        newest.inspect(|number| layers.unsaid.made_durable(*number)).is_some()
    }

    /// Lets the server hear of the copy-ups that are due, and drops the notes of those that it has recorded.
    pub(in crate::core) fn go_on_noting(&mut self, now: Time, out: &mut Vec<Output>) {
        let drops_early = self.config.canaries.breaks(Canary::DropNotesEarly);
        let Some(Layers { notes: Some(notes), unsaid, .. }) = &mut self.layers else { return };
        if notes.commit_at.take_if(|at| *at <= now).is_some() {
            unsaid.made_durable(unsaid.last());
        }
        if unsaid.durable() < unsaid.last() {
            notes.commit_at.get_or_insert(now.after(COMMIT_AFTER));
        }
        while notes.unnoted.first().is_some_and(|number| unsaid.is_heard(*number)) {
            notes.unnoted.pop_first();
        }
        let count = notes.held.partition_point(|(number, _)| unsaid.is_heard(*number) || drops_early);
        if count > 0 && notes.dropping.is_none() {
            notes.dropping = Some(notes.held.drain(..count).map(|(_, bytes)| bytes).collect());
            self.start_io(IoFor::DropNotes, IoOp::DropNotes, out);
        }
    }

    /// A failure is ignored: it means that the process is fenced, and then the server drops the notes.
    pub(in crate::core) fn on_notes_dropped(&mut self) {
        self.layers().notes.iter_mut().for_each(|notes| notes.dropping = None);
    }

    /// The notes that an I/O which is about to start should drop. The caller must pass them to
    /// [`Job::dropping`](crate::files::Job::dropping).
    #[must_use]
    pub fn take_notes(&mut self, io: IoId) -> Vec<Range<u64>> {
        let notes = self.layers.as_mut().and_then(|layers| layers.notes.as_mut()?.dropping.as_mut());
        notes
            .filter(|_| matches!(self.ios.get(&io), Some(IoFor::DropNotes)))
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// A copy-up that is about to end has got the note that it asked for.
    pub(in crate::core) fn on_noted(&mut self, io: IoId) {
        if let Some(IoFor::Raise(_, range)) = self.ios.get(&io).copied() {
            self.layers().raising.entry(range.first).and_modify(|raising| raising.is_noted = true);
        }
    }
}
