//! The checkpoint file: a magic number with the format, a CRC-32C of the rest, a [`Head`] and a [`State`].

use std::collections::BTreeMap;

use bytes::Bytes;
use csnap_storage::{Access, VolumeStorage};
use serde::{Deserialize, Serialize};

use super::journal::Hard;
use super::{DiskError, Result, open_or_create, private, sync_dir};
use crate::ReplicaId;
use crate::state::{PRIVATE, State};

pub(super) const FILE: &str = "checkpoint";

const MAGIC: &[u8; 11] = b"csnap-store";
const FORMAT: u8 = 1;

/// The journal up to some entry, without the entries' commands.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Shape {
    /// The index and the term of the last entry that is no longer kept.
    pub dropped: (u64, u64),
    /// The term of the entries from each index on.
    pub terms: BTreeMap<u64, u64>,
    /// The segment that holds the entries from each index on.
    pub places: BTreeMap<u64, u64>,
}

/// What a checkpoint says about the replica itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Head {
    /// Drawn when the directory was empty.
    pub id: ReplicaId,
    /// It counts only if the journal has no record from `resume` on.
    pub hard: Hard,
    /// Up to the state's entry.
    pub shape: Shape,
    /// The oldest segment that is kept.
    pub first: u64,
    /// The segment in which the entries after the state's begin.
    pub resume: u64,
    /// A resync has put in content of entries up to this one. Until that is applied, the main store is no consistent pool.
    pub whole_from: u64,
}

impl Head {
    /// The file's content.
    #[must_use]
    pub fn encode(&self, state: &State) -> Bytes {
        let body = crate::encode(&(self, state));
        [&MAGIC[..], &[FORMAT], &crc32c::crc32c(&body).to_le_bytes(), &body].concat().into()
    }
}

/// See the module.
#[derive(Debug, Deserialize)]
#[allow(missing_docs, reason = "see their types")]
pub struct Checkpoint {
    pub head: Head,
    pub state: State,
}

fn decode(bytes: &[u8]) -> Result<Checkpoint> {
    let damaged = DiskError::Damaged("the checkpoint");
    match bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk::<5>) {
        Some(([FORMAT, sum @ ..], body)) if u32::from_le_bytes(*sum) == crc32c::crc32c(body) => {
            postcard::from_bytes(body).map_err(|_| damaged)
        }
        Some(([format, ..], _)) if *format > FORMAT => Err(DiskError::Newer),
        _ => Err(damaged),
    }
}

pub(super) async fn read(storage: &impl VolumeStorage) -> Result<Checkpoint> {
    let file = storage.open(&private(FILE), Access::Read).await?;
    let size = storage.stat_file(&file).await?.size_bytes;
    decode(&storage.read(&file, 0, crate::len_of(0..size.min(1 << 30))).await?)
}

pub(super) async fn write(storage: &impl VolumeStorage, bytes: Bytes) -> Result<()> {
    let new = private("checkpoint.new");
    let file = open_or_create(storage, &new).await?;
    storage.set_len(&file, bytes.len() as u64).await?;
    storage.write_and_sync(&file, 0, bytes).await?;
    storage.rename(&new, &private(FILE)).await?;
    Ok(sync_dir(storage, PRIVATE).await?)
}
