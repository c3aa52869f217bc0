//! Keeps the record of an [`Unfinished`] resync true, so that the next resync copies only the rest and what has changed since.
//!
//! Between two resyncs, the replica may apply entries and repair blocks. Both can put older content over what was copied, so their
//! ranges return to the record.

use std::ops::Range;

use csnap_storage::replicated::protocol::FileId;

use crate::blocks_around;
use crate::canary::Flaw;
use crate::core::{Applying, Consensus, Turn};
use crate::state::{State, Unfinished};

/// A record is dropped at this multiple of the size of the index of changed regions. A full copy's 200,000 files fit.
const RANGES_TIMES_MAX: u64 = 4;

impl Unfinished {
    /// Sorts and joins the ranges that are left, and drops those of files that `state` lacks.
    pub(super) fn tidy(&mut self, state: &State) {
        self.left.retain(|(file, _)| state.names.size(*file).is_ok());
        self.left.sort_by_key(|(file, bytes)| (*file, bytes.start));
        self.left.dedup_by(|(file, next), (same, last)| {
            let touches = file == same && next.start <= last.end;
            last.end = if touches { last.end.max(next.end) } else { last.end };
            touches
        });
    }

    /// The parts of a range that are not left to copy. The record must be tidy.
    pub(super) fn copied_of(
        &self,
        file: FileId,
        bytes: &Range<u64>,
    ) -> impl Iterator<Item = (FileId, Range<u64>)> {
        let first = self.left.partition_point(|(other, left)| (*other, left.end) <= (file, bytes.start));
        let within = self.left[first..]
            .iter()
            .take_while(move |(other, left)| *other == file && left.start < bytes.end);
        let starts = [bytes.start].into_iter().chain(within.clone().map(|(_, left)| left.end));
        let ends = within.map(|(_, left)| left.start).chain([bytes.end]);
        starts.zip(ends).filter(|(start, end)| start < end).map(move |(start, end)| (file, start..end))
    }
}

pub(crate) fn copy_again(turn: &mut Turn, file: FileId, bytes: &Range<u64>) {
    if let Some(unfinished) = &mut turn.state_mut().local.unfinished
        && !Flaw::ResumeOverOlderData.is_on()
    {
        unfinished.left.push((file, blocks_around(bytes)));
    }
}

/// Returns the ranges of all entries after the checkpoint to the record, because the last run may have applied any of them.
pub(crate) fn copy_journal_again(turn: &mut Turn, consensus: &Consensus) {
    if turn.state().local.unfinished.is_some() {
        let mut later = turn.state().clone();
        let effects = consensus.log().recent().flat_map(|entry| later.replay(&entry));
        for (file, effect) in Vec::from_iter(effects) {
            copy_again(turn, file, &effect.bytes());
        }
    }
}

/// To be called for each agreed entry: the journal may bring the replica up to date after all.
pub(crate) fn drop_overtaken_resync(turn: &mut Turn) {
    let (index, most) = (turn.state().index, RANGES_TIMES_MAX * turn.ranges_max());
    turn.state_mut()
        .local
        .unfinished
        .take_if(|resync| resync.index <= index || resync.left.len() as u64 > most);
}

/// A repair is not in the journal, so it waits until a checkpoint has its range in the record.
pub(super) fn may_repair(turn: &mut Turn, applying: &Applying, file: FileId, bytes: &Range<u64>) -> bool {
    let lacks = |resync: &Unfinished| !resync.left.contains(&(file, bytes.clone()));
    if turn.state().local.unfinished.as_ref().is_some_and(lacks) {
        copy_again(turn, file, bytes);
    }
    let (present, saved) = (&turn.state().local.unfinished, &applying.saved().unfinished);
    let is_stored = present == saved && (saved.is_none() || !applying.is_checkpointing());
    if !is_stored && !applying.is_checkpointing() {
        turn.set_wants_checkpoint(true);
    }
    is_stored
}
