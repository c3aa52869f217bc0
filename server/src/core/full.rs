//! A full pool: writes are refused, or snapshots go, as the operator wants it.
//!
//! Whoever writes is seldom the one who needs the snapshots, so none goes unless somebody chose that. The trash always goes first.

mod rounds;

use std::collections::BTreeSet;
use std::time::Duration;

use csnap_proto::message::policy::Actor;
use csnap_proto::{Epoch, Time, VolumeId};
use csnap_storage::FREE_BYTES_UNKNOWN;

use self::rounds::Rounds;
use super::operate::Purpose;
use super::paging::Work;
use super::{Output, ServerCore, Task, TaskDone};
use crate::state::{Record, Snapshot, Volume};

/// What happens where there is no space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFull {
    /// Whoever writes is told.
    #[default]
    Enospc,
    /// Snapshots go, the least important first: one at a time, until the write finds space. So it is also when less than
    /// [`Config::low_bytes`](super::Config::low_bytes) is free: whoever writes new space asks nobody.
    DropSnapshots,
}

/// Never dropped.
const PRIORITY_KEPT: i8 = i8::MAX;

/// How often free space is looked at where snapshots go for it, and where only somebody is told.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const LOOK_TO_TELL_EVERY: Duration = Duration::from_secs(5);

/// Of the free space.
#[derive(Debug, Default)]
pub(super) struct Watch {
    looks: bool,
    next: Time,
    /// There was little, and people were told.
    pub(super) is_low: bool,
    /// What was free above the mark at the last look; none if the store could not grow since.
    pub(super) spare_bytes: u64,
    /// At the last look.
    free_bytes: u64,
    rounds: Rounds,
}

impl ServerCore {
    pub(super) fn watch_space(&mut self) {
        let every = if self.can_make_space() { LOOK_EVERY } else { LOOK_TO_TELL_EVERY };
        if !self.watch.looks && self.now >= self.watch.next && !self.draining {
            (self.watch.looks, self.watch.next) = (true, self.now.after(every));
            self.start_task(Purpose::WatchSpace, Task::MeasureFree);
        }
    }

    pub(super) fn on_space_seen(&mut self, done: &TaskDone) {
        self.watch.looks = false;
        let TaskDone::Free { bytes: free_bytes } = *done else { return };
        let (low_bytes, was_low) = (self.config.low_bytes, self.watch.is_low);
        let is_low = free_bytes < low_bytes;
        self.watch.spare_bytes = free_bytes.saturating_sub(low_bytes);
        self.watch.free_bytes = free_bytes;
        // What comes and goes around the mark is one event.
        if is_low != was_low && (is_low || free_bytes >= low_bytes + low_bytes / 8) {
            self.watch.is_low = is_low;
            self.pipeline.then(Output::Space { free_bytes, is_low });
        }
        if self.can_make_space() {
            let is_reclaiming = self.space_may_come_back();
            self.watch.rounds.on_look(self.now, is_reclaiming, free_bytes);
            if is_low && !is_reclaiming {
                self.drop_snapshot(None);
            }
        }
    }

    fn can_make_space(&self) -> bool {
        self.config.on_full == OnFull::DropSnapshots || !self.state.policies().trash().is_empty()
    }

