//! A map as pages: each branch is one, and a checkpoint has where they lie.
//!
//! A row of that directory has, for each page, the key that it is filed under as the way from the one before, then term and number
//! of its file, offset and length there in seven bits a byte, and its hash.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::packed::{Packed, push_number, take_number};
use super::slot::Slot;
use super::{Leaves, PACKED_TOGETHER_BYTES};
use crate::pages::PageFile;
use crate::state::pages::{Files, Needed, Page, PageHash, Paged, Paging, Place, ToWrite, Unwritten};

/// What a branch takes in memory that only a file has: its place in the map, and where it lies.
const SLOT_BYTES: usize = 256;

impl<K: Packed + Ord, V: Packed> ToWrite for Slot<K, V> {
    fn pack(&self) -> Option<Unwritten> {
        Some(Unwritten::new(&self.page, self.to_page()?))
    }
}

impl<K: Packed + Ord, V: Packed> Paged for Leaves<K, V> {
    fn count_in(&mut self, paging: &Rc<Paging>) {
        self.paging = Some(Rc::clone(paging));
    }

    fn is_paged(&self, whole_bytes_max: u64) -> bool {
        let mut bytes = 0;
        self.branches.values().any(|slot| {
            bytes += slot.here().map_or(0, |branch| branch.bytes());
            bytes > whole_bytes_max || slot.is_paged()
        })
    }

    fn has_pages(&self) -> bool {
        self.resident.has_pages()
    }

    fn count(&self, needed: &mut Needed) -> u64 {
        let mut new = 0;
        for slot in self.branches.values() {
            match slot.page.place() {
                Some(place) => *needed.entry(place.file()).or_default() += place.bytes,
                None => new += slot.new_bytes(),
            }
        }
        new
    }

