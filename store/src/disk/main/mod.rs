//! The main store: each file's content, and beside it a checksum for each block.
//!
//! This file opens, syncs and removes files; `change` writes them, `read` reads them, `sums` keeps their checksums, `usage` measures them,
//! and `permits` lets clients read them.
//!
//! Invariants:
//! - [`Written`] alone says where a file has data. A hole, a short file or a zeroed checksum inside a written region is damage;
//! - whatever a checkpoint's copy of [`Written`] names is synced before that checkpoint, and stays until a later one lacks it;
//! - a file may be longer or shorter here than the state says.

mod change;
mod permits;
mod read;
mod sums;
mod usage;

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::Range;
use std::task::{Poll, Waker};

use bytes::Bytes;
use csnap_storage::replicated::protocol::FileId;
use csnap_storage::{Access, StorageError, VolumeStorage};
use futures_util::future::join_all;

pub(crate) use self::change::{edges_of, is_batched};
use self::permits::Permits;
pub use self::read::Blocks;
pub(crate) use self::read::READ_BYTES_MAX;
use super::progress::Progress;
use super::written::Written;
use super::{DiskError, Result, Sizes, if_found, private, sectors, sync_dir};
use crate::canary::Flaw;
use crate::{BLOCK, ReplicaId, len_of};
use csnap_storage::replicated::board::Board;
use csnap_storage::replicated::sums::{self as checksums, LISTED_MAX, STAMP_BYTES, STAMPS_PER_RUN};

pub(super) const FILES: &str = "files";
pub(super) const SUMS: &str = "sums";

/// The bounds of [`Inner::open_max`]. With the upper, a sync is forced at most once
/// in 8,192 writes, which is rarer than checkpoints are.
const OPEN_MAX: [usize; 2] = [16, 16_384];

/// A delta of the checkpoint verifies the names of so many open files, in turn.
const NAME_CHECKS_MAX: usize = 64;

/// A list holds at most one checksum for so many bytes of a segment, so that the small files of a simulation get pages too.
const SEGMENT_BYTES_PER_LISTED: u64 = 16 << 10;

/// So many files are checked or measured at once.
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
    /// Beyond so many open files, those that are synced are closed. Half as many may be dirty.
    open_max: usize,
    /// The last file whose name was verified.
    name_checked: FileId,
    /// The files that need a sync, each with the clock of its last change.
    dirty: BTreeMap<FileId, u64>,
    /// Counts changes, also across restarts. Stamps are taken from it.
    clock: u64,
    /// Files that were removed and cut short. The last checkpoint may still name the first set, and no longer names the second.
    removed: BTreeSet<FileId>,
    released: BTreeSet<FileId>,
    /// Bytes that resyncs have written since the last sync.
    patched_bytes: u64,
    /// The files in which a read has met a bad sector since their last repair.
    unreadable: BTreeMap<FileId, StorageError>,
    syncs: Syncs,
    usage: usage::Usage,
    permits: Permits,
}

/// The kernel reports an error to only one of two syncs of a file, so a checkpoint also depends on those that changes make by themselves.
#[derive(Default)]
struct Syncs {
    begun: u64,
    /// By their numbers.
    running: BTreeSet<u64>,
    /// Of any sync.
    failure: Option<DiskError>,
    waiters: Vec<Waker>,
}

/// What a checkpoint stores of the main store, and the files that it no longer needs.
pub(super) struct Synced {
    pub(super) written: Bytes,
    removed: BTreeSet<FileId>,
}

pub(super) struct Main<S: VolumeStorage> {
    storage: S,
    id: ReplicaId,
    listed_max: usize,
    /// The stamps of this run begin here.
    first_stamp: u64,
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
    Ok(padded(storage.read(file, start, len).await?, len))
}

pub(super) fn padded(found: Bytes, len: usize) -> Bytes {
    if found.len() == len { found } else { [&found[..], &vec![0; len - found.len()]].concat().into() }
}

impl<S: VolumeStorage> Main<S> {
    pub(super) fn new(
        storage: S,
        written: Written,
        Progress { id, starts, .. }: Progress,
        sizes: Sizes,
    ) -> Self {
        // Above every stamp of an earlier start, also one that a power loss has undone.
        let clock = starts * STAMPS_PER_RUN;
        assert!(written.last_run() < starts || starts == 0, "a run begins above every stamp");
        let inner = Inner {
            written,
            pairs: BTreeMap::new(),
            open_max: (sizes.descriptors / 2).clamp(OPEN_MAX[0], OPEN_MAX[1]),
            name_checked: 0,
            dirty: BTreeMap::new(),
            clock,
            removed: BTreeSet::new(),
            released: BTreeSet::new(),
            patched_bytes: 0,
            unreadable: BTreeMap::new(),
            syncs: Syncs::default(),
            usage: usage::Usage::default(),
            permits: Permits::new(Board::private(1).into()),
        };
        let listed_max = len_of(0..sizes.segment_bytes / SEGMENT_BYTES_PER_LISTED).min(LISTED_MAX);
        Self { storage, id, listed_max, first_stamp: clock, inner: RefCell::new(inner) }
    }

