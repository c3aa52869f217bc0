//! One open file of volume data: a head, a layer or an arena.
//!
//! Invariant: one sync of a file runs at a time, and none after one that failed. The kernel reports lost data once, to one of the
//! syncs that run, and then treats the pages as clean, so any other sync would succeed over the loss.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use csnap_proto::message::volume::{Geometry, Head};
use csnap_proto::{Layer, VolumeId};
use csnap_storage::{Access, Identity, VolumeStorage, Writer, lengths};
use tokio::sync::Mutex;

use super::length::Length;
use super::runs::{BlockRun, Extents, runs_of};
use super::written::WrittenMap;
use super::{origin, padded};
use crate::core::{IoFailure, RequestError};

/// See the module.
pub struct DataFile<S: VolumeStorage> {
    storage: S,
    file: S::File,
    path: String,
    known: Length,
    /// Of a head in a pool that keeps such maps.
    written: Option<Box<WrittenMap<S>>>,
    /// The first failure of a sync. Locked while a sync runs.
    sync_failure: Mutex<Option<IoFailure>>,
    /// Syncs that a request waits for. Background syncs hurry while there is one.
    flushes: AtomicUsize,
    cannot_punch: AtomicBool,
    unchanged_extents: Extents,
}

/// Counts a flush for as long as it lives.
struct Flush<'a>(&'a AtomicUsize);

impl Drop for Flush<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<S: VolumeStorage> DataFile<S> {
    pub(super) fn new(storage: &S, file: S::File, path: String, layer: Option<Layer>) -> Self {
        let (sync_failure, flushes, cannot_punch, unchanged_extents) = Default::default();
        let storage = storage.clone();
        Self {
            storage,
            file,
            path,
            known: Length::of(layer),
            written: None,
            sync_failure,
            flushes,
            cannot_punch,
            unchanged_extents,
        }
    }

    /// Opens the head that `geometry` names, without its lock.
    ///
    /// # Errors
    /// It is missing, or is not the origin that was adopted.
    pub async fn open_head(storage: &S, geometry: &Geometry, writes: bool) -> Result<Self, RequestError> {
        let path =
            geometry.head.adopted_path().map_or_else(|| Layer::head(geometry.volume).path(), str::to_owned);
        let access = if writes { Access::ReadWrite } else { Access::Read };
        let file = storage.open_data(&path, access).await.map_err(IoFailure::from)?;
        if let Head::Adopted { device, inode, .. } = geometry.head {
            origin::check(storage, geometry, (&file, &path), Identity { device, inode }).await?;
            return Ok(Self::new(storage, file, path, None));
        }
        Ok(Self::new(storage, file, path, Some(Layer::head(geometry.volume)))
            .with_written_map(geometry.volume, writes)
            .await?)
    }

    /// For a file that no other attachment writes.
    pub(super) fn allow_local_reads(&self) {
        self.storage.allow_local_reads(&self.file);
    }

    pub(super) async fn with_written_map(self, volume: VolumeId, writes: bool) -> Result<Self, IoFailure> {
        let written = WrittenMap::open(&self.storage, &volume.written_map_path(), writes).await?;
        Ok(Self { written: written.map(Box::new), ..self })
    }

    pub(super) fn path(&self) -> &str {
        &self.path
    }

    /// `false` if another process has the lock, or I/O of a dead one is still in flight.
    pub(super) async fn try_lock(&self, writer: &Writer) -> Result<bool, IoFailure> {
        // Trims ask for this where they cannot wait.
        let can = self.storage.capabilities_of(&self.file).await;
        self.cannot_punch.store(can.is_some_and(|can| !can.punch), Ordering::Relaxed);
        Ok(self.storage.try_lock_writer(&self.file, writer).await?)
    }

    pub(super) async fn unlock(&self) {
        // Closing the file releases the lock too, a moment later.
        let _ = self.storage.unlock_writer(&self.file).await;
    }

    /// Whether a trim is known to free nothing.
    pub fn ignores_trims(&self) -> bool {
        self.cannot_punch.load(Ordering::Relaxed)
    }

    /// Fills `buf` from the cache; `false` if that would wait or fail.
    pub fn try_read(&self, offset: u64, buf: &mut [u8]) -> bool {
        let Some(count) = self.storage.try_read(&self.file, offset, buf) else { return false };
        buf[count..].fill(0);
        count == buf.len() || self.known.may_end_at(offset + count as u64)
    }

    pub(super) async fn read(&self, offset: u64, len: usize) -> Result<Bytes, IoFailure> {
        self.read_at_least(offset, len, len, None).await
    }

    /// `len` bytes, of which the file need only have the first `needed`. If the reader is a clone with chunks of `clone_chunk_bytes`,
    /// it may have outgrown this head file, and reads all of the chunk in which the file ends.
    pub(super) async fn read_at_least(
        &self,
        offset: u64,
        len: usize,
        needed: usize,
        clone_chunk_bytes: Option<u64>,
    ) -> Result<Bytes, IoFailure> {
        let found = self.storage.read(&self.file, offset, len).await?;
        if found.len() < needed
            && !self.known.may_end_at(offset + found.len() as u64)
            && Box::pin(self.is_rest_lost(offset + needed as u64, clone_chunk_bytes)).await?
        {
            return Err(self.truncated());
        }
        Ok(padded(found, len))
    }