    fn unwritten(&self, leave: Rc<BTreeSet<PageFile>>) -> Box<dyn Iterator<Item = &dyn ToWrite> + '_> {
        let unwritten =
            move |slot: &&Slot<K, V>| slot.page.place().is_none_or(|place| leave.contains(&place.file()));
        let slots = self.branches.values().filter(unwritten);
        Box::new(slots.map(|slot| slot as &dyn ToWrite))
    }

    fn begin(&self) {
        self.branches.values().for_each(|slot| slot.page.begin());
    }

    fn settle(&self) {
        self.resident.note_pages();
        self.branches.values().for_each(Slot::settle);
    }

    fn visit_changed(&mut self, checkpoint: u64, visits: &mut usize) {
        while *visits > 0
            && let Some(filed) = self.resident.next_changed(checkpoint)
        {
            *visits -= 1;
            let Some(slot) = self.branches.get_mut(filed) else { continue };
            match slot.end_change() {
                None => self.resident.changed(filed),
                Some(came) => came.into_iter().for_each(|bytes| self.resident.came(filed, bytes)),
            }
        }
    }

    fn resident_bytes(&self) -> u64 {
        self.resident.bytes()
    }

    fn directory_bytes(&self) -> u64 {
        (self.branches.len() * SLOT_BYTES) as u64
    }

    fn put_away(&mut self, mut excess: u64) {
        // What was looked at since the last time has a second chance.
        for _ in 0..2 * self.resident.pages() {
            if excess == 0 {
                return;
            }
            let Some((filed, bytes)) = self.resident.pop() else { return };
            let Some(slot) = self.branches.get_mut(filed) else { continue };
            if slot.put_away() {
                excess = excess.saturating_sub(bytes);
            } else {
                self.resident.came(filed, bytes);
            }
        }
    }

    fn leaves(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_> {
        Box::new(self.packed())
    }

    fn directory(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_> {
        let mut slots = self.branches.iter().peekable();
        Box::new(std::iter::from_fn(move || {
            slots.peek()?;
            let (mut row, mut before) = (Vec::with_capacity(PACKED_TOGETHER_BYTES + 64), K::FIRST);
            while row.len() < PACKED_TOGETHER_BYTES
                && let Some((key, slot)) = slots.next()
            {
                K::push(std::mem::replace(&mut before, key).step_to(key), &mut row);
                let place = slot.page.place().expect("every page of the map was put");
                let PageFile { term, number } = place.file();
                let numbers = [term.0, number, place.offset, place.bytes];
                numbers.into_iter().for_each(|number| push_number(number, &mut row));
                row.extend_from_slice(&place.hash);
            }
            Some(row)
        }))
    }
}

impl<K: Packed + Ord, V: Packed> Leaves<K, V> {
    /// Adds the pages of a row behind all others. The bytes may be anything: false if they are no such row.
    pub(in crate::state) fn load_directory(&mut self, mut row: &[u8], files: &Files) -> bool {
        self.resident.note_pages();
        let mut before = K::FIRST;
        while !row.is_empty() {
            let Some((key, place)) = take_page(&mut row, before, files) else { return false };
            // The first one is not filed under its key: that is `before`, still.
            if self.branches.last().is_some_and(|(last, _)| last >= key || before >= key) {
                return false;
            }
            // What comes before the first entry belongs to the first one, too.
            let filed = if self.branches.is_empty() { K::FIRST } else { key };
            self.branches.insert(filed, Slot::away(Page::at(place)));
            before = key;
        }
        true
    }
}

fn take_page<K: Packed>(row: &mut &[u8], before: K, files: &Files) -> Option<(K, Place)> {
    let step = K::pull(row).filter(|step| before.reaches(*step, 1))?;
    let mut number = || take_number(row);
    let file = PageFile { term: csnap_proto::Term(number()?), number: number()? };
    let (offset, bytes) = (number()?, number()?);
    let (hash, rest) = row.split_first_chunk::<{ size_of::<PageHash>() }>()?;
    let place = Place::new(files.get(&file)?, offset, bytes, *hash)?;
    *row = rest;
    Some((before.after(step, 1), place))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use csnap_proto::{PoolId, Term};
    use csnap_storage::StorageError;
    use proptest::prelude::*;

    use super::*;
    use crate::pages::ReadAt;
    use crate::state::{MapMemory, State};

    type Map = Leaves<u32, u32>;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u32, u32),
        Remove(u32),
        Update(u32),
        Take {
            from: u32,
            length: u32,
            of: u32,
        },
        /// A checkpoint begins; one that was being written comes to nothing.
        Begin,
        /// It counts, and files that it does not need are gone.
        Finish,
        PutAway {
            bytes: u64,
        },
    }

    fn step() -> impl Strategy<Value = Step> {
        let key = 0..3000u32;
        prop_oneof![
            12 => (key.clone(), any::<u32>()).prop_map(|(key, value)| Step::Insert(key, value)),
            8 => key.clone().prop_map(Step::Remove),
            4 => key.clone().prop_map(Step::Update),
            1 => (key, 1..60u32, 1..4u32).prop_map(|(from, length, of)| Step::Take { from, length, of }),
            2 => Just(Step::Begin),
            2 => Just(Step::Finish),
            2 => (0..20_000u64).prop_map(|bytes| Step::PutAway { bytes }),
        ]
    }

    /// Files in memory, one for each checkpoint.
    struct Pages {
        state: State,
        files: Rc<RefCell<BTreeMap<PageFile, Vec<u8>>>>,
        next: u64,
    }

    impl Pages {
        fn write(&mut self, map: &Map) -> PageFile {
            self.next += 1;
            let id = PageFile { term: Term(1), number: self.next };
            let (open, files) = (self.state.begin_pages(id), Rc::clone(&self.files));
            let mut file = Vec::new();
            map.begin();
            for page in map.unwritten(Rc::default()).filter_map(ToWrite::pack) {
                let offset = file.len() as u64;
                file.extend_from_slice(page.bytes());
                page.put(&open, offset);
            }
            self.files.borrow_mut().insert(id, file);
            let read: ReadAt = Rc::new(move |offset, bytes| {
                let missing = || StorageError::NotFound { path: format!("{id:?}") };
                let at = usize::try_from(offset).expect("small");
                let files = files.borrow();
                Ok(Bytes::copy_from_slice(&files.get(&id).ok_or_else(missing)?[at..at + bytes]))
            });
            open.read_with(read);
            id
        }

        fn settle(&self, map: &Map) {
            map.settle();
            let mut needed = Needed::new();
            assert_eq!(map.count(&mut needed), 0, "a file has all of it");
            self.files.borrow_mut().retain(|file, _| needed.contains_key(file));
        }
    }

    fn run(map: &mut Map, model: &mut BTreeMap<u32, u32>, step: &Step) {
        match *step {
            Step::Insert(key, value) => assert_eq!(map.insert(key, value), model.insert(key, value)),
            Step::Remove(key) => assert_eq!(map.remove(key), model.remove(&key)),
            Step::Update(key) => {
                let double = |value: &mut u32| {
                    *value = value.wrapping_mul(2);
                    *value
                };
                assert_eq!(map.update(key, double), model.get_mut(&key).map(double));
            }
            Step::Take { from, length, of } => {
                let mut asked = Vec::new();
                map.take_range(from, from + length, |key, value| {
                    asked.push((key, value));
                    value % of == 0
                });
                assert!(model.range(from..from + length).map(|(key, value)| (*key, *value)).eq(asked));
                model.retain(|key, value| !(from..from + length).contains(key) || *value % of != 0);
            }
            Step::PutAway { bytes } => map.put_away(bytes),
            Step::Begin | Step::Finish => {}
        }
    }

    proptest! {
        /// Whatever checkpoints have, and whenever, the map says what a plain one does.
        #[test]
        fn changes_between_checkpoints_lie_over_pages(steps in prop::collection::vec(step(), 1..600)) {
            let state = State::new(PoolId([1; 16])).within(MapMemory::default());
            let mut pages = Pages { state, files: Rc::default(), next: 0 };
            let (mut map, mut model) = (Map::default(), BTreeMap::new());
            for key in 0..1500 {
                map.insert(key * 2, key.wrapping_mul(0x9e37_79b9));
                model.insert(key * 2, key.wrapping_mul(0x9e37_79b9));
            }
            let mut writing = None;
            for step in steps {
                run(&mut map, &mut model, &step);
                match step {
                    Step::Begin => {
                        let clone = map.clone();
                        pages.write(&clone);
                        writing = Some((clone, model.clone()));
                    }
                    Step::Finish => {
                        if let Some((clone, then)) = writing.take() {
                            pages.settle(&clone);
                            map.visit_changed(pages.next, &mut 5);
                            prop_assert!(clone.iter().eq(then));
                        }
                    }
                    Step::Insert(key, _) | Step::Remove(key) | Step::Update(key) => {
                        let entry = |(key, value): (&u32, &u32)| (*key, *value);
                        prop_assert_eq!(map.get(key), model.get(&key).copied());
                        prop_assert_eq!(map.last_before(key), model.range(..key).next_back().map(entry));
                        prop_assert!(map.from(key).take(9).eq(model.range(key..).take(9).map(entry)));
                    }
                    Step::Take { .. } | Step::PutAway { .. } => {}
                }
            }
            prop_assert!(map.iter().eq(model.iter().map(|(key, value)| (*key, *value))));
            prop_assert!(pages.state.damage().is_none());
        }
    }
}
