//! The checkpoint: a file with a whole one, and a file with the *deltas* that lead from there to the last one.
//!
//! The core's part of each is a [`Head`] and a [`State`] or its changes. The disk adds the record of written regions. Each delta's
//! checksum continues that of its predecessor, so no leftover passes for a delta. Only the progress file tells a torn end from damage.

use std::collections::BTreeMap;

use bytes::Bytes;
use csnap_storage::{Access, BLOCK_BYTES, VolumeStorage};
use serde::{Deserialize, Serialize};

use super::journal::Hard;
use super::written::{Written, WrittenDelta};
use super::{DiskError, Result, if_found, migrate, open_or_create, private, sync_dir};
use crate::ReplicaId;
use crate::state::{Local, PRIVATE, State, StateDelta};

pub(super) const FILE: &str = "checkpoint";
const DELTAS: &str = "deltas";

const MAGIC: &[u8; 11] = b"csnap-store";
/// Format 4 is format 3 with the [extension](State::encode_extension) at the end of the checkpoint and of each delta. A replica keeps format 3, which the last release
/// can open, until it gets an entry that this release has introduced.
const FORMAT: u8 = 3;
const FORMAT_EXTENDED: u8 = 4;
pub(super) const DAMAGED: DiskError = DiskError::Damaged("the checkpoint");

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

/// The core's part of a checkpoint or a delta.
#[derive(Debug)]
pub struct Encoded {
    pub(super) is_delta: bool,
    core: Bytes,
    extension: Option<Bytes>,
}

impl Encoded {
    fn new(is_delta: bool, core: Bytes, state: &State) -> Self {
        Self { is_delta, core, extension: state.encode_extension() }
    }

    pub(crate) fn len(&self) -> usize {
        self.core.len() + self.extension.as_ref().map_or(0, Bytes::len)
    }

    /// The body, with the disk's part.
    pub(super) fn body(&self, of_disk: &[u8]) -> Vec<u8> {
        [&self.core[..], of_disk, self.extension.as_deref().unwrap_or_default()].concat()
    }
}

impl Head {
    /// What [`Job::Checkpoint`](super::Job::Checkpoint) takes.
    #[must_use]
    pub fn encode(&self, state: &State) -> Encoded {
        Encoded::new(
            false,
            crate::encode(&(self, state, &state.local, state.local.scrub, &state.local.unfinished)),
            state,
        )
    }

    /// The same for a delta. The first checkpoint after the disk was opened must be whole, and so must the first with notes.
    pub(crate) fn encode_delta(&self, delta: &StateDelta, state: &State) -> Encoded {
        Encoded::new(true, crate::encode(&(self, delta)), state)
    }
}

/// See the module.
#[derive(Debug, Deserialize)]
#[allow(missing_docs, reason = "see their types")]
pub struct Checkpoint {
    pub head: Head,
    pub state: State,
}

/// What the files hold.
pub(super) struct Stored {
    pub(super) checkpoint: Checkpoint,
    /// The disk's part: the serial number and the written regions. `None` if [`migrate::upgrade`] must first create them.
    pub(super) main: Option<(u64, Written)>,
    /// The body of the last delta, and what it follows.
    pub(super) last: Option<(Tail, Bytes)>,
}

/// Where the next delta goes, and the checksum that it continues.
#[derive(Clone, Copy)]
pub(super) struct Tail {
    offset: usize,
    sum: u32,
}

impl Tail {
    /// A delta has its length and its checksum before its body, and shares no block with another.
    fn after(self, body: &[u8]) -> Self {
        let offset = (self.offset + 8 + body.len()).next_multiple_of(BLOCK_BYTES);
        Self { offset, sum: crc32c::crc32c_append(self.sum, body).max(1) }
    }

    fn body_in(self, deltas: &[u8]) -> Option<&[u8]> {
        let (len, rest) = deltas.get(self.offset..)?.split_first_chunk()?;
        let (sum, rest) = rest.split_first_chunk()?;
        let body = rest.get(..u32::from_le_bytes(*len) as usize)?;
        (self.after(body).sum == u32::from_le_bytes(*sum)).then_some(body)
    }
}

/// A checkpoint's checksum covers the format too, so that a damaged format is not taken for a newer one.
pub(super) fn sum_of(format: u8, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[format]), body)
}

