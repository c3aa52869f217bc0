//! Memory that direct I/O accepts: it starts at a multiple of [`BLOCK_BYTES`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// The alignment that direct I/O requires.
pub const BLOCK_BYTES: usize = 4096;

/// Smaller buffers are not shared among threads: the allocator clears them faster than a lock is taken.
const RECYCLED_BYTES_MIN: usize = 64 << 10;

/// Nor are larger ones, which are rare.
const RECYCLED_BYTES_MAX: usize = 2 << 20;

/// Memory that the process keeps for reuse: a queue of 32 requests of 1 MiB.
const SPARE_BYTES_MAX: usize = 32 << 20;

/// Unused buffers, oldest first. A fresh megabyte costs 256 page faults, which take longer than reading it from a fast disk.
static SPARE: Mutex<VecDeque<Vec<u8>>> = Mutex::new(VecDeque::new());

/// Enough for two queues of 32 requests.
const SPARE_BLOCKS_MAX: usize = 64;

thread_local! {
    /// Unused buffers for one block, which is the commonest request.
    static SPARE_BLOCKS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

fn spare() -> MutexGuard<'static, VecDeque<Vec<u8>>> {
    SPARE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Bytes at an aligned address. Data built in one is written to a shared pool without a copy.
pub struct AlignedBuffer {
    /// Longer than asked for, so that an aligned start lies in it.
    memory: Vec<u8>,
    start: usize,
    len: usize,
    is_recycled: bool,
}

impl AlignedBuffer {
    /// `len` zero bytes.
    #[must_use]
    pub fn new(len: usize) -> Self {
        Self::within(vec![0; len + BLOCK_BYTES], len, false)
    }

    /// `len` bytes that may hold data of an earlier request. The caller overwrites every byte that it passes on.
    #[must_use]
    pub fn recycled(len: usize) -> Self {
        if len == BLOCK_BYTES {
            let found = SPARE_BLOCKS.with_borrow_mut(Vec::pop);
            return Self::within(found.unwrap_or_else(|| vec![0; 2 * BLOCK_BYTES]), len, true);
        }
        if !(RECYCLED_BYTES_MIN..=RECYCLED_BYTES_MAX).contains(&len) {
            return Self::new(len);
        }
        let size = len.next_power_of_two() + BLOCK_BYTES;
        let mut spare = spare();
        let found = spare.iter().rposition(|memory| memory.len() == size).and_then(|at| spare.remove(at));
        drop(spare);
        Self::within(found.unwrap_or_else(|| vec![0; size]), len, true)
    }

    /// A copy of `data`.
    #[must_use]
    pub fn copy_of(data: &[u8]) -> Self {
        let mut buffer = Self::recycled(data.len());
        buffer.as_mut_slice().copy_from_slice(data);
        buffer
    }

    fn within(memory: Vec<u8>, len: usize, is_recycled: bool) -> Self {
        let start = memory.as_ptr().align_offset(BLOCK_BYTES);
        assert!(start < BLOCK_BYTES, "a byte pointer can be aligned within a block");
        Self { memory, start, len, is_recycled }
    }

    /// `len` zero bytes at any address, which is enough for the page cache.
    #[must_use]
    pub fn unaligned(len: usize) -> Self {
        Self { memory: vec![0; len], start: 0, len, is_recycled: false }
    }

    /// Its bytes.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + self.len]
    }

    /// Its bytes, to be shared. They stay where they are.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for AlignedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory[self.start..self.start + self.len]
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        if self.is_recycled && self.len == BLOCK_BYTES {
            // It fails only while the thread ends.
            let _ = SPARE_BLOCKS.try_with(|spare| {
                let mut spare = spare.borrow_mut();
                if spare.len() < SPARE_BLOCKS_MAX {
                    spare.push(std::mem::take(&mut self.memory));
                }
            });
        } else if self.is_recycled {
            let mut spare = spare();
            spare.push_back(std::mem::take(&mut self.memory));
            while spare.iter().map(Vec::len).sum::<usize>() > SPARE_BYTES_MAX {
                spare.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frozen_bytes_stay_aligned() {
        for len in [1, 511, 4096, 100_000] {
            let bytes = AlignedBuffer::copy_of(&vec![7; len]).freeze();
            assert_eq!(bytes.as_ptr().align_offset(BLOCK_BYTES), 0);
            assert_eq!(bytes, vec![7; len]);
        }
    }

    #[test]
    fn spare_memory_is_bounded() {
        drop((0..40).map(|_| AlignedBuffer::recycled(1 << 20)).collect::<Vec<_>>());
        assert!((1..=SPARE_BYTES_MAX).contains(&spare().iter().map(Vec::len).sum()));
        drop((0..100).map(|_| AlignedBuffer::recycled(BLOCK_BYTES)).collect::<Vec<_>>());
        assert_eq!(SPARE_BLOCKS.with_borrow(Vec::len), SPARE_BLOCKS_MAX);
    }
}
