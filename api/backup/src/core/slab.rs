//! Reused memory for the regions of a restore. Page faults on fresh memory would take a third of its time.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::format::BLOCK_BYTES;

pub(super) const SLAB_BLOCKS: usize = 256;

/// The unused slabs of one reader. There are never more than were in use at once.
#[derive(Clone, Default)]
pub(super) struct Slabs(Arc<Mutex<Vec<Vec<u8>>>>);

impl Slabs {
    /// The caller overwrites every block, because they may hold earlier data.
    pub(super) fn take(&self, blocks: usize) -> Slab {
        let mut bytes = self.0.lock().pop().unwrap_or_default();
        bytes.resize(blocks * BLOCK_BYTES, 0);
        Slab { bytes, home: self.clone() }
    }
}

/// Up to [`SLAB_BLOCKS`] blocks.
pub(super) struct Slab {
    bytes: Vec<u8>,
    home: Slabs,
}

impl Slab {
    pub(super) fn set(&mut self, nth: usize, block: &[u8]) {
        self.bytes[nth * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(block);
    }
}

impl AsRef<[u8]> for Slab {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Slab {
    fn drop(&mut self) {
        self.home.0.lock().push(std::mem::take(&mut self.bytes));
    }
}
