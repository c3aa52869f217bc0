//! The main store: each file's content, and beside it a checksum for each block.
//!
//! This file opens, syncs and removes files; `change` writes them, and `read` reads them.
//!
//! Invariants:
//! - [`Written`] alone says where a file has data. A hole, a short file or a zeroed checksum inside a written region is damage;
//! - whatever a checkpoint's copy of [`Written`] names is synced before that checkpoint, and stays until a later one lacks it;
//! - a file may be longer or shorter here than the state says.

mod change;
mod read;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::Range;
use std::task::{Poll, Waker};

use bytes::Bytes;
use csnap_storage::replicated::protocol::FileId;
use csnap_storage::{Access, StorageError, VolumeStorage};
use futures_util::future::join_all;

pub(crate) use self::change::{edges_of, is_batched};
pub use self::read::Blocks;
pub(crate) use self::read::READ_BYTES_MAX;
use super::checksums::{self, STAMP_BYTES, Written, WrittenFile};
use super::progress::Progress;
use super::{DiskError, Result, if_found, private, sync_dir};
use crate::canary::Flaw;
use crate::{BLOCK, ReplicaId, len_of};

pub(super) const FILES: &str = "files";
pub(super) const SUMS: &str = "sums";

/// Beyond so many open files, those that are synced are closed.
const OPEN_MAX: usize = 256;

/// So many files are checked at once at a start.
const CHECKS_MAX: usize = 32;

const DAMAGED: DiskError = DiskError::Damaged("a file of the main store");

#[derive(Clone)]
struct Pair<F> {
    id: FileId,
    data: F,
    sums: F,
}

struct Inner<F> {
    written: Written,
    pairs: BTreeMap<FileId, Pair<F>>,
    /// The files that need a sync, each with the clock of its last change.
    dirty: BTreeMap<FileId, u64>,
    /// Counts changes, also across restarts. Stamps are taken from it.
    clock: u64,
    /// Files that were removed and cut short. The last checkpoint may still name the first set, and no longer names the second.
    removed: BTreeSet<FileId>,
    released: BTreeSet<FileId>,
    /// Bytes that resyncs have written since the last sync.
    patched_bytes: u64,
    syncs: Syncs,
}

/// The syncs that changes make by themselves. The kernel reports an error to only one of two syncs of a file, so a checkpoint
/// depends on these too.
#[derive(Default)]
struct Syncs {
    begun: u64,
    ended: u64,
    /// Of any sync.
    failure: Option<DiskError>,
    checkpoint: Option<Waker>,
}

/// What a checkpoint stores of the main store, and the files that it no longer needs.
pub(super) struct Synced {
    pub(super) written: Bytes,
    removed: BTreeSet<FileId>,
}

pub(super) struct Main<S: VolumeStorage> {
    storage: S,
    id: ReplicaId,
    inner: RefCell<Inner<S::File>>,
}

pub(super) fn path_of(dir: &str, file: FileId) -> String {
    private(format_args!("{dir}/{file}"))
}

/// The files that a directory of the main store has.
async fn ids_in(storage: &impl VolumeStorage, dir: &str) -> Result<BTreeSet<FileId>> {
    Ok(storage.list(&private(dir)).await?.iter().filter_map(|name| name.parse().ok()).collect())
}

/// What lies beyond the end of the file is filled with zeros.
pub(super) async fn read_exact<S: VolumeStorage>(
    storage: &S,
    file: &S::File,
    bytes: Range<u64>,
) -> Result<Bytes> {
    let (start, len) = (bytes.start, len_of(bytes));
    let found = storage.read(file, start, len).await?;
    Ok(if found.len() == len { found } else { [&found[..], &vec![0; len - found.len()]].concat().into() })
}

impl<S: VolumeStorage> Main<S> {
    pub(super) fn new(storage: S, written: Written, Progress { id, starts, .. }: Progress) -> Self {
        // Above every stamp of an earlier start, also one that a power loss has undone.
        let clock = written.values().map(|file| file.stamp).fold(starts << 40, u64::max);
        let inner = Inner {
            written,
            pairs: BTreeMap::new(),
            dirty: BTreeMap::new(),
            clock,
            removed: BTreeSet::new(),
            released: BTreeSet::new(),
            patched_bytes: 0,
            syncs: Syncs::default(),
        };
        Self { storage, id, inner: RefCell::new(inner) }
    }

    fn with_file<T>(&self, file: FileId, look: impl FnOnce(&mut WrittenFile) -> T) -> Option<T> {
        self.inner.borrow_mut().written.get_mut(&file).map(look)
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.inner.borrow().written.values().map(WrittenFile::data_bytes).sum()
    }

    fn has_region(&self, file: FileId, region: u64) -> bool {
        self.with_file(file, |written| written.has(region)) == Some(true)
    }

