//! What volumes and snapshots hold, and the space that it takes: from wherever a state says that their chunks lie.

use std::collections::BTreeSet;

use csnap_proto::message::volume::{Extent, Place};
use csnap_proto::{Chunk, ChunkRange, ChunkSize, Layer};
use csnap_server::arena::arena_path;
use csnap_server::copy::head_path;
use csnap_server::state::{Origin, State, Volume};
use csnap_storage::sim::{SimFile, SimStorage};
use csnap_storage::{Access, Storage, StorageError};

use crate::model::{index, name};

/// Opens the head of a volume as its writer does.
pub(crate) async fn open_head(
    storage: &SimStorage,
    volume: &Volume,
    access: Access,
) -> Result<SimFile, StorageError> {
    match &volume.origin {
        Origin::Pool => storage.open(&head_path(volume.id), access).await,
        Origin::Adopted { path, .. } => storage.open(path, access).await,
    }
}

pub(crate) async fn read_head(
    storage: &SimStorage,
    state: &State,
    volume: &Volume,
) -> Result<Vec<u8>, StorageError> {
    if volume.is_layered() {
        return read_extents(storage, volume, &state.head_map(volume.id, all_chunks(volume))).await;
    }
    let file = open_head(storage, volume, Access::Read).await?;
    Ok(storage.read(&file, 0, index(volume.size_bytes)).await?.to_vec())
}

pub(crate) async fn read_snapshot(
    storage: &SimStorage,
    state: &State,
    volume: &Volume,
    snapshot: &str,
) -> Result<Vec<u8>, StorageError> {
    let epoch = state.snapshot_by_name(volume.id, &name(snapshot)).expect("it is of this shape").epoch;
    read_extents(storage, volume, &state.locate(volume.id, epoch, all_chunks(volume))).await
}

/// The content of these, one after the other.
pub(crate) async fn read_extents(
    storage: &SimStorage,
    volume: &Volume,
    extents: &[Extent],
) -> Result<Vec<u8>, StorageError> {
    let mut content = Vec::new();
    for extent in extents {
        let (offset, len) =
            (volume.chunk.offset_of(extent.range.first), index(extent.range.count * volume.chunk.bytes()));
        let end = content.len() + len;
        let lies = match extent.place {
            Place::Base(_) => unreachable!("what is cloned in these histories is thin, or gets so"),
            Place::Zero => None,
            Place::Origin => Some((open_head(storage, volume, Access::Read).await?, offset)),
            Place::Layer(layer) => Some((storage.open(&layer.path(), Access::Read).await?, offset)),
            Place::Store(at) => {
                Some((storage.open(&arena_path(at.term, at.arena), Access::Read).await?, at.offset()))
            }
        };
        if let Some((file, offset)) = lies {
            content.extend_from_slice(&storage.read(&file, offset, len).await?);
        }
        content.resize(end, 0);
    }
    Ok(content)
}

/// Where all chunks lie of the live snapshots of a volume, and of the volume itself if it has layers.
fn reached(state: &State, volume: &Volume) -> Vec<Extent> {
    let all = all_chunks(volume);
    let snapshots =
        state.snapshots(volume.id).flat_map(|snapshot| state.locate(volume.id, snapshot.epoch, all));
    snapshots.chain(state.head_map(volume.id, all)).collect()
}

/// Bytes of the store that the live snapshots reach.
pub(crate) fn reachable_bytes(state: &State) -> u64 {
    let mut blocks = BTreeSet::new();
    for volume in state.volumes() {
        for extent in reached(state, volume) {
            if let Place::Store(at) = extent.place {
                let count = u32::try_from(extent.range.count).expect("small") * volume.chunk.blocks();
                blocks.extend((0..count).map(|block| at.plus(block)));
            }
        }
    }
    blocks.len() as u64 * ChunkSize::MIN.bytes()
}

/// A chunk that takes space in a layer although nobody reaches it there, if there is one in any but the `spared` layer.
pub(crate) async fn leaked_chunk(
    storage: &SimStorage,
    state: &State,
    spared: Option<Layer>,
) -> Result<Option<(Layer, Chunk)>, StorageError> {
    let extents: Vec<Extent> = state.volumes().flat_map(|volume| reached(state, volume)).collect();
    let heads = state.volumes().filter(|volume| volume.is_layered()).map(|volume| Layer::head(volume.id));
    for layer in heads.chain(state.layers().map(|(layer, _)| layer)).filter(|layer| Some(*layer) != spared) {
        let file = match storage.open(&layer.path(), Access::Read).await {
            Err(StorageError::NotFound { .. }) => continue,
            file => file?,
        };
        let size = state.volume(layer.volume).expect("all is settled").chunk;
        let mut offset = 0;
        while let Some(data) = storage.next_data(&file, offset).await? {
            let chunk = size.chunk_at(data);
            if !extents
                .iter()
                .any(|extent| extent.place == Place::Layer(layer) && extent.range.contains(chunk))
            {
                return Ok(Some((layer, chunk)));
            }
            offset = size.offset_of(chunk) + size.bytes();
        }
    }
    Ok(None)
}

pub(crate) fn all_chunks(volume: &Volume) -> ChunkRange {
    ChunkRange { first: Chunk(0), count: volume.chunk.chunks_in(volume.size_bytes) }
}
