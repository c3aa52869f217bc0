//! Pages: what of the large maps lies in files, and comes to memory when somebody looks there.
//!
//! A page is a branch of a sorted map as a checkpoint wrote it, and is named by its hash. So reading it gives one thing only,
//! whenever that is, or fails: to whoever asks the state it is as if all of it were in memory. What fails reads as empty and is
//! noted: nothing that was decided after that may leave the process ([`State::damage`]). Servers never wait for a read: see `attempt`.
//!
//! Invariant: whoever shares a [`Page`] has the same entries. So what a checkpoint learns, which works on a clone, the state that goes on
//! knows too; and a branch that changes parts with its page first.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};

use super::attempt::{Attempt, PageRead, Wanted};
use super::volume::Volume;
use super::{Corrupt, State};
use crate::pages::{PAGE_FILE_BYTES, PageFile, PageReader, ReadAt};

/// However little memory there is, a checkpoint is worth its while when so much changed, bytes. Less in unit tests.
const CHANGED_BYTES_MIN: u64 = if cfg!(test) { 0 } else { 8 << 20 };

/// Branches that changed are looked at so many at a time, and one more for each map: some hundred microseconds.
const VISITS_MAX: usize = 256;

/// A page that is longer was not written by us, bytes.
const PAGE_BYTES_MAX: u64 = 1 << 20;

/// How much of the maps may be in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapMemory {
    /// For everything that large maps have there, bytes.
    pub cache_bytes: u64,
    /// A map that takes less is in memory, and in every checkpoint, as a whole, bytes.
    pub whole_bytes_max: u64,
}

impl MapMemory {
    /// Unless the node's configuration says otherwise, bytes.
    pub const CACHE_BYTES: u64 = 64 << 20;

    /// What the maps of all volumes take that stays open to be changed, bytes. What they have beyond is packed.
    pub(super) fn open_bytes(self) -> usize {
        if cfg!(test) { 0 } else { usize::try_from(self.cache_bytes / 2).unwrap_or(usize::MAX) }
    }
}

impl Default for MapMemory {
    fn default() -> Self {
        Self { cache_bytes: Self::CACHE_BYTES, whole_bytes_max: 2048 }
    }
}

/// What everything that came from one checkpoint, or from nothing, has together.
#[derive(Debug, Default)]
pub(super) struct Paging {
    pub(super) memory: MapMemory,
    /// What came to memory, or to a file, since [`State::tidy`] looked last, bytes: it may go.
    fresh: Cell<u64>,
    /// Checkpoints that counted.
    settled: Cell<u64>,
    /// What changed since the last checkpoint was begun, bytes: it must stay.
    pub(super) changed: Cell<u64>,
    /// What changed before that and is being written, bytes: it must stay, too.
    writing: Cell<u64>,
    /// Pages that were read, or that an attempt wanted.
    reads: Cell<u64>,
    damage: RefCell<Option<Corrupt>>,
    pub(super) has_files: Cell<bool>,
    pub(super) attempt: RefCell<Option<Attempt>>,
    pub(super) must_not_block: Cell<bool>,
}

impl Paging {
    pub(super) fn new(memory: MapMemory) -> Rc<Self> {
        Rc::new(Self { memory, ..Self::default() })
    }

    /// Tells how many pages were read since this call.
    pub(super) fn read_since(&self) -> impl Fn() -> u64 + '_ {
        let before = self.reads.get();
        move || self.reads.get() - before
    }
}

/// An open file with pages.
#[derive(derive_more::Debug)]
#[debug("{id:?}")]
pub(super) struct OpenFile {
    id: PageFile,
    /// There is one as soon as a checkpoint counts that refers to it.
    read: OnceCell<PageReader>,
    paging: Rc<Paging>,
}

impl OpenFile {
    pub(super) fn new(id: PageFile, read: Option<PageReader>, paging: &Rc<Paging>) -> Rc<Self> {
        paging.has_files.set(true);
        let read = read.map(OnceCell::from).unwrap_or_default();
        Rc::new(Self { id, read, paging: Rc::clone(paging) })
    }
}

/// The first half of a page's blake3.
pub(super) type PageHash = [u8; 16];

fn hash(bytes: &[u8]) -> PageHash {
    *blake3::hash(bytes).as_bytes().first_chunk().expect("a hash is longer")
}

/// Where a page lies.
#[derive(Clone, Debug)]
pub(super) struct Place {
    file: Rc<OpenFile>,
    pub(super) offset: u64,
    pub(super) bytes: u64,
    pub(super) hash: PageHash,
    /// These bytes were written here, or looked through: where the hash is right nothing of them need be checked again.
    is_known: Cell<bool>,
    /// While a [`Wanted`] names it.
    wanted: RefCell<Weak<PageRead>>,
}

