//! Runs schedules, and prunes their snapshots. [`super::retention`] has the arithmetic.
//!
//! A run's snapshots and the record that it has run are in one batch, so a successor repeats a run only if it left nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use csnap_proto::message::operate::Refusal;
use csnap_proto::message::policy::{
    Actor, PolicyReply, Rule, ScheduleDetails, ScheduleInfo, ScheduleOptions, Scope, TimeOfDay,
};
use csnap_proto::{Epoch, Name, RequestToken, Sequence, SessionId, Target, VolumeId};

use super::patterns::is_transit;
use super::scheduler::{CLOCK_EVERY_MS, Run};
use super::{Policy, retention};
use crate::core::operations::{Operations, Then};
use crate::core::turn::{RequestKey, Turn, Work, page_of};
use crate::core::{Access, Canary, Lower, Outcome};
use crate::state::{Clock, PolicyRecord, Record, Schedule, Stamp};

/// The session in whose name schedules create snapshots. The sequence is the schedule's number.
pub(super) const SCHEDULER: SessionId = SessionId(*b"csnap schedules\0");

/// A failed run may have paused guests, so it is retried only after this, or after its interval if that is shorter.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// Runs that begin in one tick. Each may record a thousand snapshots.
const RUNS_PER_TICK_MAX: usize = 16;

/// Stamps that one slice of pruning looks at before it stops at the next volume.
const STAMPS_PER_SLICE: usize = 4096;

impl Policy {
    pub(super) fn clock(&self, turn: &Turn) -> Clock {
        self.scheduler.clock(turn.now(), turn.wall())
    }

    pub(super) fn record_clock(&self, turn: &mut Turn) {
        turn.record(Record::Policy(PolicyRecord::Clock(self.clock(turn))));
    }

    /// At each tick: records the clock now and then, while anything ages by it.
    pub(crate) fn keep_clock(&self, turn: &mut Turn) {
        let (policies, now) = (turn.state().policies(), self.clock(turn));
        let is_used = !policies.schedules().is_empty()
            || !policies.trash().is_empty()
            || !policies.mirrors().is_empty();
        let is_due = policies
            .clock()
            .is_none_or(|last| now.served_ms >= last.served_ms.saturating_add(CLOCK_EVERY_MS));
        if is_used && is_due && !turn.is_draining() {
            self.record_clock(turn);
        }
    }

    pub(super) fn set_schedule(
        &mut self,
        turn: &mut Turn,
        names: &[Name],
        rule: Rule,
        options: ScheduleOptions,
    ) -> Outcome<()> {
        let volumes = names.iter().map(|name| self.settable_volume(turn, name)).collect::<Result<_, _>>()?;
        self.record_schedule(turn, volumes, rule, options, None);
        Ok(())
    }

    /// Returns `false` if that very schedule exists.
    pub(super) fn record_schedule(
        &mut self,
        turn: &mut Turn,
        volumes: BTreeSet<VolumeId>,
        rule: Rule,
        options: ScheduleOptions,
        pattern: Option<String>,
    ) -> bool {
        let policies = turn.state().policies();
        let is_same = |number: u64| {
            let old = &policies.schedules()[&number];
            (&old.volumes, old.rule, policies.options(number), policies.pattern_of(number))
                == (&volumes, rule, &options, pattern.as_deref())
        };
        if volumes.first().and_then(|first| policies.schedule_of(*first)).is_some_and(is_same) {
            return false;
        }
        let number = self.scheduler.new_number(policies.schedules().keys().next_back().copied());
        self.record_clock(turn);
        let schedule = Schedule { volumes, rule, last: self.clock(turn), has_run: false };
        turn.record(Record::Policy(PolicyRecord::Schedule(number, schedule)));
        if options != ScheduleOptions::default() || pattern.is_some() {
            turn.record(Record::Policy(PolicyRecord::Options(number, options, pattern)));
        }
        true
    }

