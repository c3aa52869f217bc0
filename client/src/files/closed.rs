//! Data that guests no longer change: closed layers, and the arenas of the snapshot store. Every read is compared with its checksums.
//!
//! If a checksum is missing or corrupt, a guest gets the block unverified. A copy would give it a new checksum, and so hide any damage.
//! So for a copy, a layer's corrupt checksums fail the read.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use csnap_proto::blob::is_zero;
use csnap_proto::sums::{
    ARENA_SUMS_AT, BLOCK_BYTES, PAGE_BYTES, SUMMED_ARENA_BYTES, SUMS_PER_PAGE, Summer, Verdict, place_of,
};
use csnap_proto::{Layer, VolumeId};
use csnap_storage::checksums::Checksums;
use csnap_storage::{Access, StorageError, VolumeStorage};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use super::cache::{FileId, OpenFiles};
use super::merge::{self, Span};
use super::{BlockRun, Caches, DataFile, Verified, as_len, padded};
use crate::core::IoFailure;

const BLOCK: u64 = BLOCK_BYTES as u64;
const PAGE: u64 = PAGE_BYTES as u64;

/// The server writes a layer's checksums some time after the layer was closed. They are looked for at least once in this many reads.
const READS_PER_LOOK_MAX: u64 = 1 << 16;

/// Checksums are read again this often if their page is corrupt: a server may be writing others into it.
const PAGE_READS: u32 = 3;

/// For each file that is opened, this many are closed if they were deleted: more than one, so that they do not pile up.
const SWEPT_PER_OPEN: usize = 2;

/// Files that an attachment opens at once. A deep queue mostly waits for the same one.
const OPENS_MAX: usize = 2;

/// The closed files of one attachment.
pub(super) struct ClosedFiles<S: VolumeStorage> {
    storage: S,
    verified: Verified,
    open: Mutex<OpenFiles<Arc<ClosedFile<S>>>>,
    opening: Semaphore,
    pub(super) reader: OnceLock<Reader>,
    pub(super) demands_checksums: bool,
}

/// The attachment that reads the files.
#[derive(Clone, Copy, Default)]
pub(super) struct Reader {
    pub(super) volume: Option<VolumeId>,
    pub(super) chunk_bytes: u64,
    /// One of several writers also reads the active layer this way, while the others change it.
    pub(super) are_layers_final: bool,
    pub(super) demands_checksums: bool,
}

impl<S: VolumeStorage> ClosedFiles<S> {
    pub(super) fn new(storage: S, caches: Caches) -> Self {
        let open = Mutex::new(OpenFiles::new(caches.open_files));
        let opening = Semaphore::new(OPENS_MAX);
        Self {
            storage,
            verified: caches.verified,
            open,
            opening,
            reader: OnceLock::new(),
            demands_checksums: false,
        }
    }

    pub(super) fn if_open(&self, id: FileId) -> Option<Arc<ClosedFile<S>>> {
        self.open.lock().get(id)
    }

    pub(super) async fn get(&self, id: FileId) -> Result<Arc<ClosedFile<S>>, IoFailure> {
        match self.if_open(id) {
            Some(file) => Ok(file),
            None => Box::pin(self.open(id)).await,
        }
    }

    async fn open(&self, id: FileId) -> Result<Arc<ClosedFile<S>>, IoFailure> {
        let _opening = self.opening.acquire().await;
        if let Some(file) = self.if_open(id) {
            return Ok(file);
        }
        let reader = self.reader.get().copied().unwrap_or_default();
        let file = Arc::new(ClosedFile::open(&self.storage, id, reader, self.verified).await?);
        for _ in 0..SWEPT_PER_OPEN {
            let Some(other) = self.open.lock().next_in_turn() else { break };
            if matches!(self.storage.stat(&other.path()).await, Err(StorageError::NotFound { .. })) {
                self.open.lock().remove(other);
            }
        }
        self.open.lock().insert(id, file.clone());
        Ok(file)
    }

