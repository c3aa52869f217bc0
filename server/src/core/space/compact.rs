//! Compaction: moves the remaining data out of sparse arenas, and removes the empty arenas.
//!
//! The data is durable at its new location before a record points there. The old location is freed like that of a deleted
//! version, so it is reused only after every reader has confirmed that it forgot it. Compaction waits one tick for each MiB,
//! which limits it to about 20 MiB a second. A successor starts again with what is left.
//!
//! A copy counts only if its version still lies where it was read, and that arena has given out no space meanwhile. Compaction
//! never takes the pool below the low mark, where snapshots might be dropped.

use csnap_proto::{StoreExtent, Time};

use super::Space;
use crate::core::ticks::TICK;
use crate::core::turn::{Turn, Work};
use crate::core::{Canary, Data, Output};
use crate::state::{BLOCKS_PER_SLICE, MapCursor, Move, Record, Remnants};

/// Nothing more is moved while readers have yet to confirm this many freed bytes, because such data takes its space twice.
const UNCONFIRMED_BYTES_MAX: u64 = 128 << 20;

/// A pass gives up when readers have held it up for this many times
/// [`Config::compact_every`](crate::core::Config::compact_every).
const TIMEOUT_INTERVALS: u32 = 6;

/// After a pass that gave up, the next one moves nothing for this many intervals, because the cause is likely to last.
const BACK_OFF: u32 = 360;

#[derive(Debug, Default)]
pub(super) struct Compaction {
    stage: Stage,
    /// The earliest time of the next step.
    next: Time,
    /// Before this time, only empty arenas are removed.
    moves_from: Time,
    /// When the pass last made progress.
    progress: Time,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Searching(MapCursor),
    Copying(Remnants, Vec<Move>),
    /// Waiting until readers have forgotten the old locations, and those are punched.
    Removing,
}

impl Space {
    /// Runs in every turn, so that newly reserved space is used before it is punched again.
    pub(crate) fn compact(&mut self, turn: &mut Turn, data: &mut Data, out: &mut Vec<Output>) {
        if turn.is_draining()
            || turn.now() < self.compaction.next.max(turn.began().after(turn.config().compact_every))
        {
            return;
        }
        self.compaction.stage = match std::mem::take(&mut self.compaction.stage) {
            Stage::Idle => self.choose_arenas(turn),
            Stage::Searching(cursor) => self.move_slice(turn, data, cursor, out),
            copying @ Stage::Copying(..) => copying,
            Stage::Removing => self.remove_arena(turn, data),
        };
    }

    fn choose_arenas(&mut self, turn: &mut Turn) -> Stage {
        if turn.begin_emptying(self.has_space_to_move() && turn.now() >= self.compaction.moves_from) {
            self.compaction.progress = turn.now();
            return Stage::Searching(MapCursor::START);
        }
        self.compaction.next = turn.now().after(turn.config().compact_every);
        Stage::Idle
    }

    fn has_space_to_move(&self) -> bool {
        self.watch.spare_bytes >= 2 * UNCONFIRMED_BYTES_MAX
    }

    /// Waits for a tick, and gives up if readers have held the pass up for long.
    fn await_readers(&mut self, turn: &mut Turn) {
        self.compaction.next = turn.now().after(TICK);
        if turn.now() >= self.compaction.progress.after(turn.config().compact_every * TIMEOUT_INTERVALS) {
            self.give_up_compaction(turn);
        }
    }

