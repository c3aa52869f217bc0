//! Brings the volumes of a snapshot request to rest: drains their writers, or syncs the files of volumes without a writer.
//!
//! A writer has drained when it has stopped issuing I/O, all its writes are durable, and it regards no chunk as writable. Only a drain
//! that this server asked for on the current connection counts, so a writer that reconnects is asked again.

use std::collections::btree_map::Entry;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{RequestId, RequestToken, SessionId, VolumeId};

use super::snapshot_queue::{Drain, Phase, Sync, Then};
use super::snapshots::Begun;
use super::{Awaited, Operations};
use crate::core::turn::{RequestKey, Turn};
use crate::core::{Access, Canary, ConnId, Lower, Outcome, Task, TaskDone};

impl Operations {
    /// Begins, or begins again, to bring one volume of a request to rest.
    pub(super) fn begin_drain(
        &mut self,
        lower: &mut Lower,
        volume: VolumeId,
        key: RequestKey,
        begun: Begun,
    ) -> Outcome<()> {
        let Lower { turn, access, .. } = lower;
        let mut writers: Vec<SessionId> = turn.state().writers_of(volume).map(|session| session.id).collect();
        if turn.breaks(Canary::DrainOneOfSeveral) {
            writers.truncate(1);
        }
        let then = self.creates.get(key).map(|create| create.then);
        let phase = if !writers.is_empty() {
            let is_first = self.creates.get(key).is_some_and(|create| !create.phases.contains_key(&volume));
            let spares = is_first && writers.iter().any(|session| access.connection_of(*session).is_none());
            let drain = |session| match access.connection_of(session) {
                None => (session, Drain::Absent),
                Some(_) if spares => (session, Drain::Spared),
                Some(conn) if turn.breaks(Canary::SkipDrain) => (session, Drain::Done(conn)),
                Some(conn) => (session, self.request_drain(turn, conn, key)),
            };
            Phase::Draining(writers.into_iter().map(drain).collect())
        } else if matches!(then, Some(Then::Open { .. })) {
            // The process that filled the volume was its only writer, and has synced it.
            Phase::Synced
        } else {
            let Some(of) = turn.state().volume(volume) else {
                return Err(Refusal::new(RefusalKind::NotFound, "the volume no longer exists"));
            };
            if let Some(reason) = self.creates.failed_syncs.get(&volume) {
                return Err(failed_sync(reason));
            }
            if begun == Begun::AsAsked && turn.if_in_memory(|| of.has_blank_layer()) == Some(true) {
                Phase::Synced
            } else {
                self.sync_for_create(turn, volume);
                Phase::Syncing
            }
        };
        self.set_phase(turn, volume, key, phase);
        Ok(())
    }

    /// Starts a sync of the volume's file, or queues one. Of two concurrent syncs, the kernel would report lost writes to only
    /// one.
    fn sync_for_create(&mut self, turn: &mut Turn, volume: VolumeId) {
        let Some(of) = turn.state().volume(volume) else { return };
        let (origin, layer) = (of.origin.clone(), of.is_layered().then(|| of.current_layer()));
        match self.creates.syncing.entry(volume) {
            Entry::Occupied(mut under_way) => *under_way.get_mut() = Sync::Again,
            Entry::Vacant(none) => {
                none.insert(Sync::Once);
                self.await_task(
                    turn,
                    Awaited::SyncForCreate { volume },
                    Task::SyncHead { volume, origin, layer },
                );
            }
        }
    }

    fn set_phase(&mut self, turn: &Turn, volume: VolumeId, key: RequestKey, phase: Phase) {
        let now = turn.now();
        let Some(create) = self.creates.get_mut(key) else { return };
        let had_a_writer = matches!(create.phases.insert(volume, phase), Some(Phase::Draining(_)));
        match create.phases[&volume] {
            Phase::Draining(_) => create.clock.request_drain(now),
            Phase::Syncing if had_a_writer && !create.holds_up_a_writer() => create.clock.on_writer_left(),
            Phase::Syncing | Phase::Synced => {}
        }
    }

    /// Asks a writer to drain.
    pub(super) fn request_drain(&mut self, turn: &mut Turn, conn: ConnId, key: RequestKey) -> Drain {
        self.creates.last_drain_request += 1;
        let id = RequestId(self.creates.last_drain_request);
        if let Some(create) = self.creates.get(key) {
            let advice = create.token;
            let message = match create.then {
                Then::RollBack { .. } => FromServer::RollbackAdvice { advice },
                Then::Flatten if !turn.breaks(Canary::FlattenUntold) => FromServer::RollbackAdvice { advice },
                _ => FromServer::SnapshotAdvice { advice },
            };
            turn.send(conn, id, message);
        }
        Drain::Asked(conn, id)
    }