    pub(super) fn close(&self, layer: Layer) {
        self.open.lock().remove(FileId::Layer(layer));
    }

    pub(super) fn clear(&self) {
        self.open.lock().clear();
    }
}

pub(super) struct ClosedFile<S: VolumeStorage> {
    storage: S,
    id: FileId,
    reader: Reader,
    data: DataFile<S>,
    summer: Summer,
    /// The file with the checksums, and where they begin in it.
    sums: OnceLock<(S::File, u64)>,
    /// The checksums of a layer once more, opened at the first mismatch.
    uncached_sums: OnceCell<S::File>,
    verified: Verified,
    unverified_reads: AtomicU64,
    is_look_due: AtomicBool,
}

impl<S: VolumeStorage> ClosedFile<S> {
    async fn open(storage: &S, id: FileId, reader: Reader, verified: Verified) -> Result<Self, IoFailure> {
        let (file, sums) = (storage.open_data(&id.path(), Access::Read).await?, OnceLock::new());
        let layer = if let FileId::Layer(layer) = id { Some(layer) } else { None };
        let mut data = DataFile::new(storage, file.clone(), id.path(), layer);
        let summer = match id {
            FileId::Layer(layer) => {
                if layer == Layer::head(layer.volume) {
                    data = data.with_written_map(layer.volume, false).await?;
                }
                if reader.are_layers_final {
                    data.allow_local_reads();
                }
                Summer::of_layer(layer)
            }
            FileId::Arena(term, number) => {
                // A shorter arena is of a release that wrote no checksums.
                if storage.stat_file(&file).await?.size_bytes >= SUMMED_ARENA_BYTES {
                    sums.get_or_init(|| (file, ARENA_SUMS_AT));
                }
                Summer::of_arena(term, number)
            }
        };
        let (unverified_reads, is_look_due) = Default::default();
        Ok(Self {
            storage: storage.clone(),
            id,
            reader,
            data,
            summer,
            sums,
            uncached_sums: OnceCell::new(),
            verified,
            unverified_reads,
            is_look_due,
        })
    }

    /// Fills `buf` from the cache; `false` if that would wait, or if the data needs a closer look.
    pub(super) fn try_read(&self, offset: u64, buf: &mut [u8]) -> bool {
        let Some((file, start)) = self.sums.get() else {
            return !self.count_unverified_read() && self.data.try_read(offset, buf);
        };
        if !(offset | buf.len() as u64).is_multiple_of(BLOCK) || !self.data.try_read(offset, buf) {
            return false;
        }
        let (first, read) =
            (offset / BLOCK, |at, buf: &mut [u8]| self.storage.try_read(file, start + at, buf));
        let sums = self.summer.sums(first, buf);
        self.was_verified(first, &sums)
            || self.compare(first, &sums, |at, buf| read(at, buf).map(drop).ok_or(())) == Ok(Verdict::Sound)
    }

    /// Exactly `len` bytes, as they were written.
    pub(super) async fn read(
        &self,
        span: Option<&Span>,
        offset: u64,
        len: usize,
    ) -> Result<Bytes, IoFailure> {
        let skip = as_len(offset % BLOCK);
        let (start, whole) = (offset - skip as u64, (skip + len).next_multiple_of(BLOCK_BYTES));
        let Reader { volume, chunk_bytes, .. } = self.reader;
        let is_of_ancestor =
            matches!(self.id, FileId::Layer(layer) if volume.is_some_and(|own| own != layer.volume));
        let content = match merge::from_span(&self.data, span, start, whole).await {
            Some(content) => content,
            None => {
                self.data
                    .read_at_least(start, whole, skip + len, is_of_ancestor.then_some(chunk_bytes))
                    .await?
            }
        };
        self.verify(start, &content).await?;
        Ok(content.slice(skip..skip + len))
    }

