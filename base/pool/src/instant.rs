//! Finds files that are newer than the journal, as in a copy of a pool that was interrupted.
//!
//! A file of a term or of an epoch is created only after the record that begins that term or epoch is durable. So in a pool whose files are
//! of one instant, the journal knows every file that was listed *before* the journal was read, even while a server runs. Any other pool
//! must be neither repaired nor served: the newer files may have the only copy of some writes, and new epochs would reuse their names.

use csnap_proto::{Epoch, Layer, Term, VolumeId};
use csnap_storage::{Storage, StorageError};

use crate::catalogue;
use crate::state::State;
use crate::term::{Corrupt, names};

/// What a pool had before its journal was read.
pub struct Listing {
    /// The newest layer of each volume.
    layers: Vec<Layer>,
    /// The term and the position that the journal had reached, according to the catalogue.
    journal_end_min: (Term, u64),
}

impl Listing {
    pub async fn take<S: Storage>(storage: &S) -> Result<Self, StorageError> {
        let mut layers =
            Vec::from_iter(storage.list(names::HEADS).await?.iter().filter_map(|name| layer_named(name)));
        layers.sort_by_key(|layer| (layer.volume, std::cmp::Reverse(layer.epoch)));
        layers.dedup_by_key(|layer| layer.volume);
        Ok(Self { layers, journal_end_min: catalogue::newest(storage).await.journal_end_min() })
    }

    /// Refuses a journal that ends at `end`, with this state, if the listing has anything newer.
    pub fn check(&self, end: (Term, u64), state: &State) -> Result<(), Corrupt> {
        if end < self.journal_end_min {
            let what = "the journal is older than the catalogue, as after an interrupted copy";
            return Err(Corrupt::at(what, names::term_dir(end.0)));
        }
        let is_newer = |layer: &&Layer| match state.volume(layer.volume) {
            Some(volume) => layer.epoch > volume.epoch,
            None => Term(layer.volume.0 >> 32) > end.0,
        };
        match self.layers.iter().find(is_newer) {
            Some(layer) => Err(Corrupt::at(
                "the journal is older than this file, as after an interrupted copy",
                layer.path(),
            )),
            None => Ok(()),
        }
    }
}

/// The layer whose data has this name in `head/`.
pub(crate) fn layer_named(name: &str) -> Option<Layer> {
    match name.split_once('.') {
        Some((head, epoch)) => {
            Some(Layer { volume: VolumeId::from_file_name(head)?, epoch: Epoch(names::parse_number(epoch)?) })
        }
        None => VolumeId::from_file_name(name).map(Layer::head),
    }
}
