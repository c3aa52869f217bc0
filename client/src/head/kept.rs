//! Layers that are kept open for the next read.
//!
//! A volume that had a snapshot every hour lies in thousands of layers, and to open one takes as long as ten reads. So an attachment keeps
//! as many as its process can afford; beyond, those go that were not read for a while (second chance).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, LazyLock};

use csnap_proto::Layer;
use csnap_proto::descriptors::Descriptors;
use csnap_proto::limits::CONNECTIONS_MAX;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// So many an attachment keeps, whatever the others have taken.
const KEPT_MIN: usize = 64;

/// Its content and its sums.
const FILES_PER_LAYER: usize = 2;

/// A permit for each layer that this process can afford.
static BUDGET: LazyLock<Arc<Semaphore>> = LazyLock::new(|| {
    let spare = Descriptors::new(getrlimit(Resource::Nofile).current).spare(CONNECTIONS_MAX);
    Arc::new(Semaphore::new((spare / FILES_PER_LAYER).min(Semaphore::MAX_PERMITS)))
});

/// Those of one attachment. What is let go is returned, for closing may wait for the disk.
#[derive(Debug)]
pub(super) struct Kept<F> {
    budget: Arc<Semaphore>,
    entries: BTreeMap<Layer, Entry<F>>,
    /// Each of them once.
    turns: VecDeque<Layer>,
}

#[derive(Debug)]
struct Entry<F> {
    file: F,
    /// Since it was last about to be let go.
    was_read: bool,
    permit: Option<OwnedSemaphorePermit>,
}

impl<F> Default for Kept<F> {
    fn default() -> Self {
        Self { budget: BUDGET.clone(), entries: BTreeMap::new(), turns: VecDeque::new() }
    }
}

impl<F: Clone> Kept<F> {
    pub(super) fn get(&mut self, layer: Layer) -> Option<F> {
        let entry = self.entries.get_mut(&layer)?;
        entry.was_read = true;
        Some(entry.file.clone())
    }

    /// Keeps one more, or this one instead of another.
    pub(super) fn keep(&mut self, layer: Layer, file: F) -> Option<F> {
        if self.entries.contains_key(&layer) {
            return Some(file);
        }
        let (permit, let_go) = match self.budget.clone().try_acquire_owned().ok() {
            None if self.entries.len() >= KEPT_MIN => {
                let Entry { permit, file, .. } = self.evict();
                (permit, Some(file))
            }
            permit => (permit, None),
        };
        self.entries.insert(layer, Entry { file, was_read: false, permit });
        self.turns.push_back(layer);
        let_go
    }

    /// Another one each time.
    pub(super) fn next_in_turn(&mut self) -> Option<(Layer, F)> {
        let layer = *self.turns.front()?;
        self.turns.rotate_left(1);
        Some((layer, self.entries[&layer].file.clone()))
    }

    /// Lets go of one whose turn it just was.
    pub(super) fn remove(&mut self, layer: Layer) -> Option<F> {
        self.turns.remove(self.turns.iter().rposition(|other| *other == layer)?);
        self.entries.remove(&layer).map(|entry| entry.file)
    }

    fn evict(&mut self) -> Entry<F> {
        loop {
            let layer = self.turns.pop_front().expect("there are many");
            let entry = self.entries.get_mut(&layer).expect("only what is kept has a turn");
            if !std::mem::take(&mut entry.was_read) {
                return self.entries.remove(&layer).expect("just looked up");
            }
            self.turns.push_back(layer);
        }
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::{Epoch, VolumeId};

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
        assert_eq!((first.entries.len(), second.entries.len()), (100, KEPT_MIN));
        let (next, file) = first.next_in_turn().expect("there are many");
        assert_eq!((first.remove(next), first.remove(next)), (Some(file), None));
        assert_eq!(budget.available_permits(), 1);
        drop(first);
        assert_eq!(budget.available_permits(), 100);
    }
}
