//! Which group is merged next, and when. Volumes take turns.
//!
//! The rest after a round is a multiple of the time that the round took, so a busy disk slows merging down. The multiple halves each time
//! that a volume gets more work before its earlier work is done, until the backlog drains.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::time::Duration;

use csnap_proto::message::merge::Stall;
use csnap_proto::{Epoch, Layer, Time, VolumeId};

/// While merging keeps up, guests have eight ninths of the disk.
const DELAY_PER_WORK: u32 = 8;

/// A disk that hung once must not stop merging for long.
const DELAY_MAX: Duration = Duration::from_secs(20);

/// Between two looks at a stalled volume, or at one whose copy has failed.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// A layer that failed is left out for this long. The rest of its group is merged meanwhile.
const RETRY_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Queue {
    volumes: BTreeMap<VolumeId, Entry>,
    last_served: Option<VolumeId>,
    copies: u64,
    /// When the last copy ended, and how long it took.
    last_copy: (Time, Duration),
}

#[derive(Debug, Default)]
pub(super) struct Entry {
    /// The first epoch of each group that may have layers to merge, and when to look at it.
    groups: BTreeMap<Epoch, Time>,
    not_before: Time,
    /// Since when, and why.
    stall: Option<(Time, Stall)>,
    failed: BTreeMap<Layer, Failure>,
    /// How often more work has arrived.
    overtaken: u32,
    /// The count of copies when work last arrived. Work that arrives together counts once.
    arrived_at: u64,
}

#[derive(Debug)]
struct Failure {
    retry_at: Time,
    stall: Stall,
}

impl Entry {
    pub(super) fn groups(&self) -> impl Iterator<Item = Epoch> {
        self.groups.keys().copied()
    }

    /// A failure, or a stall that has lasted for `long`.
    pub(super) fn trouble(&self, now: Time, long: Duration) -> Option<&Stall> {
        let lasting = self.stall.as_ref().filter(|(since, _)| since.after(long) <= now);
        lasting.map(|(_, stall)| stall).or_else(|| Some(&self.failed.values().next()?.stall))
    }

