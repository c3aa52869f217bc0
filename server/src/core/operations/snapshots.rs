//! Takes snapshots: [drains](super::drains) the writers, records the snapshots, and resumes the writers.
//!
//! A snapshot equals its volume at one instant between the request and its answer: the step in which the last writer has
//! drained. The snapshots of one request share that instant and one batch, so all or none of them are made.
//!
//! A writer that is absent, or does not drain in time, fails the request, and the other writers resume. A writer with much data
//! to sync is [waited for](super::presync). Each volume has a [queue](super::snapshot_queue) of requests. A request that is
//! sent again finds its snapshots by their token.

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Epoch, Name, RequestToken, Target, Time, VolumeId};

use super::Operations;
use super::snapshot_queue::{Create, Phase, Then};
use super::timing::CreateClock;
use crate::core::access::{Access, Act};
use crate::core::turn::{RequestKey, Turn, Work, check_not_reserved};
use crate::core::{BatchId, ByVolume, Lower, Outcome};
use crate::state::{Record, Restoring};

/// The step in which a request begins to drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Begun {
    /// The step that took the request in. No other request queues behind it, so it may also end in this step.
    AsAsked,
    /// A later step. The request then always waits for a sync, because a whole queue that ends in one step could exceed a
    /// batch.
    Later,
}

impl Operations {
    /// Takes snapshots, and applies `then` to their volumes in the same step.
    pub(crate) fn create_snapshots(
        &mut self,
        lower: &mut Lower,
        requester: RequestKey,
        targets: &[Target],
        token: RequestToken,
        then: Then,
    ) {
        let names = match self.names_to_create(&lower.turn, targets, token, then) {
            Ok(names) if names.is_empty() => {
                let made = targets.iter().filter_map(|target| lower.turn.snapshot_id(target).ok()).collect();
                return lower.turn.answer(requester, Ok(self.made(lower, made)));
            }
            Ok(names) => names,
            Err(refusal) => return lower.turn.answer(requester, Err(refusal)),
        };
        let clock = CreateClock::start(lower.turn.now());
        let by = lower.turn.now().after(lower.turn.config().drain_timeout);
        let volumes = names.iter().map(|(volume, _)| *volume).collect();
        let (phases, asked) = (ByVolume::new(), lower.turn.now());
        let create = Create { token, names, volumes, then, phases, asked, deferred_until: None, by, clock };
        self.creates.add(requester, create);
        self.begin_create(lower, requester, Begun::AsAsked);
    }

    /// The snapshots to take. The list is empty if this same request has taken them before.
    pub(crate) fn names_to_create(
        &self,
        turn: &Turn,
        targets: &[Target],
        token: RequestToken,
        then: Then,
    ) -> Outcome<Vec<(VolumeId, Name)>> {
        let mut names: Vec<(VolumeId, Name)> = Vec::new();
        for target in targets {
            let volume = turn.state().volume(turn.volume_id(&target.volume)?).expect("just looked up");
            turn.check_not_deleted(volume.id)?;
            let asker = then
                .by()
                .and_then(|by| turn.state().session(by))
                .filter(|_| matches!(then, Then::Open { .. }));
            let opens =
                then.opens(volume) || asker.is_some_and(|asker| turn.is_draft_of(volume.id, asker.instance));
            if matches!(then, Then::Open { .. }) && !opens {
                let reason = format!("this session is not importing {}", target.volume);
                return Err(Refusal::new(RefusalKind::Invalid, reason));
            }
            if volume.importer.is_some() && !opens {
                let reason = format!("{} is being imported", target.volume);
                return Err(Refusal::new(RefusalKind::Busy, reason));
            }
            if volume.restoring.is_some() && !opens {
                return Err(turn.restoring(volume));
            }
            let Some(name) = target.snapshot.clone() else {
                return Err(Refusal::new(RefusalKind::Invalid, "a snapshot is named VOLUME@SNAPSHOT"));
            };
            check_not_reserved(&name)?;
            if self.creates.has(volume.id, token) {
                let refusal = Refusal::new(RefusalKind::Busy, format!("{target} is already being created"));
                return Err(refusal);
            }
            match turn.state().snapshot_by_name(volume.id, &name) {
                // A received snapshot has its source's token, so a receiver must not mistake an older copy for its own result.
                Some(snapshot) if snapshot.token == identity(volume.id, token, then) && !opens => {
                    return Ok(Vec::new());
                }
                Some(_) => return Err(exists(target)),
                None if names.contains(&(volume.id, name.clone())) => {
                    let reason = format!("{target} is named twice");
                    return Err(Refusal::new(RefusalKind::Invalid, reason));
                }
                None => names.push((volume.id, name)),
            }
        }
        Ok(names)
    }

    /// Asks all writers to drain, if the request is first in all its queues.
    fn begin_create(&mut self, lower: &mut Lower, key: RequestKey, begun: Begun) {
        if !self.creates.may_begin(key) {
            return;
        }
        let by = lower.turn.now().after(lower.turn.config().drain_timeout);
        let Some(create) = self.creates.get_mut(key) else { return };
        create.by = by;
        for volume in create.volumes.clone() {
            if let Err(refusal) = self.begin_drain(lower, volume, key, begun) {
                return self.fail_create(lower, key, refusal);
            }
        }
        self.record_if_at_rest(lower, key);
    }

