//! Turns the [notes] of a volume's active layer into records.

use std::ops::Range;

use csnap_proto::limits::{CHUNKS_PER_MESSAGE_MAX, RANGES_PER_MESSAGE_MAX};
use csnap_proto::{ChunkRange, notes};

use super::{Record, Volume};

impl Volume {
    /// The records that put the noted chunks into the active layer. None is larger than that of a writer's own commit.
    #[must_use]
    pub fn adoption_of(&self, notes: &[Range<u64>]) -> Vec<Record> {
        let (mut groups, mut room) = (Vec::<Vec<ChunkRange>>::new(), 0);
        for mut rest in notes::whole_chunks(notes, self.chunk, self.size_bytes) {
            while rest.count > 0 {
                if room == 0 || groups.last().is_some_and(|last| last.len() == RANGES_PER_MESSAGE_MAX) {
                    groups.push(Vec::new());
                    room = CHUNKS_PER_MESSAGE_MAX;
                }
                let part = ChunkRange { count: rest.count.min(room), ..rest };
                groups.last_mut().expect("one was begun").push(part);
                (rest, room) =
                    (ChunkRange { first: part.end(), count: rest.count - part.count }, room - part.count);
            }
        }
        groups
            .into_iter()
            .map(|ranges| Record::Raised { volume: self.id, birth: self.epoch, ranges })
            .collect()
    }
}
