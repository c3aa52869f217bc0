//! The record of a backup, in JSON. It is written last, and makes the backup exist.

use csnap_proto::Name;
use serde::{Deserialize, Serialize};

use super::Token;

/// The year 9999.
const TIME_MS_MAX: u64 = 253_402_214_400_000;

/// Snapshots of one instant, and those that their volumes were cloned from.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// The id of the pool that they came from.
    pub cluster: String,
    /// In milliseconds since 1970.
    pub finished_ms: u64,
    /// A schedule made it, and may forget it.
    pub scheduled: bool,
    /// What it added to the packs.
    pub added_bytes: u64,
    /// Parents come before their clones.
    pub images: Vec<Image>,
}

/// One snapshot in a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Image {
    /// The volume's name at the time of the backup.
    pub volume: Name,
    /// The snapshot's name.
    pub snapshot: Name,
    /// Unique in the cluster. A newer volume has a higher one.
    pub volume_id: u64,
    /// A newer snapshot of the volume has a higher one.
    pub epoch: u64,
    /// Names its index.
    pub token: Token,
    /// The snapshot's size.
    pub size_bytes: u64,
    /// When the snapshot was taken, in milliseconds since 1970.
    pub taken_ms: u64,
    /// The image that its volume is a clone of.
    pub parent: Option<Token>,
    /// It is here only as a parent.
    pub only_parent: bool,
    /// What a restore needs besides the content: layout, labels, limits and schedule.
    pub settings: serde_json::Value,
}

impl Record {
    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain fields")
    }

    /// See [`super`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let record: Self = serde_json::from_slice(bytes).ok()?;
        let is_valid = record.members().next().is_some()
            && record.cluster.bytes().all(|digit| digit.is_ascii_hexdigit())
            && record.images.iter().all(|image| image.taken_ms.max(record.finished_ms) <= TIME_MS_MAX);
        is_valid.then_some(record)
    }

    /// The snapshots that were asked for.
    pub fn members(&self) -> impl Iterator<Item = &Image> {
        self.images.iter().filter(|image| !image.only_parent)
    }
}
