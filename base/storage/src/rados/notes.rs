//! A note is a key of the data object, which the operation that writes the data sets too.
//!
//! Removing a key would cost another operation. So a dropped note stays until a later one in its object takes its key, and an object
//! has only as many keys as it ever had notes at once. Only a write that fails removes its keys.

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::{StreamExt, TryStreamExt, stream};
use rustix::io::Errno;

use super::file::{Handle, OBJECT_BYTES, indexes, object_of, within};
use super::operation::{Keys, Objects, Step};
use super::{Outcome, decode, encode, unless};

const PREFIX: &str = "note.";
const READS_AT_ONCE: usize = 64;

/// The notes of one open file that have not been dropped. Each object has them by the number of their key.
#[derive(Default)]
pub(super) struct Slots(BTreeMap<u64, Vec<Option<Range<u64>>>>);

impl Slots {
    /// The key for the note of a range within one object.
    pub(super) fn take(&mut self, piece: Range<u64>) -> String {
        let slots = self.0.entry(piece.start / OBJECT_BYTES).or_default();
        let free = slots.iter().position(Option::is_none).unwrap_or(slots.len());
        slots.resize(slots.len().max(free + 1), None);
        slots[free] = Some(piece);
        format!("{PREFIX}{free:x}")
    }

    /// Frees the keys of one write.
    pub(super) fn free(&mut self, bytes: &Range<u64>) {
        for index in indexes(bytes) {
            let Some(slots) = self.0.get_mut(&index) else { continue };
            let piece = Some(within(index, bytes));
            slots.iter_mut().filter(|slot| **slot == piece).take(1).for_each(|slot| *slot = None);
            if slots.iter().all(Option::is_none) {
                self.0.remove(&index);
            }
        }
    }
}

pub(super) fn set(key: String, piece: &Range<u64>) -> Step {
    Step::Set(key, format!("{} {}", encode(piece.start), encode(piece.end)))
}

impl Objects {
    /// Reads the keys of every object that the file may have.
    pub(super) async fn notes(&self, file: &Handle) -> Outcome<Vec<Range<u64>>> {
        let indexes = Vec::from_iter(self.may_exist(file.id, 0..u64::MAX).await?.into_iter().flatten());
        let reads = stream::iter(indexes).map(|index| self.notes_of(object_of(file.id, index)));
        reads.buffer_unordered(READS_AT_ONCE).try_concat().await
    }

    async fn notes_of(&self, object: String) -> Outcome<Vec<Range<u64>>> {
        let (mut notes, mut after) = (Vec::new(), String::new());
        loop {
            let page = self.read(&object, (0, 0), Keys::Page { prefix: PREFIX, after: &after });
            let mut page = unless(Errno::NOENT, page.await)?.unwrap_or_default();
            for value in page.values.values() {
                let (start, end) = value.split_once(' ').ok_or(Errno::UCLEAN)?;
                notes.push(decode(start)?..decode(end)?);
            }
            match page.values.pop_last().filter(|_| page.has_more) {
                Some((last, _)) => after = last,
                None => return Ok(notes),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_reused_only_after_its_note_was_dropped() {
        let mut slots = Slots::default();
        let keys = [0..4096, 0..4096, OBJECT_BYTES..OBJECT_BYTES + 4096].map(|bytes| slots.take(bytes));
        assert_eq!(keys, ["note.0", "note.1", "note.0"]);
        slots.free(&(0..4096));
        assert_eq!([8192..12288, 4096..8192].map(|bytes| slots.take(bytes)), ["note.0", "note.2"]);
    }
}
