//! Operators' requests, and the changes to volumes and snapshots that they ask for.
//!
//! Invariants:
//! - A request changes the state at most once. Its result is stored in the same batch as its change, and a repeated request gets that result.
//! - A volume has one active snapshot request, and the others queue. A snapshot is recorded only when every writer has drained.
//! - No two volumes get one name, even while their files are still being created.
//! - A volume is deleted only while no session writes it. A snapshot that is held is never deleted.
//! - A volume that is being rolled back or receives a stream admits only the process that does so.

mod deletes;
mod drains;
mod flatten;
mod history;
mod origins;
mod presync;
mod rehearsal;
mod requests;
mod restore;
mod rollback;
mod show;
mod snapshot_queue;
mod snapshots;
mod staging;
mod timing;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::message::label::Labels;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, RefusalKind};
use csnap_proto::{Features, Name, SessionId, VolumeId};

use self::history::Intent;
pub(crate) use self::requests::Envelope;
use self::requests::Route;
use self::snapshot_queue::Creates;
pub(crate) use self::snapshot_queue::Then;
use self::volumes::NewVolume;
use super::access::Access;
use super::data::Data;
use super::space::Space;
use super::turn::{Purpose, RequestKey, Turn};
use super::{ByVolume, Task, TaskDone, TaskId};
use crate::state::Origin;

#[derive(Debug, Default)]
pub(super) struct Operations {
    /// The requests that have no result yet.
    in_progress: BTreeMap<RequestKey, Route>,
    intents: BTreeMap<RequestKey, Intent>,
    /// The labels for what each request creates.
    labels: BTreeMap<RequestKey, Labels>,
    tasks: BTreeMap<TaskId, Awaited>,
    /// How many volumes this term has made. A volume's id includes the term.
    volumes_made: u32,
    /// The names of the volumes whose files are being created.
    names: BTreeSet<Name>,
    creates: Creates,
    /// The sessions that may still resume their parked streams. A new server knows none, which costs at most a second transfer.
    parked_by: ByVolume<SessionId>,
}

/// What continues when a file operation ends.
#[derive(Debug)]
enum Awaited {
    SyncForCreate { volume: VolumeId },
    CreateVolume { key: RequestKey, volume: NewVolume },
    AdoptVolume { key: RequestKey, volume: NewVolume },
    Readopt { key: RequestKey, volume: VolumeId },
    Upgrade { key: RequestKey },
    Status { key: RequestKey },
    Probe { key: RequestKey },
}

impl Operations {
    fn await_task(&mut self, turn: &mut Turn, awaited: Awaited, what: Task) {
        let task = turn.start_task(Purpose::Operation, what);
        self.tasks.insert(task, awaited);
    }

    pub(super) fn on_task_ended(
        &mut self,
        turn: &mut Turn,
        access: &mut Access,
        data: &mut Data,
        space: &mut Space,
        task: TaskId,
        done: TaskDone,
    ) {
        match self.tasks.remove(&task).expect("only a task that was started can end") {
            Awaited::SyncForCreate { volume } => self.on_synced_for_create(turn, access, data, volume, done),
            Awaited::Status { key } => self.answer_status(turn, space, key, done),
            Awaited::Probe { key } => match done {
                TaskDone::Failed(refusal) => turn.answer(key, Err(refusal)),
                TaskDone::Probed(found) => turn.answer(key, Ok(OperatorReply::Probed(found))),
                other => unreachable!("a probe does not end with {other:?}"),
            },
            Awaited::CreateVolume { key, volume } => {
                let origin =
                    if let TaskDone::Failed(refusal) = done { Err(refusal) } else { Ok(Origin::Pool) };
                self.finish_create(turn, access, data, space, key, volume, origin);
            }
            Awaited::AdoptVolume { key, mut volume } => {
                let origin = self.adopted_as_new(turn, volume.id, &mut volume.size_bytes, done);
                self.finish_create(turn, access, data, space, key, volume, origin);
            }
            Awaited::Readopt { key, volume } => {
                let result = self.finish_readopt(turn, access, data, volume, done);
                turn.answer(key, result);
            }
            Awaited::Upgrade { key } => match done {
                TaskDone::Failed(refusal) => turn.answer(key, Err(refusal)),
                _ => turn.answer(key, Ok(OperatorReply::Done)),
            },
        }
    }

    fn on_upgrade(&mut self, turn: &mut Turn, key: RequestKey, wanted: Features) {
        if !wanted.without(Features::STANDARD).is_empty() {
            let reason = format!("the server on node {} is too old; upgrade csnap there", turn.config().node);
            return turn.answer(key, Err(Refusal::new(RefusalKind::Invalid, reason)));
        }
        self.await_task(turn, Awaited::Upgrade { key }, Task::EnableFeatures(wanted));
    }