    /// Fails if one of the whole blocks in `content`, which was read at `offset`, is damaged.
    async fn verify(&self, offset: u64, content: &[u8]) -> Result<(), IoFailure> {
        let Some((file, start)) = self.find_sums().await else { return Ok(()) };
        let (first, sums) = (offset / BLOCK, self.summer.sums(offset / BLOCK, content));
        if self.was_verified(first, &sums) {
            return Ok(());
        }
        let mut verdict = self.judge(file, *start, first, &sums).await;
        if let FileId::Layer(layer) = self.id
            && !matches!(verdict, Ok(Verdict::Sound))
        {
            // This host's cache may hold the checksums from before a merge.
            let path = layer.sums_path();
            let uncached = self.uncached_sums.get_or_try_init(|| self.storage.open_data(&path, Access::Read));
            let Ok(uncached) = Box::pin(uncached).await else { return Ok(()) };
            verdict = Box::pin(self.judge(uncached, 0, first, &sums)).await;
            match verdict {
                Ok(Verdict::Sound) => Box::pin(self.storage.forget_unwritten(file)).await,
                Ok(Verdict::Unverified) if self.reader.demands_checksums => {
                    return Err(IoFailure::Media(format!(
                        "the checksum file {path} is damaged, so the data at {offset} may be wrong; restore the file from a copy of the pool"
                    )));
                }
                Err(error) if self.reader.demands_checksums => return Err(error.into()),
                _ => {}
            }
        }
        let Ok(Verdict::Damaged(block)) = verdict else { return Ok(()) };
        let (path, offset) = (self.data.path(), block * BLOCK);
        Err(IoFailure::Media(format!(
            "{path} is damaged: the {BLOCK} bytes at {offset} are not what was written there"
        )))
    }

    /// Compares `sums` of the blocks from `first` on with those that `file` has from byte `start` on.
    async fn judge(
        &self,
        file: &S::File,
        start: u64,
        first: u64,
        sums: &[u32],
    ) -> Result<Verdict, StorageError> {
        for _ in 0..PAGE_READS {
            match self.fetch_and_compare(file, start, first, sums).await {
                Ok(Verdict::Unverified) => {}
                verdict => return verdict,
            }
        }
        Ok(Verdict::Unverified)
    }

    /// Reads each page that the comparison asks for.
    async fn fetch_and_compare(
        &self,
        file: &S::File,
        start: u64,
        first: u64,
        sums: &[u32],
    ) -> Result<Verdict, StorageError> {
        let (mut pages, mut missing) = (BTreeMap::new(), place_of(first).0);
        loop {
            let page = self.storage.read(file, start + missing * PAGE, PAGE_BYTES).await?;
            pages.insert(missing, padded(page, PAGE_BYTES));
            let read = |at: u64, buf: &mut [u8]| {
                let page = pages.get(&(at / PAGE)).ok_or(at / PAGE)?;
                buf.copy_from_slice(&page[as_len(at % PAGE)..][..buf.len()]);
                Ok(())
            };
            match self.compare(first, sums, read) {
                // The server fills a page with ones if it could not read the blocks. Such a page is not damaged, and accuses nothing.
                Ok(Verdict::Unverified)
                    if pages.values().any(|page| page.iter().all(|byte| *byte == u8::MAX)) =>
                {
                    return Ok(Verdict::Sound);
                }
                Ok(verdict) => return Ok(verdict),
                Err(number) => missing = number,
            }
        }
    }

    /// Blocks of an arena are reused, so an earlier checksum proves nothing there.
    fn was_verified(&self, first: u64, sums: &[u32]) -> bool {
        matches!(self.id, FileId::Layer(layer) if self.verified.has(layer.volume, first, sums))
    }

