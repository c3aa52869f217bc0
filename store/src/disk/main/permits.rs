//! Permits for direct reads, and what the main store shows on the [board](csnap_storage::replicated::board).
//!
//! Invariants:
//! - a zone's permits are revoked in the same step in which the form of one of its regions changes, before any data depends on that;
//! - a file gets a stamp of this run before its first change, because clients may still hold the permits of an earlier run;
//! - the board shows a file's stamp once the file has it.

use std::collections::BTreeMap;
use std::sync::Arc;

use csnap_storage::replicated::board::Board;
use csnap_storage::replicated::protocol::{FileId, Permit};
use csnap_storage::replicated::sums::{STAMPS_PER_RUN, ZONE_REGIONS};
use csnap_storage::{Access, VolumeStorage};

use super::{FILES, Main, Pair, SUMS, path_of};
use crate::disk::Result;

pub(super) struct Permits {
    pub(super) board: Arc<Board>,
    /// Where the board has the stamp of each file. Slots are reused only after every permit was revoked.
    slots: BTreeMap<FileId, u64>,
}

impl Permits {
    pub(super) fn new(board: Arc<Board>) -> Self {
        Self { board, slots: BTreeMap::new() }
    }

    pub(super) fn revoke_regions(&self, file: FileId, regions: impl IntoIterator<Item = u64>) {
        regions.into_iter().for_each(|region| self.board.revoke(file, region / ZONE_REGIONS));
    }

    pub(super) fn show_stamp(&self, file: FileId, stamp: u64) {
        if let Some(slot) = self.slots.get(&file) {
            self.board.set_stamp(*slot, stamp);
        }
    }

    fn slot_for(&mut self, file: FileId) -> u64 {
        if self.slots.len() as u64 == self.board.slots() && !self.slots.contains_key(&file) {
            self.board.revoke_all();
            self.slots.clear();
        }
        let next = self.slots.len() as u64;
        *self.slots.entry(file).or_insert(next)
    }
}

impl<S: VolumeStorage> Main<S> {
    pub(in crate::disk) fn use_board(&self, board: Arc<Board>) {
        self.inner.borrow_mut().permits = Permits::new(board);
    }

    pub(super) fn revoke_all(&self) {
        self.inner.borrow().permits.board.revoke_all();
    }

    /// A permit without its floor and its size, which the core knows. `None` for a file that is not written, or after a failed sync.
    pub(in crate::disk) fn permit(&self, file: FileId, zone: u64) -> Option<Permit> {
        let inner = &mut *self.inner.borrow_mut();
        let written = *inner.written.files.get(&file).filter(|_| inner.syncs.failure.is_none())?;
        let stamp_slot = inner.permits.slot_for(file);
        inner.permits.show_stamp(file, written.stamp);
        Some(Permit {
            file,
            floor: u64::MAX,
            size_bytes: 0,
            generations: inner.permits.board.generations(file, zone),
            replica: self.id,
            stamp_slot,
            stamps_end: self.first_stamp + STAMPS_PER_RUN,
            layout: written.layout,
            forms: inner.written.forms(file, zone),
        })
    }

    /// Opens a file's data and checksums for a client, which must not be able to change them.
    pub(in crate::disk) async fn open_to_lend(&self, file: FileId) -> Option<[S::File; 2]> {
        let open = async |dir| self.storage.open_data(&path_of(dir, file), Access::Read).await.ok();
        Some([open(FILES).await?, open(SUMS).await?])
    }

    /// To be called before a change.
    pub(super) async fn stamp_for_this_run(&self, pair: &Pair<S::File>) -> Result<()> {
        let is_of_earlier_run =
            self.written().files.get(&pair.id).is_some_and(|file| file.stamp < self.first_stamp);
        if is_of_earlier_run { self.stamp(pair).await } else { Ok(()) }
    }
}
