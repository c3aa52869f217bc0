//! Dead data and free space: reclaiming, compacting, merging and checksumming in the background, and what to give up in a full pool.
//!
//! This part deletes no volume and no snapshot. When the pool is full, it names a victim, and the root has that deleted.
//!
//! Invariants:
//! - Data is punched or removed only after the record that made it dead is settled.
//! - An arena location is reused only after every session that might know it has confirmed that it forgot it.
//! - A merge begins only when every earlier server is dead or fenced. Its layers are not punched or removed while it copies.
//! - A layer is checksummed only after the record that closed it is settled.
//! - At most one merge, one checksum run, one compaction move, one search for holes and one arena punch are in flight.

mod checksums;
mod compact;
mod full;
mod holes;
mod merge;
mod merge_backlog;
mod merge_queue;
mod merge_recall;
mod progress;
mod punch;
mod reclaim;
mod rounds;
mod throttle;
mod usage;

use csnap_proto::{ChunkRange, Epoch, VolumeId};

use self::checksums::Checksumming;
use self::compact::Compaction;
pub(crate) use self::full::Victim;
use self::full::Watch;
use self::holes::HoleSearch;
use self::merge::Merging;
pub(crate) use self::progress::Reclaim;
pub(crate) use self::punch::GENTLE_PUNCH_BYTES;
pub use self::throttle::Piece;
use self::usage::Usage;
use super::turn::{Turn, Work};
use super::{Access, Data, Output};

#[derive(Debug, Default)]
pub(super) struct Space {
    reclaim: Reclaim,
    checksumming: Checksumming,
    merging: Merging,
    holes: HoleSearch,
    compaction: Compaction,
    watch: Watch,
    usage: Usage,
}

impl Space {
    pub(super) fn new(turn: &Turn) -> Self {
        Self { holes: HoleSearch::new(turn), ..Self::default() }
    }

    pub(super) fn on_tick(&mut self, turn: &mut Turn) {
        self.watch_space(turn);
        self.reclaim.on_tick(turn.now());
        self.holes.on_tick();
    }

    /// Does one slice of each kind of background work. Returns `false` if reclaiming waits for pages of the map.
    pub(super) fn work_slice(
        &mut self,
        turn: &mut Turn,
        access: &Access,
        data: &mut Data,
        out: &mut Vec<Output>,
    ) -> bool {
        self.reclaim_slice(turn, data);
        let is_finished = !turn.is_waiting_for_pages(Work::Reclaim);
        self.free_confirmed(turn);
        self.punch_slice(turn, out);
        self.merge_layers(turn, access);
        while self.reclaim_next_layer(turn, out).is_some() {}
        self.checksum_next_layer(turn, out);
        self.search_holes(turn);
        self.count_layers(turn);
        self.remove_next_volume(turn, data, out);
        is_finished
    }

    pub(super) fn on_copied_up(&mut self, volume: VolumeId, epoch: Epoch, ranges: &[ChunkRange]) {
        self.holes.on_raised(volume, epoch, ranges);
    }

    /// An arena could not grow, so the file system is full.
    pub(super) fn on_growth_failed(&mut self, turn: &mut Turn) {
        self.watch.spare_bytes = 0;
        self.give_up_compaction(turn);
    }

    pub(super) fn check_invariants(&self) {
        let mut merged = self.merging.layers_in_use();
        assert!(
            !merged.any(|layer| self.reclaim.is_removing_layer(layer)),
            "no layer is removed during its merge"
        );
    }
}
