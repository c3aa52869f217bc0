//! Watches the free space, and chooses what a full pool gives up.
//!
//! The trash always goes first. Snapshots go only if the operator has chosen that, because the guest that fills the pool is
//! seldom the one that needs them.

use std::collections::BTreeSet;
use std::time::Duration;

use csnap_proto::{Epoch, Time, VolumeId};
use csnap_storage::FREE_BYTES_UNKNOWN;

use super::Space;
use super::rounds::Rounds;
use crate::core::turn::{Purpose, Turn, Work};
use crate::core::{Access, OnFull, Output, Task, TaskDone};
use crate::state::{Record, Snapshot, Volume};

/// A snapshot of this priority is never dropped.
const PRIORITY_KEPT: i8 = i8::MAX;

/// How often the free space is measured if the server can make space, and if it can only warn.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const LOOK_TO_TELL_EVERY: Duration = Duration::from_secs(5);

/// What the server knows of the free space.
#[derive(Debug, Default)]
pub(super) struct Watch {
    is_measuring: bool,
    next: Time,
    /// The pool is below the low mark, and a warning was logged.
    pub(super) is_low: bool,
    /// The free space above the low mark at the last measurement. It is 0 if an arena has failed to grow since.
    pub(super) spare_bytes: u64,
    /// The free space at the last measurement.
    free_bytes: u64,
    rounds: Rounds,
}

/// What a full pool gives up.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Victim {
    /// The volume that has been in the trash for longest.
    Trashed(VolumeId),
    Snapshot(VolumeId, Epoch),
    /// Pages of the map are being read, or the storage has yet to report the space of the last victim. Writers should wait.
    NotYet,
}

impl Space {
    pub(super) fn watch_space(&mut self, turn: &mut Turn) {
        let every = if can_make_space(turn) { LOOK_EVERY } else { LOOK_TO_TELL_EVERY };
        if !self.watch.is_measuring && turn.now() >= self.watch.next && !turn.is_draining() {
            (self.watch.is_measuring, self.watch.next) = (true, turn.now().after(every));
            turn.start_task(Purpose::WatchSpace, Task::MeasureFree);
        }
    }

    /// Begins a measurement, unless one is under way.
    pub(crate) fn measure_now(&mut self, turn: &mut Turn) {
        self.watch.next = turn.now();
        self.watch_space(turn);
    }

    /// Returns whether the caller should make space.
    pub(crate) fn on_space_seen(&mut self, turn: &mut Turn, access: &Access, done: &TaskDone) -> bool {
        assert!(std::mem::take(&mut self.watch.is_measuring), "only a measurement that was started can end");
        let TaskDone::Free { bytes: free_bytes } = *done else { return false };
        let (low_bytes, was_low) = (turn.config().low_bytes, self.watch.is_low);
        let is_low = free_bytes < low_bytes;
        self.watch.spare_bytes = free_bytes.saturating_sub(low_bytes);
        self.watch.free_bytes = free_bytes;
        // The margin keeps a pool that hovers around the mark from warning again and again.
        if is_low != was_low && (is_low || free_bytes >= low_bytes + low_bytes / 8) {
            self.watch.is_low = is_low;
            turn.after_commit(Output::Space { free_bytes, is_low });
        }
        if !can_make_space(turn) {
            return false;
        }
        let is_reclaiming = self.space_may_come_back(turn, access);
        self.watch.rounds.on_look(turn.now(), is_reclaiming, free_bytes);
        is_low && !is_reclaiming
    }

    /// Whether the pool has less free space than [`Config::low_bytes`](crate::core::Config::low_bytes).
    pub(crate) fn is_low(&self) -> bool {
        self.watch.is_low
    }