    /// Gives a volume in the trash or else a snapshot up for whoever writes `asking`, or for nobody in particular; `false` if there is none to give up, or it would
    /// be for nothing.
    pub(super) fn drop_snapshot(&mut self, asking: Option<VolumeId>) -> bool {
        // What an older server may still use does not come back by deleting.
        if !self.can_make_space() || self.state.older_terms().next().is_some() {
            return false;
        }
        if self.purge_for_space() {
            if !self.capabilities.reserve {
                self.watch.rounds.on_purged(self.now);
            }
            return true;
        }
        if self.config.on_full == OnFull::Enospc {
            return false;
        }
        let (rounds, free_bytes) = (&self.watch.rounds, self.watch.free_bytes);
        // Storage that has stopped reporting its space may stay full, whatever is deleted.
        if self.capabilities.free_space
            && (free_bytes == FREE_BYTES_UNKNOWN || self.capabilities.punch && rounds.was_in_vain(self.now))
        {
            return false;
        }
        if !rounds.may_drop(self.now, self.config.low_bytes.checked_sub(free_bytes).unwrap_or(u64::MAX)) {
            // A guest's write would time out during a second round.
            return rounds.is_first();
        }
        let rehearse = |&(volume, epoch): &(VolumeId, Epoch)| {
            self.state.rehearse(&[Record::SnapshotDelete { volume, epoch }])
        };
        // While pages are read, one may yet be found.
        let Some(found) =
            self.attempt(Work::DropSnapshot(asking), || self.least_important(asking).inspect(rehearse))
        else {
            return true;
        };
        let Some((volume, epoch)) = found else { return false };
        let Some(snapshot) = self.target(volume, epoch) else { return false };
        let priority = self.state.priority(volume, epoch);
        // Storage that cannot reserve space keeps no exact count of it.
        if !self.capabilities.reserve {
            self.watch.rounds.on_dropped(self.now, self.state.own_bytes(volume, epoch), free_bytes);
        }
        self.remove_snapshot(volume, epoch);
        self.log(Actor::FullPool, "snapshot delete", snapshot.to_string());
        self.pipeline.then(Output::Dropped { snapshot, priority });
        true
    }

    /// One that nobody reads before the others, then that of the lowest priority, then one that holds something alone, then the oldest.
    fn least_important(&self, asking: Option<VolumeId>) -> Option<(VolumeId, Epoch)> {
        let volumes =
            self.state.volumes().map(|volume| volume.id).filter(|volume| !self.is_space_held(*volume));
        let in_doubt = self.holes.in_doubt();
        let all = volumes.flat_map(|volume| {
            let may_go = self.state.snapshots(volume).filter(|snapshot| self.may_go(volume, snapshot.epoch));
            let mut may_go: Vec<&Snapshot> = may_go.collect();
            let epochs: BTreeSet<Epoch> = may_go.iter().map(|snapshot| snapshot.epoch).collect();
            // Without holes, free blocks of the store serve later copy-outs only, and all other space comes back in whole files.
            let is_layered = self.state.volume(volume).is_some_and(Volume::is_layered);
            if !self.capabilities.punch && (is_layered || asking.is_none()) {
                let (_, useful) = self.state.freed_as_files(volume, &epochs);
                may_go.retain(|snapshot| useful.contains(&snapshot.epoch));
            }
            // Without a snapshot that shares them, chunks need no copy: that one helps though it holds nothing yet.
            let youngest = self.state.youngest_live_snapshot(volume);
            let sharing = youngest.filter(|epoch| asking == Some(volume) && epochs.contains(epoch));
            let chunk_bytes = self.state.volume(volume).map_or(0, |of| of.chunk.bytes());
            let perhaps_holes = in_doubt.get(&volume).map_or(0, |chunks| chunks * chunk_bytes);
            let helps = sharing.is_some() || self.state.frees_more_than(volume, &epochs, perhaps_holes);
            let rank = move |snapshot: &Snapshot| {
                let epoch = snapshot.epoch;
                let is_read = self.state.readers_of(volume, epoch).next().is_some();
                let is_empty = self.state.own_bytes(volume, epoch) == 0 && sharing != Some(epoch);
                (is_read, self.state.priority(volume, epoch), is_empty, snapshot.created, volume, epoch)
            };
            may_go.into_iter().filter(move |_| helps).map(rank)
        });
        all.min().map(|(.., volume, epoch)| (volume, epoch))
    }

    fn may_go(&self, volume: VolumeId, epoch: Epoch) -> bool {
        self.state.priority(volume, epoch) < PRIORITY_KEPT && self.may_delete_unasked(volume, epoch)
    }

    /// Whether what is deleted of a volume waits for somebody who is lost, or who reads what is gone.
    fn is_space_held(&self, volume: VolumeId) -> bool {
        self.state.sessions_of(volume).any(|session| {
            session.attached.snapshot().is_some_and(|(volume, epoch)| {
                self.connections.of_session(session.id).is_none()
                    || self.state.snapshot(volume, epoch).is_none()
            })
        })
    }
}
