//! How much space the pool's volumes take, and how much of it cannot be freed.
//!
//! Where the storage reports allocation, the files are measured. Otherwise heads are measured by their written-region maps, and
//! layers are counted in the chunk map.

use std::collections::BTreeSet;

use csnap_proto::message::operate::{OperatorReply, Refusal};
use csnap_proto::{Epoch, Name, VolumeId};

use super::paging::Work;
use super::{ByVolume, ServerCore};
use crate::state::{LayerCount, Volume};

/// What the last measurement found.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// Bytes of each head file.
    pub(super) heads: ByVolume<u64>,
    /// Bytes of each volume's other files.
    pub(super) others: ByVolume<u64>,
    /// The count of layers that is under way.
    counting: Option<LayerCount>,
    /// The result of the last complete count.
    layer_bytes: u64,
}

impl ServerCore {
    /// Bytes in layers that the storage did not measure. A map that takes more than one slice is counted in the background, and the
    /// last complete count is used meanwhile.
    pub(super) fn unmeasured_bytes(&mut self) -> u64 {
        if self.capabilities.allocation {
            return 0;
        }
        self.usage.counting.get_or_insert_default();
        self.count_layers();
        self.usage.layer_bytes.max(self.usage.counting.map_or(0, |count| count.bytes))
    }

    /// The space of a volume and its snapshots. A thin volume's snapshots lie in its files; where layers are not measured, the size of
    /// what they replaced stands in for them.
    pub(super) fn used_by(&self, volume: &Volume) -> u64 {
        let files: u64 =
            [&self.usage.heads, &self.usage.others].iter().filter_map(|of| of.get(&volume.id)).sum();
        files
            + if volume.is_layered() && self.capabilities.allocation {
                0
            } else {
                self.state.store_bytes(volume.id)
            }
    }

    /// Goes on with the count, if one is under way.
    pub(super) fn count_layers(&mut self) {
        let Some(mut count) = self.usage.counting else { return };
        match self.attempt(Work::CountLayers, || self.state.count_layers(&mut count)) {
            Some(true) => (self.usage.counting, self.usage.layer_bytes) = (None, count.bytes),
            Some(false) => self.usage.counting = Some(count),
            None => {}
        }
    }

    /// Bytes that nothing refers to, and that stay allocated because the storage cannot punch holes.
    pub(super) fn unreclaimable_bytes(&self) -> u64 {
        if self.capabilities.punch {
            return 0;
        }
        self.dead_in_files(None).saturating_add(self.state.freed_store_bytes())
    }

    /// See [`OperatorRequest::SpaceUnreclaimable`](csnap_proto::message::operate::OperatorRequest::SpaceUnreclaimable).
    pub(super) fn unreclaimable_of(&self, name: &Name) -> Result<OperatorReply, Refusal> {
        let volume = self.volume_id(name)?;
        if self.capabilities.punch {
            return Ok(OperatorReply::Bytes(0));
        }
        let all = self.state.snapshots(volume).map(|snapshot| snapshot.epoch).collect();
        let held = self.state.store_bytes(volume).saturating_sub(self.freed_by(volume, &all));
        Ok(OperatorReply::Bytes(held.saturating_add(self.dead_in_files(Some(volume)))))
    }

    /// Bytes that go back to the file system if these snapshots are deleted.
    pub(super) fn freed_by(&self, volume: VolumeId, epochs: &BTreeSet<Epoch>) -> u64 {
        match self.capabilities.punch {
            true => self.state.freed_by(volume, epochs),
            false => self.state.freed_as_files(volume, epochs).0,
        }
    }

    fn dead_in_files(&self, only: Option<VolumeId>) -> u64 {
        self.state.dead_in_files(only, |volume| self.usage.heads.get(&volume).copied().unwrap_or(u64::MAX))
    }
}