fn decode(bytes: &[u8], deltas: &[u8]) -> Result<Stored> {
    let ([format, sum @ ..], body) =
        bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk::<5>).ok_or(DAMAGED)?;
    let sum = u32::from_le_bytes(*sum);
    match *format {
        ..FORMAT => migrate::decode(*format, sum, body),
        FORMAT | FORMAT_EXTENDED if sum == sum_of(*format, body) => {
            decode_with_deltas(body, sum, deltas).map_err(|_| DAMAGED)
        }
        newer if newer > FORMAT_EXTENDED && sum == sum_of(newer, body) => Err(DiskError::Newer),
        _ => Err(DAMAGED),
    }
}

fn decode_with_deltas(body: &[u8], sum: u32, deltas: &[u8]) -> postcard::Result<Stored> {
    let ((mut checkpoint, local, scrub, unfinished, mut serial, mut written), mut extension) =
        postcard::take_from_bytes::<(Checkpoint, _, _, _, u64, Written)>(body)?;
    checkpoint.state.local = Local { scrub, unfinished, ..local };
    let (mut tail, mut last) = (Tail { offset: 0, sum }, None);
    while let Some(body) = tail.body_in(deltas) {
        let ((head, of_state, of_written), rest) =
            postcard::take_from_bytes::<(Head, StateDelta, WrittenDelta)>(body)?;
        (checkpoint.head, extension) = (head, rest);
        checkpoint.state.apply_delta(of_state);
        written.apply_delta(of_written);
        (last, tail, serial) = (Some((tail, body)), tail.after(body), serial.saturating_add(1));
    }
    checkpoint.state.decode_extension(extension)?;
    let last = last.map(|(tail, body)| (tail, Bytes::copy_from_slice(body)));
    Ok(Stored { checkpoint, main: Some((serial, written)), last })
}

/// A missing file is empty.
async fn read_file(storage: &impl VolumeStorage, name: &str) -> Result<Bytes> {
    let Some(file) = if_found(storage.open(&private(name), Access::Read).await)? else {
        return Ok(Bytes::new());
    };
    let size = storage.stat_file(&file).await?.size_bytes;
    Ok(super::sectors::read(storage, &file, 0..size.min(1 << 30)).await?.0)
}

pub(super) async fn read(storage: &impl VolumeStorage) -> Result<Stored> {
    decode(&read_file(storage, FILE).await?, &read_file(storage, DELTAS).await?)
}

/// The [pool](State::pool) of the replica in a directory. `None` if it never had a copy, or its checkpoint is lost.
///
/// # Errors
/// If the disk fails, or a newer release has written the replica.
pub async fn pool_of(storage: &impl VolumeStorage) -> Result<Option<u64>> {
    match read(storage).await {
        Err(DiskError::Damaged(_)) => Ok(None),
        stored => Ok(stored?.checkpoint.state.pool()),
    }
}

/// The term of a stopped replica's last checkpoint.
///
/// # Errors
/// If the checkpoint is damaged or cannot be read.
pub async fn term_of(storage: &impl VolumeStorage) -> Result<u64> {
    Ok(read(storage).await?.checkpoint.head.hard.term)
}

/// Writes a delta, and syncs it.
pub(super) async fn append(storage: &impl VolumeStorage, tail: Tail, body: &[u8]) -> Result<Tail> {
    let (next, len) = (tail.after(body), u32::try_from(body.len()).expect("the state is bounded"));
    let mut bytes = [&len.to_le_bytes(), &next.sum.to_le_bytes(), body].concat();
    bytes.resize(next.offset - tail.offset, 0);
    let file = open_or_create(storage, &private(DELTAS)).await?;
    storage.write(&file, tail.offset as u64, bytes.into()).await?;
    storage.sync_with_length(&file).await?;
    Ok(next)
}

/// Writes a whole checkpoint. `of_core` is from [`Head::encode`], and `written` an encoded [`Written`].
pub(super) async fn write(
    storage: &impl VolumeStorage,
    of_core: &Encoded,
    serial: u64,
    written: &[u8],
) -> Result<Tail> {
    let body = of_core.body(&[&crate::encode(&serial)[..], written].concat());
    let format = if of_core.extension.is_some() { FORMAT_EXTENDED } else { FORMAT };
    let sum = sum_of(format, &body);
    let bytes = [&MAGIC[..], &[format], &sum.to_le_bytes(), &body].concat();
    let new = private("checkpoint.new");
    let file = open_or_create(storage, &new).await?;
    storage.set_len(&file, bytes.len() as u64).await?;
    storage.write_and_sync(&file, 0, bytes.into()).await?;
    storage.rename(&new, &private(FILE)).await?;
    let deltas = open_or_create(storage, &private(DELTAS)).await?;
    sync_dir(storage, PRIVATE).await?;
    storage.set_len(&deltas, 0).await?;
    Ok(Tail { offset: 0, sum })
}
