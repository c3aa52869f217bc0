//! A clone that needs its parent no more: what it had of that lies on its own head.
//!
//! That is one record, however many snapshots it has. Their versions that say *inherited* mean the head from then on; in slices they
//! become versions like any other, which count as space that snapshots hold.

use csnap_proto::ids::{Epoch, VolumeId};
use csnap_proto::limits::RANGES_PER_MESSAGE_MAX;
use csnap_proto::units::{Chunk, ChunkRange};

use super::reap::{READS_PER_SLICE_MAX, runs_of};
use super::record::{Kept, Record};
use super::session::Session;
use super::volume::Volume;
use super::{Corrupt, State};

/// Chunks that one slice looks at: a record takes them though no two are neighbours.
const CHUNKS_PER_SLICE: usize = if cfg!(test) { 16 } else { RANGES_PER_MESSAGE_MAX };

impl State {
    /// Somebody other than a clone's own writers who may know places in its parent, and what he has attached: the clone, a clone of it,
    /// and so on. Also of what is deleted.
    #[must_use]
    pub fn reader_through(&self, clone: VolumeId) -> Option<(&Volume, &Session)> {
        let mut left = vec![clone];
        while let Some(id) = left.pop() {
            let writers = self.writers_of(id).filter(|_| id != clone);
            if let Some(session) = self.sessions.all_readers(id).chain(writers).next() {
                return Some((self.volumes.get(&id)?, session));
            }
            let all = (id, Epoch::BEFORE_ALL, VolumeId(0))..=(id, Epoch(u64::MAX), VolumeId(u64::MAX));
            left.extend(self.clones.range(all).map(|(_, _, younger)| *younger));
        }
        None
    }

    pub(super) fn apply_flattened(&mut self, id: VolumeId) -> Result<(), Corrupt> {
        let is_read = self.reader_through(id).is_some();
        let volume = self.volume_mut(id)?;
        let has_history = volume.has_history();
        let clone = volume.layers.as_mut().filter(|layers| !is_read && layers.parent.is_some());
        let layers = clone.ok_or_else(|| Corrupt::new("the volume is not a clone that can be flattened"))?;
        layers.unsummed.add(Epoch::BEFORE_ALL);
        layers.inheriting = has_history.then_some(Chunk(0));
        let (parent, epoch) = layers.parent.take().expect("it was just looked at");
        self.clones.remove(&(parent, epoch, id));
        Ok(())
    }
}

impl Volume {
    /// The next slice of versions that still say that they are inherited; `read` says how many pages had to be read for it so far.
    pub(super) fn next_inheritance(&self, read: &dyn Fn() -> u64) -> Option<Record> {
        let mut next = Some(self.layers.as_ref()?.inheriting?);
        let mut inherited = Vec::new();
        for _ in 0..CHUNKS_PER_SLICE {
            let found = next.and_then(|from| self.map.first_version_from(from));
            next = found.and_then(|(chunk, _)| chunk.0.checked_add(1).map(Chunk));
            inherited.extend(found.filter(|(_, kept)| *kept == Kept::Inherited).map(|(chunk, _)| chunk));
            if next.is_none() || read() > READS_PER_SLICE_MAX {
                break;
            }
        }
        Some(Record::InheritanceTaken {
            volume: self.id,
            ranges: runs_of(inherited.into_iter()).collect(),
            next,
        })
    }

    pub(super) fn take_inheritance(
        &mut self,
        ranges: &[ChunkRange],
        next: Option<Chunk>,
    ) -> Result<(), Corrupt> {
        let layers = self.layers.as_mut().filter(|layers| layers.inheriting.is_some());
        layers
            .ok_or_else(|| Corrupt::new("the volume takes over inherited chunks, but was not flattened"))?
            .inheriting = next;
        for chunk in ranges.iter().flat_map(|range| range.chunks()) {
            if !self.map.take_inherited(chunk) {
                return Err(Corrupt::new(format!(
                    "chunk {chunk:?} is taken over from the parent, but was not inherited"
                )));
            }
            let end = self.map.end_of(chunk, Epoch::BEFORE_ALL);
            self.count_stored(ChunkRange::one(chunk), Epoch::BEFORE_ALL, end);
        }
        Ok(())
    }
}
