//! Answers requests about schedules, holds, limits and the history.

use std::ops::Bound;

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::policy::{
    DEFAULT_OWNER, Limit, Marked, Marks, PolicyReply, PolicyRequest, Scope, Usage,
};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Epoch, Name, RequestId, VolumeId};

use super::schedules::{active_volumes, all_volumes};
use super::{Policy, retention};
use crate::core::turn::{RequestKey, Turn, no_volume, page_of};
use crate::core::{ConnId, Lower, Operations, Outcome};
use crate::state::{PolicyRecord, Record};

impl Policy {
    pub(crate) fn on_policy(
        &mut self,
        lower: &mut Lower,
        operations: &mut Operations,
        key: RequestKey,
        request: PolicyRequest,
    ) -> Outcome {
        match request {
            PolicyRequest::Introduce { user } => lower.access.set_user(key.session, user),
            PolicyRequest::ScheduleSetWith { scope, rule, options } => {
                retention::check(&options)?;
                match scope {
                    Scope::Volumes(volumes) => self.set_schedule(&mut lower.turn, &volumes, rule, options)?,
                    Scope::Pattern(pattern) => {
                        self.set_pattern(&mut lower.turn, pattern, Some((rule, options)))?
                    }
                }
            }
            PolicyRequest::PatternRemove(pattern) => self.set_pattern(&mut lower.turn, pattern, None)?,
            PolicyRequest::SchedulePreview { scope, rule, after } => {
                return Ok(OperatorReply::Policy(self.preview_schedule(
                    &lower.turn,
                    &scope,
                    &rule,
                    after,
                )?));
            }
            PolicyRequest::HoldAs { target, owner, is_held } => {
                self.hold_as(&mut lower.turn, &target, owner, is_held)?
            }
            PolicyRequest::Trash { volume, recursive, bypass } => {
                let trashed =
                    Vec::from_iter(self.move_to_trash(lower, operations, &volume, recursive, bypass)?);
                operations.log_request(&mut lower.turn, key, trashed.len());
                return Ok(OperatorReply::Policy(PolicyReply::Trash(trashed)));
            }
            PolicyRequest::TrashPreview { volume, recursive } => {
                self.goes_to_trash(lower, operations, &volume, recursive, false)?;
            }
            PolicyRequest::Label { of, changes, only_if } => {
                let labels = self.label(&mut lower.turn, of, changes, only_if)?;
                return Ok(OperatorReply::Policy(PolicyReply::Labels(vec![(of, labels)])));
            }
            PolicyRequest::DeleteKeepingSnapshots(name) => {
                return operations.delete_keeping_snapshots(lower, &name);
            }
            PolicyRequest::BackupTurn { repository, runner, renews } => {
                if !self.scheduler.take_turn(
                    repository,
                    runner,
                    renews,
                    lower.turn.now(),
                    lower.turn.config().client_lease,
                ) {
                    return Err(Refusal::new(RefusalKind::Busy, "another node makes these backups"));
                }
            }
            PolicyRequest::Undelete { volume, name } => {
                return self.undelete(lower, operations, volume, name);
            }
            PolicyRequest::Purge(volume) => drop(self.begin_purge(&mut lower.turn, volume)?),
            PolicyRequest::TrashPeriod(period_ms) => {
                if let Some(period_ms) = period_ms {
                    lower.turn.record(Record::Policy(PolicyRecord::TrashPeriod(period_ms)));
                }
                return Ok(OperatorReply::Policy(PolicyReply::TrashPeriod(
                    self.trash_period_ms(&lower.turn),
                )));
            }
            PolicyRequest::ScheduleRemove { volume } => self.remove_schedule(&mut lower.turn, &volume)?,
            PolicyRequest::Hold { target, is_held } => {
                let owner = Name::new(DEFAULT_OWNER).expect("letters are a name");
                self.hold_as(&mut lower.turn, &target, owner, is_held)?
            }
            PolicyRequest::Verified { volume, epoch, is_damaged } => {
                if lower.turn.state().snapshot(volume, epoch).is_some()
                    && !lower.turn.state().is_doomed(volume, epoch)
                {
                    self.mark(&mut lower.turn, volume, epoch, |marks| Marks { is_damaged, ..marks });
                }
            }
            PolicyRequest::Limit { volume, iops, bytes_per_second } => {
                return Ok(OperatorReply::Policy(PolicyReply::Limit(self.set_limit(
                    lower,
                    &volume,
                    iops,
                    bytes_per_second,
                )?)));
            }
            list => {
                return Ok(OperatorReply::Policy(
                    self.list_policies(lower, &list).expect("every other request is a list"),
                ));
            }
        }
        Ok(OperatorReply::Done)
    }