impl Place {
    /// As a checkpoint says; `None` if that cannot be.
    pub(super) fn new(file: &Rc<OpenFile>, offset: u64, bytes: u64, hash: PageHash) -> Option<Self> {
        let is_bounded = bytes <= PAGE_BYTES_MAX && offset.checked_add(bytes).is_some();
        is_bounded.then(|| Self {
            file: Rc::clone(file),
            offset,
            bytes,
            hash,
            is_known: Cell::new(false),
            wanted: RefCell::default(),
        })
    }

    pub(super) fn file(&self) -> PageFile {
        self.file.id
    }

    fn read(&self) -> Result<Bytes, String> {
        let length = usize::try_from(self.bytes).expect("bounded");
        let (reader, paging) = (self.file.read.get().ok_or("the page was never written")?, &self.file.paging);
        let arrived = self.wanted.borrow().upgrade().and_then(|read| read.result.get().cloned());
        let read = arrived.unwrap_or_else(|| {
            debug_assert!(
                reader.later.is_none() || !paging.must_not_block.get(),
                "a page is read that no attempt has wanted"
            );
            paging.reads.set(paging.reads.get() + 1);
            (reader.now)(self.offset, length)
        });
        let bytes = read.map_err(|error| error.to_string())?;
        if hash(&bytes) == self.hash { Ok(bytes) } else { Err("checksum mismatch".to_owned()) }
    }

    /// `false` if an attempt runs and must wait for this page, which it then wants.
    fn is_available(&self, is_in_memory: bool) -> bool {
        let (paging, key) = (&self.file.paging, (self.file.id, self.offset));
        let mut attempt = paging.attempt.borrow_mut();
        let (Some(attempt), Some(PageReader { later: Some(later), .. })) =
            (attempt.as_mut(), self.file.read.get())
        else {
            return true;
        };
        if is_in_memory && !attempt.wanted.0.contains_key(&key) {
            return true;
        }
        // Work in slices counts the same pages in each attempt, so that a retry does not go further and further.
        paging.reads.set(paging.reads.get() + u64::from(attempt.seen.insert(key)));
        let read = attempt.wanted.0.entry(key).or_insert_with(|| {
            let (len, (result, is_queued)) =
                (usize::try_from(self.bytes).expect("bounded"), Default::default());
            let known = self.wanted.borrow().upgrade();
            known.unwrap_or_else(|| Rc::new(PageRead { key, len, read: Rc::clone(later), result, is_queued }))
        });
        self.wanted.replace(Rc::downgrade(read));
        let is_available = is_in_memory || read.result.get().is_some();
        attempt.has_missed |= !is_available;
        is_available
    }

    fn note(&self, what: &str) {
        let (PageFile { term, number }, offset) = (self.file.id, self.offset);
        let what =
            format!("cannot read the chunk map page in term/{term}/pages-{number} at byte {offset}: {what}");
        self.file.paging.damage.borrow_mut().get_or_insert_with(|| Corrupt::new(what));
    }
}

/// Whether a file has what a branch holds, and where.
#[derive(Clone, Debug, Default)]
pub(super) struct Page(Rc<Places>);

#[derive(Debug, Default)]
struct Places {
    now: RefCell<Option<Rc<Place>>>,
    /// From when on the checkpoint that is being written counts.
    next: RefCell<Option<Rc<Place>>>,
    /// Where what changes here is counted while no file has it.
    paging: OnceCell<Rc<Paging>>,
}

impl Page {
    pub(super) fn at(place: Place) -> Self {
        Self(Rc::new(Places { now: RefCell::new(Some(Rc::new(place))), ..Places::default() }))
    }

    /// No file has it; it is of the same map.
    pub(super) fn beside(&self) -> Self {
        let paging = self.paging().map(OnceCell::from).unwrap_or_default();
        Self(Rc::new(Places { paging, ..Places::default() }))
    }

    /// What changes here is counted there, also if nothing of its map ever was in a file.
    pub(super) fn count_in(&self, paging: &Rc<Paging>) {
        self.0.paging.get_or_init(|| Rc::clone(paging));
    }

    fn paging(&self) -> Option<Rc<Paging>> {
        let now = self.0.now.borrow();
        now.as_ref().map(|place| &place.file.paging).or(self.0.paging.get()).cloned()
    }

    /// A file has it.
    pub(super) fn is_written(&self) -> bool {
        self.0.now.borrow().is_some()
    }

