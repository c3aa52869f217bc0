//! Checksum lists, which spare a layer of scattered blocks a nearly empty page for each 4 MiB.
//!
//! The pages of a layer's checksum file form groups of 64. The first page of a group may be a *list*, with the checksums of that page
//! and of the emptiest others. Those others stay holes. Where a page is intact, the list has no say about its blocks.
//!
//! A list has another CRC than a page, so a release that knows no lists takes it for a corrupt page, and fails no read.

use std::collections::BTreeMap;

use super::{PAGE_BYTES, SUM_BYTES, SUMS_PER_PAGE, Summer};

/// The most pages whose blocks 16 bits can number.
const PAGES_PER_GROUP: u64 = 64;

/// A block's number in its group, and its checksum.
const ENTRY_BYTES: usize = 6;

const ENTRIES_MAX: usize = (PAGE_BYTES - SUM_BYTES) / ENTRY_BYTES;

const _: () = assert!(PAGES_PER_GROUP * SUMS_PER_PAGE <= 1 << u16::BITS);

/// The checksums of whole pages, by the page's number.
pub type Pages = BTreeMap<u64, Vec<u32>>;

/// The number of the page that may hold the list for page `number`.
#[must_use]
pub fn list_of(number: u64) -> u64 {
    number - number % PAGES_PER_GROUP
}

fn zeros() -> Vec<u32> {
    vec![0; PAGE_BYTES / SUM_BYTES - 1]
}

impl Summer {
    /// The pages that `content`, which is stored as page `list`, stands for. `None` unless it is an intact list.
    #[must_use]
    pub fn listed(self, list: u64, content: &[u8]) -> Option<Pages> {
        let mut pages = Pages::new();
        for (block, sum) in self.entries(list, content)? {
            let page = pages.entry(block / SUMS_PER_PAGE).or_insert_with(zeros);
            page[(block % SUMS_PER_PAGE) as usize] = sum;
        }
        Some(pages)
    }

    /// The checksums of page `number`, if `content` is the intact list of its group and has any.
    pub(super) fn listed_page(self, number: u64, content: &[u8]) -> Option<Vec<u32>> {
        let mut sums = None;
        for (block, sum) in self.entries(list_of(number), content)? {
            if block / SUMS_PER_PAGE == number {
                sums.get_or_insert_with(zeros)[(block % SUMS_PER_PAGE) as usize] = sum;
            }
        }
        sums
    }

    /// The blocks of an intact list, with their checksums.
    fn entries(self, list: u64, content: &[u8]) -> Option<impl Iterator<Item = (u64, u32)>> {
        let (crc, entries) = content.split_first_chunk().filter(|_| content.len() == PAGE_BYTES)?;
        let is_intact = self.has_holes && u32::from_le_bytes(*crc) == self.list_crc(list, entries);
        let entries =
            entries.as_chunks::<ENTRY_BYTES>().0.iter().filter_map(move |&[low, high, sum @ ..]| {
                let (block, sum) = (u64::from(u16::from_le_bytes([low, high])), u32::from_le_bytes(sum));
                (sum != 0 && block < PAGES_PER_GROUP * SUMS_PER_PAGE)
                    .then_some((list * SUMS_PER_PAGE + block, sum))
            });
        is_intact.then_some(entries)
    }

    /// What to store, and as which page, for `pages` of one group. As many as fit go into a list.
    ///
    /// # Panics
    /// If they are of several groups, or of an arena.
    #[must_use]
    pub fn pack(self, mut pages: Pages) -> BTreeMap<u64, Vec<u8>> {
        let Some(list) = pages.keys().next().copied().map(list_of) else { return BTreeMap::new() };
        assert!(pages.keys().all(|number| list_of(*number) == list), "a list is of one group");
        assert!(self.has_holes, "only layers have lists");
        let mut by_size =
            Vec::from_iter(pages.iter().map(|(number, sums)| {
                (*number != list, sums.iter().filter(|sum| **sum != 0).count(), *number)
            }));
        // The list takes the place of the first page, so that page must fit.
        by_size.sort_unstable();
        let mut entries = 0;
        let fitting = by_size.into_iter().filter(|(_, count, _)| *count > 0).take_while(|(_, count, _)| {
            entries += count;
            entries <= ENTRIES_MAX
        });
        let fitting = Vec::from_iter(fitting.map(|(.., number)| number));
        let mut packed = BTreeMap::new();
        if fitting.iter().any(|number| *number != list) {
            let listed = pages.extract_if(.., |number, _| *number == list || fitting.contains(number));
            packed.insert(list, self.list(list, listed));
        }
        packed.extend(pages.into_iter().map(|(number, sums)| (number, self.page(number, &sums))));
        packed
    }