    /// The time of day of a volume's schedule, with its time zone.
    pub(super) fn time_of_day<'a>(&self, turn: &'a Turn, volume: VolumeId) -> Option<&'a TimeOfDay> {
        let policies = turn.state().policies();
        policies.options(policies.schedule_of(volume)?).at.as_ref()
    }

    /// The snapshots that a volume's schedule has taken, and those that its next run takes over.
    pub(super) fn stamps(&self, turn: &Turn, volume: VolumeId) -> BTreeMap<Epoch, Stamp> {
        let mut stamps = self.stamps_to_adopt(turn, volume, self.clock(turn));
        stamps.extend(turn.state().policies().scheduled(volume).into_iter().flat_map(|(_, own)| own));
        stamps
    }

    /// A page of the snapshots that a new rule would prune, at once or when they are old enough. That includes the base of a backup or a
    /// stream, because the next one releases it.
    pub(super) fn preview_schedule(
        &self,
        turn: &Turn,
        scope: &Scope,
        rule: &Rule,
        after: Option<(VolumeId, Epoch)>,
    ) -> Outcome<PolicyReply> {
        let volumes: BTreeSet<VolumeId> = match scope {
            Scope::Volumes(names) => {
                names.iter().map(|name| self.settable_volume(turn, name)).collect::<Result<_, _>>()?
            }
            Scope::Pattern(pattern) => self.volumes_of_pattern(turn, pattern),
        };
        let uncovered = |volume: VolumeId| {
            let epochs: BTreeSet<Epoch> =
                retention::expired(rule, &self.stamps(turn, volume), u64::MAX).collect();
            epochs.into_iter().map(move |epoch| (volume, epoch))
        };
        let rest = volumes
            .into_iter()
            .filter(|volume| after.is_none_or(|(last, _)| *volume >= last))
            .flat_map(uncovered);
        let rest = rest.filter(|&id| Some(id) > after && turn.may_delete_unasked(id.0, id.1));
        Ok(PolicyReply::Snapshots(page_of(rest.filter_map(|id| Some((id, turn.target(id.0, id.1)?))))))
    }

    pub(super) fn schedules_after(
        &self,
        turn: &Turn,
        after: u64,
        volumes_of: fn(&Turn, &Schedule) -> Vec<VolumeId>,
    ) -> impl Iterator<Item = (ScheduleInfo, ScheduleDetails)> {
        let policies = turn.state().policies();
        let shown = move |(&number, schedule): (&u64, &Schedule)| {
            let volumes =
                volumes_of(turn, schedule).into_iter().filter_map(|volume| turn.state().volume(volume));
            let skipped = active_volumes(turn, schedule).is_empty().then_some("not primary in a mirror");
            let info = ScheduleInfo {
                number,
                volumes: volumes.map(|volume| volume.name.clone()).collect(),
                rule: schedule.rule,
                last_run: schedule.has_run.then_some(schedule.last.wall),
                next_run: retention::next_run(schedule, policies.options(number), self.clock(turn)),
                missed_because: skipped.or(self.scheduler.missed_because(number)).map(str::to_owned),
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

    /// The schedules that should run now, each with its volumes.
    pub(crate) fn due_runs(&mut self, turn: &Turn) -> Vec<(u64, Vec<VolumeId>)> {
        let (policies, now) = (turn.state().policies(), self.clock(turn));
        if turn.is_draining() || policies.schedules().is_empty() {
            return Vec::new();
        }
        let is_due = |number: u64| {
            let schedule = policies.schedules().get(&number);
            schedule.is_some_and(|schedule| {
                retention::next_run(schedule, policies.options(number), now) <= now.wall
            })
        };
        self.scheduler.forget_misses_unless(is_due);
        policies
            .schedules()
            .iter()
            .filter(|(number, _)| is_due(**number) && self.scheduler.may_begin(**number, turn.now()))
            .map(|(number, schedule)| {
                let mut volumes = active_volumes(turn, schedule);
                volumes.retain(|volume| !is_in_transit(turn, *volume));
                (*number, volumes)
            })
            .filter(|(_, volumes)| !volumes.is_empty())
            .take(RUNS_PER_TICK_MAX)
            .collect()
    }

    pub(crate) fn begin_run(
        &mut self,
        lower: &mut Lower,
        operations: &mut Operations,
        number: u64,
        volumes: Vec<VolumeId>,
    ) {
        assert!(!volumes.is_empty(), "a run has volumes");
        if lower.turn.breaks(Canary::FenceForSchedule) {
            volumes.iter().for_each(|volume| lower.access.fence_lost_holders(&mut lower.turn, *volume, None));
        }
        let named = || volumes.iter().filter_map(|volume| lower.turn.state().volume(*volume));
        // The create would pause the other guests while it waits for this writer. After a takeover, writers are back in a moment.
        let lost = named().find_map(|volume| {
            let writer = lower
                .turn
                .state()
                .writers_of(volume.id)
                .find(|writer| lower.access.connection_of(writer.id).is_none())?;
            Some(format!(
                "{} is attached by a lost client on node {} (pid {})",
                volume.name, writer.node, writer.pid
            ))
        });
        if let Some(why) = lost {
            return self.scheduler.on_missed(number, why, lower.turn.now().after(Duration::from_secs(1)));
        }
        let is_free = |name: &Name| {
            volumes.iter().all(|volume| lower.turn.state().snapshot_by_name(*volume, name).is_none())
        };
        // The sender's schedule takes its snapshots at the same times.
        let receives = volumes.iter().any(|volume| self.has_received(&lower.turn, *volume));
        let ending =
            if receives { format!("-{:.4}", lower.turn.state().pool().to_string()) } else { String::new() };
        let name = (1..)
            .flat_map(|attempt| Name::new(format!("{}{ending}", retention::name(lower.turn.wall(), attempt))))
            .find(is_free)
            .expect("there are more names than snapshots");
        let targets: Vec<Target> = named()
            .map(|volume| Target { volume: volume.name.clone(), snapshot: Some(name.clone()) })
            .collect();
        let numbers = [lower.turn.term().0, number, lower.turn.now().0].map(u64::to_le_bytes).concat();
        let unique = blake3::Hasher::new().update(&lower.turn.state().pool().0).update(&numbers).finalize();
        let token = RequestToken(std::array::from_fn(|at| unique.as_bytes()[at]));
        self.scheduler.begin(number, Run { began: self.clock(&lower.turn), name, volumes });
        let key = RequestKey { session: SCHEDULER, sequence: Sequence(number) };
        if lower.turn.state().policies().options(number).freeze {
            self.create_frozen(lower, operations, key, targets, token);
        } else {
            operations.create_snapshots(lower, key, &targets, token, Then::Nothing);
        }
    }

    /// In the step that recorded the run's snapshots, or gave up on them. The schedule may have been changed meanwhile.
    pub(super) fn end_run(&mut self, turn: &mut Turn, number: u64, refusal: Option<Refusal>) {
        let Some(Run { began, name, volumes }) = self.scheduler.end(number) else { return };
        let every = turn
            .state()
            .policies()
            .schedules()
            .get(&number)
            .map(|schedule| Duration::from_millis(schedule.rule.every_ms));
        if let Some(refusal) = refusal {
            if let Some(every) = every {
                self.scheduler.on_missed(number, refusal.reason, turn.now().after(every.min(RETRY_AFTER)));
            }
            return;
        }
        self.scheduler.on_succeeded(number, turn.now());
        self.record_clock(turn);
        if every.is_some() && !turn.breaks(Canary::ForgetRun) {
            turn.record(Record::Policy(PolicyRecord::Ran(number, began)));
        }
        let made: Vec<(VolumeId, Epoch)> = volumes
            .iter()
            .filter_map(|volume| Some((*volume, turn.state().snapshot_by_name(*volume, &name)?.epoch)))
            .collect();
        for &(volume, epoch) in &made {
            if let Some((_, older)) = turn.state().policies().scheduled(volume) {
                let stamp = retention::stamp(began, older, self.time_of_day(turn, volume));
                turn.record(Record::Policy(PolicyRecord::Stamped(volume, epoch, stamp)));
                self.review_kept(turn, volume, began);
            }
        }
        if let Some(first) = made.first().and_then(|(volume, epoch)| turn.target(*volume, *epoch)) {
            let others = if made.len() > 1 { format!(" and {} more", made.len() - 1) } else { String::new() };
            turn.log(Actor::Schedule, "snapshot create", format!("{first}{others}"));
        }
    }

    /// In the background: deletes at most one expired snapshot.
    pub(crate) fn prune_slice(&mut self, lower: &mut Lower, operations: &Operations) {
        let served_ms = if lower.turn.breaks(Canary::PruneByCountAlone) {
            u64::MAX
        } else {
            self.clock(&lower.turn).served_ms
        };
        let mut seen = 0;
        while let Some(from) =
            self.scheduler.pruning_from(lower.turn.now()).filter(|_| seen < STAMPS_PER_SLICE)
        {
            let Some(volume) = lower.turn.state().policies().next_scheduled(from) else {
                return self.scheduler.on_searched(None);
            };
            let (rule, stamps) = lower.turn.state().policies().scheduled(volume).expect("just found");
            if let Some(epoch) = retention::expired(rule, stamps, served_ms)
                .filter(|epoch| self.may_prune(&lower.turn, &lower.access, volume, *epoch))
                .last()
            {
                return prune(lower, operations, volume, epoch);
            }
            seen += stamps.len() + 1;
            self.scheduler.on_searched(Some(volume));
        }
    }

    fn may_prune(&self, turn: &Turn, access: &Access, volume: VolumeId, epoch: Epoch) -> bool {
        turn.breaks(Canary::PruneOpenOrHeld) && !turn.state().is_needed(volume, epoch)
            || turn.may_delete_unasked(volume, epoch)
                && !is_in_transit(turn, volume)
                && !self.is_base(turn, volume, epoch)
                && turn.state().readers_of(volume, epoch).next().is_none()
                && access.ownership(turn, (volume, Some(epoch))).owners.is_empty()
    }
}

/// A schedule's volumes, without those in the trash.
pub(super) fn all_volumes(turn: &Turn, schedule: &Schedule) -> Vec<VolumeId> {
    schedule.volumes.iter().copied().filter(|volume| !turn.is_trashed(*volume)).collect()
}

/// The same without those that a mirror keeps from guests.
pub(super) fn active_volumes(turn: &Turn, schedule: &Schedule) -> Vec<VolumeId> {
    let mut volumes = all_volumes(turn, schedule);
    volumes.retain(|volume| turn.why_not_primary(*volume).is_none());
    volumes
}

fn is_in_transit(turn: &Turn, volume: VolumeId) -> bool {
    turn.state().volume(volume).is_some_and(|volume| is_transit(&volume.name))
}

fn prune(lower: &mut Lower, operations: &Operations, volume: VolumeId, epoch: Epoch) {
    if lower.turn.has_pages_for(Work::Prune, || {
        lower.turn.state().rehearse(&[Record::SnapshotDelete { volume, epoch }])
    }) {
        let stamps = lower.turn.state().policies().scheduled(volume).map(|(_, stamps)| stamps);
        assert!(
            stamps.is_some_and(|stamps| stamps.contains_key(&epoch)),
            "only a stamped snapshot is pruned"
        );
        let target = lower.turn.target(volume, epoch).expect("a stamped snapshot exists");
        operations.remove_snapshot(lower, volume, epoch);
        lower.turn.log(Actor::Schedule, "snapshot delete", target.to_string());
    }
}