    /// The files that are missing, or older than the checkpoint knows them.
    pub(super) async fn damaged_files(&self) -> Result<Vec<FileId>> {
        let (files, mut damaged) = (Vec::from_iter(self.inner.borrow().written.keys().copied()), Vec::new());
        let check = async |file: &FileId| match self.pair(*file).await? {
            Some(pair) => self.check_stamp(&pair).await,
            None => Ok(()),
        };
        for files in files.chunks(CHECKS_MAX) {
            for (file, checked) in files.iter().zip(join_all(files.iter().map(check)).await) {
                match checked {
                    Err(DiskError::Damaged(_)) => damaged.push(*file),
                    checked => checked?,
                }
            }
        }
        Ok(damaged)
    }

    async fn open(&self, id: FileId, may_create: bool) -> csnap_storage::Result<Pair<S::File>> {
        let open = async |dir| match self.storage.open_data(&path_of(dir, id), Access::ReadWrite).await {
            Err(StorageError::NotFound { .. }) if may_create => {
                self.storage.create_data(&path_of(dir, id)).await
            }
            opened => opened,
        };
        Ok(Pair { id, data: open(FILES).await?, sums: open(SUMS).await? })
    }

    /// `None` for a file that is not written.
    async fn pair(&self, file: FileId) -> Result<Option<Pair<S::File>>> {
        let is_written = || self.inner.borrow().written.contains_key(&file);
        if let Some(pair) = self.inner.borrow().pairs.get(&file) {
            return Ok(Some(pair.clone()));
        }
        if !is_written() {
            return Ok(None);
        }
        let opened = if_found(self.open(file, false).await)?;
        if !is_written() {
            return Ok(None);
        }
        let (pair, Inner { pairs, dirty, .. }) = (opened.ok_or(DAMAGED)?, &mut *self.inner.borrow_mut());
        if pairs.len() >= OPEN_MAX {
            pairs.retain(|file, _| dirty.contains_key(file));
        }
        Ok(Some(pairs.entry(file).or_insert(pair).clone()))
    }

    /// Creates the file if it is not written.
    async fn pair_to_change(&self, file: FileId) -> Result<Pair<S::File>> {
        if let Some(pair) = self.pair(file).await? {
            return self.check_stamp(&pair).await.map(|()| pair);
        }
        let pair = self.open(file, true).await?;
        self.cut_short(&pair).await?;
        self.stamp(&pair).await?;
        Ok(pair)
    }

    /// Frees everything but the stamp.
    async fn cut_short(&self, pair: &Pair<S::File>) -> Result<()> {
        self.storage.set_len(&pair.data, 0).await?;
        Ok(self.storage.set_len(&pair.sums, BLOCK).await?)
    }

    async fn check_stamp(&self, pair: &Pair<S::File>) -> Result<()> {
        // A read can race with a write of the stamp.
        for _ in 0..3 {
            let Some(expected) = self.with_file(pair.id, |written| written.stamp) else { return Ok(()) };
            let found = checksums::decode_stamp(
                self.id,
                pair.id,
                &self.storage.read(&pair.sums, 0, STAMP_BYTES).await?,
            );
            // After a failed sync, a file may have older content with matching checksums.
            self.inner.borrow().syncs.failure.clone().map_or(Ok(()), Err)?;
            if found >= Some(expected) || Flaw::TrustOlderFile.is_on() {
                return Ok(());
            }
        }
        Err(DAMAGED)
    }

    /// Ends a change.
    async fn stamp(&self, pair: &Pair<S::File>) -> Result<()> {
        let stamp = self.inner.borrow().clock + 1;
        self.storage.write(&pair.sums, 0, checksums::encode_stamp(self.id, pair.id, stamp).into()).await?;
        let dirty_files = self.note_change(pair, |written| written.stamp = stamp);
        if dirty_files >= OPEN_MAX / 2 { self.sync_in_change(self.sync()).await } else { Ok(()) }
    }

    /// Records what has been written, and returns the number of dirty files. A dirty file stays open, so that its sync learns of
    /// every error.
    fn note_change(&self, pair: &Pair<S::File>, record: impl FnOnce(&mut WrittenFile)) -> usize {
        let inner = &mut *self.inner.borrow_mut();
        record(inner.written.entry(pair.id).or_default());
        inner.clock += 1;
        inner.pairs.entry(pair.id).or_insert_with(|| pair.clone());
        inner.dirty.insert(pair.id, inner.clock);
        inner.removed.remove(&pair.id);
        inner.released.remove(&pair.id);
        inner.dirty.len()
    }

    async fn sync_file(&self, file: &S::File) -> Result<()> {
        // After a failed sync the replay writes everything again, but perhaps without changing a length.
        let synced = self.storage.sync_with_length(file).await;
        if let Err(error) = &synced {
            self.inner.borrow_mut().syncs.failure.get_or_insert(error.clone().into());
            self.storage.forget_unwritten(file).await;
        }
        Ok(synced?)
    }

