//! What operators have set for volumes and snapshots, and the history. Nothing here affects where data lies.
//!
//! Invariants: every volume and snapshot that is named here, other than by a past fence, exists and is not marked for deletion.
//! A volume is in at most one schedule, and has stamps only while it is in one. No schedule is empty.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::rc::Rc;
use std::sync::Arc;

use csnap_proto::limits::SNAPSHOTS_PER_CREATE_MAX;
use csnap_proto::message::label::KEY;
use csnap_proto::message::label::{self, Labels, ObjectId};
use csnap_proto::message::mirror::{Mirror, Mirrored};
use csnap_proto::message::owner::Ownership;
use csnap_proto::message::policy::{
    Actor, Event, Limit, Marks, OWNERS_MAX, Rule, ScheduleOptions, is_pattern,
};
use csnap_proto::{Epoch, Generation, InstanceId, Name, VolumeId, WallMillis};
use serde::{Deserialize, Serialize};

use super::{Corrupt, Record, State};

/// Entries of the history that are kept. Those of schedules are counted apart, so that they do not push out what people did.
const EVENTS_MAX: usize = 4096;
const SCHEDULE_EVENTS_MAX: usize = 1024;

/// Fenced attachments that are remembered.
const FENCED_MAX: usize = 4096;

/// A moment by two clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    /// The server's wall clock, which may jump.
    pub wall: WallMillis,
    /// How long servers have run schedules in this pool, by their monotonic clocks.
    pub served_ms: u64,
}

/// Marks a snapshot as a schedule's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// When its run began.
    pub taken: Clock,
    /// Whether it is its volume's first of a day, of a week, and of a month.
    pub is_first_of: [bool; 3],
}

/// Volumes that are snapshotted together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// Which.
    pub volumes: BTreeSet<VolumeId>,
    /// When, and what is kept.
    pub rule: Rule,
    /// When its last run began; before the first, when it was set.
    pub last: Clock,
    /// Whether `last` is a run.
    pub has_run: bool,
}

/// A volume in the trash. It has another name there, and keeps its snapshots, its limit and its place in a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trashed {
    /// The name that it had.
    pub name: Name,
    /// When it was deleted.
    pub deleted: Clock,
    /// For how long it is kept, by [`Clock::served_ms`]. `None` once it is being purged: it may then lack snapshots.
    pub period_ms: Option<u64>,
}

/// One change of the policies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyRecord {
    /// A schedule with a new number exists. Its volumes leave any other, and keep their stamps.
    Schedule(u64, Schedule),
    /// A volume leaves its schedule, and loses its stamps.
    Unscheduled(VolumeId),
    /// The schedule with this number has run.
    Ran(u64, Clock),
    /// A schedule took this snapshot.
    Stamped(VolumeId, Epoch, Stamp),
    /// A snapshot's marks, from now on.
    Marked(VolumeId, Epoch, Marks),
    /// A volume's limit, from now on.
    Limited(VolumeId, Limit),
    /// Where the next server's clock continues from.
    Clock(Clock),
    /// The newest entry of the history.
    Event(Event),
    /// The options of the schedule with this number, and the pattern that made it.
    Options(u64, ScheduleOptions, Option<String>),
    /// The schedule that volumes get for matching a pattern, from now on.
    Pattern(String, Option<(Rule, ScheduleOptions)>),
    /// The owners that hold a volume or one of its snapshots, from now on.
    Held(VolumeId, Option<Epoch>, BTreeSet<Name>),
    /// A volume is in the trash, or no longer.
    Trashed(VolumeId, Option<Trashed>),
    /// For how many milliseconds the trash keeps the volumes that are deleted from now on.
    TrashPeriod(u64),
    /// The labels of a volume or one of its snapshots, from now on.
    Labelled(ObjectId, Labels),
    /// The guests that own a volume or one of its snapshots, from now on. Only in a pool with [`Feature::Owners`](csnap_proto::Feature::Owners).
    Owned(ObjectId, Ownership),
    /// The node that last began to write a volume. Its movable owners go on without raising the generation. Under the same feature.
    LastWriter(VolumeId, Option<Name>),
    /// A fence has taken a volume of this generation from a process. The record outlives the volume. Under the same feature.
    Fenced(InstanceId, VolumeId, Generation),
    /// Since that fence, an owner on this node has begun to write the volume at the same generation. Under the same feature.
    WrittenAfterFence(InstanceId, VolumeId, Name),
    /// A mirror, from now on. Only in a pool with [`Feature::Mirrors`](csnap_proto::Feature::Mirrors).
    Mirror(Name, Option<Box<Mirror>>),
    /// A volume's part in a mirror, from now on. Under the same feature.
    Mirrored(VolumeId, Option<Box<Mirrored>>),
}