    /// For a range up to `end` that the file does not cover: whether the rest is lost, rather than zeros.
    async fn is_rest_lost(&self, end: u64, clone_chunk_bytes: Option<u64>) -> Result<bool, IoFailure> {
        let recorded = match self.known.layer {
            Some(layer) => lengths::recorded(&self.storage, layer).await?,
            None => 0,
        };
        let length = self.length().await?;
        self.expect_length(length, recorded);
        if length >= recorded {
            self.known.on_intact(length);
        }
        let may_end_early = self.known.is_padded()
            || clone_chunk_bytes.is_some_and(|chunk| end <= length.next_multiple_of(chunk));
        Ok(length < recorded || !may_end_early)
    }

    fn truncated(&self) -> IoFailure {
        IoFailure::Media(format!(
            "{} is shorter than its volume: the file was truncated; see csnap check",
            self.path
        ))
    }

    /// If the file's `length` is less than `expected`, changes beyond its end fail from now on.
    pub(super) fn expect_length(&self, length: u64, expected: u64) {
        if length < expected {
            let _ = self.known.truncated_at.set(length);
        }
    }

    pub(super) async fn record_length(&self, durable_bytes: u64) {
        self.known.record(&self.storage, durable_bytes).await;
    }

    fn check_writable(&self, end: u64) -> Result<(), IoFailure> {
        if self.known.truncated_at.get().is_some_and(|length| end > *length) {
            Err(self.truncated())
        } else {
            Ok(())
        }
    }

