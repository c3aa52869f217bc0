//! Sums that blocks of layers were found to have, so that a block that is read again needs no look at the file of sums.
//!
//! One table for the process: clones of one image share it. It needs no tags, for a sum is also of where its block lies: another
//! block's, or an earlier content's, passes for it as seldom as any damage does. What is not here costs a read, never correctness.

use std::sync::atomic::{AtomicU32, Ordering};

use csnap_proto::VolumeId;

/// For 16 GiB of blocks, about what a page cache keeps hot, in 16 MiB. Memory is taken as far as they are used.
const SLOTS: usize = 1 << 22;

/// Spreads volumes over the table: 2^64 over the golden ratio.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

static SUMS: [AtomicU32; SLOTS] = [const { AtomicU32::new(0) }; SLOTS];

/// Whether blocks from `first` on were found to have these sums before. Never of zeros, which is also what lost content reads as.
pub(super) fn has(volume: VolumeId, first: u64, sums: &[u32]) -> bool {
    slots(volume, first).zip(sums).all(|(slot, sum)| *sum != 0 && slot.load(Ordering::Relaxed) == *sum)
}

/// Has the processor fetch what [`has`] will look at, while the caller waits for other memory anyway.
pub(super) fn prefetch(volume: VolumeId, first: u64) {
    std::hint::black_box(slots(volume, first).next().map(|slot| slot.load(Ordering::Relaxed)));
}

/// They were.
pub(super) fn keep(volume: VolumeId, first: u64, sums: &[u32]) {
    slots(volume, first).zip(sums).for_each(|(slot, sum)| slot.store(*sum, Ordering::Relaxed));
}

/// All layers of a volume share them: a guest reads a block in one.
fn slots(volume: VolumeId, first: u64) -> impl Iterator<Item = &'static AtomicU32> {
    let start = volume.0.wrapping_mul(SPREAD) >> (u64::BITS - SLOTS.ilog2());
    (start + first..).map(|at| &SUMS[usize::try_from(at % SLOTS as u64).expect("below the slots")])
}
