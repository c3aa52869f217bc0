//! Where this process has changed files, and with which entries. A direct read must not miss such a change.
//!
//! Stripes of files share the slots of a table by a hash. A collision only sends a read through the store.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use super::board::hash;
use super::protocol::{Change, FileId};

const STRIPE_BYTES: u64 = 16 << 10;
/// A replica applies an entry within about 75 ms. At 20,000 small writes a second, a tenth of so many slots is then in use.
const SLOTS: u64 = 1 << 14;
/// A longer change takes the one slot that stands for its whole file.
const STRIPES_MAX: u64 = 256;

#[derive(Default)]
struct Slot {
    unanswered: AtomicU64,
    /// An entry that includes all answered changes.
    index: AtomicU64,
}

/// See the module.
pub(super) struct Recent(Vec<Slot>);

impl Default for Recent {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Slot::default()).collect())
    }
}

/// The bytes whose content a change determines.
pub(super) fn touched_by(change: &Change) -> impl Iterator<Item = (FileId, Range<u64>)> {
    let (one, rows) = match change {
        Change::Write { file, offset, data, .. } => {
            (Some((*file, *offset..offset.saturating_add(data.len() as u64))), &[][..])
        }
        Change::Punch { file, bytes } => (Some((*file, bytes.clone())), &[][..]),
        Change::SetLen { file, .. } => (Some((*file, 0..u64::MAX)), &[][..]),
        Change::Writes { rows, .. } => (None, &rows[..]),
        _ => (None, &[][..]),
    };
    one.into_iter().chain(rows.iter().map(|row| (row.file, row.bytes())))
}

/// Stripes count from 1, because 0 stands for the whole file.
fn stripes(bytes: &Range<u64>) -> Range<u64> {
    1 + bytes.start / STRIPE_BYTES..1 + bytes.end.div_ceil(STRIPE_BYTES)
}

impl Recent {
    fn slot(&self, file: FileId, stripe: u64) -> &Slot {
        &self.0[usize::try_from((hash(file) + stripe) % SLOTS).expect("the table is short")]
    }

    fn slots_of_change(&self, file: FileId, bytes: &Range<u64>) -> impl Iterator<Item = &Slot> {
        let stripes = Some(stripes(bytes)).filter(|all| all.end.saturating_sub(all.start) <= STRIPES_MAX);
        stripes.unwrap_or(0..1).map(move |stripe| self.slot(file, stripe))
    }

    /// To be called before the change is sent.
    pub(super) fn on_submitted(&self, file: FileId, bytes: &Range<u64>) {
        for slot in self.slots_of_change(file, bytes) {
            slot.unanswered.fetch_add(1, SeqCst);
        }
    }

    pub(super) fn on_answered(&self, file: FileId, bytes: &Range<u64>, index: u64) {
        for slot in self.slots_of_change(file, bytes) {
            slot.index.fetch_max(index, SeqCst);
            slot.unanswered.fetch_sub(1, SeqCst);
        }
    }

    /// Whether files with the entries up to `applied` have every change of these bytes.
    pub(super) fn are_applied(&self, file: FileId, bytes: &Range<u64>, applied: u64) -> bool {
        let mut slots = stripes(bytes).chain([0]).map(|stripe| self.slot(file, stripe));
        slots.all(|slot| slot.unanswered.load(SeqCst) == 0 && slot.index.load(SeqCst) <= applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_holds_up_the_reads_that_it_overlaps_until_it_is_applied() {
        for (changed, is_elsewhere_free) in [(4096..8192, true), (0..u64::MAX, false)] {
            let recent = Recent::default();
            recent.on_submitted(7, &changed);
            assert!(!recent.are_applied(7, &(8191..8192), u64::MAX));
            recent.on_answered(7, &changed, 20);
            assert!(!recent.are_applied(7, &(0..1 << 18), 19));
            assert!(recent.are_applied(7, &(0..1 << 18), 20));
            assert_eq!(recent.are_applied(7, &(1 << 20..2 << 20), 19), is_elsewhere_free);
            assert!(recent.are_applied(8, &(4096..8192), 19));
        }
    }
}
