//! What operators have set to happen or not to happen: schedules, retention, freezes, holds, labels, limits, mirrors and the trash.
//!
//! This part takes and deletes snapshots through [`Operations`], as an operator's request does.
//!
//! Invariants:
//! - A run's snapshots and the record that it has run are in one batch. A schedule has at most one run in progress.
//! - Pruning deletes only snapshots that a schedule has stamped, and that are not held, open, cloned or needed by a backup.
//! - The wall clock never shortens the life of a snapshot, or a volume's time in the trash.
//! - A volume in the trash has no writer and no hold. It loses no snapshot before its purge is recorded, and never returns after that.
//! - A node has one freeze at a time.

mod backups;
mod freeze;
mod holds;
mod labels;
mod mirrors;
mod patterns;
mod requests;
mod retention;
mod scheduler;
mod schedules;
mod trash;

use csnap_proto::message::label::{Labels, MIRROR};
use csnap_proto::message::mirror::{Kind, Role};
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Name, Target, Time};

use self::freeze::Freezes;
pub use self::patterns::TRANSIT_PREFIX;
use self::patterns::is_transit;
use self::scheduler::Scheduler;
use self::schedules::SCHEDULER;
use super::turn::{RequestKey, Turn};
use super::{Operations, Outcome};
use crate::core::Lower;
use crate::state::{PolicyRecord, Record};

pub(super) struct Policy {
    scheduler: Scheduler,
    freezes: Freezes,
    /// Until when no mirror begins a transfer, because an operator waits for a copy.
    runners_yield_until: Time,
}

impl Policy {
    pub(super) fn new(turn: &Turn) -> Self {
        Self {
            scheduler: Scheduler::new(turn.state().policies().clock(), turn.now(), turn.wall()),
            freezes: Freezes::default(),
            runners_yield_until: Time::default(),
        }
    }

    pub(super) fn check_invariants(&self) {
        self.freezes.check_invariants();
    }

    /// Sees the result of every request first. Returns what to tell the operator, or `None` if a schedule made the request.
    pub(super) fn on_answered(
        &mut self,
        lower: &mut Lower,
        operations: &mut Operations,
        key: RequestKey,
        result: Outcome,
    ) -> Option<Outcome> {
        let result = self.end_freeze(lower, operations, key, result);
        if key.session != SCHEDULER {
            return Some(result);
        }
        self.end_run(&mut lower.turn, key.sequence.0, result.err());
        None
    }

    /// A volume's name decides which pattern applies to it, and a draft is complete when it gets its name.
    pub(super) fn rename_volume(
        &mut self,
        lower: &mut Lower,
        operations: &Operations,
        from: &Name,
        to: Name,
    ) -> Outcome {
        let volume = operations.check_rename(lower, from, &to)?;
        self.end_draft(&mut lower.turn, volume)?;
        // The next tick would no longer know which pattern applies.
        if is_transit(&to) {
            self.follow_patterns(&mut lower.turn);
        }
        lower.turn.record(Record::VolumeRename { volume, name: to });
        self.leave_outdated_pattern(&mut lower.turn, volume);
        Ok(OperatorReply::Done)
    }

    /// No schedule takes over a snapshot that an operator has renamed, and no mirror.
    pub(super) fn keep_renamed_snapshot(
        &self,
        turn: &mut Turn,
        operations: &Operations,
        target: &Target,
        to: Name,
    ) -> Outcome {
        let (volume, epoch) = turn.snapshot_id(target)?;
        let labels = turn.state().policies().labels().get(&(volume, Some(epoch))).map(|it| Labels::clone(it));
        let of_run = labels.filter(|labels| Kind::of(Some(labels)).is_of_run());
        if of_run.is_some() && turn.role(volume).is_some_and(|role| role != Role::Excluded) {
            let reason = format!(
                "{target} is a run of a mirror, which would delete it under any name; to keep it, run csnap snapshot hold {target}"
            );
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        operations.rename_snapshot(turn, target, to)?;
        if let Some(mut labels) = of_run {
            labels.remove(MIRROR);
            turn.record(Record::Policy(PolicyRecord::Labelled((volume, Some(epoch)), labels)));
        }
        self.withhold_from_schedule(turn, volume, epoch);
        Ok(OperatorReply::Done)
    }
}
