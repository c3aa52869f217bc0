//! Runs schedules, and prunes their snapshots. [`super::retention`] has the arithmetic.
//!
//! Invariants: a run's snapshots and the record that it has run are in one batch, so a successor repeats a run only if it left nothing.
//! Pruning deletes only stamped snapshots that are not held, open, cloned, or needed by a rollback or a backup.

mod scheduler;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use csnap_proto::message::operate::Refusal;
use csnap_proto::message::policy::{
    Actor, PolicyReply, Rule, ScheduleDetails, ScheduleInfo, ScheduleOptions, Scope, TimeOfDay,
};
use csnap_proto::{Epoch, Name, RequestToken, Sequence, SessionId, Target, VolumeId};

pub(super) use self::scheduler::Scheduler;
use self::scheduler::{CLOCK_EVERY_MS, Run};
use super::canary::{Canary, Flaw};
use super::create::Then;
use super::operate::RequestKey;
use super::paging::Work;
use super::patterns::is_transit;
use super::show::page_of;
use super::{ServerCore, retention};
use crate::state::{Clock, PolicyRecord, Record, Schedule, Stamp};

/// The session in whose name schedules create snapshots. The sequence is the schedule's number.
pub(super) const SCHEDULER: SessionId = SessionId(*b"csnap schedules\0");

/// A failed run may have paused guests, so it is retried only after this, or after its interval if that is shorter.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// Runs that begin in one tick. Each may record a thousand snapshots.
const RUNS_PER_TICK_MAX: usize = 16;

/// Stamps that one slice of pruning looks at before it stops at the next volume.
const STAMPS_PER_SLICE: usize = 4096;

impl ServerCore {
    pub(super) fn clock(&self) -> Clock {
        self.scheduler.clock(self.now, self.wall)
    }

    pub(super) fn record_clock(&mut self) {
        self.record(Record::Policy(PolicyRecord::Clock(self.clock())));
    }

    /// At each tick: records the clock now and then, while anything ages by it.
    pub(super) fn keep_clock(&mut self) {
        let (policies, now) = (self.state.policies(), self.clock());
        let is_used = !policies.schedules().is_empty() || !policies.trash().is_empty();
        let is_due = policies
            .clock()
            .is_none_or(|last| now.served_ms >= last.served_ms.saturating_add(CLOCK_EVERY_MS));
        if is_used && is_due && !self.draining {
            self.record_clock();
        }
    }

    pub(super) fn set_schedule(
        &mut self,
        names: &[Name],
        rule: Rule,
        options: ScheduleOptions,
    ) -> Result<(), Refusal> {
        let volumes = names.iter().map(|name| self.settable_volume(name)).collect::<Result<_, _>>()?;
        self.record_schedule(volumes, rule, options, None);
        Ok(())
    }

    /// Returns `false` if that very schedule exists.
    pub(super) fn record_schedule(
        &mut self,
        volumes: BTreeSet<VolumeId>,
        rule: Rule,
        options: ScheduleOptions,
        pattern: Option<String>,
    ) -> bool {
        let policies = self.state.policies();
        let is_same = |number: u64| {
            let old = &policies.schedules()[&number];
            (&old.volumes, old.rule, policies.options(number), policies.pattern_of(number))
                == (&volumes, rule, &options, pattern.as_deref())
        };
        if volumes.first().and_then(|first| policies.schedule_of(*first)).is_some_and(is_same) {
            return false;
        }
        let number = self.scheduler.new_number(policies.schedules().keys().next_back().copied());
        self.record_clock();
        let schedule = Schedule { volumes, rule, last: self.clock(), has_run: false };
        self.record(Record::Policy(PolicyRecord::Schedule(number, schedule)));
        if options != ScheduleOptions::default() || pattern.is_some() {
            self.record(Record::Policy(PolicyRecord::Options(number, options, pattern)));
        }
        true
    }

    /// The time of day of a volume's schedule, with its time zone.
    pub(super) fn time_of_day(&self, volume: VolumeId) -> Option<&TimeOfDay> {
        let policies = self.state.policies();
        policies.options(policies.schedule_of(volume)?).at.as_ref()
    }

    /// The snapshots that a volume's schedule has taken, and those that its next run takes over.
    pub(super) fn stamps(&self, volume: VolumeId) -> BTreeMap<Epoch, Stamp> {
        let mut stamps = self.stamps_to_adopt(volume, self.clock());
        stamps.extend(self.state.policies().scheduled(volume).into_iter().flat_map(|(_, own)| own));
        stamps
    }

