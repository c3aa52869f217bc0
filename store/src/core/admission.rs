//! How much a replica may take on. The journal's window bounds only the bytes of entries. A small entry can need far more space and
//! time in the data files, so both have limits of their own.

use bytes::Bytes;
use csnap_storage::replicated::protocol::Change;
use raft::eraftpb::Entry;

use super::Store;
use crate::BLOCK;
use crate::state::Command;

/// The work of an entry that may need a read, a sync or a change of the file system's metadata. Any other entry counts as 1.
const SLOW_WORK: u64 = 16;

/// One unit of work may be unapplied for so many bytes of a segment: 8,192 aligned writes, or 512 trims. With the window's data
/// and a page of checksums each, those fit the ballast.
const SEGMENT_BYTES_PER_WORK: u64 = 1024;

/// The free space that the leader knows is up to two reports old. So between two measurements, it admits only this fraction.
const SPACE_SHARES: u64 = 4;

pub(super) fn work_of(command: &Command) -> u64 {
    let Command::Change { change: Some(change), .. } = command else { return 1 };
    match change {
        Change::Write { offset, data, .. } if !(offset | data.len() as u64).is_multiple_of(BLOCK) => {
            SLOW_WORK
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

/// The space that a write may take: its data, the rest of a block, and a page of checksums.
pub(super) fn space_of(data: &[u8]) -> u64 {
    data.len() as u64 + 2 * BLOCK
}

impl Store {
    fn work_max(&self) -> u64 {
        (self.segments(1) / SEGMENT_BYTES_PER_WORK).max(16 * SLOW_WORK)
    }

    /// The work that it can take now.
    pub(super) fn room_for_work(&self) -> u64 {
        let unstable = self.raft.raft.raft_log.unstable_entries().iter();
        let unstable: u64 = unstable.map(|entry| work_of_encoded(&entry.data)).sum();
        self.work_max().saturating_sub(self.raft.store().work_after(self.applier.applied) + unstable)
    }

    /// Whether it takes no entries until it has applied some.
    pub(super) fn waits_for_applier(&self) -> bool {
        self.applier.applied < self.state.index && self.room_for_work() == 0
    }

    /// How many entries of one append a follower takes.
    pub(super) fn entries_to_take(&self, entries: &[Entry]) -> usize {
        let mut work = 0;
        let fits = |entry: &&Entry| {
            work += work_of_encoded(&entry.data);
            work <= self.work_max() + SLOW_WORK
        };
        entries.iter().take_while(fits).count()
    }

    /// The space that further writes may take before the disk is measured again.
    pub(super) fn room_for_space(&self) -> u64 {
        (self.usable_bytes() / SPACE_SHARES).max(self.segments(2)).saturating_sub(self.gauge.admitted_bytes)
    }
}
