//! Thin volumes: what a snapshot shares stays where it is, and what is written goes to another layer.
//!
//! A thin volume has a file for every epoch in which something was written: its *layers*, of which the first is the head. A
//! chunk lies in each as far from the start as it is in the volume. So its place is the epoch in which its content was born, and
//! nothing has to be allocated. The writer writes into the layer of the current epoch alone. It *raises* a chunk first: puts it
//! there as a whole, makes that durable, and says so. Before the first snapshot that layer is the head, and nothing is said.
//!
//! A *clone* is a thin volume that has, where it was never written, what a snapshot of another one holds. Its own head is empty
//! then: to *flatten* it is to put there what it has of its parent, and to say so once all of it is there.
//!
//! A volume that is in-place gets thin when the first clone is made of a snapshot that it did not change since: from then on
//! nothing overwrites its head. Any other snapshot of it is a *base*: its clones read it as readers of snapshots do.
//!
//! What nobody reads any more is *dead*, and its space goes back to the file system. Only a [merge](super::merge) writes there again,
//! when no punch can come late. Nobody reads there: a writer says
//! that it raised a chunk when its reads of the old place are over, and a volume is left alone while a snapshot of it that was
//! deleted by force is still open.

use std::collections::BTreeSet;
use std::sync::Arc;

use csnap_proto::ids::{Epoch, VolumeId};
use csnap_proto::limits::CHUNKS_PER_MESSAGE_MAX;
use csnap_proto::units::{Chunk, ChunkRange, Layer};

use super::dead::Dead;
use super::merge::Merges;
use super::pending::Chore;
use super::record::{Kept, Origin};
use super::session::Session;
use super::unsummed::Unsummed;
use super::volume::Volume;
use super::{Corrupt, State};

/// What a thin volume has beside its map.
#[derive(Clone, Debug)]
pub(super) struct Layers {
    /// The first epoch with a layer of its own: what was born before lies on the head.
    pub(super) from: Epoch,
    /// The last epoch in which something was overwritten in place: older snapshots have chunks in the store.
    pub(super) in_place: Epoch,
    /// The snapshot that it is a clone of.
    pub(super) parent: Option<(VolumeId, Epoch)>,
    /// Of a clone that was flattened: from this chunk on versions may still say that they are inherited.
    pub(super) inheriting: Option<Chunk>,
    /// Places that nobody needs, by the epoch of their layer.
    pub(super) dead: Dead,
    /// Closed ones whose content could still change unnoticed.
    pub(super) unsummed: Unsummed,
    pub(super) merges: Merges,
}

/// What is to be done about dead places.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Burial {
    /// Chunks of a layer are to be punched, then recorded as `LayerPunched`.
    Punch {
        /// In which.
        layer: Layer,
        /// In order.
        ranges: Vec<ChunkRange>,
        /// Bytes of a chunk.
        chunk_bytes: u64,
    },
    /// A layer has nothing that anybody needs: to be removed, then recorded as `LayerRemoved`.
    Remove {
        /// Which.
        layer: Layer,
    },
}

impl Layers {
    pub(super) fn new(from: Epoch, in_place: Epoch, parent: Option<(VolumeId, Epoch)>) -> Self {
        let (dead, unsummed, merges) = Default::default();
        Self { from, in_place, parent, inheriting: None, dead, unsummed, merges }
    }

    /// The layer that has what was born in an epoch.
    pub(super) fn of(&self, volume: VolumeId, birth: Epoch) -> Layer {
        Layer { volume, epoch: if birth < self.from { Epoch::BEFORE_ALL } else { birth } }
    }

    /// Whether content of this birth is the parent's.
    pub(super) fn is_inherited(&self, birth: Epoch) -> bool {
        birth == Epoch::BEFORE_ALL && self.parent.is_some()
    }
}

impl Volume {
    /// Whether what is written now goes to a layer of its own. Then nothing that a snapshot reads is ever overwritten.
    #[must_use]
    pub fn is_layered(&self) -> bool {
        self.layers.as_ref().is_some_and(|layers| self.epoch >= layers.from)
    }

    /// Whether everything that a snapshot holds stays where it is, in layers: then its clones need not ask again.
    #[must_use]
    pub fn is_settled(&self, snapshot: Epoch) -> bool {
        self.is_layered() && self.layers.as_ref().is_some_and(|layers| snapshot >= layers.in_place)
    }

    /// Whether an in-place volume still holds all that a live snapshot does.
    #[must_use]
    pub fn is_unchanged_since(&self, snapshot: Epoch) -> bool {
        self.map.births().epochs_from(snapshot.next()).next().is_none()
    }