/// An attachment that a fence has ended.
#[derive(Clone, Debug)]
pub struct PastFence {
    pub process: InstanceId,
    pub volume: VolumeId,
    pub generation: Generation,
    /// The nodes that have since written the volume at that generation.
    pub writers: BTreeSet<Name>,
}

impl PastFence {
    fn is_of(&self, process: InstanceId, volume: VolumeId) -> bool {
        (self.process, self.volume) == (process, volume)
    }

    fn records(&self) -> impl Iterator<Item = PolicyRecord> {
        let written = |node: &Name| PolicyRecord::WrittenAfterFence(self.process, self.volume, node.clone());
        std::iter::once(PolicyRecord::Fenced(self.process, self.volume, self.generation))
            .chain(self.writers.iter().map(written))
    }
}

impl PolicyRecord {
    pub(super) fn is_bounded(&self) -> bool {
        match self {
            Self::Schedule(_, Schedule { volumes, rule, .. }) => {
                (1..=SNAPSHOTS_PER_CREATE_MAX).contains(&volumes.len()) && rule.is_valid()
            }
            Self::Event(event) => event.is_bounded(),
            Self::Options(_, options, pattern) => {
                options.is_valid() && pattern.as_deref().is_none_or(is_pattern)
            }
            Self::Pattern(pattern, schedule) => {
                is_pattern(pattern)
                    && schedule.as_ref().is_none_or(|(rule, options)| rule.is_valid() && options.is_valid())
            }
            Self::Held(.., owners) => owners.len() <= OWNERS_MAX,
            Self::Labelled(_, labels) => label::check(labels, 1).is_ok(),
            Self::Owned(_, ownership) => ownership.is_bounded(),
            Self::Mirror(_, Some(mirror)) => mirror.is_valid(),
            _ => true,
        }
    }
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub struct Policies {
    schedules: BTreeMap<u64, Schedule>,
    /// Each scheduled volume's schedule, and its stamps.
    scheduled: BTreeMap<VolumeId, (u64, BTreeMap<Epoch, Stamp>)>,
    marks: BTreeMap<(VolumeId, Epoch), Marks>,
    limits: BTreeMap<VolumeId, Limit>,
    clock: Option<Clock>,
    events: VecDeque<Event>,
    schedule_events: VecDeque<Event>,
    /// By the number of the schedule, with the pattern that made it.
    options: BTreeMap<u64, (ScheduleOptions, Option<String>)>,
    patterns: BTreeMap<String, (Rule, ScheduleOptions)>,
    holds: BTreeMap<(VolumeId, Option<Epoch>), BTreeSet<Name>>,
    trash: BTreeMap<VolumeId, Trashed>,
    trash_period_ms: Option<u64>,
    labels: BTreeMap<ObjectId, Arc<Labels>>,
    /// A snapshot keeps its guests while it is marked for deletion.
    ownerships: BTreeMap<ObjectId, Ownership>,
    last_writers: BTreeMap<VolumeId, Option<Name>>,
    /// Oldest first.
    fenced: VecDeque<PastFence>,
    mirrors: BTreeMap<Name, Mirror>,
    mirrored: BTreeMap<VolumeId, Arc<Mirrored>>,
}

impl Policies {
    pub fn schedule_of(&self, volume: VolumeId) -> Option<u64> {
        self.scheduled.get(&volume).map(|(number, _)| *number)
    }