    fn list(self, list: u64, pages: impl Iterator<Item = (u64, Vec<u32>)>) -> Vec<u8> {
        let mut content = vec![0; SUM_BYTES];
        for (number, sums) in pages {
            for (block, sum) in ((number - list) * SUMS_PER_PAGE..).zip(sums).filter(|(_, sum)| *sum != 0) {
                content.extend(u16::try_from(block).expect("a group has fewer blocks").to_le_bytes());
                content.extend(sum.to_le_bytes());
            }
        }
        assert!(content.len() <= PAGE_BYTES, "only pages that fit are listed");
        content.resize(PAGE_BYTES, 0);
        let crc = self.list_crc(list, &content[SUM_BYTES..]);
        content[..SUM_BYTES].copy_from_slice(&crc.to_le_bytes());
        content
    }

    fn list_crc(self, list: u64, entries: &[u8]) -> u32 {
        !self.page_crc(list, entries)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::sums::Verdict;
    use crate::{Epoch, Layer, VolumeId};

    const LIST: u64 = 3 * PAGES_PER_GROUP;

    fn summer() -> Summer {
        Summer::of_layer(Layer { volume: VolumeId(7), epoch: Epoch(3) })
    }

    /// The last `count` blocks have data.
    fn page(number: u64, count: u64) -> (u64, Vec<u32>) {
        let sum = |nth| if nth + count < SUMS_PER_PAGE { 0 } else { u32::try_from(number + nth).unwrap() };
        (number, (0..SUMS_PER_PAGE).map(sum).collect())
    }

    fn judge(file: &BTreeMap<u64, Vec<u8>>, first: u64, sums: &[u32]) -> Verdict {
        let read = |at: u64, buf: &mut [u8]| {
            if let Some(page) = file.get(&(at / 4096)) {
                buf.copy_from_slice(&page[(at % 4096) as usize..][..buf.len()]);
            }
            Ok::<_, ()>(())
        };
        summer().judge(first, sums, read).unwrap()
    }

    #[test]
    fn scattered_blocks_of_256_mib_take_one_page() {
        let file = summer().pack((LIST..LIST + PAGES_PER_GROUP).map(|number| page(number, 10)).collect());
        assert_eq!(Vec::from_iter(file.keys()), [&LIST]);
        assert!(!summer().may_accuse(LIST, &file[&LIST]));
        assert_eq!(summer().listed(0, &file[&LIST]), None, "a misplaced list");
    }

    #[test]
    fn a_page_overrules_the_list_and_a_corrupt_list_fails_no_read() {
        let (number, sums) = page(LIST + 5, 1);
        let mut file = summer().pack([(number, sums)].into());
        let block = (number + 1) * SUMS_PER_PAGE - 1;
        assert_eq!(judge(&file, block, &[9]), Verdict::Damaged(block));
        assert_eq!(judge(&file, LIST * SUMS_PER_PAGE, &[0]), Verdict::Sound, "a hole under the list");
        file.insert(number, summer().page(number, &[9]));
        assert_eq!(judge(&file, block, &[0]), Verdict::Sound);
        file.remove(&number);
        file.get_mut(&LIST).unwrap()[4000] ^= 1;
        assert_eq!(judge(&file, block, &[9]), Verdict::Unverified);
    }

    proptest! {
        #[test]
        fn every_changed_or_lost_block_is_found_however_its_page_is_stored(
            counts in prop::collection::btree_map(0..PAGES_PER_GROUP, prop_oneof![0..30u64, 600..1024u64], 1..40),
        ) {
            let pages: Pages = counts.iter().map(|(nth, count)| page(LIST + nth, *count)).collect();
            let file = summer().pack(pages.clone());
            prop_assert!(file.len() <= pages.len());
            for (number, sums) in pages {
                let (first, last) = (number * SUMS_PER_PAGE, (number + 1) * SUMS_PER_PAGE - 1);
                prop_assert_eq!(judge(&file, first, &sums), Verdict::Sound);
                if sums.last() != Some(&0) {
                    prop_assert_eq!(judge(&file, last, &[1]), Verdict::Damaged(last));
                    prop_assert_eq!(judge(&file, last, &[0]), Verdict::Damaged(last));
                }
            }
        }
    }
}
