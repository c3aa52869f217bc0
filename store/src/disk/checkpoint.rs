//! The checkpoint file: a magic number, the format, a CRC-32C, and a body. The core's part of the body is a [`Head`] and a [`State`].
//! The disk adds a serial number and the record of written regions.

use std::collections::BTreeMap;

use bytes::Bytes;
use csnap_storage::{Access, VolumeStorage};
use serde::{Deserialize, Serialize};

use super::checksums::Written;
use super::journal::Hard;
use super::{DiskError, Result, if_found, open_or_create, private, sync_dir};
use crate::ReplicaId;
use crate::state::{PRIVATE, State};

pub(super) const FILE: &str = "checkpoint";

const MAGIC: &[u8; 11] = b"csnap-store";
const FORMAT: u8 = 2;
const DAMAGED: DiskError = DiskError::Damaged("the checkpoint");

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
    /// What [`Job::Checkpoint`](super::Job::Checkpoint) takes.
    #[must_use]
    pub fn encode(&self, state: &State) -> Bytes {
        crate::encode(&(self, state, &state.local))
    }
}

/// See the module.
#[derive(Debug, Deserialize)]
#[allow(missing_docs, reason = "see their types")]
pub struct Checkpoint {
    pub head: Head,
    pub state: State,
}

/// What the file holds.
pub(super) struct Stored {
    pub(super) checkpoint: Checkpoint,
    /// The disk's part. Format 1 has none.
    pub(super) main: Option<(u64, Written)>,
}

/// From format 2 on it covers the format too, so that a damaged format is not taken for a newer one.
fn sum_of(format: u8, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[format]), body)
}

fn decode(bytes: &[u8]) -> Result<Stored> {
    let ([format, sum @ ..], body) =
        bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk::<5>).ok_or(DAMAGED)?;
    let sum = u32::from_le_bytes(*sum);
    match *format {
        1 if sum == crc32c::crc32c(body) => {
            Ok(Stored { checkpoint: postcard::from_bytes(body).map_err(|_| DAMAGED)?, main: None })
        }
        FORMAT if sum == sum_of(FORMAT, body) => {
            let (mut checkpoint, local, main): (Checkpoint, _, _) =
                postcard::from_bytes(body).map_err(|_| DAMAGED)?;
            checkpoint.state.local = local;
            Ok(Stored { checkpoint, main: Some(main) })
        }
        newer if newer > FORMAT && sum == sum_of(newer, body) => Err(DiskError::Newer),
        _ => Err(DAMAGED),
    }
}

pub(super) async fn read(storage: &impl VolumeStorage) -> Result<Stored> {
    let file = if_found(storage.open(&private(FILE), Access::Read).await)?.ok_or(DAMAGED)?;
    let size = storage.stat_file(&file).await?.size_bytes;
    decode(&storage.read(&file, 0, crate::len_of(0..size.min(1 << 30))).await?)
}

/// `of_core` is from [`Head::encode`], and `written` an encoded [`Written`].
pub(super) async fn write(
    storage: &impl VolumeStorage,
    of_core: &[u8],
    serial: u64,
    written: &[u8],
) -> Result<()> {
    let body = [of_core, &crate::encode(&serial), written].concat();
    let bytes = [&MAGIC[..], &[FORMAT], &sum_of(FORMAT, &body).to_le_bytes(), &body].concat();
    let new = private("checkpoint.new");
    let file = open_or_create(storage, &new).await?;
    storage.set_len(&file, bytes.len() as u64).await?;
    storage.write_and_sync(&file, 0, bytes.into()).await?;
    storage.rename(&new, &private(FILE)).await?;
    Ok(sync_dir(storage, PRIVATE).await?)
}