    /// A page of the snapshots that a new rule would prune, at once or when they are old enough.
    pub(super) fn preview_schedule(
        &self,
        scope: &Scope,
        rule: &Rule,
        after: Option<(VolumeId, Epoch)>,
    ) -> Result<PolicyReply, Refusal> {
        let volumes: BTreeSet<VolumeId> = match scope {
            Scope::Volumes(names) => {
                names.iter().map(|name| self.settable_volume(name)).collect::<Result<_, _>>()?
            }
            Scope::Pattern(pattern) => self.volumes_of_pattern(pattern),
        };
        let uncovered = |volume: VolumeId| {
            let epochs: BTreeSet<Epoch> = retention::expired(rule, &self.stamps(volume), u64::MAX).collect();
            epochs.into_iter().map(move |epoch| (volume, epoch))
        };
        let rest = volumes
            .into_iter()
            .filter(|volume| after.is_none_or(|(last, _)| *volume >= last))
            .flat_map(uncovered);
        let rest = rest.filter(|&id| {
            Some(id) > after && self.may_delete_unasked(id.0, id.1) && !self.is_base(id.0, id.1)
        });
        Ok(PolicyReply::Snapshots(page_of(rest.filter_map(|id| Some((id, self.target(id.0, id.1)?))))))
    }

    /// A schedule's volumes, without those in the trash.
    fn active_volumes(&self, schedule: &Schedule) -> Vec<VolumeId> {
        schedule.volumes.iter().copied().filter(|volume| !self.is_trashed(*volume)).collect()
    }

    fn is_in_transit(&self, volume: VolumeId) -> bool {
        self.state.volume(volume).is_some_and(|volume| is_transit(&volume.name))
    }

    pub(super) fn schedules_after(
        &self,
        after: u64,
    ) -> impl Iterator<Item = (ScheduleInfo, ScheduleDetails)> {
        let policies = self.state.policies();
        let shown = |(&number, schedule): (&u64, &Schedule)| {
            let volumes =
                self.active_volumes(schedule).into_iter().filter_map(|volume| self.state.volume(volume));
            let info = ScheduleInfo {
                number,
                volumes: volumes.map(|volume| volume.name.clone()).collect(),
                rule: schedule.rule,
                last_run: schedule.has_run.then_some(schedule.last.wall),
                next_run: retention::next_run(schedule, policies.options(number), self.clock()),
                missed_because: self.scheduler.missed_because(number).map(str::to_owned),
            };
            let details = ScheduleDetails {
                options: policies.options(number).clone(),
                pattern: policies.pattern_of(number).map(str::to_owned),
                unfrozen_because: self.scheduler.unfrozen_because(number).map(str::to_owned),
            };
            (info, details)
        };
        policies
            .schedules()
            .range((Bound::Excluded(after), Bound::Unbounded))
            .map(shown)
            .filter(|(info, _)| !info.volumes.is_empty())
    }

    /// At each tick.
    pub(super) fn run_schedules(&mut self) {
        let (policies, now) = (self.state.policies(), self.clock());
        if self.draining || policies.schedules().is_empty() {
            return;
        }
        let is_due = |number: u64| {
            let schedule = policies.schedules().get(&number);
            schedule.is_some_and(|schedule| {
                retention::next_run(schedule, policies.options(number), now) <= now.wall
            })
        };
        self.scheduler.forget_misses_unless(is_due);
        let due: Vec<(u64, Vec<VolumeId>)> = policies
            .schedules()
            .iter()
            .filter(|(number, _)| is_due(**number) && self.scheduler.may_begin(**number, self.now))
            .map(|(number, schedule)| {
                let mut volumes = self.active_volumes(schedule);
                volumes.retain(|volume| !self.is_in_transit(*volume));
                (*number, volumes)
            })
            .filter(|(_, volumes)| !volumes.is_empty())
            .take(RUNS_PER_TICK_MAX)
            .collect();
        for (number, volumes) in due {
            self.pipeline.part();
            self.begin_run(number, volumes);
        }
    }

