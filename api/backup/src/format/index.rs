//! An index: where the maps of one snapshot are, and every pack that the snapshot needs.
//!
//! Invariant: `packs` has each pack that a map lies in or refers to. So a prune reads no map.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{BLOB_BYTES_MAX, PackId, REGION_BYTES, Token};

/// Where a blob lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

impl Place {
    pub(crate) fn range(self) -> Range<u64> {
        self.offset.into()..u64::from(self.offset) + u64::from(self.length)
    }
}

/// What a pack holds, and how much of that a snapshot needs.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// The object's length.
    pub(crate) bytes: u32,
    /// Otherwise it holds frames.
    pub(crate) holds_maps: bool,
    /// In blocks; for maps, in bytes.
    pub(crate) total: u32,
    pub(crate) live: u32,
    pub(crate) first_region: u64,
    pub(crate) last_region: u64,
}

/// See the module.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Index {
    pub(crate) size_bytes: u64,
    /// The snapshot that it was built on. In a checkpoint, the remaining regions still have that snapshot's content.
    pub(crate) base: Option<Token>,
    pub(crate) packs: BTreeMap<PackId, Usage>,
    /// A region without a map is zeros.
    pub(crate) maps: BTreeMap<u64, Place>,
}

impl Index {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("plain fields")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        const SIZE_MAX: u64 = 1 << 63;
        let index: Self = postcard::from_bytes(bytes).ok()?;
        let is_valid = index.size_bytes <= SIZE_MAX
            && index
                .packs
                .values()
                .all(|of| (1..=of.total).contains(&of.live) && of.first_region <= of.last_region)
            && index.maps.iter().all(|(region, place)| {
                *region < SIZE_MAX / REGION_BYTES
                    && (1..=BLOB_BYTES_MAX).contains(&place.length)
                    && index.packs.contains_key(&place.pack)
            });
        is_valid.then_some(index)
    }

    /// The regions that may need a pack.
    pub(crate) fn regions_of(&self, pack: PackId) -> impl Iterator<Item = u64> {
        let span = self.packs.get(&pack).map(|of| self.maps.range(of.first_region..=of.last_region));
        span.into_iter().flatten().map(|(region, _)| *region)
    }

    /// The snapshot needs that much less of a pack. `None` if it never needed as much.
    pub(crate) fn release(&mut self, pack: PackId, amount: u32) -> Option<()> {
        let usage = self.packs.get_mut(&pack)?;
        usage.live = usage.live.checked_sub(amount)?;
        if usage.live == 0 {
            self.packs.remove(&pack);
        }
        Some(())
    }
}
