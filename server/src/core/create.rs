//! Making snapshots: stop the volumes' writers, have them drain, record, let them go on.
//!
//! A snapshot equals its volume at one instant between the create call and its OK; snapshots that are made together are of
//! one instant, and all of them are made or none. The instant is when every writer has drained: it has stopped issuing,
//! everything that it issued is durable, and it holds nothing as writable. The records follow in the same step, in one
//! batch, so no write can come between. Of a volume without a writing session the server itself makes the head durable,
//! unless it is a layer in which nothing was raised. A writer that (re)appears meanwhile is advised anew, whatever it answered
//! before: only a drain that this server asked for, on the connection that is open now, counts.
//!
//! A writer that is absent, or does not drain in time, fails the create, not the client: it is named, and all are resumed. One
//! that has much to write out first is waited for ([`put_off`]).
//!
//! Invariants: one create a volume at a time, others queue ([`in_hand`]); a create that is resent finds the snapshots made, by
//! their token; `Resume` goes out after the records are durable, or when there will be none of that drain.

mod in_hand;
mod put_off;

use std::collections::btree_map::Entry;

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Epoch, Name, RequestId, RequestToken, SessionId, Target, VolumeId};

pub(super) use self::in_hand::{Creates, Then};

use self::in_hand::{Create, Drain, Phase, Sync};
use super::canary::Canary;
use super::operate::{Purpose, RequestKey};
use super::owners::Act;
use super::paging::Work;
use super::staging::check_not_reserved;
use super::timing::CreateClock;
use super::{ByVolume, ConnId, ServerCore, Task, TaskDone};
use crate::state::{Record, Restoring};

/// In which step a create begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Begun {
    /// In that of its request. Nobody queues behind it, so it may end there too.
    AsAsked,
    /// In that of something else. It waits for a sync even of nothing: a whole queue in one step would be more than a batch holds.
    Later,
}

impl ServerCore {
    /// Makes snapshots, and does with their volumes what is to be done in the same step.
    pub(super) fn create_snapshots(
        &mut self,
        requester: RequestKey,
        targets: &[Target],
        token: RequestToken,
        then: Then,
    ) {
        let names = match self.names_to_create(targets, token, then) {
            Ok(names) if names.is_empty() => {
                let made = targets.iter().filter_map(|target| self.snapshot_id(target).ok()).collect();
                return self.answer(requester, Ok(self.made(made)));
            }
            Ok(names) => names,
            Err(refusal) => return self.answer(requester, Err(refusal)),
        };
        let clock = CreateClock::start(self.now);
        let by = self.now.after(self.config.drain_patience);
        let volumes = names.iter().map(|(volume, _)| *volume).collect();
        let (phases, asked) = (ByVolume::new(), self.now);
        let create = Create { token, names, volumes, then, phases, asked, put_off_until: None, by, clock };
        self.creates.add(requester, create);
        self.begin_create(requester, Begun::AsAsked);
    }

