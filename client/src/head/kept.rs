//! Layers that are kept open for the next read.
//!
//! A volume that had a snapshot every hour lies in thousands of layers, and to open one takes as long as ten reads. So an attachment keeps
//! as many as its process can afford; beyond, those go that were not read for a while (second chance).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, LazyLock};

use csnap_proto::descriptors::Descriptors;
use csnap_proto::limits::CONNECTIONS_MAX;
use csnap_proto::{Layer, VolumeId};
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// So many an attachment keeps, whatever the others have taken.
const KEPT_MIN: usize = 64;

/// Its content and its sums.
const FILES_PER_LAYER: usize = 2;

/// A layer that is alone on its shelf takes 600 bytes there, less than the kernel has for its files.
const EPOCHS_PER_SHELF: usize = 64;

/// A permit for each layer that this process can afford.
static BUDGET: LazyLock<Arc<Semaphore>> = LazyLock::new(|| {
    let spare = Descriptors::new(getrlimit(Resource::Nofile).current).spare(CONNECTIONS_MAX);
    Arc::new(Semaphore::new((spare / FILES_PER_LAYER).min(Semaphore::MAX_PERMITS)))
});

/// Those of one attachment. What is let go is returned, for closing may wait for the disk.
#[derive(Debug)]
pub(super) struct Kept<F> {
    budget: Arc<Semaphore>,
    /// By volume and number; none is empty.
    shelves: BTreeMap<(VolumeId, u64), Box<Shelf<F>>>,
    /// Each layer once.
    turns: VecDeque<Turn>,
}

/// Layers of epochs in a row. Between two reads of a layer the processor's caches have seen megabytes of content, so what is looked at
/// to find one is dense, and what only [`Turn`]s need is elsewhere.
#[derive(Debug)]
struct Shelf<F> {
    files: [Option<F>; EPOCHS_PER_SHELF],
    /// Since each was last about to be let go.
    was_read: [bool; EPOCHS_PER_SHELF],
}

#[derive(Debug)]
struct Turn {
    layer: Layer,
    permit: Option<OwnedSemaphorePermit>,
}

impl<F> Default for Kept<F> {
    fn default() -> Self {
        Self { budget: BUDGET.clone(), shelves: BTreeMap::new(), turns: VecDeque::new() }
    }
}

impl<F: Clone> Kept<F> {
    pub(super) fn get(&mut self, layer: Layer) -> Option<F> {
        let (shelf, at) = place_of(layer);
        let shelf = self.shelves.get_mut(&shelf)?;
        let file = shelf.files[at].clone()?;
        shelf.was_read[at] = true;
        Some(file)
    }

    /// Keeps one more, or this one instead of another.
    pub(super) fn keep(&mut self, layer: Layer, file: F) -> Option<F> {
        if self.peek(layer).is_some() {
            return Some(file);
        }
        let (permit, let_go) = match self.budget.clone().try_acquire_owned().ok() {
            None if self.turns.len() >= KEPT_MIN => {
                let Turn { layer, permit } = self.first_unread();
                (permit, self.take(layer))
            }
            permit => (permit, None),
        };
        let (shelf, at) = place_of(layer);
        let empty = || Shelf { files: std::array::from_fn(|_| None), was_read: [false; EPOCHS_PER_SHELF] };
        let shelf = self.shelves.entry(shelf).or_insert_with(|| Box::new(empty()));
        (shelf.files[at], shelf.was_read[at]) = (Some(file), false);
        self.turns.push_back(Turn { layer, permit });
        let_go
    }

    /// Another one each time.
    pub(super) fn next_in_turn(&mut self) -> Option<(Layer, F)> {
        let layer = self.turns.front()?.layer;
        self.turns.rotate_left(1);
        Some((layer, self.peek(layer).expect("only what is kept has a turn").clone()))
    }

    /// Lets go of one whose turn it just was.
    pub(super) fn remove(&mut self, layer: Layer) -> Option<F> {
        self.turns.remove(self.turns.iter().rposition(|turn| turn.layer == layer)?);
        self.take(layer)
    }

    fn peek(&self, layer: Layer) -> Option<&F> {
        let (shelf, at) = place_of(layer);
        self.shelves.get(&shelf)?.files[at].as_ref()
    }

    fn take(&mut self, layer: Layer) -> Option<F> {
        let (shelf, at) = place_of(layer);
        let files = &mut self.shelves.get_mut(&shelf)?.files;
        let file = files[at].take();
        if files.iter().all(Option::is_none) {
            self.shelves.remove(&shelf);
        }
        file
    }

    /// Takes the first turn of a layer that was not read since its last one.
    fn first_unread(&mut self) -> Turn {
        loop {
            let turn = self.turns.pop_front().expect("there are many");
            let (shelf, at) = place_of(turn.layer);
            let shelf = self.shelves.get_mut(&shelf).expect("only what is kept has a turn");
            if !std::mem::take(&mut shelf.was_read[at]) {
                return turn;
            }
            self.turns.push_back(turn);
        }
    }
}

/// The shelf of a layer, and its place there.
fn place_of(layer: Layer) -> ((VolumeId, u64), usize) {
    let (number, at) = (layer.epoch.0 / EPOCHS_PER_SHELF as u64, layer.epoch.0 % EPOCHS_PER_SHELF as u64);
    ((layer.volume, number), usize::try_from(at).expect("below 64"))
}

#[cfg(test)]
mod tests {
    use csnap_proto::Epoch;

    use super::*;

    fn layer(epoch: u64) -> Layer {
        Layer { volume: VolumeId(7), epoch: Epoch(epoch) }
    }

    #[test]
    fn attachments_share_a_budget_and_keep_what_they_read() {
        let budget = Arc::new(Semaphore::new(100));
        let reading_all = || {
            let mut kept = Kept { budget: budget.clone(), ..Kept::default() };
            for epoch in 0..500 {
                kept.keep(layer(epoch), epoch);
                assert_eq!(kept.get(layer(0)), Some(0), "it is read all the time");
            }
            kept
        };
        let (mut first, second) = (reading_all(), reading_all());
        assert_eq!((first.turns.len(), second.turns.len()), (100, KEPT_MIN));
        assert!(second.shelves.len() <= 3, "shelves go with their last layer");
        let (next, file) = first.next_in_turn().expect("there are many");
        assert_eq!((first.remove(next), first.remove(next)), (Some(file), None));
        assert_eq!(budget.available_permits(), 1);
        drop(first);
        assert_eq!(budget.available_permits(), 100);
    }
}