    /// Where it lies once the checkpoint that is being written counts.
    pub(super) fn place(&self) -> Option<Rc<Place>> {
        self.0.next.borrow().clone().or_else(|| self.0.now.borrow().clone())
    }

    /// See [`Place::is_available`].
    pub(super) fn is_available(&self, is_in_memory: bool) -> bool {
        self.0.now.borrow().as_ref().is_none_or(|place| place.is_available(is_in_memory))
    }

    /// Hands its bytes to `unpack`, and whether they are known: else they may be anything. What cannot be read, or unpacked, is
    /// noted.
    pub(super) fn read<T>(&self, unpack: impl FnOnce(&Bytes, bool) -> Option<T>) -> Option<T> {
        let place = self.0.now.borrow().clone().filter(|place| place.is_available(false))?;
        let unpacked = place.read().and_then(|bytes| {
            unpack(&bytes, place.is_known.get()).ok_or_else(|| "invalid page format".to_owned())
        });
        place.is_known.set(unpacked.is_ok());
        unpacked.map_err(|what| place.note(&what)).ok()
    }

    /// So many bytes of memory came to have a file, or from one.
    pub(super) fn may_go(&self, bytes: u64) {
        if let Some(place) = self.0.now.borrow().as_deref() {
            let fresh = &place.file.paging.fresh;
            fresh.set(fresh.get() + bytes);
        }
    }

    /// So many bytes of memory more are not as a file has them.
    pub(super) fn must_stay(&self, bytes: u64) {
        if let Some(paging) = self.paging() {
            paging.changed.set(paging.changed.get() + bytes);
        }
    }

    /// Somebody else has the same entries, and may have them written.
    pub(super) fn is_shared(&self) -> bool {
        Rc::strong_count(&self.0) > 1
    }

    /// What is here is about to change: it has no page any more. Returns that of what was here, if a file has it or may come to.
    pub(super) fn part(&mut self) -> Option<Self> {
        let is_own = !self.is_written() && !self.is_shared() && self.0.next.borrow().is_none();
        (!is_own).then(|| {
            let next = self.beside();
            std::mem::replace(self, next)
        })
    }

    /// A checkpoint begins; the one before may have come to nothing.
    pub(super) fn begin(&self) {
        self.0.next.take();
    }

    /// The checkpoint that was being written counts; whether it has it anew.
    pub(super) fn settle(&self) -> bool {
        let next = self.0.next.take();
        let is_new = next.is_some();
        if is_new {
            self.0.now.replace(next);
        }
        is_new
    }
}

/// A page that a checkpoint has to write.
pub struct Unwritten {
    page: Page,
    bytes: Bytes,
}

impl Unwritten {
    pub(super) fn new(page: &Page, bytes: Bytes) -> Self {
        assert!(bytes.len() as u64 <= PAGE_BYTES_MAX, "a page that would be refused");
        Self { page: page.clone(), bytes }
    }

    /// What to write.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// It lies there, as soon as the checkpoint counts.
    pub fn put(self, file: &OpenPages, offset: u64) {
        let (bytes, hash) = (self.bytes.len() as u64, hash(&self.bytes));
        let place = Place {
            file: Rc::clone(&file.0),
            offset,
            bytes,
            hash,
            is_known: Cell::new(true),
            wanted: RefCell::default(),
        };
        self.page.0.next.replace(Some(Rc::new(place)));
    }
}

/// A file that pages are written to.
#[derive(Clone, Debug)]
pub struct OpenPages(pub(super) Rc<OpenFile>);

impl OpenPages {
    /// Which one.
    #[must_use]
    pub fn id(&self) -> PageFile {
        self.0.id
    }

    /// All of it is written, and read so from now on.
    pub fn read_with(&self, read: ReadAt) {
        self.read_by(read.into());
    }

    /// The same, for a state that must not block.
    pub fn read_by(&self, reader: PageReader) {
        drop(self.0.read.set(reader));
    }
}

/// Files with pages that are open, by what they are.
pub(super) type Files = BTreeMap<PageFile, Rc<OpenFile>>;

/// Files with pages, and how much of each is needed, bytes.
pub(super) type Needed = BTreeMap<PageFile, u64>;

/// A branch that a checkpoint has to write.
pub(super) trait ToWrite {
    /// Reads the page that the branch was, if it is not in memory. `None` if that fails, which is noted.
    fn pack(&self) -> Option<Unwritten>;
}

