//! Procedures that ask the storage what takes space.

use std::collections::BTreeMap;

use csnap_proto::{Chunk, Epoch, VolumeId};
use csnap_storage::{Access, Storage, StorageError};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::core::TaskDone;
use crate::extents::Extents;
use crate::state::LayerVersions;
use crate::term::names;

/// Files whose size is asked for at once: a pool may have a hundred thousand.
const STATS_AT_ONCE: usize = 32;

/// Free space, and the space that the files of volumes take.
pub(crate) async fn measure<S: Storage>(storage: &S) -> Result<TaskDone, StorageError> {
    let measure_file = |name: String| async move {
        let head = VolumeId::from_file_name(&name);
        if head.is_none() && !storage.capabilities().allocation {
            return Ok(None);
        }
        match allocated_bytes(storage, &format!("{}/{name}", names::HEADS), head).await {
            Err(StorageError::NotFound { .. }) => Ok(None),
            bytes => Ok(Some((name, bytes?))),
        }
    };
    let mut files =
        stream::iter(storage.list(names::HEADS).await?).map(measure_file).buffer_unordered(STATS_AT_ONCE);
    let (mut heads, mut others) = (BTreeMap::new(), BTreeMap::new());
    while let Some(file) = files.try_next().await? {
        let Some((name, bytes)) = file else { continue };
        let (stem, totals) =
            name.split_once('.').map_or((&*name, &mut heads), |(stem, _)| (stem, &mut others));
        if let Some(volume) = VolumeId::from_file_name(stem) {
            *totals.entry(volume).or_default() += bytes;
        }
    }
    Ok(TaskDone::Measured { free_bytes: storage.free_bytes().await?, heads, others })
}

async fn allocated_bytes<S: Storage>(
    storage: &S,
    path: &str,
    head: Option<VolumeId>,
) -> Result<u64, StorageError> {
    let stat = storage.stat(path).await?;
    let written = match head.filter(|_| !storage.capabilities().allocation) {
        Some(volume) => Extents::of_head(storage, volume).await?,
        None => None,
    };
    Ok(written.map_or(stat.allocated_bytes, |written| written.bytes(stat.size_bytes)))
}

/// Those of `versions` that take no space in their layer; `None` if the layer is gone.
pub(crate) async fn find_holes<S: Storage>(
    storage: &S,
    versions: LayerVersions,
) -> Result<Option<LayerVersions>, StorageError> {
    let LayerVersions { layer, chunk: size, .. } = versions;
    let starts: Vec<u64> = versions.chunks.iter().map(|chunk| size.offset_of(*chunk)).collect();
    let next_data = if storage.capabilities().holes {
        match storage.open(&layer.path(), Access::Read).await {
            Err(StorageError::NotFound { .. }) => return Ok(None),
            file => storage.next_data_each(&file?, starts).await?,
        }
    } else if layer.epoch == Epoch::BEFORE_ALL
        && let Some(written) = Extents::of_head(storage, layer.volume).await?
    {
        starts.into_iter().map(|start| written.next(start)).collect()
    } else {
        return Ok(None);
    };
    let is_hole = |(chunk, data): &(Chunk, Option<u64>)| data.is_none_or(|data| size.chunk_at(data) > *chunk);
    let holes = versions.chunks.into_iter().zip(next_data).filter(is_hole);
    Ok(Some(LayerVersions { chunks: holes.map(|(chunk, _)| chunk).collect(), ..versions }))
}