    pub fn options(&self, schedule: u64) -> &ScheduleOptions {
        static DEFAULT: ScheduleOptions = ScheduleOptions { at: None, freeze: false, backup: None };
        self.options.get(&schedule).map_or(&DEFAULT, |(options, _)| options)
    }

    /// The pattern that made a schedule.
    pub fn pattern_of(&self, schedule: u64) -> Option<&str> {
        self.options.get(&schedule)?.1.as_deref()
    }

    pub fn patterns(&self) -> &BTreeMap<String, (Rule, ScheduleOptions)> {
        &self.patterns
    }

    /// The holds that have owners.
    pub fn holds(&self) -> &BTreeMap<(VolumeId, Option<Epoch>), BTreeSet<Name>> {
        &self.holds
    }

    pub fn labels(&self) -> &BTreeMap<ObjectId, Arc<Labels>> {
        &self.labels
    }

    /// The value of a volume's label [`KEY`].
    pub fn key_of(&self, volume: VolumeId) -> Option<&str> {
        Some(self.labels.get(&(volume, None))?.get(KEY)?)
    }

    pub fn mirrors(&self) -> &BTreeMap<Name, Mirror> {
        &self.mirrors
    }

    pub fn mirrored(&self) -> &BTreeMap<VolumeId, Arc<Mirrored>> {
        &self.mirrored
    }

    pub fn ownerships(&self) -> &BTreeMap<ObjectId, Ownership> {
        &self.ownerships
    }

    pub fn last_writer(&self, volume: VolumeId) -> Option<&Name> {
        self.last_writers.get(&volume)?.as_ref()
    }

    /// The fence that took the volume from this process, if it is still remembered.
    pub fn past_fence(&self, process: InstanceId, volume: VolumeId) -> Option<&PastFence> {
        self.fenced.iter().find(|fence| fence.is_of(process, volume))
    }

    pub fn past_fences(&self) -> impl Iterator<Item = &PastFence> {
        self.fenced.iter()
    }

    pub fn trash(&self) -> &BTreeMap<VolumeId, Trashed> {
        &self.trash
    }

    /// `None` unless an operator has set it.
    pub fn trash_period_ms(&self) -> Option<u64> {
        self.trash_period_ms
    }

    /// By number.
    #[must_use]
    pub fn schedules(&self) -> &BTreeMap<u64, Schedule> {
        &self.schedules
    }

    /// A scheduled volume's rule, and the snapshots that are its schedule's own.
    #[must_use]
    pub fn scheduled(&self, volume: VolumeId) -> Option<(&Rule, &BTreeMap<Epoch, Stamp>)> {
        let (number, stamps) = self.scheduled.get(&volume)?;
        Some((&self.schedules[number].rule, stamps))
    }

    /// The first scheduled volume from this id on.
    #[must_use]
    pub fn next_scheduled(&self, from: Bound<VolumeId>) -> Option<VolumeId> {
        self.scheduled.range((from, Bound::Unbounded)).next().map(|(volume, _)| *volume)
    }

    /// A snapshot's marks.
    #[must_use]
    pub fn marks(&self, volume: VolumeId, epoch: Epoch) -> Marks {
        self.marks.get(&(volume, epoch)).copied().unwrap_or_default()
    }

    /// Every snapshot that has marks.
    #[must_use]
    pub fn marked(&self) -> &BTreeMap<(VolumeId, Epoch), Marks> {
        &self.marks
    }

    /// A volume's limit.
    #[must_use]
    pub fn limit(&self, volume: VolumeId) -> Limit {
        self.limits.get(&volume).copied().unwrap_or_default()
    }

    /// The last clock that was recorded.
    #[must_use]
    pub fn clock(&self) -> Option<Clock> {
        self.clock
    }

    /// The history, oldest first.
    #[must_use]
    pub fn history(&self) -> Vec<&Event> {
        let mut all: Vec<&Event> = self.events.iter().chain(&self.schedule_events).collect();
        all.sort_by_key(|event| event.number);
        all
    }

    /// The number of the history's newest entry; 0 if there is none.
    #[must_use]
    pub fn last_event(&self) -> u64 {
        self.events
            .back()
            .into_iter()
            .chain(self.schedule_events.back())
            .map(|event| event.number)
            .max()
            .unwrap_or(0)
    }

