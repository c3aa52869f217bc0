//! Returns free arena space to the file system, in throttled slices.
//!
//! While space is ample, no guest waits for this, because free blocks are reused whether or not they were punched. The core
//! itself waits between slices: a delay inside a punch would hold up the growth of arenas, and so first writes.

use std::time::Duration;

use csnap_proto::StoreExtent;
use csnap_proto::limits::CHUNK_BYTES_MIN;

use super::Space;
use super::progress::Punching;
use super::throttle::Piece;
use crate::core::{Canary, Data, Output, Turn};
use crate::state::{Attached, Record};

/// The most extents in one slice: about 10 ms of a plain disk.
pub(super) const PUNCH_SLICE_EXTENTS: usize = 64;

/// The bytes of an arena or layer that are punched between two delays. A file system that discards answers no sync meanwhile.
pub(crate) const GENTLE_PUNCH_BYTES: u64 = 16 << 20;

/// The size of a throttled slice.
const THROTTLED_SLICE_BLOCKS: u64 = GENTLE_PUNCH_BYTES / CHUNK_BYTES_MIN;

/// The size of an unthrottled slice, 256 MiB. No arena grows during a slice, and a guest that attaches meanwhile must wait for
/// it.
const UNTHROTTLED_SLICE_BLOCKS: u64 = 16 * THROTTLED_SLICE_BLOCKS;

/// The shortest delay after a throttled slice. The punch is not synced, so it costs the disk more than its duration shows.
const DELAY_MIN: Duration = Duration::from_millis(50);

/// Dead space can wait while this much is free above the low mark. A fast disk needs several seconds to fill it.
const AMPLE_BYTES: u64 = 8 << 30;

/// The free space must also be this multiple of the dead space, because busy guests leave more than throttled punching frees.
const FREE_PER_DEAD: u64 = 2;

impl Space {
    /// Begins the next slice, if it is time.
    pub(super) fn punch_slice(&mut self, turn: &mut Turn, out: &mut Vec<Output>) {
        let blocks = match self.reclaim.punching() {
            Punching::Since(_) => return,
            Punching::DelayedUntil(end) if turn.now() < end => return,
            Punching::DelayedUntil(_) | Punching::Idle => THROTTLED_SLICE_BLOCKS,
            Punching::Unthrottled => UNTHROTTLED_SLICE_BLOCKS,
        };
        let extents = match self.reclaim.has_punch_failed() {
            true => None,
            false => turn.take_next_punch(PUNCH_SLICE_EXTENTS, blocks),
        };
        let Some(extents) = extents else { return self.reclaim.set_punching(Punching::Idle) };
        self.reclaim.set_punching(Punching::Since(turn.now()));
        if turn.breaks(Canary::FreeBeforeRecord) {
            out.push(Output::Punch { extents });
        } else {
            turn.after_commit(Output::Punch { extents });
        }
    }

    pub(crate) fn on_punched(&mut self, turn: &mut Turn, data: &mut Data, extents: Vec<StoreExtent>) {
        assert!(
            matches!(self.reclaim.punching(), Punching::Since(_)),
            "only a punch that was started can end"
        );
        let is_throttled = self.ample_bytes(turn).is_some_and(|ample| self.watch.spare_bytes > ample);
        let next = match self.reclaim.punching() {
            Punching::Since(began) if is_throttled => {
                let blocks: u64 = extents.iter().map(|extent| u64::from(extent.blocks)).sum();
                let slice = Piece::Freed { bytes: blocks * CHUNK_BYTES_MIN };
                let rest = slice.rest_after(turn.now().since(began)).max(DELAY_MIN);
                Punching::DelayedUntil(turn.now().after(rest))
            }
            _ => Punching::Unthrottled,
        };
        self.reclaim.set_punching(next);
        turn.record(Record::Punched { extents });
        data.on_space_freed();
    }

    pub(crate) fn on_not_punched(
        &mut self,
        turn: &mut Turn,
        data: &mut Data,
        extents: &[StoreExtent],
        reason: &str,
    ) {
        extents.iter().for_each(|extent| turn.unreserve(*extent));
        self.reclaim.on_punch_failed(reason, turn.now());
        data.on_space_freed();
    }

    pub(super) fn has_guests(&self, turn: &Turn) -> bool {
        turn.state().sessions().any(|session| session.attached != Attached::Operator)
    }

    /// Whether the pool can do without the dead ranges of layers for a while.
    pub(super) fn can_dead_space_wait(&self, turn: &Turn) -> bool {
        self.watch.spare_bytes > turn.state().dead_bytes().saturating_mul(FREE_PER_DEAD)
    }

    /// See [`Output::Bury`].
    pub(super) fn gently_above(&self, turn: &Turn) -> Option<u64> {
        self.ample_bytes(turn).map(|ample| turn.config().low_bytes.saturating_add(ample))
    }

    /// Punching is throttled while more than this is free above the low mark. `None` if there are no guests.
    fn ample_bytes(&self, turn: &Turn) -> Option<u64> {
        let dead_bytes = || turn.state().dead_bytes().saturating_add(turn.state().unused_store_bytes());
        self.has_guests(turn).then(|| AMPLE_BYTES.max(dead_bytes().saturating_mul(FREE_PER_DEAD)))
    }
}
