//! What the replica knows of its files without asking them: their stamps, and the regions in which they have data.
//!
//! A file that is not here is empty, and a region that is not here is zeros.

use std::ops::Range;

use csnap_storage::replicated::protocol::FileId;
use serde::{Deserialize, Serialize};

use super::checksums::{Layout, REGION_SPAN};
use crate::tracked::{Delta, Tracked};

/// See the module.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Written {
    pub(super) files: Tracked<FileId, WrittenFile>,
    /// By file, and by the region's number divided by 64.
    words: Tracked<(FileId, u64), Word>,
}

pub(super) type WrittenDelta = (Delta<FileId, WrittenFile>, Delta<(FileId, u64), Word>);

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct WrittenFile {
    /// Every change raises it. A checksum file with a lower stamp is an older copy.
    pub(super) stamp: u64,
    pub(super) layout: Layout,
}

/// A bit for each of 64 regions.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Word {
    written: u64,
    paged: u64,
}

/// Where a written region has its checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// In its list, unless the list says that they have moved.
    List,
    Page,
}

impl Written {
    /// Sets a file's regions from `64 * word` on as written, with their checksums in pages. `regions` has a bit for each.
    pub(super) fn set_paged(&mut self, file: FileId, word: u64, regions: u64) {
        self.words.insert((file, word), Word { written: regions, paged: regions });
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.words.values().map(|word| u64::from(word.written.count_ones()) * REGION_SPAN).sum()
    }

    pub(super) fn layout(&self, file: FileId) -> Layout {
        self.files.get(&file).map(|file| file.layout).unwrap_or_default()
    }

    /// `None` for a region that is not written.
    pub(super) fn form(&self, file: FileId, region: u64) -> Option<Form> {
        let (word, bit) = (self.words.get(&(file, region / 64))?, 1 << (region % 64));
        (word.written & bit != 0).then_some(if word.paged & bit == 0 { Form::List } else { Form::Page })
    }

    /// The written ones of these regions.
    pub(super) fn regions(&self, file: FileId, regions: Range<u64>) -> impl Iterator<Item = u64> {
        let set = |(&(_, at), &Word { written, .. }): (&(FileId, u64), &Word)| {
            (0..64).filter(move |bit| written >> bit & 1 == 1).map(move |bit| at * 64 + bit)
        };
        let all = self.words.range((file, regions.start / 64)..=(file, u64::MAX)).flat_map(set);
        all.skip_while(move |region| *region < regions.start).take_while(move |region| *region < regions.end)
    }

    pub(super) fn add(&mut self, file: FileId, region: u64, form: Form) {
        let word = self.words.or_default((file, region / 64));
        word.written |= 1 << (region % 64);
        word.paged |= u64::from(form == Form::Page) << (region % 64);
    }

    /// Returns whether any of the regions was written.
    pub(super) fn remove(&mut self, file: FileId, regions: Range<u64>) -> bool {
        let used = Vec::from_iter(self.regions(file, regions));
        for region in &used {
            let word = self.words.or_default((file, region / 64));
            word.written &= !(1 << (region % 64));
            word.paged &= word.written;
            if word.written == 0 {
                self.words.remove(&(file, region / 64));
            }
        }
        !used.is_empty()
    }

    pub(super) fn remove_file(&mut self, file: FileId) {
        self.files.remove(&file);
        self.words.remove_if((file, 0)..=(file, u64::MAX), |_| true);
    }

    pub(super) fn take_delta(&mut self) -> WrittenDelta {
        (self.files.take_delta(), self.words.take_delta())
    }

    pub(super) fn apply_delta(&mut self, (files, words): WrittenDelta) {
        self.files.apply_delta(files);
        self.words.apply_delta(words);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_are_added_listed_and_removed_across_words() {
        let mut written = Written::default();
        [0, 63, 64, 200].into_iter().for_each(|region| written.add(7, region, Form::Page));
        written.add(8, 1, Form::List);
        assert!(written.regions(7, 1..u64::MAX).eq([63, 64, 200]));
        assert!(written.remove(7, 63..200) && !written.remove(7, 1..200));
        written.add(7, 63, Form::List);
        assert_eq!(
            [0, 63, 64].map(|region| written.form(7, region)),
            [Some(Form::Page), Some(Form::List), None]
        );
    }
}
