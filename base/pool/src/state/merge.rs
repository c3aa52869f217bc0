//! Merging layers, in the map: which chunks move next, and what moving them changes.
//!
//! The closed layers between two neighbouring snapshots form a *group*. Every reader sees all layers of a group or none, and a chunk has at
//! most one version in a group. So a chunk can move within its group, and its birth with it, without changing what anybody reads.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use csnap_proto::limits::RANGES_PER_MESSAGE_MAX;
use csnap_proto::message::merge::Merge;

use csnap_proto::{Chunk, ChunkRange, Epoch, Layer, VolumeId};

use super::layers::Layers;
use super::reap::READS_PER_SLICE_MAX;
use super::{Corrupt, Session, State, Volume};

/// The data of one round. It is held in memory, and a guest's flush may wait behind its sync.
const ROUND_BYTES: u64 = 16 << 20;

/// The layers that one round opens.
const ROUND_LAYERS_MAX: usize = 32;

/// A layer with chunks in this many map ranges is large, and is not counted further.
const LARGE_PAGES: usize = 1024;

/// What a thin volume remembers of its merges.
#[derive(Clone, Debug, Default)]
pub(super) struct Merges {
    /// The number of rounds so far.
    pub(super) rounds: u64,
    /// The last round into each layer that was a target.
    pub(super) last_into: Arc<BTreeMap<Epoch, u64>>,
    /// The last round, while clients may still read its chunks in their old layers.
    pub(super) recall: Option<Arc<Merge>>,
}

/// What is to be done about a group.
#[derive(Debug)]
pub enum MergePlan {
    Nothing,
    /// This target needs its checksums first.
    Checksum(Layer),
    Copy(Merge),
}

impl Volume {
    /// The closed epochs of the group that `epoch` belongs to.
    pub fn group_of(&self, epoch: Epoch) -> Range<Epoch> {
        let first = self.snapshots.youngest_before(epoch).map_or(Epoch::BEFORE_ALL, Epoch::next);
        first..self.snapshots.from(epoch).next().map_or(self.epoch, |snapshot| snapshot.epoch.next())
    }

    /// Whether the group spans enough epochs for two layers. This needs no page of the map.
    pub fn may_merge(&self, group: &Range<Epoch>) -> bool {
        let closed = self.layers_from().map_or(0, |from| group.end.0.saturating_sub(from.max(group.start).0));
        closed + u64::from(self.head_is_in(group)) > 1
    }

    /// Whether no walk over the births is unfinished, and so all versions in the map are needed.
    pub fn is_reclaimed(&self) -> bool {
        self.dying.is_empty() && self.lineage.fading.is_none()
    }

    /// The round whose old locations are being recalled.
    #[must_use]
    pub fn recall(&self) -> Option<&Merge> {
        self.layers.as_ref()?.merges.recall.as_deref()
    }

    pub(crate) fn merge_rounds(&self) -> u64 {
        self.layers.as_ref().map_or(0, |layers| layers.merges.rounds)
    }

    /// The head file of a clone never takes part, even after flattening: a second `flatten` command may write there at any later time.
    fn head_is_in(&self, group: &Range<Epoch>) -> bool {
        group.start == Epoch::BEFORE_ALL && self.layers_from().is_some_and(|from| from > Epoch::FIRST)
    }

    /// The layers of a group that hold chunks, oldest first, from epoch `from` on.
    pub fn layers_in(&self, group: Range<Epoch>, from: Epoch) -> impl Iterator<Item = Layer> {
        let head = Some(Epoch::BEFORE_ALL).filter(|head| from <= *head && self.head_is_in(&group));
        let first = self.layers_from().unwrap_or(self.epoch).max(group.start).max(from);
        let born = self.map.births().epochs_from(first).take_while(move |epoch| *epoch < group.end);
        head.into_iter().chain(born).map(|epoch| Layer { volume: self.id, epoch })
    }

    /// The head file, or the oldest large layer, or else the largest. A round keeps this order, so no chunk moves back.
    fn choose_target(&self, layers: &[Layer]) -> Layer {
        let mut largest = (0, layers[0]);
        for &layer in layers {
            let pages = self.map.births().pages.from((layer.epoch, 0));
            let pages = pages.take_while(|((epoch, _), _)| *epoch == layer.epoch).take(LARGE_PAGES);
            let (pages, chunks) = pages.fold((0, 0), |sum, (_, bits)| (sum.0 + 1, sum.1 + bits.count_ones()));
            if layer.epoch == Epoch::BEFORE_ALL || pages == LARGE_PAGES {
                return layer;
            }
            if chunks > largest.0 {
                largest = (chunks, layer);
            }
        }
        largest.1
    }

    /// Where the live data of a layer ends, in bytes. Not for the head file.
    pub fn end_of_layer(&self, layer: Epoch) -> u64 {
        self.map.births().runs_from_end(layer).next().map_or(0, |last| self.chunk.offset_of(last.end()))
    }

    /// Whether anybody may read one of these chunks in the layer.
    pub fn has_any(&self, layer: Epoch, range: ChunkRange) -> bool {
        layer == Epoch::BEFORE_ALL || self.map.births().runs_within(layer, range).next().is_some()
    }