/// A sorted map, whatever is in it, as whoever keeps pages sees it.
pub(super) trait Paged {
    /// From now on what it gains is counted there.
    fn count_in(&mut self, paging: &Rc<Paging>);
    /// Whether it lies in pages, and not in checkpoints as a whole.
    fn is_paged(&self, whole_bytes_max: u64) -> bool;
    /// Adds what it needs of files; returns what no file has of it, bytes.
    fn count(&self, needed: &mut Needed) -> u64;
    /// Whether a file has ever had a part of it.
    fn has_pages(&self) -> bool;
    /// Pages that no file has, or one that is to be left.
    fn unwritten(&self, leave: Rc<BTreeSet<PageFile>>) -> Box<dyn Iterator<Item = &dyn ToWrite> + '_>;
    /// A checkpoint begins; the one before may have come to nothing.
    fn begin(&self);
    /// The checkpoint that was being written counts.
    fn settle(&self);
    /// Looks which of the branches that changed the checkpoint has that counted last, so many at most; takes off how many it looked at.
    fn visit_changed(&mut self, checkpoint: u64, visits: &mut usize);
    /// What it has in memory that a file has too, bytes.
    fn resident_bytes(&self) -> u64;
    /// What it takes to know where everything is, bytes.
    fn directory_bytes(&self) -> u64;
    /// Lets go of so much of that.
    fn put_away(&mut self, excess: u64);
    /// All of it, as rows of leaves.
    fn leaves(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_>;
    /// Where its pages lie, as rows.
    fn directory(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_>;
}

impl State {
    /// A file that pages are written to.
    #[must_use]
    pub fn begin_pages(&self, id: PageFile) -> OpenPages {
        OpenPages(OpenFile::new(id, None, &self.paging))
    }

    /// Begins a checkpoint: pages that have to be written for it, where only those files last that are given with their lengths; and where
    /// there is `room`, so many others that there are never many files, nor hollow ones.
    pub fn unwritten_pages(&self, lasting: &Needed, room: bool) -> impl Iterator<Item = Unwritten> + '_ {
        self.branches_to_write(lasting, room).filter_map(ToWrite::pack)
    }

    /// The same without blocking.
    pub fn read_unwritten_pages(&self, lasting: &Needed, room: bool) -> impl Stream<Item = Unwritten> + '_ {
        stream::iter(self.branches_to_write(lasting, room)).filter_map(|branch| async {
            let mut wanted = Wanted::default();
            loop {
                match self.attempt(&mut wanted, || branch.pack()) {
                    Some(packed) => return packed,
                    None => wanted.read().await,
                }
            }
        })
    }

    fn branches_to_write<'a>(
        &'a self,
        lasting: &Needed,
        room: bool,
    ) -> impl Iterator<Item = &'a dyn ToWrite> + use<'a> {
        let Paging { changed, writing, .. } = &*self.paging;
        writing.set(writing.get() + changed.take());
        self.paged_maps().for_each(|map| map.begin());
        let (mut needed, mut new) = (Needed::new(), 0);
        self.paged_maps().for_each(|map| new += map.count(&mut needed));
        let leave = Rc::new(to_leave(&needed, lasting, new, room));
        self.paged_maps().flat_map(move |map| map.unwritten(Rc::clone(&leave)))
    }

    /// The files that the checkpoint refers to, once its pages are put.
    #[must_use]
    pub fn page_files(&self) -> BTreeSet<PageFile> {
        let mut needed = Needed::new();
        for map in self.paged_maps() {
            map.count(&mut needed);
        }
        needed.into_keys().collect()
    }

    /// The checkpoint counts, of which this is the state.
    pub fn settle_pages(&self) {
        self.paged_maps().for_each(|map| map.settle());
        self.paging.writing.set(0);
        self.paging.settled.set(self.paging.settled.get() + 1);
    }

    /// What could not be read of it: then it says anything, and nothing that follows from it may be done.
    #[must_use]
    pub fn damage(&self) -> Option<Corrupt> {
        self.paging.damage.borrow().clone()
    }

    /// Whether so much changed that a checkpoint should let memory go. As much again may change while it is written.
    #[must_use]
    pub fn wants_checkpoint(&self) -> bool {
        let changed = self.paging.changed.get();
        changed > CHANGED_BYTES_MIN && changed > self.paging.memory.cache_bytes / 8 * 3
    }

    /// Keeps what is in memory of the maps within its bounds. For every now and then; costs nothing where there is nothing to do.
    pub fn tidy(&mut self) {
        let Paging { memory, fresh, settled, changed, writing, .. } = &*self.paging;
        if fresh.get() <= memory.cache_bytes / 16 {
            return;
        }
        // What changed takes its part, too.
        let mut others = changed.get() + writing.get();
        let mut maps: Vec<&mut dyn Paged> = self.volumes.values_mut().flat_map(Volume::maps_mut).collect();
        // All maps are walked anyway, and most have one branch: they are not to be walked again for that.
        let (mut visits, mut resident) = (VISITS_MAX + maps.len(), 0);
        for map in &mut maps {
            map.visit_changed(settled.get(), &mut visits);
            resident += map.resident_bytes();
            others += map.directory_bytes();
        }
        // Where there was more to look at it goes on the next time.
        fresh.set(if visits == 0 { u64::MAX / 2 } else { 0 });
        let most = (memory.cache_bytes / 8 * 5).saturating_sub(others).max(memory.cache_bytes / 8);
        let excess = resident.saturating_sub(most);
        if excess > 0 {
            // Each lets go of the same part, rounded up.
            let part = (excess * 1024).div_ceil(resident);
            maps.into_iter().for_each(|map| map.put_away((part * map.resident_bytes()).div_ceil(1024)));
        }
    }

    fn paged_maps(&self) -> impl Iterator<Item = &dyn Paged> {
        let most = self.paging.memory.whole_bytes_max;
        let maps = self.volumes.values().flat_map(Volume::maps).map(|(_, map)| map);
        maps.filter(move |map| map.is_paged(most))
    }
}

