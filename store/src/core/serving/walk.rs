//! Reads the first data of a long range, for a resync or a scrub, at a cost that does not depend on the holes.
//!
//! A *walk* searches for extents, reads up to [`READ_BYTES_MAX`] of them as ordinary reads, and joins the results in one piece. The
//! search goes by the checksums, so a block that was lost is read, and found damaged.

use bytes::Bytes;
use csnap_storage::NO_MORE_DATA;
use csnap_storage::replicated::protocol::Answer;

use super::Serving;
use super::reads::{Read, Reader};
use crate::core::{Lower, Output, Turn};
use crate::disk::{Job, READ_BYTES_MAX};
use crate::{BLOCK, ReplicaId, len_of};

/// See the module.
pub(super) struct Walk {
    /// After the search, the read's range is the range of the piece.
    pub(super) read: Read,
    pub(super) searching_since: Option<u64>,
    unread_parts: usize,
    runs: Vec<(u64, Bytes)>,
    damaged: Vec<u64>,
}

impl Walk {
    pub(super) fn answers(&self, from: ReplicaId, fetch: u64) -> bool {
        matches!(self.read.reader, Reader::Peer(to, id) if (to, id) == (from, fetch))
    }
}

impl Serving {
    pub(super) fn begin_walk(&mut self, turn: &mut Turn, id: u64, read: Read) {
        let extents = Some((read.bytes.clone(), len_of(0..READ_BYTES_MAX / BLOCK)));
        turn.output(Output::Start(Job::Examine { id, file: read.file, extents }));
        let (runs, damaged) = Default::default();
        self.reads
            .walks
            .insert(id, Walk { read, searching_since: Some(turn.ticks()), unread_parts: 0, runs, damaged });
    }

    pub(super) fn on_searched(&mut self, lower: &mut Lower, id: u64, answer: Answer) {
        let mut walk = self.reads.walks.remove(&id).expect("it was asked for");
        let Answer::Extents(mut extents) = answer else { unreachable!("the disk answers what it was asked") };
        let (file, end, mut room) = (walk.read.file, walk.read.bytes.end, READ_BYTES_MAX);
        if lower.turn.state().names.size(file).is_err() {
            extents = vec![NO_MORE_DATA];
        }
        for extent in extents {
            let bytes = extent.start..extent.end.min(end).min(extent.start.saturating_add(room));
            walk.read.bytes.end = bytes.end;
            if !bytes.is_empty() {
                (room, walk.unread_parts) = (room - (bytes.end - bytes.start), walk.unread_parts + 1);
                self.reads.queue.push_back(Read {
                    reader: walk.read.reader.clone(),
                    file,
                    bytes,
                    walk: Some(id),
                });
            }
            if walk.read.bytes.end < extent.end {
                break;
            }
        }
        walk.searching_since = None;
        self.go_on_walking(lower, id, walk);
    }

    /// A short read is its own only part.
    pub(super) fn on_part_read(
        &mut self,
        lower: &mut Lower,
        read: Read,
        runs: Vec<(u64, Bytes)>,
        damaged: Vec<u64>,
    ) {
        let Some(id) = read.walk else { return self.deliver(lower, read, runs, damaged) };
        if let Some(mut walk) = self.reads.walks.remove(&id) {
            walk.runs.extend(runs);
            walk.damaged.extend(damaged);
            walk.unread_parts -= 1;
            self.go_on_walking(lower, id, walk);
        }
    }

    fn go_on_walking(&mut self, lower: &mut Lower, id: u64, mut walk: Walk) {
        if walk.unread_parts > 0 {
            return drop(self.reads.walks.insert(id, walk));
        }
        walk.runs.sort_by_key(|(offset, _)| *offset);
        walk.damaged.sort_unstable();
        self.deliver(lower, walk.read, walk.runs, walk.damaged);
    }
}
