//! Layers that were closed and have no sums yet (`csnap_proto::sums`).
//!
//! A layer is closed when its epoch is over. The head of a thin volume is when layers begin; that of a clone when it is flat.

use std::collections::BTreeSet;
use std::sync::Arc;

use csnap_proto::ids::Epoch;
use csnap_proto::units::{Chunk, Layer};

use super::layers::Layers;
use super::pending::Chore;
use super::record::Kept;
use super::volume::Volume;
use super::{Corrupt, State};

/// Layers of one volume, by their epochs.
#[derive(Clone, Debug, Default)]
pub(super) struct Unsummed(Arc<BTreeSet<Epoch>>);

impl Unsummed {
    pub(super) fn add(&mut self, layer: Epoch) {
        Arc::make_mut(&mut self.0).insert(layer);
    }

    /// It has sums, or is gone.
    pub(super) fn take(&mut self, layer: Epoch) {
        if self.0.contains(&layer) {
            Arc::make_mut(&mut self.0).remove(&layer);
        }
    }

    fn has(&self, layer: Epoch) -> bool {
        self.0.contains(&layer)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// In order.
    pub(super) fn epochs(&self) -> impl Iterator<Item = Epoch> {
        self.0.iter().copied()
    }
}

impl Volume {
    /// Whether nobody writes to a layer any more.
    pub(super) fn is_closed(&self, layer: Epoch) -> bool {
        match &self.layers {
            Some(layers) if layer == Epoch::BEFORE_ALL => self.is_layered() && layers.parent.is_none(),
            Some(layers) => layers.from <= layer && layer < self.epoch,
            None => false,
        }
    }
}

impl State {
    /// A closed layer without sums that is not among the `spared` ones, if there is any.
    #[must_use]
    pub fn next_unsummed(&self, spared: &BTreeSet<Layer>) -> Option<Layer> {
        self.pending(Chore::Sum).find_map(|volume| {
            let epochs = volume.layers.as_ref()?.unsummed.epochs();
            let mut layers = epochs.map(|epoch| Layer { volume: volume.id, epoch });
            layers.find(|layer| !spared.contains(layer))
        })
    }

    pub fn awaits_checksums(&self, layer: Layer) -> bool {
        self.volume(layer.volume)
            .and_then(|volume| volume.layers.as_ref())
            .is_some_and(|layers| layers.unsummed.has(layer.epoch))
    }

    /// Closed layers that have sums, oldest first.
    pub fn summed_layers(&self) -> impl Iterator<Item = Layer> {
        let of = |volume: &Volume| {
            let has_sums = |layer: &Layer| {
                let waits = |layers: &Layers| layers.unsummed.has(layer.epoch);
                volume.is_closed(layer.epoch) && !volume.layers.as_ref().is_some_and(waits)
            };
            let all = std::iter::once(Layer::head(volume.id)).chain(volume.own_layers());
            all.filter(has_sums).collect::<Vec<_>>()
        };
        self.volumes.values().filter(|volume| !volume.deleted).flat_map(of)
    }

    /// Whether the head of a volume, or a snapshot, has what a closed layer holds there, `offset` bytes from its start.
    #[must_use]
    pub fn is_seen(&self, layer: Layer, offset: u64) -> bool {
        let Some(volume) = self.volumes.get(&layer.volume) else { return false };
        let Some(layers) = &volume.layers else { return false };
        let chunk = Chunk(offset / volume.chunk.bytes());
        let lies_there = |birth: Epoch| layers.of(volume.id, birth) == layer && !layers.is_inherited(birth);
        let end = if layer.epoch == Epoch::BEFORE_ALL { layers.from } else { layer.epoch.next() };
        let version = volume.map.version_before(chunk, end);
        lies_there(volume.map.head_birth(chunk))
            || version.is_some_and(|(birth, kept)| {
                (kept.is_in_layer() || kept == Kept::Inherited) && lies_there(birth)
            })
    }

    pub(super) fn apply_summed(&mut self, layer: Layer) -> Result<(), Corrupt> {
        // The volume may be gone by now, or the layer.
        let Some(volume) = self.volumes.get_mut(&layer.volume) else { return Ok(()) };
        if !volume.is_closed(layer.epoch) {
            return Err(Corrupt::new(format!(
                "the layer of epoch {} has checksums, but is still writable",
                layer.epoch
            )));
        }
        if let Some(layers) = &mut volume.layers {
            layers.unsummed.take(layer.epoch);
        }
        Ok(())
    }
}