    /// Records that build the same from nothing, for a checkpoint.
    pub(super) fn records(&self) -> impl Iterator<Item = PolicyRecord> + '_ {
        let schedules =
            self.schedules.iter().map(|(number, schedule)| PolicyRecord::Schedule(*number, schedule.clone()));
        let stamps = self.scheduled.iter().flat_map(|(volume, (_, stamps))| {
            stamps.iter().map(|(epoch, stamp)| PolicyRecord::Stamped(*volume, *epoch, *stamp))
        });
        schedules
            .chain(stamps)
            .chain(
                self.marks
                    .iter()
                    .map(|(&(volume, epoch), marks)| PolicyRecord::Marked(volume, epoch, *marks)),
            )
            .chain(self.limits.iter().map(|(volume, limit)| PolicyRecord::Limited(*volume, *limit)))
            .chain(self.clock.map(PolicyRecord::Clock))
            .chain(self.history().into_iter().cloned().map(PolicyRecord::Event))
            .chain(
                self.options
                    .clone()
                    .into_iter()
                    .map(|(number, (options, pattern))| PolicyRecord::Options(number, options, pattern)),
            )
            .chain(
                self.patterns
                    .clone()
                    .into_iter()
                    .map(|(pattern, schedule)| PolicyRecord::Pattern(pattern, Some(schedule))),
            )
            .chain(
                self.holds
                    .iter()
                    .map(|(&(volume, epoch), owners)| PolicyRecord::Held(volume, epoch, owners.clone())),
            )
            .chain(
                self.trash
                    .iter()
                    .map(|(volume, trashed)| PolicyRecord::Trashed(*volume, Some(trashed.clone()))),
            )
            .chain(self.trash_period_ms.map(PolicyRecord::TrashPeriod))
            .chain(self.labels.iter().map(|(id, labels)| PolicyRecord::Labelled(*id, Labels::clone(labels))))
            .chain(self.ownerships.iter().map(|(id, ownership)| PolicyRecord::Owned(*id, ownership.clone())))
            .chain(self.last_writers.iter().map(|(id, node)| PolicyRecord::LastWriter(*id, node.clone())))
            .chain(self.fenced.iter().flat_map(PastFence::records))
            .chain(
                self.mirrors
                    .iter()
                    .map(|(name, it)| PolicyRecord::Mirror(name.clone(), Some(it.clone().into()))),
            )
            .chain(
                self.mirrored
                    .iter()
                    .map(|(id, it)| PolicyRecord::Mirrored(*id, Some(Mirrored::clone(it).into()))),
            )
    }

