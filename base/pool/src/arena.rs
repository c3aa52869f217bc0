//! An arena of the store, open to be written. What is put there gets its sums behind it, in the same file: one sync is of both.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use csnap_proto::Term;
use csnap_proto::sums::{
    ARENA_SUMS_AT, BLOCK_BYTES, PAGE_BYTES, SUMMED_ARENA_BYTES, SUMS_PER_PAGE, Summer, place_of, sums_in,
};
use csnap_storage::{Access, Storage, StorageError};

use crate::shelf::Shelf;
use crate::term::wait::Turns;

/// Path of an arena of the store.
#[must_use]
pub fn arena_path(term: Term, arena: u32) -> String {
    format!("store/{}/{arena}", term.0)
}

/// See the module.
pub struct Arena<S: Storage> {
    pub file: S::File,
    /// None in one that a server made which knew none.
    sums: Option<Rc<Sums>>,
}

impl<S: Storage> Clone for Arena<S> {
    fn clone(&self) -> Self {
        Self { file: self.file.clone(), sums: self.sums.clone() }
    }
}

/// One for everybody who writes to an arena: a page is written by one at a time.
struct Sums {
    summer: Summer,
    turns: Turns,
    /// The page that was used last.
    page: RefCell<Option<(u64, Vec<u32>)>>,
}

/// Arenas that are kept open for the next use.
pub struct Arenas<S: Storage> {
    open: Shelf<(Term, u32), Arena<S>>,
    /// Also of those that the shelf let go of, as long as somebody writes there.
    sums: BTreeMap<(Term, u32), Weak<Sums>>,
}

impl<S: Storage> Arenas<S> {
    /// None yet, and at most so many later.
    pub fn new(most: usize) -> Self {
        Self { open: Shelf::new(most), sums: BTreeMap::new() }
    }

    /// It is about to be unlinked.
    pub fn close(&mut self, of: (Term, u32)) {
        self.open.remove(of);
    }

    fn sums_of(&mut self, of: (Term, u32)) -> Rc<Sums> {
        if let Some(sums) = self.sums.get(&of).and_then(Weak::upgrade) {
            return sums;
        }
        self.sums.retain(|_, sums| sums.strong_count() > 0);
        let (turns, page) = Default::default();
        let sums = Rc::new(Sums { summer: Summer::of_arena(of.0, of.1), turns, page });
        self.sums.insert(of, Rc::downgrade(&sums));
        sums
    }
}

/// Opens an arena, for writing, or finds it open.
pub async fn open<S: Storage>(
    arenas: &RefCell<Arenas<S>>,
    storage: &S,
    (term, number): (Term, u32),
) -> Result<Arena<S>, StorageError> {
    let known = arenas.borrow_mut().open.get((term, number));
    if let Some(arena) = known {
        return Ok(arena);
    }
    let file = storage.open(&arena_path(term, number), Access::ReadWrite).await?;
    let has_sums = storage.stat_file(&file).await?.size_bytes >= SUMMED_ARENA_BYTES;
    let arenas = &mut *arenas.borrow_mut();
    let arena = Arena { file, sums: has_sums.then(|| arenas.sums_of((term, number))) };
    arenas.open.put((term, number), arena.clone());
    Ok(arena)
}

impl<S: Storage> Arena<S> {
    /// Takes down the sums of whole blocks that are put there from `first` on, for [`Arena::write_sums`].
    pub fn take_down(&self, first: u32, data: &[u8], sums: &mut BTreeMap<u64, u32>) {
        if let Some(own) = &self.sums {
            let blocks = (u64::from(first)..).zip(data.as_chunks::<BLOCK_BYTES>().0);
            sums.extend(blocks.map(|(block, content)| (block, own.summer.sum(block, content))));
        }
    }

