//! A closed layer that a merge reads or changes, with the files beside it: checksums, length record and written-region map.
//!
//! No write is skipped because the file seems to have the bytes already. After a failed sync, they may be only in a cache.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use csnap_proto::blob::is_zero;
use csnap_proto::sums::{BLOCK_BYTES, PAGE_BYTES, SUMS_PER_PAGE, Summer};
use csnap_proto::{ChunkSize, Epoch, Layer};
use csnap_storage::written::{REGION_BYTES, WRITTEN};
use csnap_storage::{Access, Result, Storage, StorageError, lengths, zeros};

use super::checksums::{StoredChecksums, Writes};
use super::{BLOCK, Cause, all};
use crate::extents::Extents;
use crate::sums::sums_within;

/// Reading less than this costs no more than asking whether it is a hole.
const HOLE_SEARCH_BYTES_MIN: u64 = 256 << 10;

pub(super) struct LayerFile<'a, S: Storage> {
    storage: &'a S,
    layer: Layer,
    data: S::File,
    sums: Option<S::File>,
    length: u64,
    recorded_length: u64,
}

impl<'a, S: Storage> LayerFile<'a, S> {
    pub(super) async fn open(
        storage: &'a S,
        layer: Layer,
        access: Access,
        length_min: u64,
    ) -> std::result::Result<Self, Cause> {
        let data = storage.open(&layer.path(), access).await?;
        let recorded_length = recorded_length(storage, layer).await?;
        let length = storage.stat_file(&data).await?.size_bytes;
        if length < recorded_length.max(length_min) {
            return Err(Cause::Truncated);
        }
        let sums = match storage.open(&layer.sums_path(), access).await {
            Err(StorageError::NotFound { .. }) if access == Access::Read => None,
            Err(StorageError::NotFound { .. }) => return Err(Cause::ChecksumsLost),
            sums => Some(sums?),
        };
        Ok(Self { storage, layer, data, sums, length, recorded_length })
    }

    pub(super) async fn read(&self, bytes: Range<u64>) -> Result<Bytes> {
        read_padded(self.storage, &self.data, bytes).await
    }

    pub(super) async fn stored_checksums(&self, pages: impl Iterator<Item = u64>) -> Result<StoredChecksums> {
        StoredChecksums::read(self.storage, self.sums.as_ref(), Summer::of_layer(self.layer), pages).await
    }

    pub(super) async fn compute_checksums(&self, page: u64, within: &Extents) -> Result<Vec<u32>> {
        let blocks = page * SUMS_PER_PAGE..(page + 1) * SUMS_PER_PAGE;
        sums_within(self.storage, &self.data, Summer::of_layer(self.layer), blocks, within, &async |_| ())
            .await
    }

    /// Makes durable what must be so before `data` is written, in a volume of `size_bytes`.
    pub(super) async fn prepare_for(&self, data: &[(u64, Bytes)], size_bytes: u64) -> Result<()> {
        let ranges = data.iter().map(|(offset, content)| (*offset..offset + content.len() as u64, content));
        if self.layer.epoch == Epoch::BEFORE_ALL {
            let written = ranges.filter(|(_, content)| !is_zero(content));
            let regions =
                written.flat_map(|(bytes, _)| bytes.start / REGION_BYTES..bytes.end.div_ceil(REGION_BYTES));
            return self.mark_written(regions.collect()).await;
        }
        match ranges.map(|(bytes, _)| bytes.end).max().filter(|end| *end > self.recorded_length) {
            Some(end) => self.extend(end.max(size_bytes)).await,
            None => Ok(()),
        }
    }

    /// The length always changes, because a sync would skip a length that an earlier sync has failed to write.
    async fn extend(&self, length_min: u64) -> Result<()> {
        let length = length_min.max(self.length + 1).next_multiple_of(BLOCK);
        self.storage.set_len(&self.data, length).await?;
        self.storage.sync(&self.data).await?;
        // The data is sound without a record.
        let _ = lengths::record_of_closed(self.storage, self.layer, length).await;
        Ok(())
    }