    /// Makes every change durable that has ended.
    async fn sync(&self) -> Result<()> {
        let dirty: Vec<_> = {
            let inner = &mut *self.inner.borrow_mut();
            inner.patched_bytes = 0;
            inner.dirty.iter().map(|(file, clock)| (*clock, inner.pairs[file].clone())).collect()
        };
        let files = dirty.iter().flat_map(|(_, pair)| [&pair.data, &pair.sums]);
        join_all(files.map(|file| self.sync_file(file))).await.into_iter().collect::<Result<()>>()?;
        sync_dir(&self.storage, &private(FILES)).await?;
        sync_dir(&self.storage, &private(SUMS)).await?;
        let still = &mut self.inner.borrow_mut().dirty;
        for (clock, pair) in dirty {
            if still.get(&pair.id) == Some(&clock) {
                still.remove(&pair.id);
            }
        }
        Ok(())
    }

    async fn sync_in_change(&self, sync: impl Future<Output = Result<()>>) -> Result<()> {
        self.inner.borrow_mut().syncs.begun += 1;
        let synced = sync.await;
        let syncs = &mut self.inner.borrow_mut().syncs;
        syncs.ended += 1;
        syncs.failure = syncs.failure.take().or(synced.clone().err());
        syncs.checkpoint.take().into_iter().for_each(Waker::wake);
        synced
    }

    /// Syncs everything, for a checkpoint.
    pub(super) async fn sync_all(&self) -> Result<Synced> {
        let synced = {
            let inner = self.inner.borrow();
            Synced { written: crate::encode(&inner.written), removed: inner.removed.clone() }
        };
        self.sync().await?;
        let begun = self.inner.borrow().syncs.begun;
        poll_fn(|context| {
            let syncs = &mut self.inner.borrow_mut().syncs;
            if syncs.ended < begun {
                syncs.checkpoint = Some(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(syncs.failure.clone().map_or(Ok(()), Err))
        })
        .await?;
        self.check_names().await?;
        Ok(synced)
    }

    /// Fails if an open file has lost its name, and closes those that are synced.
    async fn check_names(&self) -> Result<()> {
        let open: Vec<_> = {
            let Inner { pairs, dirty, .. } = &mut *self.inner.borrow_mut();
            pairs.retain(|file, _| dirty.contains_key(file));
            pairs.values().cloned().collect()
        };
        for pair in open {
            for (dir, file) in [(FILES, &pair.data), (SUMS, &pair.sums)] {
                let named = if_found(self.storage.stat(&path_of(dir, pair.id)).await)?;
                let is_same =
                    named.map(|stat| stat.identity) == Some(self.storage.stat_file(file).await?.identity);
                if !is_same && self.inner.borrow().written.contains_key(&pair.id) {
                    return Err(DAMAGED);
                }
            }
        }
        Ok(())
    }

    /// The checkpoint is durable.
    pub(super) fn on_checkpointed(&self, synced: Synced) {
        let Inner { removed, released, .. } = &mut *self.inner.borrow_mut();
        released.extend(synced.removed.into_iter().filter(|file| removed.remove(file)));
    }

    /// Frees a file's space at once. Its names stay for as long as a checkpoint expects them.
    async fn remove(&self, file: FileId) -> Result<()> {
        let Some(pair) = self.pair(file).await? else { return Ok(()) };
        {
            let inner = &mut *self.inner.borrow_mut();
            inner.written.remove(&file);
            inner.pairs.remove(&file);
            inner.dirty.remove(&file);
            inner.removed.insert(file);
        }
        self.cut_short(&pair).await
    }

    /// Leaves the main store with at most these files.
    pub(super) async fn keep(&self, wanted: &BTreeSet<FileId>) -> Result<()> {
        let others =
            Vec::from_iter(self.inner.borrow().written.keys().copied().filter(|file| !wanted.contains(file)));
        for file in others {
            self.remove(file).await?;
        }
        Ok(())
    }

    async fn unlink(&self, files: BTreeSet<FileId>) -> Result<()> {
        for file in files {
            for dir in [FILES, SUMS] {
                if_found(self.storage.unlink(&path_of(dir, file)).await)?;
            }
        }
        Ok(())
    }

    /// Unlinks the files that no checkpoint names any more. Only a change may call it, since it must not race with one.
    async fn unlink_released(&self) -> Result<()> {
        let released = std::mem::take(&mut self.inner.borrow_mut().released);
        self.unlink(released).await
    }

    /// Unlinks every file that is not written. The journal brings back those that are needed.
    pub(super) async fn unlink_strays(&self) -> Result<()> {
        let mut strays = ids_in(&self.storage, FILES).await?;
        strays.extend(ids_in(&self.storage, SUMS).await?);
        strays.retain(|file| !self.inner.borrow().written.contains_key(file));
        self.unlink(strays).await
    }
}