    fn apply(&mut self, record: &PolicyRecord) {
        match record {
            PolicyRecord::Schedule(number, schedule) => {
                for volume in &schedule.volumes {
                    let stamps = self.unschedule(*volume);
                    self.scheduled.insert(*volume, (*number, stamps));
                }
                self.schedules.insert(*number, schedule.clone());
            }
            PolicyRecord::Unscheduled(volume) => drop(self.unschedule(*volume)),
            PolicyRecord::Ran(number, clock) => {
                let schedule = self.schedules.get_mut(number).expect("the record was checked");
                (schedule.last, schedule.has_run) = (*clock, true);
            }
            PolicyRecord::Stamped(volume, epoch, stamp) => {
                self.scheduled.get_mut(volume).expect("the record was checked").1.insert(*epoch, *stamp);
            }
            PolicyRecord::Marked(volume, epoch, marks) => {
                set_unless_default(&mut self.marks, (*volume, *epoch), *marks)
            }
            PolicyRecord::Limited(volume, limit) => set_unless_default(&mut self.limits, *volume, *limit),
            PolicyRecord::Clock(clock) => self.clock = Some(*clock),
            PolicyRecord::Event(event) => {
                let (events, most) = match event.actor {
                    Actor::Schedule => (&mut self.schedule_events, SCHEDULE_EVENTS_MAX),
                    Actor::Operator { .. } | Actor::FullPool | Actor::Fencing => {
                        (&mut self.events, EVENTS_MAX)
                    }
                };
                events.drain(..(events.len() + 1).saturating_sub(most));
                events.push_back(event.clone());
            }
            PolicyRecord::Options(number, options, pattern) => {
                set_unless_default(&mut self.options, *number, (options.clone(), pattern.clone()))
            }
            PolicyRecord::Pattern(pattern, Some(schedule)) => {
                drop(self.patterns.insert(pattern.clone(), schedule.clone()))
            }
            PolicyRecord::Pattern(pattern, None) => drop(self.patterns.remove(pattern)),
            PolicyRecord::Held(volume, epoch, owners) => {
                set_unless_default(&mut self.holds, (*volume, *epoch), owners.clone())
            }
            PolicyRecord::Trashed(volume, Some(trashed)) => drop(self.trash.insert(*volume, trashed.clone())),
            PolicyRecord::Trashed(volume, None) => drop(self.trash.remove(volume)),
            PolicyRecord::TrashPeriod(period_ms) => self.trash_period_ms = Some(*period_ms),
            PolicyRecord::LastWriter(id, node) => {
                set_unless_default(&mut self.last_writers, *id, node.clone())
            }
            &PolicyRecord::Fenced(process, volume, generation) => {
                if self.fenced.len() == FENCED_MAX {
                    self.fenced.pop_front();
                }
                self.fenced.push_back(PastFence { process, volume, generation, writers: BTreeSet::new() });
            }
            PolicyRecord::WrittenAfterFence(process, volume, node) => {
                let fence = self.fenced.iter_mut().find(|fence| fence.is_of(*process, *volume));
                fence.expect("the record was checked").writers.insert(node.clone());
            }
            PolicyRecord::Mirror(name, Some(mirror)) => {
                drop(self.mirrors.insert(name.clone(), *mirror.clone()))
            }
            PolicyRecord::Mirror(name, None) => drop(self.mirrors.remove(name)),
            PolicyRecord::Mirrored(volume, Some(state)) => {
                drop(self.mirrored.insert(*volume, state.clone().into()))
            }
            PolicyRecord::Mirrored(volume, None) => drop(self.mirrored.remove(volume)),
            PolicyRecord::Owned(id, ownership) => {
                set_unless_default(&mut self.ownerships, *id, ownership.clone())
            }
            PolicyRecord::Labelled(id, labels) => {
                set_unless_default(&mut self.labels, *id, Arc::new(labels.clone()))
            }
        }
    }

    /// Returns the volume's stamps.
    fn unschedule(&mut self, volume: VolumeId) -> BTreeMap<Epoch, Stamp> {
        let Some((number, stamps)) = self.scheduled.remove(&volume) else { return BTreeMap::new() };
        let volumes = &mut self.schedules.get_mut(&number).expect("the index follows the schedules").volumes;
        volumes.remove(&volume);
        if volumes.is_empty() {
            self.schedules.remove(&number);
            self.options.remove(&number);
        }
        stamps
    }

    fn unstamp(&mut self, volume: VolumeId, epoch: Epoch) {
        if let Some((_, stamps)) = self.scheduled.get_mut(&volume) {
            stamps.remove(&epoch);
        }
    }
}

fn set_unless_default<K: Ord, V: Default + PartialEq>(map: &mut BTreeMap<K, V>, key: K, value: V) {
    if value == V::default() {
        map.remove(&key);
    } else {
        map.insert(key, value);
    }
}

impl State {
    /// Schedules, marks, limits and the history.
    #[must_use]
    pub fn policies(&self) -> &Policies {
        &self.policies
    }