    fn are_alike(&self, source: Epoch, target: Epoch) -> bool {
        let group = self.group_of(source.min(self.epoch));
        let is_member = |epoch| group.contains(&epoch) && self.is_closed(epoch);
        source != target
            && source != Epoch::BEFORE_ALL
            && (target != Epoch::BEFORE_ALL || self.head_is_in(&group))
            && is_member(source)
            && is_member(target)
            && self.lineage.sees(source.max(target), source.min(target))
    }

    /// The chunks of a round that are still in their source, each with the source's epoch.
    fn survivors(&self, merge: &Merge) -> Result<Vec<(Epoch, ChunkRange)>, Corrupt> {
        let target = merge.target.epoch;
        let alive = merge.runs.iter().flat_map(|&(source, range)| {
            self.map.births().runs_within(source, range).map(move |run| (source, run))
        });
        let alive = Vec::from_iter(alive);
        let fits = |&(source, run): &(Epoch, ChunkRange)| {
            self.are_alike(source, target) && self.map.may_change_births(run, source, target)
        };
        if self.is_reclaimed() && self.recall().is_none() && alive.iter().all(fits) {
            Ok(alive)
        } else {
            Err(Corrupt::new(format!("the chunks cannot move to the layer of epoch {target}")))
        }
    }

    pub(super) fn thin_mut(&mut self) -> Result<&mut Layers, Corrupt> {
        self.layers.as_mut().ok_or_else(|| Corrupt::new("an in-place volume has no layers to merge"))
    }

    /// The copies count as dead until the switch, so that an abandoned round leaks no space.
    pub(super) fn begin_merge(&mut self, merge: &Merge) -> Result<(), Corrupt> {
        for (_, run) in self.survivors(merge)? {
            self.bury(run, merge.target.epoch);
        }
        Ok(())
    }

    pub(super) fn switch_merge(&mut self, merge: &Merge) -> Result<(), Corrupt> {
        let target = merge.target.epoch;
        for (source, run) in self.survivors(merge)? {
            self.map.change_births(run, source, target);
            let dead = &mut self.thin_mut()?.dead;
            if !dead.take_run(target, run) {
                return Err(Corrupt::new("a merge's copies were reclaimed before their use"));
            }
            dead.add_run(source, run);
        }
        let merges = &mut self.thin_mut()?.merges;
        merges.rounds = merges.rounds.wrapping_add(1);
        Arc::make_mut(&mut merges.last_into).insert(target, merges.rounds);
        merges.recall = Some(Arc::new(merge.clone()));
        Ok(())
    }

    pub(super) fn load_merges(&mut self, rounds: u64, recall: Option<Merge>) -> Result<(), Corrupt> {
        if recall.as_ref().is_some_and(|merge| merge.check().is_err() || merge.target.volume != self.id) {
            return Err(Corrupt::new("the unfinished merge is invalid"));
        }
        let merges = &mut self.thin_mut()?.merges;
        (merges.rounds, merges.recall) = (rounds, recall.map(Arc::new));
        Ok(())
    }

    pub(super) fn end_recall(&mut self) -> Result<(), Corrupt> {
        let recall = self.thin_mut()?.merges.recall.take();
        recall.map(drop).ok_or_else(|| Corrupt::new("no locations are being recalled"))
    }
}

impl State {
    /// The next round in the group of `epoch`, of a volume that [is reclaimed](Volume::is_reclaimed).
    /// A source is emptied from its end, so that storage without holes can free its space bit by bit.
    pub fn plan_merge(&self, volume: &Volume, epoch: Epoch, spared: &BTreeSet<Layer>) -> MergePlan {
        let layers = volume.layers_in(volume.group_of(epoch), Epoch::BEFORE_ALL);
        let layers = Vec::from_iter(layers.filter(|layer| !spared.contains(layer)).take(ROUND_LAYERS_MAX));
        if layers.len() < 2 {
            return MergePlan::Nothing;
        }
        let target = volume.choose_target(&layers);
        if self.awaits_checksums(target) {
            return MergePlan::Checksum(target);
        }
        let sources =
            layers.iter().map(|layer| layer.epoch).filter(|source| volume.are_alike(*source, target.epoch));
        let candidates = sources
            .flat_map(|source| volume.map.births().runs_from_end(source).map(move |run| (source, run)));
        let (mut runs, mut left, read) =
            (Vec::new(), ROUND_BYTES / volume.chunk.bytes(), self.paging.read_since());
        for (source, run) in candidates {
            let count = run.count.min(left);
            let run = ChunkRange { first: Chunk(run.end().0 - count), count };
            if volume.map.may_change_births(run, source, target.epoch) {
                runs.push((source, run));
            }
            left -= count;
            if left == 0 || runs.len() == RANGES_PER_MESSAGE_MAX || read() > 4 * READS_PER_SLICE_MAX {
                break;
            }
        }
        runs.reverse();
        if runs.is_empty() { MergePlan::Nothing } else { MergePlan::Copy(Merge { target, runs }) }
    }

    /// The sessions that may know locations in a volume's layers: its own, and those of its clones at any depth.
    pub fn sessions_through(&self, volume: VolumeId) -> Vec<&Session> {
        let (mut left, mut sessions) = (vec![volume], Vec::new());
        while let Some(id) = left.pop() {
            sessions.extend(self.sessions_of(id));
            let all = (id, Epoch::BEFORE_ALL, VolumeId(0))..=(id, Epoch(u64::MAX), VolumeId(u64::MAX));
            left.extend(self.clones.range(all).map(|(_, _, clone)| *clone));
        }
        sessions
    }
}
