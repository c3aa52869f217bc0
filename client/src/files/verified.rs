//! Checksums that blocks of layers were found to have, so that a block that is read again needs no look at the checksum file.
//!
//! One table serves the process, so clones of one image share it. It needs no tags, because a checksum also covers where its block
//! lies: another block's passes for it as seldom as any damage does. A missing entry costs a read, never correctness.

use std::sync::atomic::{AtomicU32, Ordering};

use csnap_proto::VolumeId;

/// For 16 GiB of blocks, about what a page cache keeps hot, in 16 MiB. Memory is taken as far as they are used.
const SLOTS: usize = 1 << 22;

/// Spreads volumes over the table: 2^64 over the golden ratio.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

static TABLE: [AtomicU32; SLOTS] = [const { AtomicU32::new(0) }; SLOTS];

/// See the module.
#[derive(Clone, Copy, Debug)]
pub struct Verified {
    is_kept: bool,
}

impl Verified {
    /// The table of this process.
    pub const PROCESS: Self = Self { is_kept: true };

    /// Remembers nothing.
    pub const NONE: Self = Self { is_kept: false };

    /// Whether blocks from `first` on had these checksums before. Never true of zeros, which lost data also reads as.
    pub(super) fn has(self, volume: VolumeId, first: u64, sums: &[u32]) -> bool {
        let matches = |(slot, sum): (&AtomicU32, &u32)| *sum != 0 && slot.load(Ordering::Relaxed) == *sum;
        self.is_kept && slots(volume, first).zip(sums).all(matches)
    }

    pub(super) fn keep(self, volume: VolumeId, first: u64, sums: &[u32]) {
        if self.is_kept {
            slots(volume, first).zip(sums).for_each(|(slot, sum)| slot.store(*sum, Ordering::Relaxed));
        }
    }
}

/// All layers of a volume share them: a guest reads a block in only one.
fn slots(volume: VolumeId, first: u64) -> impl Iterator<Item = &'static AtomicU32> {
    let start = volume.0.wrapping_mul(SPREAD) >> (u64::BITS - SLOTS.ilog2());
    (start + first..).map(|at| &TABLE[usize::try_from(at % SLOTS as u64).expect("below the slots")])
}
