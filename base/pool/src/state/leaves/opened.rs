//! The leaves that are open, so that those that were opened first can be packed again.

use std::collections::VecDeque;

/// A leaf counts as so many entries at least, so that there are never many however small they are.
const LEAST: usize = 16;

/// Every open leaf is among these, by the key that it is filed under, the first one first; some may be gone.
#[derive(Debug)]
pub(super) struct Opened<K> {
    leaves: VecDeque<(K, usize)>,
    entries: usize,
}

impl<K> Default for Opened<K> {
    fn default() -> Self {
        Self { leaves: VecDeque::new(), entries: 0 }
    }
}

impl<K> Opened<K> {
    /// A leaf was opened, with so many entries, or is filed under another key. What it gains later is not counted: it is split
    /// before that is much.
    pub(super) fn push(&mut self, filed: K, entries: usize) {
        let entries = entries.max(LEAST);
        self.leaves.push_back((filed, entries));
        self.entries += entries;
    }

    /// The first one.
    pub(super) fn pop(&mut self) -> Option<K> {
        let (filed, entries) = self.leaves.pop_front()?;
        self.entries -= entries;
        Some(filed)
    }

    /// What all of them count.
    pub(super) fn entries(&self) -> usize {
        self.entries
    }

    #[cfg(test)]
    pub(super) fn leaves(&self) -> usize {
        self.leaves.len()
    }
}
