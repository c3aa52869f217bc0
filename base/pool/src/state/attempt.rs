//! Using the maps without waiting for the storage.
//!
//! In an [attempt](State::attempt), a page that is not in memory reads as empty and is noted as [`Wanted`]. The caller discards the
//! result, has the pages read, and tries again. To learn which pages a change needs, it is [rehearsed](Rehearsal) on a copy of its volume.
//!
//! Invariant: a page that was read stays available for as long as a `Wanted` names it, however small the cache is. So each retry gets
//! further than the last.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use csnap_proto::ids::VolumeId;
use csnap_storage::StorageError;
use futures_util::{StreamExt, stream};

use super::State;
use super::pages::Paging;
use super::record::{Kept, Record};
use super::volume::Volume;
use crate::pages::{PageFile, ReadLater};

/// Pages that one caller reads at once. The storage's queue also carries the journal.
pub const PAGE_READS_MAX: usize = 16;

/// A page's file and offset.
pub(super) type PageKey = (PageFile, u64);

/// One read of a page, and its result.
#[derive(derive_more::Debug)]
#[debug("{key:?}")]
pub struct PageRead {
    pub(super) key: PageKey,
    pub(super) len: usize,
    pub(super) read: ReadLater,
    pub(super) result: OnceCell<Result<Bytes, StorageError>>,
    pub(super) is_queued: Cell<bool>,
}

impl PageRead {
    /// Reads the page, unless that has been done. A failure is reported when the page is used, as [`State::damage`].
    pub async fn run(&self) {
        if self.result.get().is_none() {
            let _ = self.result.set((self.read)(self.key.1, self.len).await);
        }
    }
}

/// The pages that the attempts at one piece of work did not find in memory.
#[derive(Debug, Default)]
pub struct Wanted(pub(super) BTreeMap<PageKey, Rc<PageRead>>);

impl Wanted {
    fn unread(&self) -> impl Iterator<Item = &Rc<PageRead>> {
        self.0.values().filter(|page| page.result.get().is_none())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it is time for the next attempt.
    pub fn has_arrived(&self) -> bool {
        self.unread().next().is_none()
    }

    /// The reads that no earlier call has returned, for any `Wanted`. The caller must run them.
    pub fn take_reads(&self) -> impl Iterator<Item = Rc<PageRead>> {
        self.unread().filter(|page| !page.is_queued.replace(true)).cloned()
    }

    pub async fn read(&self) {
        stream::iter(self.unread()).for_each_concurrent(PAGE_READS_MAX, |page| page.run()).await;
    }
}

/// An attempt that is running.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) wanted: Wanted,
    /// The wanted pages that this attempt has come to.
    pub(super) seen: BTreeSet<PageKey>,
    pub(super) has_missed: bool,
}

/// While this lives, a page is read only in an attempt, or from a [`Wanted`]. Debug builds assert it; others would wait for the read.
pub struct NoBlocking(Rc<Paging>);

impl Drop for NoBlocking {
    fn drop(&mut self) {
        self.0.must_not_block.set(false);
    }
}

impl State {
    /// The result of `look`, or `None` if it needs pages that must be read first. Those are added to `wanted`. Until the next
    /// [`Self::tidy`], and for as long as `wanted` lives, repeating a successful `look` or its rehearsed changes waits for nothing.
    pub fn attempt<T>(&self, wanted: &mut Wanted, look: impl FnOnce() -> T) -> Option<T> {
        let attempt = Attempt { wanted: std::mem::take(wanted), seen: BTreeSet::new(), has_missed: false };
        let outer = self.paging.attempt.replace(Some(attempt));
        assert!(outer.is_none(), "attempts do not nest");
        // Rehearsed changes take no memory for long.
        let changed = self.paging.changed.get();
        let found = look();
        self.paging.changed.set(changed);
        let attempt = self.paging.attempt.take().expect("it was just put there");
        *wanted = attempt.wanted;
        (!attempt.has_missed).then_some(found)
    }

    /// Whether any map may lie in a file. If not, every attempt succeeds.
    pub fn has_page_files(&self) -> bool {
        self.paging.has_files.get()
    }

    pub fn forbid_blocking(&self) -> NoBlocking {
        self.paging.must_not_block.set(true);
        NoBlocking(Rc::clone(&self.paging))
    }

    /// Begins a rehearsal. Call it within an attempt.
    pub fn rehearsal(&self) -> Rehearsal<'_> {
        Rehearsal { real: self, copy: Self { paging: Rc::clone(&self.paging), ..Self::new(self.pool) } }
    }

    /// Uses the pages that applying `records` would. Call it within an attempt.
    pub fn rehearse(&self, records: &[Record]) {
        let last: BTreeMap<VolumeId, usize> =
            records.iter().zip(0..).filter_map(|(record, at)| Some((record.volume()?, at))).collect();
        let mut rehearsal = self.rehearsal();
        for (at, record) in records.iter().enumerate() {
            match record {
                // Applying it would copy the list of snapshots, which may be long.
                Record::SnapshotCreate { volume, .. } if last[volume] == at => {
                    rehearsal.of(*volume).look_at_current_epoch(*volume)
                }
                _ => rehearsal.apply(record),
            }
        }
    }

    /// Uses the pages that a snapshot of the volume needs, and a description of that snapshot.
    pub fn look_at_current_epoch(&self, volume: VolumeId) {
        if let Some(volume) = self.volume(volume) {
            let _ = (volume.has_blank_layer(), volume.held_within(volume.epoch, volume.epoch).count());
        }
    }
}

/// Records applied to copies of their volumes, only to see which pages that takes.
pub struct Rehearsal<'a> {
    real: &'a State,
    /// Has those volumes with pages that a record has named, and no sessions and no store.
    copy: State,
}

impl Rehearsal<'_> {
    /// A state in which `volume` is as the records have left it.
    pub fn of(&self, volume: VolumeId) -> &State {
        if self.copy.volumes.contains_key(&volume) { &self.copy } else { self.real }
    }

    /// Errors are ignored: a missing page causes them, and the real change reports any other.
    pub fn apply(&mut self, record: &Record) {
        let has_pages = |volume: &&Volume| volume.maps().iter().any(|(_, map)| map.has_pages());
        let Some(real) = record.volume().and_then(|id| self.real.volumes.get(&id)).filter(has_pages) else {
            return;
        };
        if record.check().is_err() {
            return;
        }
        let volume = self.copy.volumes.entry(real.id).or_insert_with(|| real.clone());
        match record {
            // These three also change the store.
            Record::Superseded { birth, runs, .. } => {
                for run in runs {
                    if volume.check_range(run.range).is_ok() {
                        for chunk in run.range.chunks() {
                            if volume.map.head_birth(chunk) < *birth {
                                volume.map.supersede(chunk, *birth, run.place);
                            }
                        }
                    }
                    if run.place != Kept::Zero {
                        volume.count_stored(run.range, run.old_birth, *birth);
                    }
                }
            }
            Record::Reaped { dead, .. } => dead.iter().for_each(|run| drop(volume.reap_run(run))),
            Record::Moved { moves, .. } => {
                for one in moves {
                    volume.map.versions.insert((one.version.chunk, one.version.birth), Kept::Store(one.to));
                }
            }
            Record::SnapshotRename { .. } | Record::SnapshotPriority { .. } | Record::SnapshotHash { .. } => {
            }
            // These only concern dead chunks, which never lie in pages.
            Record::LayerPunched { .. } | Record::LayerSummed { .. } => {}
            _ => drop(self.copy.change(record)),
        }
    }
}