    /// Whether it has snapshots, or had some whose versions are not reaped yet.
    #[must_use]
    pub fn has_history(&self) -> bool {
        self.snapshots.len() > 0 || !self.dying.is_empty()
    }

    /// The first epoch with a layer of its own, of a thin volume.
    #[must_use]
    pub fn layers_from(&self) -> Option<Epoch> {
        self.layers.as_ref().map(|layers| layers.from)
    }

    /// The snapshot that it is a clone of.
    #[must_use]
    pub fn parent(&self) -> Option<(VolumeId, Epoch)> {
        self.layers.as_ref()?.parent
    }

    /// The file that the writer writes: perhaps there is none yet.
    #[must_use]
    pub fn current_layer(&self) -> Layer {
        let head = Layer::head(self.id);
        self.layers.as_ref().map_or(head, |layers| layers.of(self.id, self.epoch))
    }

    /// Whether the current layer of a thin volume has nothing that anybody reads.
    #[must_use]
    pub fn has_blank_layer(&self) -> bool {
        self.is_layered() && !self.map.births().has(self.epoch)
    }

    /// Every file that it may have beside its head.
    pub(super) fn own_layers(&self) -> Vec<Layer> {
        let Some(layers) = &self.layers else { return Vec::new() };
        let born = self.map.births().epochs_from(layers.from);
        let mut epochs: Vec<Epoch> = born.chain(layers.dead.layers()).collect();
        epochs.push(self.epoch);
        epochs.retain(|epoch| *epoch >= layers.from);
        epochs.sort_unstable();
        epochs.dedup();
        epochs.into_iter().map(|epoch| Layer { volume: self.id, epoch }).collect()
    }

    /// The chunk lies in the current layer from now on.
    fn raise(&mut self, chunk: Chunk) -> Result<(), Corrupt> {
        let epoch = self.epoch;
        let mut birth = self.map.head_birth(chunk);
        // What was left and waits to be reaped hides what is really overwritten.
        while self.lineage.left_in(birth).is_some() && !self.is_read(birth, epoch) {
            self.take_left(chunk, birth)?;
            self.bury(ChunkRange::one(chunk), birth);
            birth = self.map.head_birth(chunk);
        }
        let is_inherited = self.layers.as_ref().is_some_and(|layers| layers.is_inherited(birth));
        if birth == epoch {
            return Ok(()); // Told again.
        }
        if self.is_read(birth, epoch) {
            self.map.supersede(chunk, epoch, if is_inherited { Kept::Inherited } else { Kept::Layer });
            if !is_inherited {
                self.count_stored(ChunkRange::one(chunk), birth, epoch);
            }
            return Ok(());
        }
        self.map.bear_anew(chunk, epoch);
        if !is_inherited {
            self.bury(ChunkRange::one(chunk), birth);
        }
        Ok(())
    }

    /// The current epoch is about to end, and nobody writes any more what was written in it. If nothing was raised in it, its layer may
    /// be there all the same, for nothing: that its first chunk is dead says so.
    pub(super) fn end_layer(&mut self) {
        let epoch = self.epoch;
        let Some(layers) = &mut self.layers else { return };
        if epoch < layers.from {
            layers.unsummed.add(Epoch::BEFORE_ALL);
        } else if self.map.births().has(epoch) {
            layers.unsummed.add(epoch);
        } else {
            layers.dead.add(epoch, Chunk(0));
        }
    }

    /// Versions of one birth that stayed in their layer are gone from the map.
    pub(super) fn bury(&mut self, range: ChunkRange, birth: Epoch) {
        if let Some(layers) = &mut self.layers {
            layers.dead.add_run(layers.of(self.id, birth).epoch, range);
        }
    }

    /// Whether a layer that has dead chunks has no others.
    fn is_all_dead(&self, layer: Epoch) -> bool {
        layer > Epoch::BEFORE_ALL && !self.map.births().has(layer)
    }

    /// The first layer to remove, or with at least `punch_bytes_min` to punch in so many `runs`.
    fn next_burial(&self, runs: usize, spared: &BTreeSet<Layer>, punch_bytes_min: u64) -> Option<Burial> {
        let dead = &self.layers.as_ref()?.dead;
        let recalled = BTreeSet::from_iter(self.recall().into_iter().flat_map(|merge| merge.sources()));
        let chunks_min = punch_bytes_min / self.chunk.bytes();
        let layers = dead.layers().map(|epoch| Layer { volume: self.id, epoch });
        layers.filter(|layer| !spared.contains(layer) && !recalled.contains(layer)).find_map(|layer| {
            if self.is_all_dead(layer.epoch) {
                return Some(Burial::Remove { layer });
            }
            let ranges = (dead.chunks_of(layer.epoch) >= chunks_min)
                .then(|| Self::first_runs(dead, layer.epoch, runs))?;
            let is_enough = ranges.iter().map(|range| range.count).sum::<u64>() >= chunks_min;
            is_enough.then_some(Burial::Punch { layer, ranges, chunk_bytes: self.chunk.bytes() })
        })
    }

