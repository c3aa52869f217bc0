//! What the replica knows of its files without asking them: their stamps, and the regions in which they have data.
//!
//! A file that is not here is empty, and a region that is not here is zeros.

use std::ops::Range;

use csnap_storage::replicated::protocol::FileId;
use csnap_storage::replicated::sums::{Form, Forms, Layout, REGION_SPAN, STAMPS_PER_RUN, ZONE_REGIONS};
use serde::{Deserialize, Serialize};

use crate::tracked::{Delta, Tracked};

/// See the module.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Written {
    pub(super) files: Tracked<FileId, WrittenFile>,
    /// By file and zone.
    zones: Tracked<(FileId, u64), Forms>,
}

pub(super) type WrittenDelta = (Delta<FileId, WrittenFile>, Delta<(FileId, u64), Forms>);

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct WrittenFile {
    /// Every change raises it. A checksum file with a lower stamp is an older copy.
    pub(super) stamp: u64,
    pub(super) layout: Layout,
}

impl Written {
    /// Sets a file's regions from `64 * word` on as written, with their checksums in pages. `regions` has a bit for each.
    pub(super) fn set_paged(&mut self, file: FileId, word: u64, regions: u64) {
        self.zones.insert((file, word), Forms { written: regions, paged: regions });
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.zones.values().map(|word| u64::from(word.written.count_ones()) * REGION_SPAN).sum()
    }

    /// The run of the store that has written the newest stamp.
    pub(super) fn last_run(&self) -> u64 {
        self.files.values().map(|file| file.stamp / STAMPS_PER_RUN).max().unwrap_or(0)
    }

    pub(super) fn layout(&self, file: FileId) -> Layout {
        self.files.get(&file).map(|file| file.layout).unwrap_or_default()
    }

    /// `None` for a region that is not written.
    pub(super) fn form(&self, file: FileId, region: u64) -> Option<Form> {
        self.forms(file, region / ZONE_REGIONS).of(region)
    }

    pub(super) fn forms(&self, file: FileId, zone: u64) -> Forms {
        self.zones.get(&(file, zone)).copied().unwrap_or_default()
    }

    /// The written ones of these regions.
    pub(super) fn regions(&self, file: FileId, regions: Range<u64>) -> impl Iterator<Item = u64> {
        let set = |(&(_, at), &Forms { written, .. }): (&(FileId, u64), &Forms)| {
            (0..64).filter(move |bit| written >> bit & 1 == 1).map(move |bit| at * 64 + bit)
        };
        let all = self.zones.range((file, regions.start / ZONE_REGIONS)..=(file, u64::MAX)).flat_map(set);
        all.skip_while(move |region| *region < regions.start).take_while(move |region| *region < regions.end)
    }

    pub(super) fn add(&mut self, file: FileId, region: u64, form: Form) {
        let word = self.zones.or_default((file, region / ZONE_REGIONS));
        word.written |= 1 << (region % 64);
        word.paged |= u64::from(form == Form::Page) << (region % 64);
    }

    /// Returns those of the regions that were written.
    pub(super) fn remove(&mut self, file: FileId, regions: Range<u64>) -> Vec<u64> {
        let used = Vec::from_iter(self.regions(file, regions));
        for region in &used {
            let word = self.zones.or_default((file, region / ZONE_REGIONS));
            word.written &= !(1 << (region % 64));
            word.paged &= word.written;
            if word.written == 0 {
                self.zones.remove(&(file, region / ZONE_REGIONS));
            }
        }
        used
    }

    pub(super) fn remove_file(&mut self, file: FileId) {
        self.files.remove(&file);
        self.zones.remove_if((file, 0)..=(file, u64::MAX), |_| true);
    }

    pub(super) fn take_delta(&mut self) -> WrittenDelta {
        (self.files.take_delta(), self.zones.take_delta())
    }

    pub(super) fn apply_delta(&mut self, (files, zones): WrittenDelta) {
        self.files.apply_delta(files);
        self.zones.apply_delta(zones);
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
        assert!(!written.remove(7, 63..200).is_empty() && written.remove(7, 1..200).is_empty());
        written.add(7, 63, Form::List);
        assert_eq!(
            [0, 63, 64].map(|region| written.form(7, region)),
            [Some(Form::Page), Some(Form::List), None]
        );
    }
}