/// Files whose pages are to be written anew: those that do not last, and where there is room so many small and half empty ones that there
/// are never many and what is written anew is a few times what is new.
fn to_leave(needed: &Needed, lasting: &Needed, new: u64, room: bool) -> BTreeSet<PageFile> {
    let mut by_need: Vec<(u64, PageFile)> = needed.iter().map(|(file, bytes)| (*bytes, *file)).collect();
    by_need.sort_unstable();
    let mut written = new;
    let leaves = |&(bytes, file): &(u64, PageFile)| {
        let is_left = lasting.get(&file).is_none_or(|&whole| {
            let is_small = bytes <= written && bytes < PAGE_FILE_BYTES / 2;
            let is_hollow = bytes < whole / 2;
            room && (is_small || is_hollow) && written <= new + PAGE_FILE_BYTES
        });
        written += if is_left { bytes } else { 0 };
        is_left
    };
    by_need.into_iter().filter(leaves).map(|(_, file)| file).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Which files are left, by number, of those with so much needed of so much, MiB.
    fn left(files: &[(u64, u64)], new: u64, room: bool) -> Vec<u64> {
        let id = |number| PageFile { term: csnap_proto::Term(1), number };
        let numbered = || (0..).zip(files);
        let needed = numbered().map(|(nth, (needed, _))| (id(nth), needed * MIB)).collect();
        let lasting = numbered().filter(|(_, (_, whole))| *whole > 0);
        let lasting = lasting.map(|(nth, (_, whole))| (id(nth), whole * MIB)).collect();
        to_leave(&needed, &lasting, new * MIB, room).into_iter().map(|file| file.number).collect()
    }

    #[test]
    fn small_and_hollow_files_are_left_and_those_that_do_not_last() {
        assert_eq!(left(&[(64, 64), (3, 3), (40, 64)], 1, true), []);
        assert_eq!(
            left(&[(64, 64), (3, 3), (1, 1), (7, 9), (6, 6)], 2, true),
            [1, 2, 3, 4],
            "as large as all before"
        );
        assert_eq!(left(&[(20, 64), (40, 64)], 0, true), [0], "hollow");
        assert_eq!(left(&[(5, 0), (1, 1), (20, 64)], 9, false), [0], "what must be, where space is short");
        assert!(left(&[(30, 64); 20], 0, true).len() < 5, "never much at once");
    }

    /// However checkpoints go on, there are few files, and what is written anew is a few times what is new.
    #[test]
    fn there_are_never_many_files() {
        let (mut files, mut written) = (Vec::<u64>::new(), 0);
        for _ in 0..10_000 {
            let all: Vec<(u64, u64)> = files.iter().map(|bytes| (*bytes, *bytes)).collect();
            let gone = left(&all, 1, true);
            let moved: u64 = gone.iter().map(|nth| files[usize::try_from(*nth).expect("few")]).sum();
            written += 1 + moved;
            files = (0..).zip(files).filter(|(nth, _)| !gone.contains(nth)).map(|(_, bytes)| bytes).collect();
            files.push(1 + moved);
        }
        assert!(files.len() < 10_000 / 32 + 10 && written < 70_000, "{} files, {written} MiB", files.len());
    }
}
