//! Dead places of layers, the procedure: they go back to the file system, at a pace that guests do not notice.
//!
//! At full speed a busy guest on the same disk loses a quarter to a third of its writes (docs/internals/design-choices.md). So it is full speed only
//! when there is no guest, or space runs short.

use std::ops::Range;

use csnap_storage::{Access, Storage, StorageError, give_back};

use crate::core::canary::{Broken, Canary};
use crate::core::{GENTLE_PUNCH_BYTES, Piece};
use crate::state::Burial;
use crate::sums::Naming;
use crate::term::Pause;
use crate::term::names;
use crate::work::Rest;

/// Space of a dead layer that is freed at once, bytes; in a hurry more than a GiB a second goes so.
const FREED_AT_ONCE_BYTES: u64 = 4 << 20;

/// How much is left to guests.
pub(crate) struct Pace {
    /// See [`Output::Bury`](crate::core::Output::Bury).
    pub(crate) gently_above: Option<u64>,
    /// Between pieces of a layer that is removed in a hurry.
    pub(crate) pause: Pause,
    /// After each piece, when guests come first.
    pub(crate) rest: Rest,
    /// The rule that a test breaks.
    pub(crate) broken: Broken,
}

impl Pace {
    /// Asked again and again: a large layer takes minutes.
    async fn is_gentle<S: Storage>(&self, storage: &S) -> bool {
        let Some(ample) = self.gently_above else { return false };
        storage.free_bytes().await.is_ok_and(|free| free > ample)
    }

    /// Gives the space of a file that nobody reads back, piece by piece. Also if somebody has it open still: it would take space until he
    /// closes it.
    pub(crate) async fn empty<S: Storage>(&self, storage: &S, path: &str) -> Result<(), StorageError> {
        let file = match storage.open(path, Access::ReadWrite).await {
            Err(StorageError::NotFound { .. }) => return Ok(()),
            file => file?,
        };
        if !storage.capabilities().allocation {
            // Pieces would be cut from its size, which may be terabytes of holes.
            return storage.set_len(&file, 0).await;
        }
        let bytes = storage.stat_file(&file).await?.allocated_bytes.min(FREED_AT_ONCE_BYTES);
        let pause = async || {
            if !self.rest_if_gentle(storage, bytes).await {
                (self.pause)().await;
            }
        };
        give_back(storage, &file, FREED_AT_ONCE_BYTES, pause).await?;
        // Thousands of snapshots leave as many layers that are one piece each.
        self.rest_if_gentle(storage, bytes).await;
        Ok(())
    }

    /// After so many bytes were freed; whether guests come first.
    async fn rest_if_gentle<S: Storage>(&self, storage: &S, bytes: u64) -> bool {
        let is_gentle = self.is_gentle(storage).await;
        if is_gentle {
            (self.rest)(Piece::Freed { bytes }).await;
        }
        is_gentle
    }

    /// Punches holes, durably: what is not comes back as space that nobody knows to be dead.
    async fn punch<S: Storage>(
        &self,
        storage: &S,
        file: &S::File,
        holes: impl Iterator<Item = Range<u64>>,
    ) -> Result<(), StorageError> {
        let mut holes = holes.peekable();
        while holes.peek().is_some() {
            let is_gentle = self.is_gentle(storage).await;
            let mut left = if is_gentle { GENTLE_PUNCH_BYTES } else { u64::MAX };
            while left > 0
                && let Some(hole) = holes.peek_mut()
            {
                let bytes = left.min(hole.end - hole.start);
                storage.punch(file, hole.start, bytes).await?;
                hole.start += bytes;
                left -= bytes;
                holes.next_if(Range::is_empty);
            }
            if !self.broken.breaks(Canary::LeavePunchUnsynced) {
                storage.sync(file).await?;
            }
            if is_gentle {
                (self.rest)(Piece::Freed { bytes: GENTLE_PUNCH_BYTES - left }).await;
            }
        }
        Ok(())
    }
}