    /// Whether whole blocks that were read from `first` on are what was written there, as far as sums tell.
    pub async fn is_sound(&self, storage: &S, first: u32, data: &[u8]) -> Result<bool, StorageError> {
        let Some(own) = &self.sums else { return Ok(true) };
        let _turn = own.turns.take().await;
        for (block, content) in (u64::from(first)..).zip(data.as_chunks::<BLOCK_BYTES>().0) {
            let (number, _) = place_of(block);
            let page = self.page(storage, own, number).await?;
            let known = page[usize::try_from(block % SUMS_PER_PAGE).expect("below 1023")];
            *own.page.borrow_mut() = Some((number, page));
            if !own.summer.is_silent(known) && known != own.summer.sum(block, content) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Writes the sums of these blocks, in order, beside all others; 0 where nothing is. Pages that say nothing any more take no space.
    pub async fn write_sums(
        &self,
        storage: &S,
        sums: impl IntoIterator<Item = (u64, u32)>,
    ) -> Result<(), StorageError> {
        let Some(own) = &self.sums else { return Ok(()) };
        let _turn = own.turns.take().await;
        let mut sums = sums.into_iter().peekable();
        while let Some((block, _)) = sums.peek() {
            let (number, _) = place_of(*block);
            let mut page = self.page(storage, own, number).await?;
            let was_silent = is_silent(&page);
            while let Some((block, sum)) = sums.next_if(|(block, _)| place_of(*block).0 == number) {
                page[usize::try_from(block % SUMS_PER_PAGE).expect("below 1023")] = sum;
            }
            if !was_silent || !is_silent(&page) {
                match storage
                    .write(&self.file, sums_offset(number), own.summer.page(number, &page).into())
                    .await
                {
                    // Copied-out data needs no space that is not set aside. So it has no sums, and nothing wrong is said of it.
                    Err(StorageError::NoSpace { .. }) if was_silent => continue,
                    written => written?,
                }
            }
            if !was_silent && is_silent(&page) {
                storage.punch(&self.file, sums_offset(number), PAGE_BYTES as u64).await?;
            }
            *own.page.borrow_mut() = Some((number, page));
        }
        Ok(())
    }

    /// A page as it is. One that a power loss tore, or the medium damaged or does not give back, says nothing from now on.
    async fn page(&self, storage: &S, own: &Sums, number: u64) -> Result<Vec<u32>, StorageError> {
        if let Some((_, page)) = own.page.borrow_mut().take_if(|(known, _)| *known == number) {
            return Ok(page);
        }
        let page = match storage.read(&self.file, sums_offset(number), PAGE_BYTES).await {
            Ok(page) if own.summer.may_accuse(number, &page) => page,
            Ok(_) | Err(StorageError::Io { .. }) => vec![0; PAGE_BYTES].into(),
            Err(error) => return Err(error),
        };
        Ok(sums_in(&page).collect())
    }
}

fn is_silent(page: &[u32]) -> bool {
    page.iter().all(|sum| *sum == 0)
}

fn sums_offset(page: u64) -> u64 {
    ARENA_SUMS_AT + page * PAGE_BYTES as u64
}

#[cfg(test)]
mod tests {
    use csnap_storage::sim::executor::run;
    use csnap_storage::sim::{SimDisk, SimNode, SimStorage};

    use super::*;

    const OF: (Term, u32) = (Term(1), 0);

    fn new_arena() -> (SimDisk, SimStorage) {
        let disk = SimDisk::new(1);
        disk.put_file(&arena_path(OF.0, OF.1), &[]).expect("a fresh disk");
        let storage = disk.storage(SimNode(1));
        run(async {
            let file = storage.open(&arena_path(OF.0, OF.1), Access::ReadWrite).await?;
            storage.set_len(&file, SUMMED_ARENA_BYTES).await
        })
        .expect("the disk is well");
        (disk, storage)
    }

    /// What is on the disk of a page.
    fn page(disk: &SimDisk, number: u64) -> Vec<u32> {
        let page = disk.peek_at(&arena_path(OF.0, OF.1), sums_offset(number), PAGE_BYTES);
        sums_in(&page.expect("it is there")).collect()
    }

    #[test]
    fn sums_stand_beside_each_other_and_take_no_space_when_all_are_gone() {
        let (disk, storage) = new_arena();
        run(async {
            // The shelf holds one: whoever is still at work with another writes to the same pages.
            let arenas = RefCell::new(Arenas::new(1));
            let first = open(&arenas, &storage, OF).await?;
            arenas.borrow_mut().open.remove(OF);
            let second = open(&arenas, &storage, OF).await?;
            first.write_sums(&storage, [(3, 7), (1022, 8), (1023, 9)]).await?;
            second.write_sums(&storage, [(4, 5)]).await?;
            first.write_sums(&storage, [(5, 6)]).await?;
            assert_eq!(
                (&page(&disk, 0)[3..6], page(&disk, 0)[1022], page(&disk, 1)[0]),
                (&[7, 5, 6][..], 8, 9)
            );
            let allocated = async || storage.stat_file(&first.file).await.map(|stat| stat.allocated_bytes);
            assert_eq!(allocated().await, Ok(2 * PAGE_BYTES as u64));
            second.write_sums(&storage, (0..2000).map(|block| (block, 0))).await?;
            assert_eq!(allocated().await, Ok(0));
            Ok::<_, StorageError>(())
        })
        .expect("the disk is well");
    }

    #[test]
    fn a_full_disk_has_no_new_sums_and_no_old_ones_either() {
        let (disk, storage) = new_arena();
        run(async {
            let arenas = RefCell::new(Arenas::new(1));
            let arena = open(&arenas, &storage, OF).await?;
            arena.write_sums(&storage, [(3, 7)]).await?;
            disk.set_capacity(Some(PAGE_BYTES as u64));
            arena.write_sums(&storage, [(3, 8), (2000, 1)]).await?;
            assert_eq!((page(&disk, 0)[3], is_silent(&page(&disk, 1))), (8, true));
            disk.set_capacity(None);
            arena.write_sums(&storage, [(2001, 2)]).await?;
            assert_eq!(page(&disk, 1)[977..979], [0, 2]);
            Ok::<_, StorageError>(())
        })
        .expect("the disk is well");
    }
}
