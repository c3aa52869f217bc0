//! The checksum pages of a layer that a merge reads, and their replacements in its target.
//!
//! Invariant: a checksum may be stored both in its page and in a list, and then both are right about live data. So a round that
//! changes a page also rewrites its group's list.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::blob::is_zero;
use csnap_proto::sums::{PAGE_BYTES, Pages, Summer, list_of, sums_in};
use csnap_storage::{Result, Storage};

use super::all;

/// Some pages of a checksum file, with the lists of their groups.
pub(super) struct StoredChecksums {
    summer: Summer,
    /// Those that are intact, and stored by themselves.
    own: Pages,
    lists: BTreeMap<u64, Pages>,
    /// The pages that are neither intact nor zeros.
    torn: BTreeSet<u64>,
}

/// Content for pages of a checksum file.
pub(super) type Writes = BTreeMap<u64, Vec<u8>>;

impl StoredChecksums {
    pub(super) async fn read<S: Storage>(
        storage: &S,
        file: Option<&S::File>,
        summer: Summer,
        numbers: impl Iterator<Item = u64>,
    ) -> Result<Self> {
        let mut stored = Self { summer, own: Pages::new(), lists: BTreeMap::new(), torn: BTreeSet::new() };
        let Some(file) = file else { return Ok(stored) };
        let numbers = BTreeSet::from_iter(numbers.flat_map(|number| [list_of(number), number]));
        let read = async |number| {
            storage.read(file, number * PAGE_BYTES as u64, PAGE_BYTES).await.map(|content| (number, content))
        };
        for (number, content) in all(numbers, read).await? {
            if summer.may_accuse(number, &content) {
                stored.own.insert(number, sums_in(&content).collect());
            } else if let Some(listed) = summer.listed(number, &content).filter(|_| number == list_of(number))
            {
                stored.lists.insert(number, listed);
            } else if !is_zero(&content) {
                stored.torn.insert(number);
            }
        }
        Ok(stored)
    }

    /// `None` if the page is missing or corrupt.
    pub(super) fn page(&self, number: u64) -> Option<&Vec<u32>> {
        self.own.get(&number).or_else(|| self.lists.get(&list_of(number))?.get(&number))
    }

    /// Whether a page is missing, and no write that a power cut has torn explains that. Only a page of zeros may be missing.
    pub(super) fn is_absent(&self, number: u64) -> bool {
        self.page(number).is_none() && !self.torn.contains(&number) && !self.torn.contains(&list_of(number))
    }

    /// The writes that replace the `changed` pages. The second set overwrites lists, so it must wait until the pages that leave those
    /// lists are durable.
    pub(super) fn replace(mut self, mut changed: Pages) -> [Writes; 2] {
        let (mut pages, mut lists) = (Writes::new(), Writes::new());
        for first in BTreeSet::from_iter(changed.keys().copied().map(list_of)) {
            let listed = self.lists.remove(&first);
            let had_list = listed.is_some();
            let mut listable = listed.unwrap_or_default();
            let untouched = self.own.get(&first).filter(|_| !changed.contains_key(&first));
            listable.extend(untouched.map(|sums| (first, sums.clone())));
            while let Some(next) = changed.first_entry().filter(|next| list_of(*next.key()) == first) {
                let (number, sums) = next.remove_entry();
                if number != first && self.own.contains_key(&number) {
                    listable.remove(&number);
                    pages.insert(number, self.summer.page(number, &sums));
                } else {
                    listable.insert(number, sums);
                }
            }
            let mut packed = self.summer.pack(listable);
            if had_list {
                lists.insert(first, packed.remove(&first).unwrap_or_else(|| vec![0; PAGE_BYTES]));
            } else if untouched.is_some() && self.summer.may_accuse(first, &packed[&first]) {
                packed.remove(&first);
            }
            pages.append(&mut packed);
        }
        [pages, lists]
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::sums::SUMS_PER_PAGE;
    use csnap_proto::{Epoch, Layer, VolumeId};
    use csnap_storage::checksums::Checksums;
    use csnap_storage::sim::executor::run;
    use csnap_storage::sim::{SimDisk, SimNode};
    use proptest::prelude::*;

    use super::*;

    /// Pages near the start of two groups, with none, a few, or most of their blocks.
    fn rounds() -> impl Strategy<Value = Vec<BTreeMap<u64, u64>>> {
        let (number, count) = (prop_oneof![0..4u64, 64..68u64], prop_oneof![0..3u64, 300..SUMS_PER_PAGE]);
        prop::collection::vec(prop::collection::btree_map(number, count, 1..4), 1..12)
    }

    proptest! {
        #[test]
        fn every_page_has_its_last_checksums_and_no_list_has_older_ones(rounds in rounds()) {
            let summer = Summer::of_layer(Layer { volume: VolumeId(7), epoch: Epoch(3) });
            let (storage, mut expected) = (SimDisk::new(1).storage(SimNode(1)), Pages::new());
            let file = run(storage.create("sums")).unwrap();
            for (stamp, round) in (1..).zip(rounds) {
                let sums = |count| (0..SUMS_PER_PAGE).map(|nth| u32::from(nth < count) * stamp).collect();
                let changed: Pages = round.into_iter().map(|(number, count)| (number, sums(count))).collect();
                let read = |pages: &Pages| {
                    run(StoredChecksums::read(&storage, Some(&file), summer, pages.keys().copied())).unwrap()
                };
                for (number, content) in read(&changed).replace(changed.clone()).into_iter().flatten() {
                    run(storage.write(&file, number * PAGE_BYTES as u64, content.into())).unwrap();
                }
                expected.extend(changed);
                for (number, sums) in &expected {
                    let page = run(Checksums::new(&storage, &file, 0, summer).page(*number)).unwrap();
                    prop_assert_eq!(page, summer.page(*number, sums));
                }
                for (number, sums) in read(&expected).lists.into_values().flatten() {
                    prop_assert_eq!(&sums, &expected[&number]);
                }
            }
        }
    }
}