    /// Records the snapshots if every volume is drained and durable.
    pub(crate) fn record_if_at_rest(&mut self, lower: &mut Lower, key: RequestKey) {
        self.wait_for_presyncs(lower, key);
        let Some(create) = self.creates.get(key).filter(|create| create.is_at_rest()) else { return };
        if let Err(refusal) = self.check_still_wanted(lower, key, create) {
            return self.fail_create(lower, key, refusal);
        }
        if !lower.turn.has_pages_for(Work::Snapshot(key), || rehearse_create(&lower.turn, create)) {
            return;
        }
        let (names, token, then) = (create.names.clone(), create.token, create.then);
        let mut made = Vec::new();
        for (volume, name) in names {
            let (epoch, size_bytes) =
                lower.turn.state().volume(volume).map(|v| (v.epoch, v.size_bytes)).expect("just looked up");
            let created = if let Then::Open { created: Some(created), .. } = then {
                created
            } else {
                lower.turn.wall()
            };
            let token = identity(volume, token, then);
            if matches!(then, Then::RollBack { .. } | Then::Block { .. }) {
                lower.access.on_content_replaced(&mut lower.turn, volume);
            }
            if matches!(then, Then::Flatten) {
                lower.turn.record(Record::VolumeFlattened { volume });
            }
            assert!(
                self.creates.is_active(volume),
                "a snapshot is recorded by the first request in the queue"
            );
            lower.turn.record(Record::SnapshotCreate { volume, epoch, name, size_bytes, created, token });
            made.push((volume, epoch));
            match then {
                Then::Nothing => self.label_created(&mut lower.turn, key, (volume, Some(epoch))),
                Then::Flatten => {
                    made.pop();
                    lower.turn.record(Record::SnapshotDelete { volume, epoch });
                }
                Then::RollBack { to } => self.roll_back(&mut lower.turn, volume, to),
                Then::Block { to, by } => {
                    let restoring = Some(Restoring { to, by, kept: epoch });
                    lower.turn.record(Record::VolumeRestore { volume, restoring });
                }
                Then::Open { .. }
                    if lower.turn.state().volume(volume).is_some_and(|v| v.importer.is_some()) =>
                {
                    lower.turn.record(Record::VolumePublish { volume });
                }
                Then::Open { .. } if lower.turn.writer_of_draft(volume).is_some() => {}
                Then::Open { forget, .. } => self.open_restored(lower, volume, forget),
            }
        }
        let clock = self.end_create(lower, key);
        let reply = self.made(lower, made);
        lower.turn.answer(key, Ok(reply));
        let settled_with = lower.turn.mark_batch();
        clock.into_iter().for_each(|clock| self.creates.timing.record(clock, lower.turn.now(), settled_with));
    }

    /// The reply describes a single snapshot. Descriptions of several could exceed a frame.
    fn made(&self, lower: &Lower, snapshots: Vec<(VolumeId, Epoch)>) -> OperatorReply {
        match snapshots[..] {
            [(volume, epoch)] => OperatorReply::Snapshot(self.snapshot_info(lower, volume, epoch)),
            _ => OperatorReply::Done,
        }
    }

    /// Repeats the request's checks, because the state may have changed while it waited.
    fn check_still_wanted(&self, lower: &Lower, key: RequestKey, create: &Create) -> Outcome<()> {
        let Lower { turn, access, .. } = lower;
        for (volume, name) in &create.names {
            let gone = || Refusal::new(RefusalKind::NotFound, "the volume no longer exists");
            let of = turn.state().volume(*volume).ok_or_else(gone)?;
            if turn.state().snapshot_by_name(*volume, name).is_some() {
                return Err(exists(&Target { volume: of.name.clone(), snapshot: Some(name.clone()) }));
            }
            if of.restoring.is_some() && !create.then.opens(of) {
                return Err(turn.restoring(of));
            }
            if matches!(create.then, Then::Flatten) {
                self.check_flatten(turn, of)?;
            }
            if let Then::RollBack { to } = create.then
                && !self.check_rollback(lower, of, to)?
            {
                let reason =
                    format!("{} changed and can no longer be rolled back instantly; try again", of.name);
                return Err(Refusal::new(RefusalKind::Busy, reason));
            }
            if matches!(create.then, Then::RollBack { .. } | Then::Block { .. }) && !self.has_consent(key) {
                access.check_no_guest_has_come(turn, *volume)?;
            }
            let Some(by) = create.then.by() else { continue };
            if turn.state().session(by).is_none() {
                let reason = format!("the session that was modifying {} has ended", of.name);
                return Err(Refusal::new(RefusalKind::Denied, reason));
            }
            if let Some(writer) = turn.state().writer_of(*volume) {
                return Err(access.held_by(turn, of.name.as_str(), writer));
            }
            if matches!(create.then, Then::Block { .. }) {
                access.check_owners(turn, (*volume, None), Act::RollBack)?;
            }
            if let Then::Block { to, .. } = create.then
                && turn.state().snapshot(*volume, to).is_none()
            {
                let reason = format!("cannot roll back {}: the snapshot no longer exists", of.name);
                return Err(Refusal::new(RefusalKind::NotFound, reason));
            }
        }
        Ok(())
    }

