//! Orders the changes of one file that touch the same blocks.
//!
//! A direct write of part of a block reads the block and writes it back, which must not undo a neighbour's write. And a write whose
//! client has gone must not land after a later write to the same place.

use std::future::poll_fn;
use std::ops::Range;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use crate::BLOCK_BYTES;

/// First come, first served among overlapping ranges.
#[derive(Default)]
pub(crate) struct RangeLocks(Mutex<Claims>);

#[derive(Default)]
struct Claims {
    last_ticket: u64,
    /// Held and waiting, in the order of their tickets.
    list: Vec<Claim>,
}

struct Claim {
    ticket: u64,
    blocks: Range<u64>,
    waker: Option<Waker>,
}

/// Holds its range, or its place in the line, until it is dropped.
pub(crate) struct RangeGuard<'a> {
    locks: &'a RangeLocks,
    ticket: u64,
}

impl Claim {
    fn overlaps(&self, blocks: &Range<u64>) -> bool {
        self.blocks.start < blocks.end && blocks.start < self.blocks.end
    }
}

impl Claims {
    fn position(&self, ticket: u64) -> usize {
        self.list.binary_search_by_key(&ticket, |claim| claim.ticket).expect("a guard has its claim")
    }
}

fn blocks_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / BLOCK_BYTES as u64..bytes.end.div_ceil(BLOCK_BYTES as u64)
}

impl RangeLocks {
    pub(super) fn is_free(&self, bytes: &Range<u64>) -> bool {
        let blocks = blocks_of(bytes);
        !self.0.lock().list.iter().any(|claim| claim.overlaps(&blocks))
    }

    pub(crate) async fn lock(&self, bytes: &Range<u64>) -> RangeGuard<'_> {
        let blocks = blocks_of(bytes);
        let guard = {
            let mut claims = self.0.lock();
            claims.last_ticket += 1;
            let ticket = claims.last_ticket;
            claims.list.push(Claim { ticket, blocks: blocks.clone(), waker: None });
            RangeGuard { locks: self, ticket }
        };
        poll_fn(|context| {
            let mut claims = self.0.lock();
            let mine = claims.position(guard.ticket);
            let waits = claims.list[..mine].iter().rev().any(|earlier| earlier.overlaps(&blocks));
            claims.list[mine].waker = waits.then(|| context.waker().clone());
            if waits { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        guard
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        let mut claims = self.locks.0.lock();
        let mine = claims.position(self.ticket);
        let freed = claims.list.remove(mine).blocks;
        for later in claims.list[mine..].iter_mut().filter(|later| later.overlaps(&freed)) {
            later.waker.take().into_iter().for_each(Waker::wake);
            // Those behind it that overlap the freed blocks still wait for this one.
            if later.blocks.start <= freed.start && freed.end <= later.blocks.end {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_later_change_does_not_overtake_one_that_waits() {
        let locks = RangeLocks::default();
        let first = locks.lock(&(0..10)).now_or_never().expect("it is free");
        let mut second = pin!(locks.lock(&(4000..5000)));
        assert!(second.as_mut().now_or_never().is_none(), "it shares a block with the first");
        assert!(locks.lock(&(6000..6001)).now_or_never().is_none() && !locks.is_free(&(6000..6001)));
        assert!(locks.lock(&(8192..8193)).now_or_never().is_some());
        drop(first);
        assert!(second.now_or_never().is_some());
        assert!(locks.is_free(&(0..1 << 20)));
    }
}
