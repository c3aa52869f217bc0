//! Free space of the store goes back to the file system, slice by slice; and when guests come first, as they do for layers.
//!
//! No guest waits for it while space is ample: what is free is used again, punched or not. The rests between slices are the core's,
//! for whoever rested within a punch would hold up the growth of arenas, and so first writes.

use std::time::Duration;

use csnap_proto::StoreExtent;
use csnap_proto::limits::CHUNK_BYTES_MIN;

use super::canary::Canary;
use super::reclaim::Punching;
use super::{Out, Output, Piece, ServerCore};
use crate::state::{Attached, Record};

/// Extents punched in one go: some 10 ms of a plain disk.
pub(super) const PUNCH_SLICE_EXTENTS: usize = 64;

/// What is punched between two rests, of the store or of a layer, bytes. A file system that discards answers no sync meanwhile.
pub(crate) const GENTLE_PUNCH_BYTES: u64 = 16 << 20;

/// A gentle slice ends when it has so many blocks.
const GENTLE_SLICE_BLOCKS: u64 = GENTLE_PUNCH_BYTES / CHUNK_BYTES_MIN;

/// Any other ends at 256 MiB: no arena grows during a slice, and a guest that attaches has to bear the rest of it.
const HURRIED_SLICE_BLOCKS: u64 = 16 * GENTLE_SLICE_BLOCKS;

/// The least rest after a gentle one: it is not synced, so it costs the disk more than it took.
const REST_MIN: Duration = Duration::from_millis(50);

/// Nobody needs dead space soon while so much is free above the low mark, bytes: some seconds of all that a quick disk takes.
const AMPLE_BYTES: u64 = 8 << 30;

/// And so many times what is dead: busy guests leave more than is punched gently, and that must not fill the pool.
const FREE_PER_DEAD: u64 = 2;

impl ServerCore {
    /// Begins the next slice, if it is time.
    pub(super) fn punch_slice(&mut self, out: Out) {
        let blocks = match self.reclaim.punching() {
            Punching::Since(_) => return,
            Punching::RestsUntil(end) if self.now < end => return,
            Punching::RestsUntil(_) | Punching::Idle => GENTLE_SLICE_BLOCKS,
            Punching::Hurries => HURRIED_SLICE_BLOCKS,
        };
        let extents = match self.capabilities.punch {
            _ if self.reclaim.has_punch_failed() => None,
            true => self.state.next_punch(PUNCH_SLICE_EXTENTS, blocks),
            // Free blocks stay on record as allocated, unless their whole file is about to go.
            false => self.state.next_punch_of_emptied(PUNCH_SLICE_EXTENTS, blocks),
        };
        let Some(extents) = extents else { return self.reclaim.set_punching(Punching::Idle) };
        self.reclaim.set_punching(Punching::Since(self.now));
        if self.config.broken.breaks(Canary::FreeBeforeRecord) {
            out.push(Output::Punch { extents });
        } else {
            self.pipeline.then(Output::Punch { extents });
        }
    }

    pub(super) fn on_punched(&mut self, extents: Vec<StoreExtent>) {
        let is_gentle = self.ample_bytes().is_some_and(|ample| self.watch.spare_bytes > ample);
        let next = match self.reclaim.punching() {
            Punching::Since(began) if is_gentle => {
                let blocks: u64 = extents.iter().map(|extent| u64::from(extent.blocks)).sum();
                let slice = Piece::Freed { bytes: blocks * CHUNK_BYTES_MIN };
                let rest = slice.rest_after(self.now.since(began)).max(REST_MIN);
                Punching::RestsUntil(self.now.after(rest))
            }
            _ => Punching::Hurries,
        };
        self.reclaim.set_punching(next);
        self.record(Record::Punched { extents });
        self.grants.space_came_back();
    }

    pub(super) fn on_not_punched(&mut self, extents: &[StoreExtent], reason: &str) {
        extents.iter().for_each(|extent| self.state.unreserve(*extent));
        self.reclaim.on_punch_failed(reason, self.now);
        self.grants.space_came_back();
    }

    pub(super) fn has_guests(&self) -> bool {
        self.state.sessions().any(|session| session.attached != Attached::Operator)
    }

    /// Whether the pool can do without the dead ranges of layers for a while.
    pub(super) fn can_dead_space_wait(&self) -> bool {
        self.watch.spare_bytes > self.state.dead_bytes().saturating_mul(FREE_PER_DEAD)
    }

    /// See [`Output::Bury`].
    pub(super) fn gently_above(&self) -> Option<u64> {
        self.ample_bytes().map(|ample| self.config.low_bytes.saturating_add(ample))
    }

    /// Guests come first while more than this is free above the low mark; `None` if there are no guests.
    fn ample_bytes(&self) -> Option<u64> {
        let dead_bytes = || self.state.dead_bytes().saturating_add(self.state.unused_store_bytes());
        self.has_guests().then(|| AMPLE_BYTES.max(dead_bytes().saturating_mul(FREE_PER_DEAD)))
    }
}