    /// Chooses what to give up for the writer of the volume `asking`, or for the pool as a whole. `None` if nothing may go, or nothing
    /// would help. The caller must delete the victim.
    pub(crate) fn choose_victim(
        &mut self,
        turn: &Turn,
        access: &Access,
        asking: Option<VolumeId>,
    ) -> Option<Victim> {
        // Deleting frees nothing while an earlier server may still use the space.
        if !can_make_space(turn) || turn.state().older_terms().next().is_some() {
            return None;
        }
        let whole = turn.state().policies().trash().iter().filter(|(_, trashed)| trashed.period_ms.is_some());
        if let Some((&oldest, _)) = whole.min_by_key(|(_, trashed)| trashed.deleted.served_ms) {
            if !turn.capabilities().reserve {
                self.watch.rounds.on_purged(turn.now());
            }
            return Some(Victim::Trashed(oldest));
        }
        if turn.config().on_full == OnFull::Enospc {
            return None;
        }
        let (rounds, free_bytes) = (&self.watch.rounds, self.watch.free_bytes);
        // Storage that has stopped reporting its space may stay full, whatever is deleted.
        if turn.capabilities().free_space
            && (free_bytes == FREE_BYTES_UNKNOWN
                || turn.capabilities().punch && rounds.was_in_vain(turn.now()))
        {
            return None;
        }
        if !rounds.may_drop(turn.now(), turn.config().low_bytes.checked_sub(free_bytes).unwrap_or(u64::MAX)) {
            // A guest's write would time out during a second round.
            return rounds.is_first().then_some(Victim::NotYet);
        }
        let rehearse = |&(volume, epoch): &(VolumeId, Epoch)| {
            turn.state().rehearse(&[Record::SnapshotDelete { volume, epoch }])
        };
        let Some(found) = turn.attempt(Work::DropSnapshot(asking), || {
            self.least_important(turn, access, asking).inspect(rehearse)
        }) else {
            return Some(Victim::NotYet);
        };
        let (volume, epoch) = found?;
        assert!(
            turn.may_delete_unasked(volume, epoch),
            "a victim is not held, cloned, or needed by a rollback"
        );
        // Storage that cannot reserve space keeps no exact count of it.
        if !turn.capabilities().reserve {
            self.watch.rounds.on_dropped(turn.now(), turn.state().own_bytes(volume, epoch), free_bytes);
        }
        Some(Victim::Snapshot(volume, epoch))
    }

    /// Prefers a snapshot without readers, then the lowest priority, then one that alone holds space, then the oldest.
    fn least_important(
        &self,
        turn: &Turn,
        access: &Access,
        asking: Option<VolumeId>,
    ) -> Option<(VolumeId, Epoch)> {
        let volumes = turn
            .state()
            .volumes()
            .map(|volume| volume.id)
            .filter(|volume| !is_space_held(turn, access, *volume));
        let all = volumes.flat_map(|volume| {
            let may_go =
                turn.state().snapshots(volume).filter(|snapshot| may_go(turn, volume, snapshot.epoch));
            let mut may_go: Vec<&Snapshot> = may_go.collect();
            let epochs: BTreeSet<Epoch> = may_go.iter().map(|snapshot| snapshot.epoch).collect();
            // Without holes, free blocks of the store serve later copy-outs only, and all other space comes back in whole files.
            let is_layered = turn.state().volume(volume).is_some_and(Volume::is_layered);
            if !turn.capabilities().punch && (is_layered || asking.is_none()) {
                let (_, useful) = turn.state().freed_as_files(volume, &epochs);
                may_go.retain(|snapshot| useful.contains(&snapshot.epoch));
            }
            // Deleting the youngest snapshot helps although it holds nothing yet, because its chunks then need no copy-out.
            let youngest = turn.state().youngest_live_snapshot(volume);
            let sharing = youngest.filter(|epoch| asking == Some(volume) && epochs.contains(epoch));
            let perhaps_holes = self.bytes_in_doubt(turn, volume, |epoch| epochs.contains(&epoch));
            let helps = sharing.is_some() || turn.state().frees_more_than(volume, &epochs, perhaps_holes);
            let rank = move |snapshot: &Snapshot| {
                let epoch = snapshot.epoch;
                let is_read = turn.state().readers_of(volume, epoch).next().is_some();
                let is_empty = turn.state().own_bytes(volume, epoch) == 0 && sharing != Some(epoch);
                (is_read, turn.state().priority(volume, epoch), is_empty, snapshot.created, volume, epoch)
            };
            may_go.into_iter().filter(move |_| helps).map(rank)
        });
        all.min().map(|(.., volume, epoch)| (volume, epoch))
    }
}

fn can_make_space(turn: &Turn) -> bool {
    turn.config().on_full == OnFull::DropSnapshots || !turn.state().policies().trash().is_empty()
}

fn may_go(turn: &Turn, volume: VolumeId, epoch: Epoch) -> bool {
    turn.state().priority(volume, epoch) < PRIORITY_KEPT && turn.may_delete_unasked(volume, epoch)
}

/// Whether a volume's freed space would wait for a reader that is lost, or that reads a deleted snapshot.
fn is_space_held(turn: &Turn, access: &Access, volume: VolumeId) -> bool {
    turn.state().sessions_of(volume).any(|session| {
        session.attached.snapshot().is_some_and(|(volume, epoch)| {
            access.connection_of(session.id).is_none() || turn.state().snapshot(volume, epoch).is_none()
        })
    })
}