    pub(super) fn fail_create(&mut self, lower: &mut Lower, key: RequestKey, refusal: Refusal) {
        self.end_create(lower, key);
        lower.turn.answer(key, Err(refusal));
    }

    /// Resumes the writers, and begins the requests that waited for this one.
    fn end_create(&mut self, lower: &mut Lower, key: RequestKey) -> Option<CreateClock> {
        let (create, next) = self.creates.remove(key)?;
        for (&volume, phase) in &create.phases {
            phase.stopped().for_each(|conn| self.resume(lower, volume, conn, create.token));
        }
        next.into_iter().for_each(|next| self.begin_create(lower, next, Begun::Later));
        Some(create.clock)
    }

    /// Fails the requests whose writers have not drained in time.
    pub(crate) fn expire_creates(&mut self, lower: &mut Lower) {
        for key in self.creates.late(lower.turn.now()) {
            self.wait_behind_deferred(&lower.turn, key);
            // The end of another request may have just let this one begin.
            if let Some(create) = self.creates.get(key).filter(|create| create.is_late(lower.turn.now())) {
                let refusal =
                    Refusal::new(RefusalKind::TimedOut, why_late(&lower.turn, &lower.access, create));
                self.fail_create(lower, key, refusal);
            }
        }
    }

    pub(crate) fn next_create_deadline(&self) -> Option<Time> {
        self.creates.next_deadline()
    }

    pub(crate) fn time_creates(&mut self, turn: &Turn, settled: BatchId) {
        self.creates.timing.settle(settled, turn.now());
    }
}

fn rehearse_create(turn: &Turn, Create { names, token, then, .. }: &Create) {
    for (of, name) in names.iter().filter_map(|(volume, name)| Some((turn.state().volume(*volume)?, name))) {
        let (volume, epoch, size_bytes) = (of.id, of.epoch, of.size_bytes);
        turn.state().look_at_current_epoch(volume);
        let more = match (*then, of.restoring) {
            (Then::Flatten, _) => vec![Record::SnapshotDelete { volume, epoch }],
            (Then::RollBack { to }, _) => vec![Record::VolumeRollback { volume, to }],
            (Then::Open { forget: true, .. }, Some(Restoring { kept, .. })) => {
                vec![
                    Record::VolumeRestore { volume, restoring: None },
                    Record::SnapshotDelete { volume, epoch: kept },
                ]
            }
            _ => continue,
        };
        let (mut rehearsal, name) = (turn.state().rehearsal(), name.clone());
        rehearsal.apply(&Record::SnapshotCreate {
            volume,
            epoch,
            name,
            size_bytes,
            created: turn.wall(),
            token: *token,
        });
        more.iter().for_each(|record| rehearsal.apply(record));
        let _ = rehearsal.of(volume).own_bytes(volume, epoch);
    }
}

fn why_late(turn: &Turn, access: &Access, create: &Create) -> String {
    if create.phases.is_empty() {
        return "another snapshot of one of the volumes is still in progress; try again".to_owned();
    }
    let silent = create.phases.values().find_map(Phase::silent);
    let Some(straggler) = silent.or_else(|| create.phases.values().find_map(Phase::presyncing)) else {
        let syncing = create.phases.iter().find(|(_, phase)| matches!(phase, Phase::Syncing));
        let syncing = syncing.and_then(|(volume, _)| turn.state().volume(*volume));
        let name = syncing.map_or_else(|| "one of the volumes".to_owned(), |v| v.name.to_string());
        return format!("timed out syncing {name}; check its storage, or omit it from the command");
    };
    let Some(writer) = turn.state().session(straggler) else {
        return "the writer disconnected during the drain; try again".to_owned();
    };
    let who = format!("the writer on node {} (pid {})", writer.node, writer.pid);
    if access.connection_of(writer.id).is_some() {
        format!("{who} did not drain in time; try again, or check that node's storage")
    } else {
        format!("{who} is not reachable; {}", access.cure_for_lost(turn, &writer.node))
    }
}

/// The id of a snapshot, which its copies in other pools keep. The snapshots of one request get different ids, and a received
/// snapshot keeps the id of its source.
fn identity(volume: VolumeId, token: RequestToken, then: Then) -> RequestToken {
    if matches!(then, Then::Open { .. }) {
        return token;
    }
    let hash = blake3::Hasher::new().update(&token.0).update(&volume.0.to_le_bytes()).finalize();
    RequestToken(std::array::from_fn(|at| hash.as_bytes()[at]))
}

fn exists(target: &Target) -> Refusal {
    Refusal::new(RefusalKind::Exists, format!("{target} exists; choose another name, or delete it first"))
}