    /// Writes into the cache; `false` if that would wait.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn try_write(&self, offset: u64, data: &[u8]) -> Result<bool, IoFailure> {
        let bytes = offset..offset + data.len() as u64;
        let is_done = self.check_writable(bytes.end).is_ok()
            && self.written.as_ref().is_none_or(|map| map.is_marked(&bytes))
            && self.storage.try_write(&self.file, offset, data)?;
        if is_done {
            self.known.on_written(bytes.end);
        }
        Ok(is_done)
    }

    /// Writes `data` at `offset`; durable after [`Self::sync`].
    ///
    /// # Errors
    /// The pool is full, or the storage failed.
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), IoFailure> {
        let bytes = offset..offset + data.len() as u64;
        self.check_writable(bytes.end)?;
        self.mark_written(&bytes).await?;
        self.storage.write(&self.file, offset, data).await?;
        self.known.on_written(bytes.end);
        Ok(())
    }

    /// The same for a layer, with a note. Returns whether the write has got that.
    pub(super) async fn write_noted(&self, offset: u64, data: Bytes) -> Result<bool, IoFailure> {
        let end = offset + data.len() as u64;
        self.check_writable(end)?;
        let is_noted = self.storage.write_noted(&self.file, offset, data).await?;
        self.known.on_written(end);
        Ok(is_noted)
    }

    pub(super) async fn drop_notes(&self, notes: Vec<Range<u64>>) -> Result<(), IoFailure> {
        Ok(self.storage.drop_notes(&self.file, notes).await?)
    }

    /// Durably records that these bytes are about to be written.
    async fn mark_written(&self, bytes: &Range<u64>) -> Result<(), IoFailure> {
        match &self.written {
            Some(map) if !map.is_marked(bytes) => Box::pin(map.mark(bytes)).await,
            _ => Ok(()),
        }
    }

    pub(crate) async fn discard(&self, bytes: Range<u64>) -> Result<(), IoFailure> {
        Ok(self.storage.discard(&self.file, bytes).await?)
    }

    pub(super) async fn zero(&self, bytes: Range<u64>, may_punch: bool) -> Result<(), IoFailure> {
        self.check_writable(bytes.end)?;
        let Some(map) = self.written.as_ref().filter(|_| may_punch) else {
            self.mark_written(&bytes).await?;
            return Ok(self.storage.zero(&self.file, bytes, may_punch).await?);
        };
        // A region that was never written is zeros already.
        for data in map.extents(bytes.clone()).await?.into_iter().filter(|data| data.start < bytes.end) {
            self.storage.zero(&self.file, data.start..data.end.min(bytes.end), may_punch).await?;
        }
        Ok(())
    }

    /// Fails if this head has lost its end, which an extension would turn into zeros.
    pub(crate) async fn check_length(&self, geometry: &Geometry) -> Result<(), IoFailure> {
        let (length, size) = (self.length().await?, geometry.size_bytes);
        if length < size {
            return Err(IoFailure::Media(format!("{} has {length} bytes, not {size}", self.path)));
        }
        Ok(())
    }

    /// Makes the file at least `size_bytes` long, durably. An adopted origin keeps the size that its owner gives it.
    ///
    /// # Errors
    /// The storage takes no such file, or the origin is smaller.
    pub async fn extend(&self, size_bytes: u64, is_adopted: bool) -> Result<(), IoFailure> {
        let length = self.length().await?;
        if length < size_bytes && is_adopted {
            return Err(IoFailure::Media(format!("{} has {length} bytes, not {size_bytes}", self.path)));
        }
        if length < size_bytes {
            self.storage.extend(&self.file, size_bytes).await?;
        }
        // Also if it was long enough: the process that extended it may have died before its sync.
        self.sync().await
    }

    /// Makes everything that was written before durable.
    ///
    /// # Errors
    /// This sync failed, or an earlier one.
    pub async fn sync(&self) -> Result<(), IoFailure> {
        self.flushes.fetch_add(1, Ordering::Relaxed);
        let _flush = Flush(&self.flushes);
        self.sync_and_record(self.storage.sync(&self.file)).await
    }

    /// The same when no request waits for it.
    pub(super) async fn sync_gently(&self) -> Result<(), IoFailure> {
        self.sync_and_record(self.storage.sync_gently(&self.file, || self.has_time())).await
    }

    pub(super) async fn write_back(&self) -> Result<(), IoFailure> {
        self.as_only_sync(self.storage.write_back(&self.file, || self.has_time())).await
    }

    pub(super) async fn sync_with_length(&self) -> Result<(), IoFailure> {
        self.as_only_sync(self.storage.sync_with_length(&self.file)).await
    }

    fn has_time(&self) -> bool {
        self.flushes.load(Ordering::Relaxed) == 0
    }

    /// Writes extend a layer whose volume has grown.
    async fn sync_and_record(
        &self,
        sync: impl Future<Output = csnap_storage::Result<()>>,
    ) -> Result<(), IoFailure> {
        let reached = self.known.reached();
        self.as_only_sync(sync).await?;
        if self.known.is_record_due(reached) {
            self.record_length(reached).await;
        }
        Ok(())
    }

    async fn as_only_sync(
        &self,
        sync: impl Future<Output = csnap_storage::Result<()>>,
    ) -> Result<(), IoFailure> {
        let mut failure = self.sync_failure.lock().await;
        if failure.is_none() {
            *failure = sync.await.err().map(IoFailure::from);
        }
        failure.clone().map_or(Ok(()), Err)
    }

    /// Makes reads show what the storage has: data that a failed sync lost may still be in the cache.
    pub(crate) async fn forget_unwritten(&self) {
        self.storage.forget_unwritten(&self.file).await;
    }

    pub(super) async fn length(&self) -> Result<u64, IoFailure> {
        Ok(self.storage.stat_file(&self.file).await?.size_bytes)
    }

    /// The space that the file is known to take, in bytes.
    pub(crate) async fn allocated_bytes(&self) -> Result<u64, IoFailure> {
        if self.storage.capabilities_of(&self.file).await.is_some_and(|can| can.allocation) {
            return Ok(self.storage.stat_file(&self.file).await?.allocated_bytes);
        }
        let Some(map) = &self.written else { return Ok(0) };
        Ok(map.extents(0..u64::MAX).await?.iter().map(|bytes| bytes.end - bytes.start).sum())
    }

    pub(super) async fn reports_holes(&self) -> bool {
        self.storage.capabilities_of(&self.file).await.is_some_and(|can| can.holes)
    }

    /// At most `most` runs of data and holes from the start of `bytes`.
    pub(crate) async fn runs(&self, bytes: Range<u64>, most: usize) -> Result<Vec<BlockRun>, IoFailure> {
        Ok(runs_of(bytes.clone(), most, self.extents(bytes, most).await?))
    }

    /// The same for the reader of a snapshot, which asks only about chunks that have not changed since the snapshot.
    pub(super) async fn runs_of_unchanged(
        &self,
        bytes: Range<u64>,
        most: usize,
    ) -> Result<Vec<BlockRun>, IoFailure> {
        let extents =
            self.unchanged_extents.get_or_search(bytes.clone(), most, |rest, most| self.extents(rest, most));
        Ok(runs_of(bytes, most, extents.await?))
    }

    async fn extents(&self, bytes: Range<u64>, most: usize) -> Result<Vec<Range<u64>>, IoFailure> {
        match &self.written {
            _ if self.reports_holes().await => self.extents_by_holes(bytes, most).await,
            Some(map) => map.extents(bytes).await,
            None => Ok(std::iter::once(bytes.start..u64::MAX).collect()),
        }
    }

    /// The missing end of a truncated file is no hole. It counts as data, so that a copy reads it, and fails.
    async fn extents_by_holes(&self, bytes: Range<u64>, most: usize) -> Result<Vec<Range<u64>>, IoFailure> {
        let mut extents = self.storage.extents(&self.file, bytes.clone(), most).await?;
        if extents.last().is_some_and(|last| last.start >= bytes.end) {
            let size_bytes = self.length().await?;
            let is_end_missing = !self.known.is_padded()
                || (size_bytes < bytes.end && self.is_rest_lost(bytes.end, None).await?);
            if is_end_missing && extents.pop_if(|last| last.start > size_bytes).is_some() {
                let searched = extents.last().map_or(bytes.start, |data| data.end);
                extents.push(searched.max(size_bytes)..u64::MAX);
            }
        }
        Ok(extents)
    }
}
