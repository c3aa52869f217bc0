//! Which branches of a map memory has, so that whoever lets memory go need not look at all the others.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

/// Clones of a map share their slots, and so this record of them.
#[derive(Debug)]
struct Paged<K> {
    /// Those that a file has too, by the keys that they are filed under, with what they take, bytes; the first one that came is the
    /// first. Some may be gone.
    pages: RefCell<VecDeque<(K, u64)>>,
    bytes: Cell<u64>,
    has_pages: Cell<bool>,
}

#[derive(Debug)]
pub(super) struct Resident<K> {
    paged: Rc<Paged<K>>,
    /// Those that changed since a file had them.
    changed: VecDeque<K>,
    /// So many of these may be in a file by now.
    to_visit: usize,
    /// The last checkpoint after which they were looked at.
    visited: u64,
}

impl<K> Default for Resident<K> {
    fn default() -> Self {
        Self {
            paged: Rc::new(Paged {
                pages: RefCell::default(),
                bytes: Cell::default(),
                has_pages: Cell::default(),
            }),
            changed: VecDeque::new(),
            to_visit: 0,
            visited: 0,
        }
    }
}

impl<K> Resident<K> {
    /// For a clone of the map.
    pub(super) fn share(&self) -> Self {
        Self { paged: Rc::clone(&self.paged), changed: VecDeque::new(), to_visit: 0, visited: 0 }
    }

    /// A file has a part of the map.
    pub(super) fn note_pages(&self) {
        self.paged.has_pages.set(true);
    }

    pub(super) fn has_pages(&self) -> bool {
        self.paged.has_pages.get()
    }

    /// A branch that a file has came to memory, or one that is in memory came to a file.
    pub(super) fn came(&self, filed: K, bytes: u64) {
        self.paged.pages.borrow_mut().push_back((filed, bytes));
        self.paged.bytes.set(self.paged.bytes.get() + bytes);
    }

    /// What those take that a file has too, bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.paged.bytes.get()
    }

    pub(super) fn pages(&self) -> usize {
        self.paged.pages.borrow().len()
    }

    /// The first one that came.
    pub(super) fn pop(&mut self) -> Option<(K, u64)> {
        let (filed, bytes) = self.paged.pages.borrow_mut().pop_front()?;
        self.paged.bytes.set(self.paged.bytes.get() - bytes);
        Some((filed, bytes))
    }

    /// No file has this one any more, or yet.
    pub(super) fn changed(&mut self, filed: K) {
        self.changed.push_back(filed);
    }

    /// How many changed, those that are gone among them.
    pub(super) fn changes(&self) -> usize {
        self.changed.len()
    }

    /// These changed, and no others.
    pub(super) fn only_changed(&mut self, changed: VecDeque<K>) {
        (self.to_visit, self.changed) = (changed.len(), changed);
    }

    /// One that changed, of which it is not known whether the last checkpoint has it.
    pub(super) fn next_changed(&mut self, checkpoint: u64) -> Option<K> {
        if std::mem::replace(&mut self.visited, checkpoint) != checkpoint {
            self.to_visit = self.changed.len();
        }
        self.to_visit = self.to_visit.checked_sub(1)?;
        self.changed.pop_front()
    }
}