    pub(super) fn check_invariants(&self) {
        let mut keys = self.intents.keys().chain(self.labels.keys());
        assert!(keys.all(|key| self.in_progress.contains_key(key)), "nothing outlives its request");
        let is_creation = |awaited: &&Awaited| {
            matches!(awaited, Awaited::CreateVolume { .. } | Awaited::AdoptVolume { .. })
        };
        assert_eq!(
            self.tasks.values().filter(is_creation).count(),
            self.names.len(),
            "each new volume holds one name"
        );
        self.creates.check_invariants();
    }

    /// Carries out an accepted request that does not concern a policy.
    pub(super) fn dispatch(
        &mut self,
        turn: &mut Turn,
        access: &mut Access,
        data: &mut Data,
        space: &mut Space,
        key: RequestKey,
        request: OperatorRequest,
    ) {
        use OperatorRequest as R;
        let result = match request {
            R::VolumeCreate { name, size_bytes, chunk, source } => {
                return self.create_volume(turn, key, name, size_bytes, chunk, source);
            }
            R::SnapshotCreate { target, token } => {
                return self.create_snapshots(turn, access, data, key, &[target], token, Then::Nothing);
            }
            R::SnapshotsCreate { targets, token } => {
                return self.create_snapshots(turn, access, data, key, &targets, token, Then::Nothing);
            }
            R::Status => {
                return self.await_task(turn, Awaited::Status { key }, Task::Measure);
            }
            R::Probe { id, step } => {
                return self.await_task(turn, Awaited::Probe { key }, Task::Probe { id, step });
            }
            R::VolumePublish { name } => self.publish_volume(turn, &name),

            R::VolumeResize { name, size_bytes } => {
                self.resize_volume(turn, access, data, key, &name, size_bytes)
            }
            R::VolumeBorrow { target } => self.suspend_for_rollback(turn, access, &target),
            R::VolumeRestore { target, identity, anew, keep, token } => {
                return self.on_volume_restore(
                    turn,
                    access,
                    data,
                    key,
                    (&target, identity, anew),
                    keep,
                    token,
                );
            }
            R::VolumeReceived { target, token, forget } => {
                let then = Then::Open { by: key.session, forget, created: None };
                return self.create_snapshots(turn, access, data, key, &[target], token, then);
            }
            R::VolumeReceivedAt { target, token, created } => {
                let then = Then::Open { by: key.session, forget: true, created: Some(created) };
                return self.create_snapshots(turn, access, data, key, &[target], token, then);
            }
            R::VolumeReadopt { name, path } => return self.on_readopt(turn, access, key, &name, path),
            R::PoolUpgrade(features) => return self.on_upgrade(turn, key, features),
            R::VolumeRestored { name, forget } => {
                self.on_volume_restored(turn, access, data, key, &name, forget)
            }
            R::VolumeDelete { name } => self.delete_volume(turn, access, data, &name),

            R::SnapshotDelete { target, force } => self.delete_snapshot(turn, access, data, &target, force),
            R::SnapshotsDelete { targets, force } => {
                self.delete_snapshots(turn, access, data, key, &targets, force)
            }
            R::Reaped { instance, looked_at } => {
                return access.on_process_dead(turn, key, instance, looked_at);
            }
            R::ServerReaped { term } => return access.on_server_dead(turn, key, term),
            R::Fence { whom } => return access.on_fence(turn, key, &whom),
            R::Redo { writer, volume, epoch, raised } => data.on_redo(turn, writer, volume, epoch, raised),
            R::VolumeFlatten { volume, is_copied } => {
                return self.on_volume_flatten(turn, access, data, key, volume, is_copied);
            }
            R::VolumeGrow { volume, size_bytes } => self.grow_volume(turn, access, volume, size_bytes),
            R::SnapshotPriority { target, priority } => self.snapshot_priority(turn, &target, priority),
            R::SnapshotHash { volume, epoch, hash } => self.snapshot_hash(turn, volume, epoch, hash),
            R::VolumeRollback { target, identity, keep, token } => {
                return self.on_volume_rollback(turn, access, data, key, &target, identity, keep, token);
            }

            R::Staging(request) => self.on_staging(turn, access, key, &request),

            query => {
                space.pause_merges_for(turn, &query);
                self.query(turn, access, data, space, &query).expect("every other request is a query")
            }
        };
        turn.answer(key, result);
    }
}
