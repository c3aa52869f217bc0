//! The files that one process has open, and their locks, for storages that keep neither. Such a lock excludes only the handles of this
//! process; between processes, fencing takes its place.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Run;

/// Held for a writer, or else by [`Storage::try_lock`](crate::Storage::try_lock).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lock(pub(crate) Option<Run>);

/// Clones are the same table.
#[derive(Clone, Default)]
pub(crate) struct OpenFiles(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    /// By file id and the number of the handle.
    locks: BTreeMap<(u64, u64), Option<Lock>>,
    opened: u64,
}

impl Table {
    fn of_file(&self, id: u64) -> impl Iterator<Item = (u64, Option<Lock>)> {
        self.locks.range((id, 0)..=(id, u64::MAX)).map(|((_, number), lock)| (*number, *lock))
    }
}

impl OpenFiles {
    pub(crate) fn open(&self, id: u64) -> Opened {
        let mut table = self.0.lock();
        table.opened += 1;
        let number = table.opened;
        table.locks.insert((id, number), None);
        Opened { files: self.clone(), id, number }
    }

    pub(crate) fn is_open(&self, id: u64) -> bool {
        self.0.lock().of_file(id).next().is_some()
    }
}

/// One handle's entry in the table. Dropping it releases its lock.
pub(crate) struct Opened {
    files: OpenFiles,
    id: u64,
    number: u64,
}

impl Opened {
    fn lock_of_other(&self, table: &Table) -> Option<Lock> {
        table.of_file(self.id).filter(|(number, _)| *number != self.number).find_map(|(_, lock)| lock)
    }

    pub(crate) fn try_lock(&self, wanted: Lock) -> bool {
        let mut table = self.files.0.lock();
        let is_free = self.lock_of_other(&table).is_none();
        table.locks.insert((self.id, self.number), is_free.then_some(wanted));
        is_free
    }

    pub(crate) fn unlock(&self) {
        self.files.0.lock().locks.insert((self.id, self.number), None);
    }

    /// Whether another handle holds this lock.
    pub(crate) fn is_locked_as(&self, lock: Lock) -> bool {
        self.lock_of_other(&self.files.0.lock()) == Some(lock)
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.files.0.lock().locks.remove(&(self.id, self.number));
    }
}
