//! A client's walk over a volume's births, such as a diff, which takes several requests.
//!
//! A merge can move a birth behind the walk's cursor. So the cursor carries the volume's count of merge rounds, and the walk starts
//! again when that count has changed. Clients take ranges in any order and more than once, but need cursors that grow. So the cursor also
//! counts the restarts. Both counts use bits that no epoch and no map range needs, and are 0 in a volume that was never merged.

use csnap_proto::Epoch;
use csnap_proto::limits::{CHUNK_BYTES_MIN, CHUNKS_PER_PAGE, VOLUME_BYTES_MAX};
use csnap_proto::message::operate::BirthCursor;

use super::volume::{EPOCH_MAX, Volume};

const EPOCHS: u64 = 2 * EPOCH_MAX.0;
const PAGES: u64 = (VOLUME_BYTES_MAX / CHUNK_BYTES_MIN / CHUNKS_PER_PAGE).next_power_of_two();

pub struct Walk {
    /// Where to go on; `None` for the start.
    pub(super) after: Option<BirthCursor>,
    pub restarts: u64,
    rounds_bits: u64,
}

impl Walk {
    pub fn resume(volume: &Volume, cursor: Option<BirthCursor>) -> Self {
        let rounds_bits = volume.merge_rounds().wrapping_mul(PAGES);
        let Some(BirthCursor { epoch, page }) = cursor else {
            return Self { after: None, restarts: 0, rounds_bits };
        };
        let is_valid = page - page % PAGES == rounds_bits;
        Self {
            after: is_valid.then_some(BirthCursor { epoch: Epoch(epoch.0 % EPOCHS), page: page % PAGES }),
            restarts: epoch.0 / EPOCHS + u64::from(!is_valid),
            rounds_bits,
        }
    }

    /// The cursor that the client gets for a position.
    pub(super) fn cursor(&self, at: BirthCursor) -> BirthCursor {
        BirthCursor {
            epoch: Epoch(self.restarts.wrapping_mul(EPOCHS) | at.epoch.0),
            page: self.rounds_bits | at.page,
        }
    }
}
