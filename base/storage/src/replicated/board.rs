//! The *board*: memory that a store writes, and that the clients on its host read. It tells them whether they may read the replica's
//! files without asking.
//!
//! It has the last applied entry, a generation for the whole replica, generations that zones share by a hash, and the stamps of the
//! files that have permits.
//!
//! Invariant: the store raises a generation *before* it changes anything that a permit relies on. So a read is valid if the permit's
//! generations still stand *after* it.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, fence};

use super::protocol::FileId;

/// The first two words. One half of the rest is for zones, and the other for stamps.
const APPLIED: u64 = 0;
const GENERATION: u64 = 1;
const HEADER_WORDS: u64 = 2;

/// Memory that may be shared with other processes.
pub trait Words: Send + Sync {
    /// How many there are.
    fn count(&self) -> usize;
    /// One of them.
    fn word(&self, index: usize) -> &AtomicU64;
}

impl Words for Vec<AtomicU64> {
    fn count(&self) -> usize {
        self.len()
    }

    fn word(&self, index: usize) -> &AtomicU64 {
        &self[index]
    }
}

/// See the module.
pub struct Board {
    words: Box<dyn Words>,
    slots: u64,
}

/// Spreads files over a table: 2^64 over the golden ratio.
pub(super) fn hash(file: FileId) -> u64 {
    file.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
}

impl Board {
    /// The size of a board with room for the stamps of so many files.
    #[must_use]
    pub const fn words_for(slots: usize) -> usize {
        2 * slots + 2
    }

    /// `None` if the memory is too short.
    pub fn new(words: impl Words + 'static) -> Option<Self> {
        let slots = (words.count() as u64).saturating_sub(HEADER_WORDS) / 2;
        (slots > 0).then(|| Self { words: Box::new(words), slots })
    }

    /// A board within this process.
    #[must_use]
    pub fn private(slots: usize) -> Self {
        Self::new(Vec::from_iter((0..Self::words_for(slots)).map(|_| AtomicU64::new(0))))
            .expect("it has a slot")
    }

    fn word(&self, index: u64) -> &AtomicU64 {
        self.words.word(usize::try_from(index).expect("it lies in memory"))
    }

    fn of_zone(&self, file: FileId, zone: u64) -> &AtomicU64 {
        self.word(HEADER_WORDS + hash(file).wrapping_add(zone) % self.slots)
    }

    fn of_stamp(&self, slot: u64) -> &AtomicU64 {
        self.word(HEADER_WORDS + self.slots + slot % self.slots)
    }

    /// The number of files whose stamps it can show.
    #[must_use]
    pub fn slots(&self) -> u64 {
        self.slots
    }

    /// The last entry that the replica's files have.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.word(APPLIED).load(SeqCst)
    }

    /// See [`Self::applied`].
    pub fn set_applied(&self, index: u64) {
        self.word(APPLIED).store(index, SeqCst);
    }

    /// The generations of the replica and of a zone, later than any read of the files that this thread has made.
    #[must_use]
    pub fn generations(&self, file: FileId, zone: u64) -> [u64; 2] {
        fence(SeqCst);
        [self.word(GENERATION), self.of_zone(file, zone)].map(|word| word.load(SeqCst))
    }

    /// Revokes every permit.
    pub fn revoke_all(&self) {
        self.word(GENERATION).fetch_add(1, SeqCst);
    }

    /// Revokes the permits of a zone.
    pub fn revoke(&self, file: FileId, zone: u64) {
        self.of_zone(file, zone).fetch_add(1, SeqCst);
    }

    /// The stamp that the store has last written into a file.
    #[must_use]
    pub fn stamp(&self, slot: u64) -> u64 {
        self.of_stamp(slot).load(SeqCst)
    }

    /// See [`Self::stamp`].
    pub fn set_stamp(&self, slot: u64, stamp: u64) {
        self.of_stamp(slot).store(stamp, SeqCst);
    }
}