    fn is_moving(&self) -> bool {
        self.stall.is_none() && self.failed.is_empty()
    }
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.volumes.is_empty()
    }

    pub(super) fn from(&self, volume: VolumeId) -> impl Iterator<Item = (&VolumeId, &Entry)> {
        self.volumes.range(volume..)
    }

    pub(super) fn is_moving(&self, volume: VolumeId) -> bool {
        self.volumes.get(&volume).is_some_and(Entry::is_moving)
    }

    pub(super) fn add(&mut self, volume: VolumeId, group: Range<Epoch>) {
        let entry = self
            .volumes
            .entry(volume)
            .or_insert_with(|| Entry { arrived_at: self.copies, ..Entry::default() });
        let is_later = std::mem::replace(&mut entry.arrived_at, self.copies) < self.copies;
        entry.overtaken += u32::from(is_later && entry.is_moving());
        entry.groups.extract_if(group.clone(), |_, _| true).for_each(drop);
        entry.groups.insert(group.start, Time(0));
    }

    pub(super) fn remove(&mut self, volume: VolumeId) {
        self.volumes.remove(&volume);
    }

    pub(super) fn is_delayed(&self, now: Time) -> bool {
        let moving = self.volumes.values().filter(|entry| entry.is_moving());
        let overtaken = moving.map(|entry| entry.overtaken).max().unwrap_or(0);
        let (ended, took) = self.last_copy;
        now < ended.after(took.saturating_mul(DELAY_PER_WORK.unbounded_shr(overtaken)).min(DELAY_MAX))
    }

    /// The group whose turn it is, until [`Self::pass`].
    pub(super) fn next(&self, now: Time, is_ready: impl Fn(VolumeId) -> bool) -> Option<(VolumeId, Epoch)> {
        let later = self
            .volumes
            .range((self.last_served.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let mut ready =
            later.chain(&self.volumes).filter(|(id, entry)| entry.not_before <= now && is_ready(**id));
        ready.find_map(|(id, entry)| Some((*id, *entry.groups.iter().find(|(_, due)| **due <= now)?.0)))
    }

    pub(super) fn pass(&mut self, volume: VolumeId) {
        self.last_served = Some(volume);
    }

    pub(super) fn delay(&mut self, volume: VolumeId, until: Time) {
        self.volumes.entry(volume).and_modify(|entry| entry.not_before = entry.not_before.max(until));
    }

    pub(super) fn set_stall(&mut self, volume: VolumeId, stall: Option<Stall>, now: Time) {
        let Some(entry) = self.volumes.get_mut(&volume) else { return };
        entry.stall = stall.map(|stall| (entry.stall.as_ref().map_or(now, |(since, _)| *since), stall));
        if entry.stall.is_some() {
            self.delay(volume, now.after(LOOK_AGAIN));
        }
    }

    pub(super) fn failed_layers(&self, volume: VolumeId, now: Time) -> BTreeSet<Layer> {
        let failed = self.volumes.get(&volume).into_iter().flat_map(|entry| &entry.failed);
        failed.filter(|(_, failure)| now < failure.retry_at).map(|(layer, _)| *layer).collect()
    }

    /// Nothing is left to merge in the group that is filed under `first`, except for layers that wait for a retry.
    pub(super) fn on_group_done(&mut self, volume: VolumeId, first: Epoch, group: Range<Epoch>, now: Time) {
        let Some(entry) = self.volumes.get_mut(&volume) else { return };
        entry.failed.retain(|layer, failure| !group.contains(&layer.epoch) || now < failure.retry_at);
        let failed = entry.failed.iter().filter(|(layer, _)| group.contains(&layer.epoch));
        match failed.map(|(_, failure)| failure.retry_at).min() {
            Some(retry_at) => entry.groups.insert(first, retry_at),
            None => entry.groups.remove(&first),
        };
        if entry.groups.is_empty() {
            self.remove(volume);
        }
    }

    pub(super) fn on_copy_ended(&mut self, took: Duration, now: Time) {
        (self.copies, self.last_copy) = (self.copies + 1, (now, took));
    }

    pub(super) fn on_success(&mut self, layer: Layer) {
        self.volumes.entry(layer.volume).and_modify(|entry| drop(entry.failed.remove(&layer)));
    }

    pub(super) fn on_failure(&mut self, layer: Layer, stall: Stall, now: Time) {
        let failure = Failure { retry_at: now.after(RETRY_AFTER), stall };
        self.volumes.entry(layer.volume).and_modify(|entry| drop(entry.failed.insert(layer, failure)));
        self.delay(layer.volume, now.after(LOOK_AGAIN));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: Range<Epoch> = Epoch(0)..Epoch(9);

    #[test]
    fn a_growing_backlog_shortens_the_rests_until_it_has_drained() {
        let mut queue = Queue::default();
        let rest_after_more_work = |queue: &mut Queue| {
            queue.add(VolumeId(1), GROUP);
            queue.add(VolumeId(1), GROUP);
            queue.on_copy_ended(Duration::from_micros(1), Time(0));
            (0..).take_while(|now| queue.is_delayed(Time(*now))).count()
        };
        assert_eq!([(); 5].map(|()| rest_after_more_work(&mut queue)), [8, 4, 2, 1, 0]);
        queue.on_group_done(VolumeId(1), GROUP.start, GROUP, Time(0));
        assert_eq!(rest_after_more_work(&mut queue), 8);
    }

    #[test]
    fn volumes_take_turns() {
        let mut queue = Queue::default();
        (1..=3).for_each(|id| queue.add(VolumeId(id), GROUP));
        let served = [(); 4].map(|()| {
            let (volume, _) = queue.next(Time(0), |id| id != VolumeId(2)).expect("two are ready");
            queue.pass(volume);
            volume.0
        });
        assert_eq!(served, [1, 3, 1, 3]);
    }
}
