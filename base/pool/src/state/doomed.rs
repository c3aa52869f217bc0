//! What was deleted while clones need it, or its volume, which was rolled back to it. It is *doomed*: it has given its name back
//! for another one, and goes when the last clone is gone or was flattened. So a golden image can be deleted at any time, and
//! takes the space that its clones use.

use csnap_proto::ids::{Epoch, Name, VolumeId};

use super::pending::Chore;
use super::record::Record;
use super::volume::Snapshot;
use super::{Corrupt, State};

impl State {
    /// Whether a live snapshot goes with its last clone.
    #[must_use]
    pub fn is_doomed(&self, volume: VolumeId, epoch: Epoch) -> bool {
        self.volume(volume).is_some_and(|volume| volume.snapshots.fate(epoch).doomed)
    }

    /// Whether a live snapshot must stay: it has clones, or its volume was rolled back to it and goes on from there.
    #[must_use]
    pub fn is_needed(&self, volume: VolumeId, epoch: Epoch) -> bool {
        let goes_on = self.volume(volume).is_some_and(|volume| volume.goes_on_from(epoch));
        goes_on || self.clones_of(volume, epoch).next().is_some()
    }

    /// Snapshots without which a volume would not need that one, to which it was rolled back.
    pub fn left_after(&self, volume: VolumeId, epoch: Epoch) -> impl Iterator<Item = &Snapshot> {
        self.volume(volume).into_iter().flat_map(move |volume| volume.left_after(epoch))
    }

    /// Something doomed that nobody needs any more, as the record that deletes it.
    #[must_use]
    pub fn next_doomed(&self) -> Option<Record> {
        self.pending(Chore::Reap).filter(|volume| !volume.deleted).find_map(|volume| {
            let id = volume.id;
            let is_free =
                |epoch: &Epoch| !self.is_needed(id, *epoch) && self.readers_of(id, *epoch).next().is_none();
            // Somebody may be rolling the volume back to it.
            let is_kept = |epoch: &Epoch| volume.restoring.is_some_and(|restoring| restoring.to == *epoch);
            let snapshot = volume.snapshots.doomed().find(|epoch| is_free(epoch) && !is_kept(epoch));
            let is_empty = volume.doomed && volume.snapshots.len() == 0 && self.writer_of(id).is_none();
            let snapshot = snapshot.map(|epoch| Record::SnapshotDelete { volume: id, epoch });
            snapshot.or_else(|| is_empty.then_some(Record::VolumeDelete { volume: id }))
        })
    }

    pub(super) fn apply_snapshot_doom(
        &mut self,
        volume: VolumeId,
        epoch: Epoch,
        name: &Name,
    ) -> Result<(), Corrupt> {
        if !self.is_needed(volume, epoch) {
            return Err(Corrupt::new("the snapshot's deletion is deferred, but nothing depends on it"));
        }
        self.volume_mut(volume)?.doom_snapshot(epoch, name)
    }

    pub(super) fn apply_volume_doom(&mut self, id: VolumeId, name: &Name) -> Result<(), Corrupt> {
        if self.writer_of(id).is_some() {
            return Err(Corrupt::new("the volume's deletion is deferred, but it is still in use"));
        }
        let volume = self.volume_mut(id)?;
        if volume.doomed || volume.restoring.is_some() || volume.snapshots.len() == 0 {
            return Err(Corrupt::new(
                "the volume's deletion is deferred, but it is deleted, is being rolled back, or has no snapshot",
            ));
        }
        volume.doomed = true;
        self.rename_volume(id, name)
    }
}