    fn written(&self) -> Ref<'_, Written> {
        Ref::map(self.inner.borrow(), |inner| &inner.written)
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.written().data_bytes()
    }

    fn has_region(&self, file: FileId, region: u64) -> bool {
        self.written().form(file, region).is_some()
    }

    /// The files that are missing, or older than the checkpoint knows them. It also measures every file.
    pub(super) async fn damaged_files(&self) -> Result<Vec<FileId>> {
        let (files, mut damaged) = (Vec::from_iter(self.written().files.keys().copied()), Vec::new());
        let check = async |file: &FileId| match self.pair(*file).await? {
            Some(pair) => {
                self.measure(&pair).await;
                self.check_stamp(&pair).await
            }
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
        let is_written = || self.written().files.contains_key(&file);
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
        let (pair, Inner { pairs, dirty, open_max, .. }) =
            (opened.ok_or(DAMAGED)?, &mut *self.inner.borrow_mut());
        if pairs.len() >= *open_max {
            pairs.retain(|file, _| dirty.contains_key(file));
        }
        Ok(Some(pairs.entry(file).or_insert(pair).clone()))
    }

    /// Creates the file if it is not written.
    async fn pair_to_change(&self, file: FileId) -> Result<Pair<S::File>> {
        if let Some(pair) = self.pair(file).await? {
            self.check_stamp(&pair).await?;
            return self.stamp_for_this_run(&pair).await.map(|()| pair);
        }
        let pair = self.open(file, true).await?;
        self.cut_short(&pair).await?;
        self.stamp(&pair).await?;
        Ok(pair)
    }

    /// Frees everything but the block of the stamp.
    async fn cut_short(&self, pair: &Pair<S::File>) -> Result<()> {
        self.storage.set_len(&pair.data, 0).await?;
        Ok(self.storage.set_len(&pair.sums, BLOCK).await?)
    }

    async fn check_stamp(&self, pair: &Pair<S::File>) -> Result<()> {
        // A read can race with a write of the stamp.
        for _ in 0..3 {
            let Some(expected) = self.written().files.get(&pair.id).map(|file| file.stamp) else {
                return Ok(());
            };
            let found = checksums::decode_stamp(
                self.id,
                pair.id,
                &sectors::read(&self.storage, &pair.sums, 0..STAMP_BYTES as u64).await?.0,
            );
            // After a failed sync, a file may have older content with matching checksums.
            self.inner.borrow().syncs.failure.clone().map_or(Ok(()), Err)?;
            if found >= Some(expected) || Flaw::TrustOlderFile.is_on() {
                return Ok(());
            }
        }
        // The old stamp can show before the sync reports its failure.
        self.wait_for_syncs().await?;
        Err(DAMAGED)
    }

    /// Ends a change.
    async fn stamp(&self, pair: &Pair<S::File>) -> Result<()> {
        let stamp = self.inner.borrow().clock + 1;
        sectors::write(&self.storage, &pair.sums, 0, checksums::encode_stamp(self.id, pair.id, stamp).into())
            .await?;
        self.note_change(pair, |written| written.files.or_default(pair.id).stamp = stamp);
        self.inner.borrow().permits.show_stamp(pair.id, stamp);
        let is_due = self.inner.borrow().dirty.len() >= self.inner.borrow().open_max / 2;
        if is_due { self.sync().await } else { Ok(()) }
    }

    /// Records what has been written. A dirty file stays open, so that its sync learns of every error.
    fn note_change(&self, pair: &Pair<S::File>, record: impl FnOnce(&mut Written)) {
        let inner = &mut *self.inner.borrow_mut();
        record(&mut inner.written);
        inner.clock += 1;
        inner.pairs.entry(pair.id).or_insert_with(|| pair.clone());
        inner.dirty.insert(pair.id, inner.clock);
        inner.removed.remove(&pair.id);
        inner.released.remove(&pair.id);
    }

    async fn sync_files(&self, files: Vec<S::File>) -> Result<()> {
        // After a failed sync the replay writes everything again, but perhaps without changing a length.
        let synced = self.storage.sync_together(&files).await;
        if let Err(error) = &synced {
            self.inner.borrow_mut().syncs.failure.get_or_insert(error.clone().into());
            self.revoke_all();
            // The error may be that of any file.
            let open = Vec::from_iter(self.inner.borrow().pairs.values().cloned());
            for file in files.iter().chain(open.iter().flat_map(|pair| [&pair.data, &pair.sums])) {
                self.storage.forget_unwritten(file).await;
            }
        }
        Ok(synced?)
    }

    /// Makes every change durable that has ended.
    async fn sync(&self) -> Result<()> {
        self.track(self.sync_dirty()).await
    }

    async fn sync_dirty(&self) -> Result<()> {
        let dirty: Vec<_> = {
            let inner = &mut *self.inner.borrow_mut();
            inner.patched_bytes = 0;
            inner.dirty.iter().map(|(file, clock)| (*clock, inner.pairs[file].clone())).collect()
        };
        let files = dirty.iter().flat_map(|(_, pair)| [&pair.data, &pair.sums]);
        self.sync_files(files.cloned().collect()).await?;
        sync_dir(&self.storage, &private(FILES)).await?;
        sync_dir(&self.storage, &private(SUMS)).await?;
        for files in dirty.chunks(CHECKS_MAX) {
            join_all(files.iter().map(|(_, pair)| self.measure(pair))).await;
        }
        let still = &mut self.inner.borrow_mut().dirty;
        for (clock, pair) in dirty {
            if still.get(&pair.id) == Some(&clock) {
                still.remove(&pair.id);
            }
        }
        Ok(())
    }

    async fn track(&self, sync: impl Future<Output = Result<()>>) -> Result<()> {
        let number = {
            let syncs = &mut self.inner.borrow_mut().syncs;
            syncs.begun += 1;
            syncs.running.insert(syncs.begun);
            syncs.begun
        };
        let synced = sync.await;
        let syncs = &mut self.inner.borrow_mut().syncs;
        syncs.running.remove(&number);
        syncs.failure = syncs.failure.take().or(synced.clone().err());
        syncs.waiters.drain(..).for_each(Waker::wake);
        synced
    }

    /// Waits for the syncs that have begun. Fails if any sync has failed.
    async fn wait_for_syncs(&self) -> Result<()> {
        let begun = self.inner.borrow().syncs.begun;
        poll_fn(|context| {
            let syncs = &mut self.inner.borrow_mut().syncs;
            if syncs.running.first().is_some_and(|oldest| *oldest <= begun) {
                syncs.waiters.push(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(syncs.failure.clone().map_or(Ok(()), Err))
        })
        .await
    }

    /// Syncs everything, for a whole checkpoint or a delta.
    pub(super) async fn sync_all(&self, is_whole: bool) -> Result<Synced> {
        let synced = {
            let Inner { written, removed, .. } = &mut *self.inner.borrow_mut();
            let delta = written.take_delta();
            let written = if is_whole { crate::encode(written) } else { crate::encode(&delta) };
            Synced { written, removed: removed.clone() }
        };
        self.sync().await?;
        self.wait_for_syncs().await?;
        self.check_names(if is_whole { usize::MAX } else { NAME_CHECKS_MAX }).await?;
        Ok(synced)
    }

    /// Fails if one of the next `most` open files has lost its name. Those that are synced are closed, so their next use finds that out.
    async fn check_names(&self, most: usize) -> Result<()> {
        let open: Vec<_> = {
            let Inner { pairs, dirty, name_checked, .. } = &mut *self.inner.borrow_mut();
            let in_turn = pairs.range(*name_checked..).chain(pairs.range(..*name_checked));
            let mut open = Vec::from_iter(in_turn.take(most).map(|(_, pair)| pair.clone()));
            *name_checked = open.last().map_or(0, |pair| pair.id);
            for synced in open.extract_if(.., |pair| !dirty.contains_key(&pair.id)) {
                pairs.remove(&synced.id);
            }
            open
        };
        for pair in open {
            for (dir, file) in [(FILES, &pair.data), (SUMS, &pair.sums)] {
                let named = if_found(self.storage.stat(&path_of(dir, pair.id)).await)?;
                let is_same =
                    named.map(|stat| stat.identity) == Some(self.storage.stat_file(file).await?.identity);
                if !is_same && self.written().files.contains_key(&pair.id) {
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
        self.stamp_for_this_run(&pair).await?;
        {
            let inner = &mut *self.inner.borrow_mut();
            inner.permits.revoke_regions(file, inner.written.regions(file, 0..u64::MAX));
            inner.written.remove_file(file);
            inner.pairs.remove(&file);
            inner.dirty.remove(&file);
            inner.unreadable.remove(&file);
            inner.usage.remove(file);
            inner.removed.insert(file);
        }
        self.cut_short(&pair).await
    }

    /// Leaves the main store with at most these files.
    pub(super) async fn keep(&self, wanted: &BTreeSet<FileId>) -> Result<()> {
        let others =
            Vec::from_iter(self.written().files.keys().copied().filter(|file| !wanted.contains(file)));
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
        strays.retain(|file| !self.written().files.contains_key(file));
        self.unlink(strays).await
    }
}