    fn begin_run(&mut self, number: u64, volumes: Vec<VolumeId>) {
        if self.config.broken.has(Flaw::FenceForSchedule) {
            volumes.iter().for_each(|volume| self.fence_lost_holders(*volume, None));
        }
        let named = || volumes.iter().filter_map(|volume| self.state.volume(*volume));
        // The create would pause the other guests while it waits for this writer. After a takeover, writers are back in a moment.
        let lost = named().find_map(|volume| {
            let writer = self
                .state
                .writers_of(volume.id)
                .find(|writer| self.connections.of_session(writer.id).is_none())?;
            Some(format!(
                "{} is attached by a lost client on node {} (pid {})",
                volume.name, writer.node, writer.pid
            ))
        });
        if let Some(why) = lost {
            return self.scheduler.on_missed(number, why, self.now.after(Duration::from_secs(1)));
        }
        let is_free =
            |name: &Name| volumes.iter().all(|volume| self.state.snapshot_by_name(*volume, name).is_none());
        // The sender's schedule takes its snapshots at the same times.
        let receives = volumes.iter().any(|volume| self.has_received(*volume));
        let ending = if receives { format!("-{:.4}", self.state.pool().to_string()) } else { String::new() };
        let name = (1..)
            .flat_map(|attempt| Name::new(format!("{}{ending}", retention::name(self.wall, attempt))))
            .find(is_free)
            .expect("there are more names than snapshots");
        let targets: Vec<Target> = named()
            .map(|volume| Target { volume: volume.name.clone(), snapshot: Some(name.clone()) })
            .collect();
        let numbers = [self.term.0, number, self.now.0].map(u64::to_le_bytes).concat();
        let unique = blake3::Hasher::new().update(&self.state.pool().0).update(&numbers).finalize();
        let token = RequestToken(std::array::from_fn(|at| unique.as_bytes()[at]));
        self.scheduler.begin(number, Run { began: self.clock(), name, volumes });
        let key = RequestKey { session: SCHEDULER, sequence: Sequence(number) };
        if self.state.policies().options(number).freeze {
            self.create_frozen(key, targets, token);
        } else {
            self.create_snapshots(key, &targets, token, Then::Nothing);
        }
    }

    /// In the step that recorded the run's snapshots, or gave up on them. The schedule may have been changed meanwhile.
    pub(super) fn end_run(&mut self, number: u64, refusal: Option<Refusal>) {
        let Some(Run { began, name, volumes }) = self.scheduler.end(number) else { return };
        let every = self
            .state
            .policies()
            .schedules()
            .get(&number)
            .map(|schedule| Duration::from_millis(schedule.rule.every_ms));
        if let Some(refusal) = refusal {
            if let Some(every) = every {
                self.scheduler.on_missed(number, refusal.reason, self.now.after(every.min(RETRY_AFTER)));
            }
            return;
        }
        self.scheduler.on_succeeded(number, self.now);
        self.record_clock();
        if every.is_some() && !self.config.broken.breaks(Canary::ForgetRun) {
            self.record(Record::Policy(PolicyRecord::Ran(number, began)));
        }
        let made: Vec<(VolumeId, Epoch)> = volumes
            .iter()
            .filter_map(|volume| Some((*volume, self.state.snapshot_by_name(*volume, &name)?.epoch)))
            .collect();
        for &(volume, epoch) in &made {
            if let Some((_, older)) = self.state.policies().scheduled(volume) {
                let stamp = retention::stamp(began, older, self.time_of_day(volume));
                self.record(Record::Policy(PolicyRecord::Stamped(volume, epoch, stamp)));
                self.review_kept(volume, began);
            }
        }
        if let Some(first) = made.first().and_then(|(volume, epoch)| self.target(*volume, *epoch)) {
            let others = if made.len() > 1 { format!(" and {} more", made.len() - 1) } else { String::new() };
            self.log(Actor::Schedule, "snapshot create", format!("{first}{others}"));
        }
    }

    /// In the background: deletes at most one expired snapshot.
    pub(super) fn prune_slice(&mut self) {
        let served_ms = if self.config.broken.breaks(Canary::PruneByCountAlone) {
            u64::MAX
        } else {
            self.clock().served_ms
        };
        let mut seen = 0;
        while let Some(from) = self.scheduler.pruning_from(self.now).filter(|_| seen < STAMPS_PER_SLICE) {
            let Some(volume) = self.state.policies().next_scheduled(from) else {
                return self.scheduler.on_searched(None);
            };
            let (rule, stamps) = self.state.policies().scheduled(volume).expect("just found");
            if let Some(epoch) = retention::expired(rule, stamps, served_ms)
                .filter(|epoch| self.may_prune(volume, *epoch))
                .last()
            {
                return self.prune(volume, epoch);
            }
            seen += stamps.len() + 1;
            self.scheduler.on_searched(Some(volume));
        }
    }

    fn may_prune(&self, volume: VolumeId, epoch: Epoch) -> bool {
        self.config.broken.breaks(Canary::PruneOpenOrHeld) && !self.state.is_needed(volume, epoch)
            || self.may_delete_unasked(volume, epoch)
                && !self.is_in_transit(volume)
                && !self.is_base(volume, epoch)
                && self.state.readers_of(volume, epoch).next().is_none()
                && self.ownership((volume, Some(epoch))).owners.is_empty()
    }

    fn prune(&mut self, volume: VolumeId, epoch: Epoch) {
        if self
            .has_pages_for(Work::Prune, || self.state.rehearse(&[Record::SnapshotDelete { volume, epoch }]))
        {
            let target = self.target(volume, epoch).expect("a stamped snapshot exists");
            self.remove_snapshot(volume, epoch);
            self.log(Actor::Schedule, "snapshot delete", target.to_string());
        }
    }
}
