//! Answers requests about schedules, holds, limits and the history.

use std::ops::Bound;

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::policy::{
    Limit, Marked, Marks, PolicyReply, PolicyRequest, ScheduleOptions, Scope, Usage,
};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Epoch, Feature, Name, RequestId, VolumeId};

use super::operate::RequestKey;
use super::show::page_of;
use super::{ConnId, ServerCore};
use crate::state::{PolicyRecord, Record};

impl ServerCore {
    pub(super) fn on_policy(
        &mut self,
        key: RequestKey,
        request: PolicyRequest,
    ) -> Result<OperatorReply, Refusal> {
        // A pool without the feature has no trash, so that request only checks there.
        if request.is_mutating() && !matches!(request, PolicyRequest::Trash { .. }) {
            self.require(if request.is_extended() { Feature::ExtendedPolicies } else { Feature::Policies })?;
        }
        match request {
            PolicyRequest::Introduce { user } => {
                if let Some(connection) =
                    self.connections.of_session(key.session).and_then(|conn| self.connections.get_mut(conn))
                {
                    connection.user = Some(user);
                }
            }
            PolicyRequest::ScheduleSet { volumes, rule } => {
                self.set_schedule(&volumes, rule, ScheduleOptions::default())?
            }
            PolicyRequest::ScheduleSetWith { scope, rule, options } => {
                super::retention::check(&options)?;
                match scope {
                    Scope::Volumes(volumes) => self.set_schedule(&volumes, rule, options)?,
                    Scope::Pattern(pattern) => self.set_pattern(pattern, Some((rule, options)))?,
                }
            }
            PolicyRequest::PatternRemove(pattern) => self.set_pattern(pattern, None)?,
            PolicyRequest::SchedulePreview { scope, rule, after } => {
                return Ok(OperatorReply::Policy(self.preview_schedule(&scope, &rule, after)?));
            }
            PolicyRequest::HoldAs { target, owner, is_held } => self.hold_as(&target, owner, is_held)?,
            PolicyRequest::Trash { volume, recursive, bypass } => {
                let trashed = Vec::from_iter(self.move_to_trash(&volume, recursive, bypass)?);
                self.log_request(key, trashed.len());
                return Ok(OperatorReply::Policy(PolicyReply::Trash(trashed)));
            }
            PolicyRequest::TrashPreview { volume, recursive } => {
                self.goes_to_trash(&volume, recursive, false)?;
            }
            PolicyRequest::Label { of, changes, only_if } => {
                let labels = self.label(of, changes, only_if)?;
                return Ok(OperatorReply::Policy(PolicyReply::Labels(vec![(of, labels)])));
            }
            PolicyRequest::DeleteKeepingSnapshots(name) => return self.delete_keeping_snapshots(&name),
            PolicyRequest::BackupTurn { repository, runner, renews } => {
                if !self.scheduler.take_turn(repository, runner, renews, self.now, self.config.client_lease) {
                    return Err(Refusal::new(RefusalKind::Busy, "another node makes these backups"));
                }
            }
            PolicyRequest::Undelete { volume, name } => return self.undelete(volume, name),
            PolicyRequest::Purge(volume) => drop(self.begin_purge(volume)?),
            PolicyRequest::TrashPeriod(period_ms) => {
                if let Some(period_ms) = period_ms {
                    self.record(Record::Policy(PolicyRecord::TrashPeriod(period_ms)));
                }
                return Ok(OperatorReply::Policy(PolicyReply::TrashPeriod(self.trash_period_ms())));
            }
            PolicyRequest::ScheduleRemove { volume } => self.remove_schedule(&volume)?,
            PolicyRequest::Hold { target, is_held } => self.hold(&target, is_held)?,
            PolicyRequest::Verified { volume, epoch, is_damaged } => {
                if self.state.snapshot(volume, epoch).is_some() && !self.state.is_doomed(volume, epoch) {
                    self.mark(volume, epoch, |marks| Marks { is_damaged, ..marks });
                }
            }
            PolicyRequest::Limit { volume, iops, bytes_per_second } => {
                return Ok(OperatorReply::Policy(PolicyReply::Limit(self.set_limit(
                    &volume,
                    iops,
                    bytes_per_second,
                )?)));
            }
            list => {
                return Ok(OperatorReply::Policy(
                    self.list_policies(&list).expect("every other request is a list"),
                ));
            }
        }
        Ok(OperatorReply::Done)
    }

