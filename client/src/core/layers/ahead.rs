//! Which chunks a copy-up takes along ahead of a log.
//!
//! On an aged volume they lie in several layers. [`IoOp::Raise`](crate::core::IoOp::Raise) is released and cannot list those, so the
//! chunks are only reserved, and count as copied if the shell has taken them.

use csnap_proto::ChunkRange;
use csnap_proto::message::volume::{Base, Extent, Place};

use super::Layers;
use crate::core::{Carry, ClientCore, IoFor, IoId};

/// Whole chunks that directly follow those of a copy-up.
#[derive(Debug, Default)]
pub struct ChunksAhead {
    pub(crate) count: u64,
    /// In the order of their offsets.
    pub(crate) runs: Vec<Carry>,
}

impl ChunksAhead {
    /// The base that some of them lie in, if any.
    #[must_use]
    pub fn base(&self) -> Option<Base> {
        self.runs.iter().find_map(|run| run.base())
    }
}

impl Layers {
    /// The first chunks of `wanted` that are known to lie outside the active layer, `own`.
    pub(super) fn copyable(&mut self, mut wanted: ChunkRange, own: Place) -> ChunksAhead {
        // A write that is raising one of them would be overwritten with old data.
        if let Some((first, _)) = self.raising.range(wanted.first..wanted.end()).next() {
            wanted.count = first.0 - wanted.first.0;
        }
        let mut ahead = ChunksAhead::default();
        while wanted.count > 0
            && let Some(Extent { range, place }) =
                self.places.first_run(wanted).filter(|run| run.place != own)
        {
            let end = self.chunk.offset_of(range.end()).min(self.size_bytes);
            ahead.runs.push(Carry { place, len: end - self.chunk.offset_of(range.first) });
            ahead.count += range.count;
            wanted = ChunkRange { first: range.end(), count: wanted.count - range.count };
        }
        ahead
    }
}

impl ClientCore {
    /// What an I/O that is about to start should copy besides. The caller must pass it to [`Job::copying`](crate::files::Job::copying).
    #[must_use]
    pub fn take_chunks_ahead(&mut self, io: IoId) -> ChunksAhead {
        let Some(IoFor::Raise(_, range)) = self.ios.get_mut(&io) else { return ChunksAhead::default() };
        let raising = self.layers.as_mut().and_then(|layers| layers.raising.get_mut(&range.first));
        let raising = raising.expect("it was noted when it began");
        let ahead = std::mem::take(&mut raising.reserved);
        if ahead.count > 0 {
            raising.fresh.push(ChunkRange { first: range.end(), count: ahead.count });
            raising.copies_ahead = true;
            range.count += ahead.count;
        }
        assert_eq!(range.count, raising.count, "it copies the chunks that were reserved");
        ahead
    }
}