    /// The page that a request for a list asks for; `None` for any other request.
    pub(crate) fn list_policies(&self, lower: &Lower, request: &PolicyRequest) -> Option<PolicyReply> {
        let Lower { turn, space, .. } = lower;
        let policies = turn.state().policies();
        Some(match *request {
            PolicyRequest::ScheduleListWith { after } => {
                PolicyReply::SchedulesWith(page_of(self.schedules_after(turn, after, active_volumes)))
            }
            PolicyRequest::ScheduleListAll { after } => {
                PolicyReply::SchedulesWith(page_of(self.schedules_after(turn, after, all_volumes)))
            }
            PolicyRequest::PatternList(ref after) => {
                let rest = policies.patterns().iter().filter(|(pattern, _)| *pattern > after);
                PolicyReply::Patterns(page_of(
                    rest.map(|(pattern, (rule, options))| (pattern.clone(), *rule, options.clone())),
                ))
            }
            PolicyRequest::ScheduledList { volume, after } => {
                let rest = self.stamps(turn, volume).into_keys().filter(|epoch| Some(*epoch) > after);
                PolicyReply::Snapshots(page_of(
                    rest.filter_map(|epoch| Some(((volume, epoch), turn.target(volume, epoch)?))),
                ))
            }
            PolicyRequest::HoldList { after } => PolicyReply::Holds(page_of(self.holds_after(turn, after))),
            PolicyRequest::LabelList { of_snapshots, after } => {
                PolicyReply::Labels(page_of(self.labels_after(turn, after, of_snapshots)))
            }
            PolicyRequest::TrashList { after } => PolicyReply::Trash(page_of(self.trash_after(lower, after))),
            PolicyRequest::MarkedList { after } => {
                let rest = policies
                    .marked()
                    .range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
                    .filter(|((volume, _), _)| !turn.is_hidden_in_trash(*volume));
                PolicyReply::Marked(page_of(rest.filter_map(|(&snapshot, &marks)| {
                    Some(Marked { snapshot, target: turn.target(snapshot.0, snapshot.1)?, marks })
                })))
            }
            PolicyRequest::UsageList { after } => {
                let rest = turn.state().volumes().filter(|volume| Some(volume.id) > after);
                PolicyReply::Usage(page_of(rest.map(|volume| Usage {
                    volume: volume.id,
                    used_bytes: space.used_by(turn, volume),
                    limit: policies.limit(volume.id),
                })))
            }
            PolicyRequest::History { after } => PolicyReply::History(page_of(
                policies.history().into_iter().filter(|event| event.number > after).cloned(),
            )),
            _ => return None,
        })
    }

    /// A volume that may get a schedule or a limit.
    pub(super) fn settable_volume(&self, turn: &Turn, name: &Name) -> Outcome<VolumeId> {
        let volume = turn.state().volume_by_name(name).filter(|volume| volume.importer.is_none());
        let id = volume.ok_or_else(|| no_volume(name))?.id;
        turn.check_not_deleted(id).map(|()| id)
    }

    fn remove_schedule(&self, turn: &mut Turn, name: &Name) -> Outcome<()> {
        let volume = turn.volume_id(name)?;
        if turn.state().policies().scheduled(volume).is_none() {
            return Err(Refusal::new(
                RefusalKind::NotFound,
                format!("{name} has no schedule; see csnap schedule list"),
            ));
        }
        let policies = turn.state().policies();
        if let Some(pattern) = policies.schedule_of(volume).and_then(|number| policies.pattern_of(number)) {
            let reason = format!(
                "{name} is scheduled by the pattern '{pattern}'; remove that, or give {name} another name or its own schedule"
            );
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        self.unschedule(turn, volume);
        Ok(())
    }

    pub(super) fn mark(
        &self,
        turn: &mut Turn,
        volume: VolumeId,
        epoch: Epoch,
        change: impl Fn(Marks) -> Marks,
    ) {
        let before = turn.state().policies().marks(volume, epoch);
        if change(before) != before {
            turn.record(Record::Policy(PolicyRecord::Marked(volume, epoch, change(before))));
        }
    }

    fn set_limit(
        &self,
        lower: &mut Lower,
        name: &Name,
        iops: Option<u64>,
        bytes_per_second: Option<u64>,
    ) -> Outcome<Limit> {
        let Lower { turn, access, .. } = lower;
        let volume = self.settable_volume(turn, name)?;
        let before = turn.state().policies().limit(volume);
        let limit = Limit {
            iops: iops.unwrap_or(before.iops),
            bytes_per_second: bytes_per_second.unwrap_or(before.bytes_per_second),
        };
        if limit != before {
            turn.record(Record::Policy(PolicyRecord::Limited(volume, limit)));
            let writers: Vec<ConnId> = turn
                .state()
                .writers_of(volume)
                .filter_map(|writer| access.connection_of(writer.id))
                .collect();
            writers.into_iter().for_each(|conn| turn.send(conn, RequestId(0), FromServer::Limit(limit)));
        }
        Ok(limit)
    }
}