    pub(super) fn apply_policy(&mut self, record: &PolicyRecord) -> Result<(), Corrupt> {
        let has_volume = |id: &VolumeId| self.volume(*id).is_some_and(|volume| !volume.is_doomed());
        let has_snapshot =
            |volume, epoch| self.snapshot(volume, epoch).is_some() && !self.is_doomed(volume, epoch);
        let Policies { schedules, scheduled, .. } = &*self.policies;
        let fits = match record {
            PolicyRecord::Schedule(number, schedule) => {
                !schedules.contains_key(number) && schedule.volumes.iter().all(has_volume)
            }
            PolicyRecord::Unscheduled(volume) => scheduled.contains_key(volume),
            PolicyRecord::Ran(number, _) | PolicyRecord::Options(number, ..) => {
                schedules.contains_key(number)
            }
            PolicyRecord::Stamped(volume, epoch, _) => {
                scheduled.contains_key(volume) && has_snapshot(*volume, *epoch)
            }
            PolicyRecord::Marked(volume, epoch, _)
            | PolicyRecord::Held(volume, Some(epoch), _)
            | PolicyRecord::Labelled((volume, Some(epoch)), _) => has_snapshot(*volume, *epoch),
            PolicyRecord::Labelled((volume, None), labels) if labels.keys().eq([KEY]) => {
                self.volume(*volume).is_some()
            }
            PolicyRecord::Limited(volume, _)
            | PolicyRecord::Held(volume, None, _)
            | PolicyRecord::Labelled((volume, None), _)
            | PolicyRecord::Owned((volume, None), _)
            | PolicyRecord::LastWriter(volume, _)
            | PolicyRecord::Trashed(volume, _) => has_volume(volume),
            PolicyRecord::Owned((volume, Some(epoch)), _) => self.snapshot(*volume, *epoch).is_some(),
            PolicyRecord::Mirror(name, None) => self.policies.mirrored.values().all(|it| it.mirror != *name),
            PolicyRecord::Mirrored(volume, Some(state)) => {
                has_volume(volume)
                    && self.policies.mirrors.contains_key(&state.mirror)
                    && state.base.is_none_or(|base| has_snapshot(*volume, base))
            }
            PolicyRecord::Mirror(..)
            | PolicyRecord::Mirrored(..)
            | PolicyRecord::Clock(_)
            | PolicyRecord::Pattern(..)
            | PolicyRecord::TrashPeriod(_)
            | PolicyRecord::Fenced(..) => true,
            PolicyRecord::WrittenAfterFence(process, volume, _) => {
                self.policies.past_fence(*process, *volume).is_some()
            }
            PolicyRecord::Event(event) => event.number > self.policies.last_event(),
        };
        if !fits {
            return Err(Corrupt::new(
                "the schedule, hold or limit is invalid, or names something that does not exist",
            ));
        }
        Rc::make_mut(&mut self.policies).apply(record);
        Ok(())
    }

    /// Forgets what a record has deleted. A renamed snapshot is no longer its schedule's own.
    pub(super) fn update_policies_after(&mut self, record: &Record) {
        match *record {
            Record::SnapshotRename { volume, epoch, .. } => {
                Rc::make_mut(&mut self.policies).unstamp(volume, epoch)
            }
            Record::SnapshotDelete { volume, epoch } | Record::SnapshotDoom { volume, epoch, .. } => {
                let policies = Rc::make_mut(&mut self.policies);
                policies.unstamp(volume, epoch);
                policies.marks.remove(&(volume, epoch));
                if let Some(state) = policies.mirrored.get_mut(&volume).filter(|it| it.base == Some(epoch)) {
                    Arc::make_mut(state).base = None;
                }
                policies.holds.remove(&(volume, Some(epoch)));
                policies.labels.remove(&(volume, Some(epoch)));
                if matches!(record, Record::SnapshotDelete { .. }) {
                    policies.ownerships.remove(&(volume, Some(epoch)));
                }
            }
            Record::VolumeDelete { volume } | Record::VolumeDoom { volume, .. } => {
                let policies = Rc::make_mut(&mut self.policies);
                policies.unschedule(volume);
                policies.limits.remove(&volume);
                policies.holds.remove(&(volume, None));
                let key = policies.key_of(volume).filter(|_| matches!(record, Record::VolumeDoom { .. }));
                let kept = Labels::from_iter(key.map(|key| (KEY.to_owned(), key.to_owned())));
                set_unless_default(&mut policies.labels, (volume, None), Arc::new(kept));
                policies.ownerships.remove(&(volume, None));
                policies.last_writers.remove(&volume);
                policies.trash.remove(&volume);
                policies.mirrored.remove(&volume);
            }
            _ => {}
        }
    }
}