    fn move_slice(
        &mut self,
        turn: &mut Turn,
        data: &mut Data,
        cursor: MapCursor,
        out: &mut Vec<Output>,
    ) -> Stage {
        if !turn.state().has_remnants() {
            return Stage::Removing;
        }
        if data.is_arena_growing() {
            return Stage::Searching(cursor);
        }
        if turn.state().unconfirmed_bytes() >= UNCONFIRMED_BYTES_MAX {
            self.await_readers(turn);
            return Stage::Searching(cursor);
        }
        self.compaction.progress = turn.now();
        // The data may be about to die, and the space of a delete should not wait for the readers of another volume.
        if self.has_dead_versions(turn) {
            self.compaction.next = turn.now().after(TICK);
            return Stage::Searching(cursor);
        }
        let Some(found) = turn.attempt(Work::Compact, || turn.state().remnants(cursor)) else {
            return Stage::Searching(cursor);
        };
        let Some(found) = found else { return Stage::Removing };
        if found.versions.is_empty() {
            self.compaction.next = turn.now().after(TICK);
            return Stage::Searching(found.next);
        }
        let blocks = found.blocks;
        match turn.reserve(found.versions.len() as u64, blocks) {
            Ok(locations) => {
                let locations = locations
                    .iter()
                    .flat_map(|run| (0..run.blocks / blocks).map(|nth| run.at.plus(nth * blocks)));
                let moves: Vec<Move> =
                    found.versions.iter().zip(locations).map(|(&version, to)| Move { version, to }).collect();
                assert_eq!(moves.len(), found.versions.len(), "each version has a new location");
                out.push(Output::Move { blocks, moves: moves.clone() });
                Stage::Copying(found, moves)
            }
            Err(need) if need.new_arena || !self.has_space_to_move() => {
                self.give_up_compaction(turn);
                Stage::Idle
            }
            Err(need) => {
                data.grow_arena(turn, need, out);
                Stage::Searching(cursor)
            }
        }
    }

    pub(crate) fn rehearse_moved(&self, turn: &Turn) {
        let Stage::Copying(Remnants { volume, .. }, moves) = &self.compaction.stage else { return };
        let moves = moves.iter().copied().filter(|one| turn.state().keeps(*volume, one.version)).collect();
        turn.state().rehearse(&[Record::Moved { volume: *volume, moves }]);
    }

    pub(crate) fn on_moved(&mut self, turn: &mut Turn, failed: Option<String>) {
        let Stage::Copying(found, moves) = std::mem::take(&mut self.compaction.stage) else {
            unreachable!("a move ends once");
        };
        let Remnants { volume, blocks, next, .. } = found;
        let is_good = failed.is_none() && turn.state().is_emptying();
        let (moves, void): (Vec<Move>, Vec<Move>) =
            moves.iter().partition(|one| is_good && turn.state().keeps(volume, one.version));
        void.iter().for_each(|one| turn.unreserve(StoreExtent { at: one.to, blocks }));
        if !moves.is_empty() {
            turn.record(Record::Moved { volume, moves });
            self.reclaim.on_progress(turn.now());
        }
        let rest = TICK * blocks.div_ceil(BLOCKS_PER_SLICE);
        (self.compaction.stage, self.compaction.next) = (Stage::Searching(next), turn.now().after(rest));
    }

    fn remove_arena(&mut self, turn: &mut Turn, data: &Data) -> Stage {
        self.compaction.next = turn.now().after(TICK);
        // A growth may have begun before the arena was chosen.
        if let Some((term, arena)) = turn.state().next_bare_arena().filter(|_| !data.is_arena_growing()) {
            if !turn.breaks(Canary::UnlinkArenaUnrecorded) {
                turn.record(Record::ArenaRemoved { term, arena });
            }
            turn.after_commit(Output::RemoveArena { term, arena });
        } else if turn.state().has_remnants() {
            self.await_readers(turn);
        }
        if turn.state().is_emptying() { Stage::Removing } else { Stage::Idle }
    }

    /// Ends the pass. The remaining arenas take new data again.
    pub(super) fn give_up_compaction(&mut self, turn: &mut Turn) {
        if turn.state().is_emptying() {
            turn.end_emptying();
            self.compaction.next = turn.now().after(turn.config().compact_every);
            self.compaction.moves_from = turn.now().after(turn.config().compact_every * BACK_OFF);
        }
    }
}