    async fn mark_written(&self, regions: BTreeSet<u64>) -> Result<()> {
        let map = match self.storage.open(&self.layer.volume.written_map_path(), Access::ReadWrite).await {
            Err(StorageError::NotFound { .. }) => return Ok(()),
            map => map?,
        };
        for regions in Vec::from_iter(regions).chunk_by(|a, b| a / BLOCK == b / BLOCK) {
            let offset = regions[0] / BLOCK * BLOCK;
            let mut marks = read_padded(self.storage, &map, offset..offset + BLOCK).await?.to_vec();
            regions.iter().for_each(|region| marks[(region % BLOCK) as usize] = WRITTEN);
            self.storage.write(&map, offset, marks.into()).await?;
        }
        self.storage.sync(&map).await
    }

    /// Chunks of zeros become holes.
    pub(super) async fn write(&self, mut offset: u64, mut content: Bytes, chunk: ChunkSize) -> Result<()> {
        // The last chunk may reach beyond the volume's end, and the head file keeps its length.
        let inside =
            usize::try_from(self.length.next_multiple_of(BLOCK).saturating_sub(offset)).unwrap_or(usize::MAX);
        if self.layer.epoch == Epoch::BEFORE_ALL && content.get(inside..).is_some_and(is_zero) {
            content.truncate(inside);
        }
        let chunk_bytes = chunk.blocks() as usize * BLOCK_BYTES;
        for run in Vec::from_iter(content.chunks(chunk_bytes).map(is_zero)).chunk_by(|a, b| a == b) {
            let len = content.len().min(run.len() * chunk_bytes);
            write_or_punch(self.storage, &self.data, offset, content.split_to(len)).await?;
            offset += len as u64;
        }
        Ok(())
    }

    /// Durable when it returns.
    pub(super) async fn store_checksums(&self, pages: Writes) -> Result<()> {
        let file = self.sums.as_ref().expect("a target has a checksum file");
        let store = async |(page, content): (u64, Vec<u8>)| {
            write_or_punch(self.storage, file, page * PAGE_BYTES as u64, content.into()).await
        };
        all(pages, store).await?;
        self.storage.sync(file).await
    }

    pub(super) async fn sync(&self) -> Result<()> {
        self.storage.sync(&self.data).await
    }
}

/// Frees the end of a layer, which earlier rounds have moved. The length record shrinks first, or the layer would count as damaged.
pub(super) async fn cut<S: Storage>(storage: &S, layer: Layer, end: u64) -> std::result::Result<(), Cause> {
    let source = LayerFile::open(storage, layer, Access::Read, 0).await?;
    if source.recorded_length > end {
        lengths::record_of_closed(storage, layer, end).await?;
    }
    if source.length > end {
        storage.set_len(&storage.open(&layer.path(), Access::ReadWrite).await?, end).await?;
    }
    Ok(())
}

/// The last server may have changed the record on another host. Measuring the open file renews this host's cached attributes.
async fn recorded_length<S: Storage>(storage: &S, layer: Layer) -> Result<u64> {
    match storage.open(&lengths::path(layer), Access::Read).await {
        Err(StorageError::NotFound { .. }) => return Ok(0),
        record => storage.stat_file(&record?).await?,
    };
    lengths::recorded(storage, layer).await
}

/// Bytes beyond the end of the file are zeros.
async fn read_padded<S: Storage>(storage: &S, file: &S::File, bytes: Range<u64>) -> Result<Bytes> {
    let len = usize::try_from(bytes.end - bytes.start).expect("a piece fits in memory");
    let is_hole = len as u64 >= HOLE_SEARCH_BYTES_MIN
        && storage.capabilities().holes
        && storage.next_data(file, bytes.start).await?.is_none_or(|data| data >= bytes.end);
    let found = if is_hole { Bytes::new() } else { storage.read(file, bytes.start, len).await? };
    if found.len() == len {
        return Ok(found);
    }
    if let Some((_, zeros)) = zeros(bytes).next().filter(|(_, zeros)| found.is_empty() && zeros.len() == len)
    {
        return Ok(zeros);
    }
    let mut padded = vec![0; len];
    padded[..found.len()].copy_from_slice(&found);
    Ok(padded.into())
}

/// A hole is read back, because a punch does nothing on storage that turns out not to support it.
async fn write_or_punch<S: Storage>(storage: &S, file: &S::File, offset: u64, content: Bytes) -> Result<()> {
    let len = content.len() as u64;
    if storage.capabilities().punch && is_zero(&content) {
        storage.punch(file, offset, len).await?;
        if is_zero(&read_padded(storage, file, offset..offset + len).await?) {
            return Ok(());
        }
    }
    storage.write(file, offset, content).await
}
