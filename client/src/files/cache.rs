//! The cache of open layers and arenas.
//!
//! A volume with thousands of snapshots lies in as many layers, and opening one takes as long as ten reads. So an attachment
//! keeps as many as its process can afford, and beyond that evicts by second chance.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use csnap_proto::{Layer, Location, Term};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An attachment keeps this many, whatever the others have taken.
const KEPT_MIN: usize = 64;

/// A file that is alone in its block takes 600 bytes there, less than the kernel needs for it.
const FILES_PER_BLOCK: usize = 64;

/// Names a file that no longer changes where it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileId {
    Layer(Layer),
    Arena(Term, u32),
}

impl From<Location> for FileId {
    fn from(location: Location) -> Self {
        Self::Arena(location.term, location.arena)
    }
}

type BlockKey = (bool, u64, u64);

impl FileId {
    pub(super) fn path(self) -> String {
        match self {
            Self::Layer(layer) => layer.path(),
            Self::Arena(term, number) => format!("store/{term}/{number}"),
        }
    }

    /// Its block, and its index there.
    fn place(self) -> (BlockKey, usize) {
        let (is_layer, group, number) = match self {
            Self::Layer(layer) => (true, layer.volume.0, layer.epoch.0),
            Self::Arena(term, number) => (false, term.0, number.into()),
        };
        ((is_layer, group, number / FILES_PER_BLOCK as u64), super::as_len(number % FILES_PER_BLOCK as u64))
    }
}

/// The open files of one attachment.
pub(super) struct OpenFiles<F> {
    budget: Arc<Semaphore>,
    /// None is empty.
    blocks: BTreeMap<BlockKey, Box<Block<F>>>,
    /// Each file once, the next candidate for eviction first.
    clock: VecDeque<(FileId, Option<OwnedSemaphorePermit>)>,
}

/// Files with consecutive numbers. Megabytes of data pass the processor's cache between two lookups, so a lookup touches dense memory.
struct Block<F> {
    files: [Option<F>; FILES_PER_BLOCK],
    /// Since each was last a candidate for eviction.
    was_read: [bool; FILES_PER_BLOCK],
}

impl<F: Clone> OpenFiles<F> {
    pub(super) fn new(budget: Arc<Semaphore>) -> Self {
        Self { budget, blocks: BTreeMap::new(), clock: VecDeque::new() }
    }

    pub(super) fn get(&mut self, id: FileId) -> Option<F> {
        let (block, at) = id.place();
        let block = self.blocks.get_mut(&block)?;
        block.was_read[at] = true;
        block.files[at].clone()
    }

    /// Keeps one more file, or this one instead of another.
    pub(super) fn insert(&mut self, id: FileId, file: F) {
        if self.get(id).is_some() {
            return;
        }
        let permit = match self.budget.clone().try_acquire_owned().ok() {
            None if self.clock.len() >= KEPT_MIN => self.evict(),
            permit => permit,
        };
        let (block, at) = id.place();
        let empty = || Block { files: std::array::from_fn(|_| None), was_read: [false; FILES_PER_BLOCK] };
        let block = self.blocks.entry(block).or_insert_with(|| Box::new(empty()));
        (block.files[at], block.was_read[at]) = (Some(file), false);
        self.clock.push_back((id, permit));
    }

    /// A different file each time.
    pub(super) fn next_in_turn(&mut self) -> Option<FileId> {
        let id = self.clock.front()?.0;
        self.clock.rotate_left(1);
        Some(id)
    }

    pub(super) fn remove(&mut self, id: FileId) {
        if let Some(at) = self.clock.iter().rposition(|(other, _)| *other == id) {
            self.clock.remove(at);
            self.take(id);
        }
    }

    pub(super) fn clear(&mut self) {
        self.blocks.clear();
        self.clock.clear();
    }

    fn take(&mut self, id: FileId) {
        let (block, at) = id.place();
        let files = &mut self.blocks.get_mut(&block).expect("a file on the clock is in its block").files;
        files[at] = None;
        if files.iter().all(Option::is_none) {
            self.blocks.remove(&block);
        }
    }

    /// Closes the first file that was not read since its last turn, and returns its permit.
    fn evict(&mut self) -> Option<OwnedSemaphorePermit> {
        loop {
            let (id, permit) = self.clock.pop_front().expect("there are many");
            let (block, at) = id.place();
            let block = self.blocks.get_mut(&block).expect("a file on the clock is in its block");
            if !std::mem::take(&mut block.was_read[at]) {
                self.take(id);
                return permit;
            }
            self.clock.push_back((id, permit));
        }
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::{Epoch, VolumeId};

    use super::*;

    fn layer(epoch: u64) -> FileId {
        FileId::Layer(Layer { volume: VolumeId(7), epoch: Epoch(epoch) })
    }

    #[test]
    fn attachments_share_a_budget_and_keep_what_they_read() {
        let budget = Arc::new(Semaphore::new(100));
        let reading_all = || {
            let mut open = OpenFiles::new(budget.clone());
            for epoch in 0..500 {
                open.insert(layer(epoch), epoch);
                assert_eq!(open.get(layer(0)), Some(0), "it is read all the time");
            }
            open
        };
        let (mut first, second) = (reading_all(), reading_all());
        assert_eq!((first.clock.len(), second.clock.len()), (100, KEPT_MIN));
        assert!(second.blocks.len() <= 3, "a block goes with its last file");
        assert_eq!(first.get(FileId::Arena(Term(7), 0)), None);
        let next = first.next_in_turn().expect("there are many");
        first.remove(next);
        assert_eq!((first.get(next), budget.available_permits()), (None, 1));
        drop(first);
        assert_eq!(budget.available_permits(), 100);
    }
}
