//! What the [catalogue](crate::catalogue) takes from the state. Large maps are walked in slices, so that the server keeps answering.

use csnap_proto::{Epoch, Layer, VolumeId};

use super::State;
use super::lineage::{Lineage, Rollback};
use crate::catalogue::{IndexPage, SnapshotEntry, VolumeEntry};

/// Look-ups in one slice; each may read a page of the map.
const LAYERS_PER_SLICE: usize = 16;

/// Map ranges in one slice: a few pages of the map.
const PAGES_PER_SLICE: usize = 1024;

impl State {
    /// A volume's entry, without its layers. `None` if the volume is deleted.
    pub fn catalogue_entry(&self, id: VolumeId) -> Option<VolumeEntry> {
        let volume = self.volume(id)?;
        let is_attached = self.writer_of(id).is_some();
        let last_written = volume.map.births().last_before(volume.epoch.next());
        // In place, the head file stays a snapshot's content until a later epoch is written.
        let is_in_head = |epoch| !is_attached && last_written.is_none_or(|written| written <= epoch);
        let snapshots = self.snapshots(id).map(|snapshot| SnapshotEntry {
            name: snapshot.name.clone(),
            epoch: snapshot.epoch,
            size_bytes: snapshot.size_bytes,
            is_deleted: self.is_doomed(id, snapshot.epoch),
            needs_store: !volume.is_settled(snapshot.epoch) && !is_in_head(snapshot.epoch),
        });
        let merged = volume.layers.iter().flat_map(|layers| layers.merges.last_into.iter());
        Some(VolumeEntry {
            id,
            name: volume.name.clone(),
            size_bytes: volume.size_bytes,
            chunk: volume.chunk,
            origin: volume.origin.clone(),
            epoch: volume.epoch,
            layers_from: volume.layers_from(),
            parent: volume.parent(),
            rollbacks: volume.lineage.rollbacks().map(|rollback| (rollback.to, rollback.at)).collect(),
            layers: Vec::new(),
            open_layer_chunks: 0,
            merged: merged.map(|(target, round)| (volume.group_of(*target), *round)).collect(),
            snapshots: snapshots.collect(),
            key: self.policies().key_of(id).map(str::to_owned),
            is_attached,
            is_deleted: volume.doomed,
            is_unfinished: volume.importer.is_some() || volume.restoring.is_some(),
        })
    }

    /// The next epochs from `from` on in which a volume has chunks; empty at the end.
    pub fn written_epochs(&self, volume: VolumeId, from: Epoch) -> Vec<Epoch> {
        let births = self.volume(volume).map(|volume| volume.map.births());
        births.into_iter().flat_map(|births| births.epochs_from(from)).take(LAYERS_PER_SLICE).collect()
    }

    /// The next part of a layer's index, from map range `from` on; empty at the end.
    pub fn index_pages(&self, layer: Layer, from: u64) -> Vec<IndexPage> {
        let births = self.volume(layer.volume).map(|volume| volume.map.births());
        let pages = births.into_iter().flat_map(|births| births.pages.from((layer.epoch, from)));
        let of_layer = pages.take_while(|((epoch, _), _)| *epoch == layer.epoch).take(PAGES_PER_SLICE);
        of_layer.map(|((_, page), bits)| (page, bits.into_inner())).collect()
    }
}

impl VolumeEntry {
    /// Those of `layers` that the volume read in epoch `from`: the earlier ones, except what a rollback had left behind.
    pub(crate) fn visible(&self, layers: impl IntoIterator<Item = Epoch>, from: Epoch) -> Vec<Epoch> {
        let mut lineage = Lineage::default();
        for &(to, at) in &self.rollbacks {
            lineage.add(Rollback { to, at });
        }
        layers.into_iter().filter(|layer| lineage.sees(from, *layer)).collect()
    }
}
