//! How much space the pool's volumes take, and how much of it cannot be freed.
//!
//! Where the storage reports allocation, the files are measured. Otherwise heads are measured by their written-region maps, and
//! layers are counted in the chunk map.

use std::collections::BTreeSet;

use csnap_proto::message::operate::OperatorReply;
use csnap_proto::{Epoch, Name, VolumeId};

use super::Space;
use crate::core::turn::{Turn, Work};
use crate::core::{ByVolume, Outcome};
use crate::state::{LayerCount, Volume};

/// What the last measurement found.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// Bytes of each head file.
    heads: ByVolume<u64>,
    /// Bytes of each volume's other files.
    others: ByVolume<u64>,
    /// The count of layers that is under way.
    counting: Option<LayerCount>,
    /// The result of the last complete count.
    layer_bytes: u64,
}

impl Space {
    /// Bytes in layers that the storage did not measure. A map that takes more than one slice is counted in the background, and the
    /// last complete count is used meanwhile.
    fn unmeasured_bytes(&mut self, turn: &Turn) -> u64 {
        if turn.capabilities().allocation {
            return 0;
        }
        self.usage.counting.get_or_insert_default();
        self.count_layers(turn);
        self.usage.layer_bytes.max(self.usage.counting.map_or(0, |count| count.bytes))
    }

    /// The space of a volume and its snapshots. A thin volume's snapshots lie in its files; where layers are not measured, the size of
    /// what they replaced stands in for them.
    pub(crate) fn used_by(&self, turn: &Turn, volume: &Volume) -> u64 {
        let files: u64 =
            [&self.usage.heads, &self.usage.others].iter().filter_map(|of| of.get(&volume.id)).sum();
        files
            + if volume.is_layered() && turn.capabilities().allocation {
                0
            } else {
                self.held_bytes(turn, volume.id)
            }
    }

    /// The space that only the snapshots of a volume hold.
    pub(crate) fn held_bytes(&self, turn: &Turn, volume: VolumeId) -> u64 {
        turn.state().store_bytes(volume).saturating_sub(self.bytes_in_doubt(turn, volume, |_| true))
    }

    /// The space that only one snapshot holds.
    pub(crate) fn own_bytes(&self, turn: &Turn, volume: VolumeId, snapshot: Epoch) -> u64 {
        let in_doubt = self.bytes_in_doubt(turn, volume, |epoch| epoch == snapshot);
        turn.state().own_bytes(volume, snapshot).saturating_sub(in_doubt)
    }

    /// Goes on with the count, if one is under way.
    pub(super) fn count_layers(&mut self, turn: &Turn) {
        let Some(mut count) = self.usage.counting else { return };
        match turn.attempt(Work::CountLayers, || turn.state().count_layers(&mut count)) {
            Some(true) => (self.usage.counting, self.usage.layer_bytes) = (None, count.bytes),
            Some(false) => self.usage.counting = Some(count),
            None => {}
        }
    }

    /// Bytes that nothing refers to, and that stay allocated because the storage cannot punch holes.
    pub(crate) fn unreclaimable_bytes(&self, turn: &Turn) -> u64 {
        if turn.capabilities().punch {
            return 0;
        }
        self.dead_in_files(turn, None).saturating_add(turn.state().freed_store_bytes())
    }

    /// See [`OperatorRequest::SpaceUnreclaimable`](csnap_proto::message::operate::OperatorRequest::SpaceUnreclaimable).
    pub(crate) fn unreclaimable_of(&self, turn: &Turn, name: &Name) -> Outcome {
        let volume = turn.volume_id(name)?;
        if turn.capabilities().punch {
            return Ok(OperatorReply::Bytes(0));
        }
        let all = turn.state().snapshots(volume).map(|snapshot| snapshot.epoch).collect();
        let held = self.held_bytes(turn, volume).saturating_sub(self.freed_by(turn, volume, &all));
        Ok(OperatorReply::Bytes(held.saturating_add(self.dead_in_files(turn, Some(volume)))))
    }

    /// Bytes that go back to the file system if these snapshots are deleted.
    pub(crate) fn freed_by(&self, turn: &Turn, volume: VolumeId, epochs: &BTreeSet<Epoch>) -> u64 {
        match turn.capabilities().punch {
            true => {
                let in_doubt = self.bytes_in_doubt(turn, volume, |epoch| epochs.contains(&epoch));
                turn.state().freed_by(volume, epochs).saturating_sub(in_doubt)
            }
            false => turn.state().freed_as_files(volume, epochs).0,
        }
    }

    fn dead_in_files(&self, turn: &Turn, only: Option<VolumeId>) -> u64 {
        turn.state().dead_in_files(only, |volume| self.usage.heads.get(&volume).copied().unwrap_or(u64::MAX))
    }

    /// Takes the measured sizes of the head files and of all other files. Returns the bytes that all volumes take.
    pub(crate) fn on_files_measured(
        &mut self,
        turn: &Turn,
        heads: ByVolume<u64>,
        others: ByVolume<u64>,
    ) -> u64 {
        let measured_bytes: u64 = heads.values().chain(others.values()).sum();
        (self.usage.heads, self.usage.others) = (heads, others);
        measured_bytes + self.unmeasured_bytes(turn)
    }
}
