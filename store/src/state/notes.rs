//! Notes: the exact ranges of the writes that asked for one, until their writer or the server drops them. The store does not know
//! what they mean.
//!
//! A writer drops its notes within a fraction of a second, so they are few, and every checkpoint and delta stores all of them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{Range, RangeInclusive};

use csnap_storage::replicated::protocol::{FileId, NOTES_MAX};
use serde::{Deserialize, Serialize};

type Note = (FileId, u64, u64);

/// Each note is counted, because two writes may have the same range.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Notes(BTreeMap<Note, u8>);

fn all_of(file: FileId) -> RangeInclusive<Note> {
    (file, 0, 0)..=(file, u64::MAX, u64::MAX)
}

impl Notes {
    /// Returns whether there was room.
    pub(super) fn add(&mut self, file: FileId, bytes: Range<u64>) -> bool {
        if self.0.len() >= NOTES_MAX {
            return false;
        }
        let count = self.0.entry((file, bytes.start, bytes.end)).or_default();
        count.checked_add(1).map(|more| *count = more).is_some()
    }

    pub(super) fn drop_exactly(&mut self, file: FileId, ranges: &[Range<u64>]) {
        for bytes in ranges {
            match self.0.entry((file, bytes.start, bytes.end)) {
                Entry::Occupied(mut count) if *count.get() > 1 => *count.get_mut() -= 1,
                Entry::Occupied(last) => drop(last.remove()),
                Entry::Vacant(_) => {}
            }
        }
    }

    pub(super) fn forget_file(&mut self, file: FileId) {
        self.0.extract_if(all_of(file), |_, _| true).for_each(drop);
    }

    pub(crate) fn of(&self, file: FileId) -> impl Iterator<Item = Range<u64>> {
        self.0
            .range(all_of(file))
            .flat_map(|((_, start, end), count)| std::iter::repeat_n(*start..*end, (*count).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_writes_of_one_range_have_a_note_each() {
        let mut notes = Notes::default();
        assert!(notes.add(1, 0..4096) && notes.add(1, 0..4096) && notes.add(2, 0..4096));
        notes.drop_exactly(1, &[0..4096, 0..8192]);
        assert_eq!(notes.of(1).count(), 1);
        notes.forget_file(1);
        assert_eq!([1, 2].map(|file| notes.of(file).count()), [0, 1]);
    }

    #[test]
    fn a_write_beyond_the_limit_gets_no_note() {
        let mut notes = Notes::default();
        assert!((0..NOTES_MAX as u64).all(|at| notes.add(1, at..at + 1)));
        assert!(!notes.add(2, 0..1) && notes.of(2).next().is_none());
    }
}
