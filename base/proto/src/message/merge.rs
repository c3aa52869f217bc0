//! Merging the layers of a thin volume. `docs/internals/merging.md` describes the steps.

use serde::{Deserialize, Serialize};

use super::volume::check_ranges;
use crate::ids::{Epoch, VolumeId};
use crate::units::{ChunkRange, Layer};

/// Chunks that move to another layer of their volume, at the same offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Merge {
    /// The layer that receives the chunks.
    pub target: Layer,
    /// Runs of chunks, each with the epoch of the layer that it leaves.
    pub runs: Vec<(Epoch, ChunkRange)>,
}

impl Merge {
    /// The runs, each with the layer that it leaves.
    pub fn moves(&self) -> impl Iterator<Item = (Layer, ChunkRange)> {
        self.runs.iter().map(|&(epoch, range)| (Layer { epoch, ..self.target }, range))
    }

    /// The layers that lose chunks.
    pub fn sources(&self) -> impl Iterator<Item = Layer> {
        self.runs.chunk_by(|a, b| a.0 == b.0).map(|runs| Layer { epoch: runs[0].0, ..self.target })
    }

    /// Checks the limits of a message.
    ///
    /// # Errors
    /// Names the limit that is exceeded.
    pub fn check(&self) -> Result<(), &'static str> {
        check_ranges(&Vec::from_iter(self.runs.iter().map(|(_, range)| *range)))
    }
}

/// The layers of one volume that wait to be merged. A volume can appear on several pages of the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// The volume.
    pub volume: VolumeId,
    /// The number of layers that merging will remove.
    pub layers: u64,
    /// Set if merging has been held up for longer than a failover takes.
    pub stall: Option<Stall>,
}

/// Why merging cannot go on, for people.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stall {
    /// What is in the way.
    pub cause: String,
    /// What the operator can do.
    pub cure: String,
}