/// Punches or removes, durably.
///
/// # Errors
/// When the medium fails.
pub(crate) async fn bury<S: Storage>(
    storage: &S,
    burial: &Burial,
    pace: &Pace,
    naming: &Naming,
) -> Result<(), StorageError> {
    match burial {
        Burial::Remove { layer } => {
            let heads = storage.open_dir(names::HEADS).await?;
            pace.empty(storage, &layer.path()).await?;
            naming.remove_layer(storage, *layer).await?;
            storage.sync_dir(&heads).await
        }
        Burial::Punch { layer, ranges, chunk_bytes } => {
            let file = match storage.open(&layer.path(), Access::ReadWrite).await {
                // Its volume was deleted meanwhile.
                Err(StorageError::NotFound { .. }) => return Ok(()),
                file => file?,
            };
            let holes = ranges.iter().map(|range| range.first.0 * chunk_bytes..range.end().0 * chunk_bytes);
            pace.punch(storage, &file, holes).await
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use csnap_proto::{Chunk, ChunkRange, Epoch, Layer, Term, VolumeId};
    use csnap_storage::sim::executor::run;
    use csnap_storage::sim::{SimDisk, SimNode};

    use super::*;

    const LAYER: Layer = Layer { volume: VolumeId(7), epoch: Epoch(3) };

    /// How the disk was left to others.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Left {
        Paused,
        Rested(Piece),
    }

    fn rested(bytes: u64) -> Left {
        Left::Rested(Piece::Freed { bytes })
    }

    fn with_layer(mib: usize) -> SimDisk {
        let disk = SimDisk::new(1);
        disk.put_file(&LAYER.path(), &vec![9; mib << 20]).expect("a fresh disk");
        disk.put_file(&names::gate(Term(1)), &[]).expect("a fresh disk");
        disk
    }

    fn pauses(disk: &SimDisk, burial: &Burial, gently_above: Option<u64>) -> Vec<Left> {
        let seen = Rc::new(RefCell::new(Vec::new()));
        let (pauses, rests) = (seen.clone(), seen.clone());
        let pause: Pause = Rc::new(move || {
            pauses.borrow_mut().push(Left::Paused);
            Box::pin(async {})
        });
        let rest: Rest = Rc::new(move |piece| {
            rests.borrow_mut().push(Left::Rested(piece));
            Box::pin(async {})
        });
        let pace = Pace { gently_above, pause, rest, broken: Broken::default() };
        run(bury(&disk.storage(SimNode(1)), burial, &pace, &Naming::new(Term(1)))).expect("the disk is well");
        seen.take()
    }

    #[test]
    fn guests_come_first_unless_there_are_none_or_space_runs_short() {
        let punch =
            Burial::Punch { layer: LAYER, ranges: vec![ChunkRange::one(Chunk(1))], chunk_bytes: 4096 };
        let remove = Burial::Remove { layer: LAYER };
        assert_eq!(pauses(&with_layer(8), &punch, Some(0)), [rested(4096)]);
        assert_eq!(pauses(&with_layer(8), &remove, Some(0)), [rested(4 << 20); 2]);
        assert_eq!(pauses(&with_layer(1), &remove, Some(0)), [rested(1 << 20)]);
        for hurry in [Some(u64::MAX), None] {
            assert_eq!(pauses(&with_layer(8), &punch, hurry), []);
            assert_eq!(pauses(&with_layer(8), &remove, hurry), [Left::Paused]);
        }
    }

    #[test]
    fn large_holes_are_punched_in_slices_and_nothing_beside_them() {
        let holes_mib = [1..7, 8..36];
        let ranges =
            holes_mib.iter().map(|mib| ChunkRange { first: Chunk(mib.start), count: mib.end - mib.start });
        let punch = Burial::Punch { layer: LAYER, ranges: ranges.collect(), chunk_bytes: 1 << 20 };
        let slices = [16, 16, 2].map(|mib| rested(mib << 20));
        for (gently_above, rests) in [(Some(0), &slices[..]), (None, &[])] {
            let disk = with_layer(37);
            assert_eq!(pauses(&disk, &punch, gently_above), rests);
            let content = disk.peek(&LAYER.path()).expect("the layer stays");
            for (nth, mib) in (0..).zip(content.chunks(1 << 20)) {
                let byte = if holes_mib.iter().any(|hole| hole.contains(&nth)) { 0 } else { 9 };
                assert!(mib == vec![byte; 1 << 20], "MiB {nth}");
            }
        }
    }
}
