//! Which volumes have something left to be done, by what it is: the server looks after every turn, and there may be thousands of
//! others. An index, made anew of each volume that a record names.

use std::collections::BTreeSet;

use csnap_proto::ids::{SessionId, VolumeId};

use super::State;
use super::volume::Volume;

/// What may be left to be done of a volume, now or when somebody lets go of it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Chore {
    /// It or its snapshots are to be deleted or reaped, or its map is to be gone through.
    Reap,
    /// Dead places of its layers are to be given back.
    Bury,
    /// Closed layers are to get their sums.
    Sum,
    /// It is being imported: to be published, or deleted.
    Import,
    /// It is reserved for a receive or a rollback, or has parked data.
    Staging,
}

impl Chore {
    pub(super) const ALL: [Self; 5] = [Self::Reap, Self::Bury, Self::Sum, Self::Import, Self::Staging];
}

/// The volumes of each [`Chore`].
pub(super) type Pending = [BTreeSet<VolumeId>; Chore::ALL.len()];

impl Volume {
    pub(super) fn has(&self, chore: Chore) -> bool {
        let layers = self.layers.as_ref();
        match chore {
            Chore::Reap => {
                !self.dying.is_empty()
                    || self.deleted
                    || self.doomed
                    || self.snapshots.has_doomed()
                    || self.lineage.fading.is_some()
                    || layers.is_some_and(|layers| layers.inheriting.is_some())
            }
            Chore::Bury => layers.is_some_and(|layers| layers.dead.layers().next().is_some()),
            Chore::Sum => !self.deleted && layers.is_some_and(|layers| !layers.unsummed.is_empty()),
            Chore::Import => !self.deleted && self.importer.is_some(),
            Chore::Staging => self.restoring.is_some() || self.parked().is_some(),
        }
    }
}

impl State {
    /// Volumes that a session is importing.
    pub fn imports_of(&self, importer: SessionId) -> impl Iterator<Item = VolumeId> {
        self.pending(Chore::Import)
            .filter(move |volume| volume.importer == Some(importer))
            .map(|volume| volume.id)
    }

    /// Those that have this chore, by their ids.
    pub(super) fn pending(&self, chore: Chore) -> impl Iterator<Item = &Volume> {
        self.pending[chore as usize].iter().filter_map(|id| self.volumes.get(id))
    }

    /// Looks what is left to be done of a volume that may have changed.
    pub(super) fn note_pending(&mut self, id: VolumeId) {
        let volume = self.volumes.get(&id);
        for chore in Chore::ALL {
            let those = &mut self.pending[chore as usize];
            if volume.is_some_and(|volume| volume.has(chore)) {
                those.insert(id);
            } else {
                those.remove(&id);
            }
        }
    }
}