    /// A writer has connected during a drain. It is asked to drain again, whatever it answered before.
    pub(crate) fn drain_newcomer(&mut self, lower: &mut Lower, volume: VolumeId, conn: ConnId) {
        let Some(session) = lower.access.peer(conn).map(|peer| peer.session) else { return };
        let Some((key, create)) = self.creates.active(volume) else { return };
        if !create.holds_up_a_writer() {
            create.by = lower.turn.now().after(lower.turn.config().drain_timeout);
        }
        let mut drains = create.drains(volume).map(std::mem::take).unwrap_or_default();
        let drain = if lower.turn.breaks(Canary::NotDrainedAnew) {
            Drain::Done(conn)
        } else {
            self.request_drain(&mut lower.turn, conn, key)
        };
        drains.insert(session, drain);
        if !drains.values().any(|drain| *drain == Drain::Absent) {
            for (other, drain) in drains.iter_mut().filter(|(_, drain)| **drain == Drain::Spared) {
                *drain = lower
                    .access
                    .connection_of(*other)
                    .map_or(Drain::Absent, |conn| self.request_drain(&mut lower.turn, conn, key));
            }
        }
        self.set_phase(&lower.turn, volume, key, Phase::Draining(drains));
        self.record_if_at_rest(lower, key);
    }

    pub(crate) fn on_drained(
        &mut self,
        lower: &mut Lower,
        conn: ConnId,
        id: RequestId,
        advice: RequestToken,
    ) {
        let Some(volume) = lower.access.writes_to(conn) else { return };
        lower.data.send_withheld_back(&mut lower.turn, conn);
        if let Some(key) =
            self.move_drain(&lower.access, conn, advice, Drain::Asked(conn, id), Drain::Done(conn))
        {
            self.creates.failed_syncs.remove(&volume);
            self.record_if_at_rest(lower, key);
        }
    }

    /// Moves a writer from one stage of its drain to the next, and returns its request. `None` if the writer means another
    /// request, or is in another stage.
    pub(super) fn move_drain(
        &mut self,
        access: &Access,
        conn: ConnId,
        advice: RequestToken,
        from: Drain,
        to: Drain,
    ) -> Option<RequestKey> {
        let volume = access.writes_to(conn)?;
        let (key, create) = self.creates.active(volume).filter(|(_, create)| create.token == advice)?;
        *create.drains(volume)?.values_mut().find(|drain| **drain == from)? = to;
        Some(key)
    }

    pub(super) fn on_synced_for_create(&mut self, lower: &mut Lower, volume: VolumeId, done: TaskDone) {
        let sync = self.creates.syncing.remove(&volume).expect("only a sync that was started can end");
        if let TaskDone::SyncFailed { reason } = &done {
            // The kernel reports the failure only once, and the next sync would succeed despite the lost writes.
            self.creates.failed_syncs.insert(volume, reason.clone());
        }
        let Some((key, create)) = self.creates.active(volume) else { return };
        if !matches!(create.phases.get(&volume), Some(Phase::Syncing)) {
            return; // A writer came meanwhile; its drain decides.
        }
        match done {
            TaskDone::SyncFailed { reason } => self.fail_create(lower, key, failed_sync(&reason)),
            // The sync began before this request, so a writer may have written since.
            _ if sync == Sync::Again => self.sync_for_create(&mut lower.turn, volume),
            TaskDone::Failed(refusal) => {
                let reason = format!(
                    "the server on {} cannot open the volume's &lower.data file: {}; fix that node's &lower.access, or \
                     run csnap server move NODE",
                    lower.turn.config().node,
                    refusal.reason
                );
                self.fail_create(lower, key, Refusal::new(refusal.kind, reason));
            }
            _ => {
                self.set_phase(&lower.turn, volume, key, Phase::Synced);
                self.record_if_at_rest(lower, key);
            }
        }
    }

    /// A writing session has ended. If its process died, its last writes are not durable, so the remaining writers drain again.
    pub(crate) fn on_writer_left(&mut self, lower: &mut Lower, volume: VolumeId) {
        let Some((key, create)) = self.creates.active(volume) else { return };
        if create.drains(volume).is_some() {
            match self.begin_drain(lower, volume, key, Begun::Later) {
                Ok(()) => self.record_if_at_rest(lower, key),
                Err(refusal) => self.fail_create(lower, key, refusal),
            }
        }
    }

    /// A writer's connection has closed. The writer is asked again when it returns, even if it had drained.
    pub(crate) fn on_writer_disconnected(&mut self, lower: &mut Lower, volume: VolumeId, session: SessionId) {
        let Some((key, _)) = self.creates.active(volume) else { return };
        self.creates.set_drain(key, volume, session, Drain::Absent);
        self.wait_for_presyncs(lower, key);
    }

    pub(super) fn resume(&self, lower: &mut Lower, volume: VolumeId, conn: ConnId, advice: RequestToken) {
        let Lower { turn, data, .. } = lower;
        let Some(epoch) = turn.state().volume(volume).map(|v| v.epoch) else { return };
        let all_unique = data.is_all_unique(turn, volume);
        turn.send(conn, RequestId(0), FromServer::Resume { advice, epoch, all_unique });
    }

    /// Whether a writer that connects now must drain before it writes.
    pub(crate) fn is_being_drained(&self, volume: VolumeId) -> bool {
        self.creates.is_active(volume)
    }
}

fn failed_sync(reason: &str) -> Refusal {
    let reason = format!(
        "syncing the volume failed ({reason}); check its storage, then attach the volume and write the data \
         again"
    );
    Refusal::new(RefusalKind::Media, reason)
}