    /// What is to be made; nothing, if this very request made it before.
    pub(super) fn names_to_create(
        &self,
        targets: &[Target],
        token: RequestToken,
        then: Then,
    ) -> Result<Vec<(VolumeId, Name)>, Refusal> {
        let mut names: Vec<(VolumeId, Name)> = Vec::new();
        for target in targets {
            let volume = self.state.volume(self.volume_id(&target.volume)?).expect("just looked up");
            self.check_not_doomed(volume.id)?;
            let asker =
                then.by().and_then(|by| self.state.session(by)).filter(|_| matches!(then, Then::Open { .. }));
            let opens =
                then.opens(volume) || asker.is_some_and(|asker| self.is_draft_of(volume.id, asker.instance));
            if matches!(then, Then::Open { .. }) && !opens {
                let reason = format!("this session is not importing {}", target.volume);
                return Err(Refusal::new(RefusalKind::Invalid, reason));
            }
            if volume.importer.is_some() && !opens {
                let reason = format!("{} is being imported", target.volume);
                return Err(Refusal::new(RefusalKind::Busy, reason));
            }
            if volume.restoring.is_some() && !opens {
                return Err(self.restoring(volume));
            }
            let Some(name) = target.snapshot.clone() else {
                return Err(Refusal::new(RefusalKind::Invalid, "a snapshot is named VOLUME@SNAPSHOT"));
            };
            check_not_reserved(&name)?;
            if self.creates.has(volume.id, token) {
                let refusal = Refusal::new(RefusalKind::Busy, format!("{target} is already being created"));
                return Err(refusal);
            }
            match self.state.snapshot_by_name(volume.id, &name) {
                // One that was received has the token of its source; who opens a volume must not mistake an older one for it.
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

    /// Asks everybody to drain, if nobody is ahead of the create.
    fn begin_create(&mut self, key: RequestKey, begun: Begun) {
        if !self.creates.may_begin(key) {
            return;
        }
        let by = self.now.after(self.config.drain_patience);
        let Some(create) = self.creates.get_mut(key) else { return };
        create.by = by;
        for volume in create.volumes.clone() {
            if let Err(refusal) = self.begin_drain(volume, key, begun) {
                return self.fail_create(key, refusal);
            }
        }
        self.record_if_at_rest(key);
    }

    /// Begins anew with one volume of a create.
    fn begin_drain(&mut self, volume: VolumeId, key: RequestKey, begun: Begun) -> Result<(), Refusal> {
        let mut writers: Vec<SessionId> = self.state.writers_of(volume).map(|session| session.id).collect();
        if self.config.broken.breaks(Canary::DrainOneOfSeveral) {
            writers.truncate(1);
        }
        let then = self.creates.get(key).map(|create| create.then);
        let phase = if !writers.is_empty() {
            let is_first = self.creates.get(key).is_some_and(|create| !create.phases.contains_key(&volume));
            let spares =
                is_first && writers.iter().any(|session| self.connections.of_session(*session).is_none());
            let drain = |session| match self.connections.of_session(session) {
                None => (session, Drain::Absent),
                Some(_) if spares => (session, Drain::Spared),
                Some(conn) if self.config.broken.breaks(Canary::SkipDrain) => (session, Drain::Done(conn)),
                Some(conn) => (session, self.advise(conn, key)),
            };
            Phase::Draining(writers.into_iter().map(drain).collect())
        } else if matches!(then, Some(Then::Open { .. })) {
            // Whoever filled it alone had it, and made it durable.
            Phase::Synced
        } else {
            let Some(of) = self.state.volume(volume) else {
                return Err(Refusal::new(RefusalKind::NotFound, "the volume no longer exists"));
            };
            if let Some(reason) = self.creates.failed_syncs.get(&volume) {
                return Err(failed_sync(reason));
            }
            if begun == Begun::AsAsked && self.if_in_memory(|| of.has_blank_layer()) == Some(true) {
                Phase::Synced
            } else {
                self.sync_for_create(volume);
                Phase::Syncing
            }
        };
        self.set_phase(volume, key, phase);
        Ok(())
    }

    /// Has a head synced from now on. One at a time: of two, the kernel tells only one of what was lost.
    fn sync_for_create(&mut self, volume: VolumeId) {
        let Some(of) = self.state.volume(volume) else { return };
        let (origin, layer) = (of.origin.clone(), of.is_layered().then(|| of.current_layer()));
        match self.creates.syncing.entry(volume) {
            Entry::Occupied(mut under_way) => *under_way.get_mut() = Sync::Again,
            Entry::Vacant(none) => {
                none.insert(Sync::Once);
                self.start_task(Purpose::SyncForCreate { volume }, Task::SyncHead { volume, origin, layer });
            }
        }
    }

    fn set_phase(&mut self, volume: VolumeId, key: RequestKey, phase: Phase) {
        let now = self.now;
        let Some(create) = self.creates.get_mut(key) else { return };
        let had_a_writer = matches!(create.phases.insert(volume, phase), Some(Phase::Draining(_)));
        match create.phases[&volume] {
            Phase::Draining(_) => create.clock.advise(now),
            Phase::Syncing if had_a_writer && !create.holds_up_a_writer() => create.clock.writer_left(),
            Phase::Syncing | Phase::Synced => {}
        }
    }

    /// Asks a writer to drain.
    fn advise(&mut self, conn: ConnId, key: RequestKey) -> Drain {
        self.creates.last_advice += 1;
        let id = RequestId(self.creates.last_advice);
        if let Some(create) = self.creates.get(key) {
            let advice = create.token;
            let message = match create.then {
                Then::RollBack { .. } => FromServer::RollbackAdvice { advice },
                Then::Flatten if !self.config.broken.breaks(Canary::FlattenUntold) => {
                    FromServer::RollbackAdvice { advice }
                }
                _ => FromServer::SnapshotAdvice { advice },
            };
            self.send(conn, id, message);
        }
        Drain::Asked(conn, id)
    }

    /// A writer identified itself while a create is active: it is asked to drain anew, whatever it answered before.
    pub(super) fn advise_newcomer(&mut self, volume: VolumeId, conn: ConnId) {
        let Some(session) = self.connections.peer(conn).map(|peer| peer.session) else { return };
        let Some((key, create)) = self.creates.active(volume) else { return };
        if !create.holds_up_a_writer() {
            create.by = self.now.after(self.config.drain_patience);
        }
        let mut drains = create.drains(volume).map(std::mem::take).unwrap_or_default();
        let drain = if self.config.broken.breaks(Canary::NotDrainedAnew) {
            Drain::Done(conn)
        } else {
            self.advise(conn, key)
        };
        drains.insert(session, drain);
        if !drains.values().any(|drain| *drain == Drain::Absent) {
            for (other, drain) in drains.iter_mut().filter(|(_, drain)| **drain == Drain::Spared) {
                *drain =
                    self.connections.of_session(*other).map_or(Drain::Absent, |conn| self.advise(conn, key));
            }
        }
        self.set_phase(volume, key, Phase::Draining(drains));
        self.record_if_at_rest(key);
    }

    pub(super) fn on_advice_ok(&mut self, conn: ConnId, id: RequestId, advice: RequestToken) {
        let Some(volume) = self.writes_to(conn) else { return };
        self.send_withheld_back(conn);
        if let Some(key) = self.move_drain(conn, advice, Drain::Asked(conn, id), Drain::Done(conn)) {
            self.creates.failed_syncs.remove(&volume);
            self.record_if_at_rest(key);
        }
    }

    /// A writer has come further; gives its create. Nothing, if it speaks of another create or was not that far.
    fn move_drain(
        &mut self,
        conn: ConnId,
        advice: RequestToken,
        from: Drain,
        to: Drain,
    ) -> Option<RequestKey> {
        let volume = self.writes_to(conn)?;
        let (key, create) = self.creates.active(volume).filter(|(_, create)| create.token == advice)?;
        *create.drains(volume)?.values_mut().find(|drain| **drain == from)? = to;
        Some(key)
    }

    pub(super) fn on_synced_for_create(&mut self, volume: VolumeId, done: TaskDone) {
        let sync = self.creates.syncing.remove(&volume);
        if let TaskDone::SyncFailed { reason } = &done {
            // Said once, whoever asked: the next sync would succeed over what was lost.
            self.creates.failed_syncs.insert(volume, reason.clone());
        }
        let Some((key, create)) = self.creates.active(volume) else { return };
        if !matches!(create.phases.get(&volume), Some(Phase::Syncing)) {
            return; // A writer came meanwhile; its drain decides.
        }
        match done {
            TaskDone::SyncFailed { reason } => self.fail_create(key, failed_sync(&reason)),
            // It began before this create did, and somebody may have written in between.
            _ if sync == Some(Sync::Again) => self.sync_for_create(volume),
            TaskDone::Failed(refusal) => {
                let reason = format!(
                    "the server on {} cannot open the volume's data file: {}; fix that node's access, or \
                     run csnap server move NODE",
                    self.config.node, refusal.reason
                );
                self.fail_create(key, Refusal::new(refusal.kind, reason));
            }
            _ => {
                self.set_phase(volume, key, Phase::Synced);
                self.record_if_at_rest(key);
            }
        }
    }

    /// Once every volume is at rest and durable, this is the instant.
    pub(super) fn record_if_at_rest(&mut self, key: RequestKey) {
        self.wait_for_presyncs(key);
        let Some(create) = self.creates.get(key).filter(|create| create.is_at_rest()) else { return };
        if let Err(refusal) = self.check_still_wanted(key, create) {
            return self.fail_create(key, refusal);
        }
        if !self.has_pages_for(Work::Snapshot(key), || self.rehearse_create(create)) {
            return;
        }
        let (names, token, then) = (create.names.clone(), create.token, create.then);
        let mut made = Vec::new();
        for (volume, name) in names {
            let (epoch, size_bytes) =
                self.state.volume(volume).map(|v| (v.epoch, v.size_bytes)).expect("just looked up");
            let created =
                if let Then::Open { created: Some(created), .. } = then { created } else { self.wall };
            let token = identity(volume, token, then);
            if matches!(then, Then::RollBack { .. } | Then::Block { .. }) {
                self.on_content_replaced(volume);
                if self.state.holder_of(volume).is_none() {
                    self.end_reservation(volume, None);
                }
            }
            if matches!(then, Then::Flatten) {
                self.record(Record::VolumeFlattened { volume });
            }
            self.record(Record::SnapshotCreate { volume, epoch, name, size_bytes, created, token });
            made.push((volume, epoch));
            match then {
                Then::Nothing => self.label_created(key, (volume, Some(epoch))),
                Then::Flatten => {
                    made.pop();
                    self.record(Record::SnapshotDelete { volume, epoch });
                }
                Then::RollBack { to } => self.roll_back(volume, to),
                Then::Block { to, by } => {
                    let restoring = Some(Restoring { to, by, kept: epoch });
                    self.record(Record::VolumeRestore { volume, restoring });
                }
                Then::Open { .. } if self.state.volume(volume).is_some_and(|v| v.importer.is_some()) => {
                    self.record(Record::VolumePublish { volume });
                }
                Then::Open { .. } if self.writer_of_draft(volume).is_some() => {}
                Then::Open { forget, .. } => self.open_restored(volume, forget),
            }
        }
        let clock = self.end_create(key);
        let reply = self.made(made);
        self.answer(key, Ok(reply));
        let settled_with = self.pipeline.mark();
        clock.into_iter().for_each(|clock| self.creates.timing.record(clock, self.now, settled_with));
    }

    fn rehearse_create(&self, Create { names, token, then, .. }: &Create) {
        for (of, name) in names.iter().filter_map(|(volume, name)| Some((self.state.volume(*volume)?, name)))
        {
            let (volume, epoch, size_bytes) = (of.id, of.epoch, of.size_bytes);
            self.state.look_at_current_epoch(volume);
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
            let (mut rehearsal, name) = (self.state.rehearsal(), name.clone());
            rehearsal.apply(&Record::SnapshotCreate {
                volume,
                epoch,
                name,
                size_bytes,
                created: self.wall,
                token: *token,
            });
            more.iter().for_each(|record| rehearsal.apply(record));
            let _ = rehearsal.of(volume).own_bytes(volume, epoch);
        }
    }

    /// One snapshot is shown; of several it would be more than a reply holds.
    fn made(&self, snapshots: Vec<(VolumeId, Epoch)>) -> OperatorReply {
        match snapshots[..] {
            [(volume, epoch)] => OperatorReply::Snapshot(self.snapshot_info(volume, epoch)),
            _ => OperatorReply::Done,
        }
    }

    /// Other creates were ahead in the queues, and somebody may have come or gone since.
    fn check_still_wanted(&self, key: RequestKey, create: &Create) -> Result<(), Refusal> {
        for (volume, name) in &create.names {
            let gone = || Refusal::new(RefusalKind::NotFound, "the volume no longer exists");
            let of = self.state.volume(*volume).ok_or_else(gone)?;
            if self.state.snapshot_by_name(*volume, name).is_some() {
                return Err(exists(&Target { volume: of.name.clone(), snapshot: Some(name.clone()) }));
            }
            if of.restoring.is_some() && !create.then.opens(of) {
                return Err(self.restoring(of));
            }
            if matches!(create.then, Then::Flatten) {
                self.check_flatten(of)?;
            }
            if let Then::RollBack { to } = create.then
                && !self.check_rollback(of, to)?
            {
                let reason =
                    format!("{} changed and can no longer be rolled back instantly; try again", of.name);
                return Err(Refusal::new(RefusalKind::Busy, reason));
            }
            if matches!(create.then, Then::RollBack { .. } | Then::Block { .. }) {
                self.check_no_guest_has_come(key, *volume)?;
            }
            let Some(by) = create.then.by() else { continue };
            if self.state.session(by).is_none() {
                let reason = format!("the session that was modifying {} has ended", of.name);
                return Err(Refusal::new(RefusalKind::Denied, reason));
            }
            if let Some(writer) = self.state.writer_of(*volume) {
                return Err(self.held_by(of.name.as_str(), writer));
            }
            if matches!(create.then, Then::Block { .. }) {
                self.check_owners((*volume, None), Act::RollBack)?;
            }
            if let Then::Block { to, .. } = create.then
                && self.state.snapshot(*volume, to).is_none()
            {
                let reason = format!("cannot roll back {}: the snapshot no longer exists", of.name);
                return Err(Refusal::new(RefusalKind::NotFound, reason));
            }
        }
        Ok(())
    }

    fn fail_create(&mut self, key: RequestKey, refusal: Refusal) {
        self.end_create(key);
        self.answer(key, Err(refusal));
    }

    /// Lets the writers go on, and those creates begin that waited for this one.
    fn end_create(&mut self, key: RequestKey) -> Option<CreateClock> {
        let (create, next) = self.creates.remove(key)?;
        for (&volume, phase) in &create.phases {
            phase.stopped().for_each(|conn| self.resume(volume, conn, create.token));
        }
        next.into_iter().for_each(|next| self.begin_create(next, Begun::Later));
        Some(create.clock)
    }

    /// Creates that a writer did not let happen.
    pub(super) fn expire_creates(&mut self) {
        for key in self.creates.late(self.now) {
            self.wait_behind_put_off(key);
            // The end of another may have let it begin just now.
            if let Some(create) = self.creates.get(key).filter(|create| create.is_late(self.now)) {
                let refusal = Refusal::new(RefusalKind::TimedOut, self.why_late(create));
                self.fail_create(key, refusal);
            }
        }
    }

    fn why_late(&self, create: &Create) -> String {
        if create.phases.is_empty() {
            return "another snapshot of one of the volumes is still in progress; try again".to_owned();
        }
        let silent = create.phases.values().find_map(Phase::silent);
        let Some(straggler) = silent.or_else(|| create.phases.values().find_map(Phase::presyncing)) else {
            let syncing = create.phases.iter().find(|(_, phase)| matches!(phase, Phase::Syncing));
            let syncing = syncing.and_then(|(volume, _)| self.state.volume(*volume));
            let name = syncing.map_or_else(|| "one of the volumes".to_owned(), |v| v.name.to_string());
            return format!("timed out syncing {name}; check its storage, or omit it from the command");
        };
        let Some(writer) = self.state.session(straggler) else {
            return "the writer disconnected during the drain; try again".to_owned();
        };
        let who = format!("the writer on node {} (pid {})", writer.node, writer.pid);
        if self.connections.of_session(writer.id).is_some() {
            format!("{who} did not drain in time; try again, or check that node's storage")
        } else {
            format!("{who} is not reachable; {}", self.cure_for_lost(&writer.node))
        }
    }

    /// A writing session ended: the active create goes on without it. If it died, what it wrote last is not durable, so those
    /// that are left drain anew.
    pub(super) fn writer_left(&mut self, volume: VolumeId) {
        let Some((key, create)) = self.creates.active(volume) else { return };
        if create.drains(volume).is_some() {
            match self.begin_drain(volume, key, Begun::Later) {
                Ok(()) => self.record_if_at_rest(key),
                Err(refusal) => self.fail_create(key, refusal),
            }
        }
    }

    /// The connection of a writer broke. Also if it had drained, it is asked again when it is back.
    pub(super) fn writer_broke(&mut self, volume: VolumeId, session: SessionId) {
        let Some((key, _)) = self.creates.active(volume) else { return };
        self.creates.set_drain(key, volume, session, Drain::Absent);
        self.wait_for_presyncs(key);
    }

    fn resume(&mut self, volume: VolumeId, conn: ConnId, advice: RequestToken) {
        let Some(epoch) = self.state.volume(volume).map(|v| v.epoch) else { return };
        let all_unique = self.is_all_unique(volume);
        self.send(conn, RequestId(0), FromServer::Resume { advice, epoch, all_unique });
    }
}

/// What a snapshot is known by, here and wherever it is copied to. Those of one request are of several volumes, and must not be
/// taken for each other; one that was received keeps what its source is known by.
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

fn failed_sync(reason: &str) -> Refusal {
    let reason = format!(
        "syncing the volume failed ({reason}); check its storage, then attach the volume and write the data \
         again"
    );
    Refusal::new(RefusalKind::Media, reason)
}