    fn first_runs(dead: &Dead, epoch: Epoch, runs: usize) -> Vec<ChunkRange> {
        let mut ranges: Vec<ChunkRange> = Vec::new();
        for (chunk, _) in dead.of(epoch).zip(0..CHUNKS_PER_MESSAGE_MAX) {
            let joins = ranges.last().is_some_and(|last| last.end() == chunk);
            if !joins && ranges.len() == runs {
                break;
            }
            match ranges.last_mut().filter(|_| joins) {
                Some(last) => last.count += 1,
                None => ranges.push(ChunkRange::one(chunk)),
            }
        }
        ranges
    }
}

impl State {
    /// Whether the writer may overwrite every chunk where it lies, and need not ask.
    #[must_use]
    pub fn is_all_unique(&self, volume: VolumeId) -> bool {
        self.volume(volume)
            .is_some_and(|volume| !volume.is_layered() && volume.snapshots.youngest().is_none())
    }

    /// The clones that a snapshot must stay for: those that are not deleted, and those of which somebody has a snapshot open.
    pub fn clones_of(&self, volume: VolumeId, epoch: Epoch) -> impl Iterator<Item = &Volume> {
        let of = (volume, epoch, VolumeId(0))..=(volume, epoch, VolumeId(u64::MAX));
        let clones = self.clones.range(of).filter_map(|(_, _, clone)| self.volumes.get(clone));
        clones.filter(|clone| !clone.deleted || self.is_read(clone.id))
    }

    /// Who has a snapshot of the volume open that is deleted: what he reads must stay what it is.
    pub fn late_reader(&self, volume: &Volume) -> Option<&Session> {
        let is_late = |session: &&Session| {
            session.attached.snapshot().is_some_and(|(_, epoch)| volume.snapshots.get(epoch).is_none())
        };
        self.sessions.all_readers(volume.id).find(is_late)
    }

    /// Volumes whose dead places wait for somebody, and for whom.
    pub(super) fn held_layers(&self) -> impl Iterator<Item = (&Volume, &Session)> {
        let with_dead = self.pending(Chore::Bury).filter(|volume| !volume.deleted);
        with_dead.filter_map(|volume| Some((volume, self.late_reader(volume)?)))
    }

    /// Every layer that may be there beside a head, and whether anybody needs it.
    pub fn layers(&self) -> impl Iterator<Item = (Layer, bool)> {
        let of = |volume: &Volume| {
            let needed = |layer: &Layer| !volume.deleted && volume.map.births().has(layer.epoch);
            volume.own_layers().into_iter().map(|layer| (layer, needed(&layer))).collect::<Vec<_>>()
        };
        self.volumes.values().flat_map(of)
    }

    /// What dead places may take, bytes.
    #[must_use]
    pub fn dead_bytes(&self) -> u64 {
        let of = |volume: &Volume| {
            Some(volume.layers.as_ref()?.dead.chunks().saturating_mul(volume.chunk.bytes()))
        };
        self.pending(Chore::Bury).filter_map(of).fold(0, u64::saturating_add)
    }

    /// Dead places to give back, at most `runs` runs of them, if there are any in other layers than the `spared` ones. One at a
    /// time.
    #[must_use]
    pub fn next_burial(&self, runs: usize, spared: &BTreeSet<Layer>) -> Option<Burial> {
        self.next_burial_of(None, runs, spared, |_| 0)
    }

    /// The same, without punches that are smaller than a volume's `punch_bytes_min`. Their dead chunks stay on record.
    /// The search begins `after` a volume and wraps around, so that a busy volume does not starve the others.
    pub fn next_burial_of(
        &self,
        after: Option<VolumeId>,
        runs: usize,
        spared: &BTreeSet<Layer>,
        punch_bytes_min: impl Fn(VolumeId) -> u64,
    ) -> Option<Burial> {
        let had_turn = |volume: &&Volume| Some(volume.id) <= after;
        let mut in_turn =
            self.reclaimable().skip_while(had_turn).chain(self.reclaimable().take_while(had_turn));
        in_turn.find_map(|volume| volume.next_burial(runs, spared, punch_bytes_min(volume.id)))
    }