    /// The page that a request for a list asks for; `None` for any other request.
    pub(super) fn list_policies(&self, request: &PolicyRequest) -> Option<PolicyReply> {
        let policies = self.state.policies();
        Some(match *request {
            PolicyRequest::ScheduleList { after } => {
                PolicyReply::Schedules(page_of(self.schedules_after(after).map(|(info, _)| info)))
            }
            PolicyRequest::ScheduleListWith { after } => {
                PolicyReply::SchedulesWith(page_of(self.schedules_after(after)))
            }
            PolicyRequest::PatternList(ref after) => {
                let rest = policies.patterns().iter().filter(|(pattern, _)| *pattern > after);
                PolicyReply::Patterns(page_of(
                    rest.map(|(pattern, (rule, options))| (pattern.clone(), *rule, options.clone())),
                ))
            }
            PolicyRequest::ScheduledList { volume, after } => {
                let rest = self.stamps(volume).into_keys().filter(|epoch| Some(*epoch) > after);
                PolicyReply::Snapshots(page_of(
                    rest.filter_map(|epoch| Some(((volume, epoch), self.target(volume, epoch)?))),
                ))
            }
            PolicyRequest::HoldList { after } => PolicyReply::Holds(page_of(self.holds_after(after))),
            PolicyRequest::LabelList { of_snapshots, after } => {
                PolicyReply::Labels(page_of(self.labels_after(after, of_snapshots)))
            }
            PolicyRequest::TrashList { after } => PolicyReply::Trash(page_of(self.trash_after(after))),
            PolicyRequest::MarkedList { after } => {
                let rest = policies
                    .marked()
                    .range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
                    .filter(|((volume, _), _)| !self.is_hidden_in_trash(*volume));
                PolicyReply::Marked(page_of(rest.filter_map(|(&snapshot, &marks)| {
                    Some(Marked { snapshot, target: self.target(snapshot.0, snapshot.1)?, marks })
                })))
            }
            PolicyRequest::UsageList { after } => {
                let rest = self.state.volumes().filter(|volume| Some(volume.id) > after);
                PolicyReply::Usage(page_of(rest.map(|volume| Usage {
                    volume: volume.id,
                    used_bytes: self.used_by(volume),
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
    pub(super) fn settable_volume(&self, name: &Name) -> Result<VolumeId, Refusal> {
        let volume = self.state.volume_by_name(name).filter(|volume| volume.importer.is_none());
        let id = volume.ok_or_else(|| self.no_volume(name))?.id;
        self.check_not_doomed(id).map(|()| id)
    }

    fn remove_schedule(&mut self, name: &Name) -> Result<(), Refusal> {
        let volume = self.volume_id(name)?;
        if self.state.policies().scheduled(volume).is_none() {
            return Err(Refusal::new(
                RefusalKind::NotFound,
                format!("{name} has no schedule; see csnap schedule list"),
            ));
        }
        let policies = self.state.policies();
        if let Some(pattern) = policies.schedule_of(volume).and_then(|number| policies.pattern_of(number)) {
            let reason = format!(
                "{name} is scheduled by the pattern '{pattern}'; remove that, or give {name} another name or its own schedule"
            );
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        self.unschedule(volume);
        Ok(())
    }

    pub(super) fn mark(&mut self, volume: VolumeId, epoch: Epoch, change: impl Fn(Marks) -> Marks) {
        let before = self.state.policies().marks(volume, epoch);
        if change(before) != before {
            self.record(Record::Policy(PolicyRecord::Marked(volume, epoch, change(before))));
        }
    }

    /// Whether the server may delete a snapshot on its own, as far as holds, the trash, clones and rollbacks go.
    pub(super) fn may_delete_unasked(&self, volume: VolumeId, epoch: Epoch) -> bool {
        let restoring = self.state.volume(volume).and_then(|volume| volume.restoring);
        !self.is_held(volume, epoch)
            && !self.is_trashed(volume)
            && !self.state.is_needed(volume, epoch)
            && restoring.is_none_or(|restoring| restoring.to != epoch && restoring.kept != epoch)
    }

    fn set_limit(
        &mut self,
        name: &Name,
        iops: Option<u64>,
        bytes_per_second: Option<u64>,
    ) -> Result<Limit, Refusal> {
        let volume = self.settable_volume(name)?;
        let before = self.state.policies().limit(volume);
        let limit = Limit {
            iops: iops.unwrap_or(before.iops),
            bytes_per_second: bytes_per_second.unwrap_or(before.bytes_per_second),
        };
        if limit != before {
            self.record(Record::Policy(PolicyRecord::Limited(volume, limit)));
            let writers: Vec<ConnId> = self
                .state
                .writers_of(volume)
                .filter_map(|writer| self.connections.of_session(writer.id))
                .collect();
            writers.into_iter().for_each(|conn| self.send(conn, RequestId(0), FromServer::Limit(limit)));
        }
        Ok(limit)
    }

    /// Tells a writer that has just connected.
    pub(super) fn tell_limit(&mut self, conn: ConnId, volume: VolumeId) {
        let limit = self.state.policies().limit(volume);
        if limit != Limit::NONE {
            self.send(conn, RequestId(0), FromServer::Limit(limit));
        }
    }
}