    /// Compares `sums` of the blocks from `first` on with the stored ones, which `read` fetches.
    fn compare<E>(
        &self,
        first: u64,
        sums: &[u32],
        read: impl Fn(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Verdict, E> {
        let verdict = self.summer.judge(first, sums, read)?;
        if let (Verdict::Sound, FileId::Layer(layer)) = (verdict, self.id) {
            self.verified.keep(layer.volume, first, sums);
        }
        Ok(verdict)
    }

    /// Whether it is time to look for the checksums: after the first read, the second, the fourth, and so on.
    fn count_unverified_read(&self) -> bool {
        let reads = self.unverified_reads.fetch_add(1, Ordering::Relaxed) + 1;
        let is_due = reads.is_power_of_two() || reads.is_multiple_of(READS_PER_LOOK_MAX);
        matches!(self.id, FileId::Layer(_))
            && (self.is_look_due.fetch_or(is_due, Ordering::Relaxed) || is_due)
    }

    async fn find_sums(&self) -> Option<&(S::File, u64)> {
        if let (None, FileId::Layer(layer)) = (self.sums.get(), self.id)
            && self.count_unverified_read()
        {
            let found = Box::pin(self.storage.open_data(&layer.sums_path(), Access::ReadFinal)).await;
            self.is_look_due.store(false, Ordering::Relaxed);
            found.iter().for_each(|file| self.storage.allow_local_reads(file));
            return found.ok().map(|file| self.sums.get_or_init(|| (file, 0)));
        }
        self.sums.get()
    }

    /// As [`DataFile::runs`], of a layer. A hole where data once was counts as data, so that a copy reads it and finds the damage.
    pub(super) async fn runs(&self, bytes: Range<u64>, most: usize) -> Result<Vec<BlockRun>, IoFailure> {
        let (mut at, runs) = (bytes.start, self.data.runs(bytes, most).await?);
        let Some((sums, _)) = self.find_sums().await else { return Ok(runs) };
        // Then the checksum file shows no holes either, and all of it would be read.
        if !self.data.reports_holes().await {
            return Ok(runs);
        }
        let mut history = History { sums: Checksums::new(&self.storage, sums, 0, self.summer), page: None };
        let mut exact = Vec::with_capacity(runs.len());
        for run in runs {
            let end = at + run.len;
            let lost = match run.hole {
                true => history.once_had_data(at.div_ceil(BLOCK)..end.div_ceil(BLOCK)).await.ok(),
                false => None,
            };
            for blocks in lost.iter().flatten() {
                let data = blocks.start * BLOCK..end.min(blocks.end * BLOCK);
                BlockRun::new(data.start - at, true).append_to(&mut exact);
                BlockRun::new(data.end - data.start, false).append_to(&mut exact);
                at = data.end;
            }
            BlockRun::new(end - at, lost.is_some()).append_to(&mut exact);
            at = end;
        }
        exact.truncate(most);
        Ok(exact)
    }
}

/// A layer's checksums, as evidence of what its holes once were.
struct History<'a, S: VolumeStorage> {
    sums: Checksums<'a, S>,
    /// The page that was read last, with its number.
    page: Option<(u64, Vec<u8>)>,
}

impl<S: VolumeStorage> History<'_, S> {
    /// The runs among `blocks` whose checksum is not that of zeros.
    async fn once_had_data(&mut self, mut blocks: Range<u64>) -> Result<Vec<Range<u64>>, StorageError> {
        let mut found: Vec<Range<u64>> = Vec::new();
        while !blocks.is_empty() {
            let (number, from) = place_of(blocks.start);
            let end = blocks.end.min((number + 1) * SUMS_PER_PAGE);
            let page = match self.page.take().filter(|(last, _)| *last == number) {
                Some((_, page)) => page,
                None => self.sums.page(number).await?,
            };
            let sums = (blocks.start..end).zip(page[from..].chunks_exact(size_of::<u32>()));
            for (block, _) in sums.filter(|(_, sum)| !is_zero(sum)) {
                match found.last_mut().filter(|last| last.end == block) {
                    Some(last) => last.end += 1,
                    None => found.push(block..block + 1),
                }
            }
            self.page = Some((number, page));
            let next = if end < blocks.end { self.sums.next_page(number + 1).await? } else { None };
            blocks.start = next.map_or(blocks.end, |next| next * SUMS_PER_PAGE);
        }
        Ok(found)
    }
}