    /// Whether more than so many layers of the pool have dead chunks.
    pub fn has_dead_in_more_than(&self, layers: usize) -> bool {
        self.pending(Chore::Bury)
            .flat_map(|volume| &volume.layers)
            .flat_map(|of| of.dead.layers())
            .nth(layers)
            .is_some()
    }

    pub fn dead_bytes_in(&self, layer: Layer) -> u64 {
        let layers = self.volume(layer.volume).and_then(|volume| volume.layers.as_ref());
        layers
            .map_or(0, |layers| layers.dead.chunks_of(layer.epoch))
            .saturating_mul(self.chunk_bytes(layer.volume))
    }

    fn reclaimable(&self) -> impl Iterator<Item = &Volume> {
        self.pending(Chore::Bury).filter(|volume| !volume.deleted && self.late_reader(volume).is_none())
    }

    pub(super) fn apply_thin(
        &mut self,
        id: VolumeId,
        from: Epoch,
        parent: Option<(VolumeId, Epoch)>,
    ) -> Result<(), Corrupt> {
        let chunk = match parent {
            None => None,
            Some((of, epoch)) => {
                // Parents are older than their clones, so no look-up goes round in a circle.
                let of = self.volume(of).filter(|of| of.id < id && of.snapshots.get(epoch).is_some());
                Some(
                    of.ok_or_else(|| {
                        Corrupt::new("the clone's parent snapshot does not exist, or cannot be cloned")
                    })?
                    .chunk,
                )
            }
        };
        let volume = self.any_volume_mut(id)?;
        let begins = match parent {
            Some(_) => from == Epoch::FIRST && volume.epoch == from && chunk == Some(volume.chunk),
            // A new one writes its first epoch in place: it has no snapshot that needs what was there.
            None if volume.epoch == Epoch::FIRST => from == Epoch::FIRST.next(),
            None => from == volume.epoch && !volume.map.births().has(from),
        };
        if volume.layers.is_some() || volume.origin != Origin::Pool || !begins {
            return Err(Corrupt::new("the volume cannot be converted to the thin layout"));
        }
        let in_place = volume.map.births().last_before(from).unwrap_or(Epoch::BEFORE_ALL);
        volume.make_thin(Layers::new(from, in_place, parent));
        if volume.is_closed(Epoch::BEFORE_ALL)
            && let Some(layers) = &mut volume.layers
        {
            layers.unsummed.add(Epoch::BEFORE_ALL);
        }
        self.clones.extend(parent.map(|(parent, epoch)| (parent, epoch, id)));
        Ok(())
    }

    pub(super) fn apply_raised(
        &mut self,
        id: VolumeId,
        birth: Epoch,
        ranges: &[ChunkRange],
    ) -> Result<(), Corrupt> {
        let volume = self.any_volume_mut(id)?;
        if volume.deleted || !volume.is_layered() || birth != volume.epoch {
            return Err(Corrupt::new(
                "the copy-up is not of the current epoch, or the volume is deleted or not thin",
            ));
        }
        for range in ranges {
            volume.check_range(*range)?;
            range.chunks().try_for_each(|chunk| volume.raise(chunk))?;
        }
        Ok(())
    }

    pub(super) fn apply_punched(&mut self, layer: Layer, ranges: &[ChunkRange]) -> Result<(), Corrupt> {
        // The volume may be gone by now.
        let Some(layers) = self.volumes.get_mut(&layer.volume).and_then(|volume| volume.layers.as_mut())
        else {
            return Ok(());
        };
        for range in ranges {
            if !layers.dead.take_run(layer.epoch, *range) {
                return Err(Corrupt::new(format!(
                    "chunk {:?} of the layer of epoch {} was reclaimed, but is still needed",
                    range.first, layer.epoch
                )));
            }
        }
        Ok(())
    }

    pub(super) fn apply_layer_removed(&mut self, layer: Layer) -> Result<(), Corrupt> {
        let Some(volume) = self.volumes.get_mut(&layer.volume) else { return Ok(()) };
        let needed = volume.map.births().has(layer.epoch) || layer.epoch >= volume.epoch;
        match &mut volume.layers {
            Some(layers) if !needed && layer.epoch >= layers.from => {
                layers.dead.take_all(layer.epoch);
                layers.unsummed.take(layer.epoch);
                Arc::make_mut(&mut layers.merges.last_into).remove(&layer.epoch);
                Ok(())
            }
            _ => Err(Corrupt::new(format!(
                "the layer of epoch {} was removed, but is still needed",
                layer.epoch
            ))),
        }
    }
}
