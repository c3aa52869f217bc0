//! What an entry costs to apply. The applying part limits the unapplied work, and the log keeps its running total.

use bytes::Bytes;
use csnap_storage::replicated::protocol::{Change, ROWS_MAX};
use raft::eraftpb;

use super::Consensus;
use crate::BLOCK;
use crate::core::Turn;
use crate::state::Command;

/// The work of an entry that may need a read, a sync or a change of the file system's metadata. Any other entry counts as 1.
const SLOW_WORK: u64 = 16;
/// That of a full batch. A driver sends each unaligned write alone.
const ENTRY_WORK_MAX: u64 = ROWS_MAX as u64;

/// A replica may have one unit of unapplied work for this many bytes of a segment: 8,192 aligned writes, or 512 trims. That much work, with
/// the window's data and a page of checksums for each entry, fits in the ballast.
const SEGMENT_BYTES_PER_WORK: u64 = 1024;

pub(crate) fn work_of(command: &Command) -> u64 {
    let Command::Change { change: Some(change), .. } = command else { return 1 };
    let of_write = |offset: u64, len: u64| if (offset | len).is_multiple_of(BLOCK) { 1 } else { SLOW_WORK };
    match change {
        Change::Write { offset, data, .. } => of_write(*offset, data.len() as u64),
        Change::Writes { rows, .. } => {
            rows.iter().map(|row| of_write(row.offset, row.len.into())).sum::<u64>().clamp(1, ENTRY_WORK_MAX)
        }
        Change::Create { .. } | Change::Free { .. } | Change::Punch { .. } | Change::SetLen { .. } => {
            SLOW_WORK
        }
        _ => 1,
    }
}

pub(super) fn work_of_encoded(command: &Bytes) -> u64 {
    Command::decode(command).as_ref().map_or(1, work_of)
}

impl Consensus {
    /// The work that the replica can still take on.
    pub(crate) fn work_left(&self, turn: &Turn, applied: u64) -> u64 {
        let unstable = self.raft.raft.raft_log.unstable_entries().iter();
        let unstable: u64 = unstable.map(|entry| work_of_encoded(&entry.data)).sum();
        work_max(turn).saturating_sub(self.raft.store().work_after(applied) + unstable)
    }
}

fn work_max(turn: &Turn) -> u64 {
    (turn.segments(1) / SEGMENT_BYTES_PER_WORK).max(16 * SLOW_WORK)
}

/// How many entries of one append a follower takes.
pub(super) fn entries_to_take(turn: &Turn, entries: &[eraftpb::Entry]) -> usize {
    let mut work = 0;
    let fits = |entry: &&eraftpb::Entry| {
        work += work_of_encoded(&entry.data);
        work <= work_max(turn) + ENTRY_WORK_MAX
    };
    entries.iter().take_while(fits).count()
}
