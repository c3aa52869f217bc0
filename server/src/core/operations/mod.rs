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
pub(crate) use self::rollback::check_rollbacks_left;
use self::snapshot_queue::Creates;
pub(crate) use self::snapshot_queue::Then;
pub(crate) use self::staging::records_to_branch;
use self::volumes::NewVolume;
use super::turn::{Purpose, RequestKey, Turn};
use super::{ByVolume, Task, TaskDone, TaskId};
use crate::core::Lower;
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

    pub(super) fn on_task_ended(&mut self, lower: &mut Lower, task: TaskId, done: TaskDone) {
        match self.tasks.remove(&task).expect("only a task that was started can end") {
            Awaited::SyncForCreate { volume } => self.on_synced_for_create(lower, volume, done),
            Awaited::Status { key } => self.answer_status(&mut lower.turn, &mut lower.space, key, done),
            Awaited::Probe { key } => match done {
                TaskDone::Failed(refusal) => lower.turn.answer(key, Err(refusal)),
                TaskDone::Probed(found) => lower.turn.answer(key, Ok(OperatorReply::Probed(found))),
                other => unreachable!("a probe does not end with {other:?}"),
            },
            Awaited::CreateVolume { key, volume } => {
                let origin =
                    if let TaskDone::Failed(refusal) = done { Err(refusal) } else { Ok(Origin::Pool) };
                self.finish_create(lower, key, volume, origin);
            }
            Awaited::AdoptVolume { key, mut volume } => {
                let origin = self.adopted_as_new(&lower.turn, volume.id, &mut volume.size_bytes, done);
                self.finish_create(lower, key, volume, origin);
            }
            Awaited::Readopt { key, volume } => {
                let result = self.finish_readopt(lower, volume, done);
                lower.turn.answer(key, result);
            }
            Awaited::Upgrade { key } => match done {
                TaskDone::Failed(refusal) => lower.turn.answer(key, Err(refusal)),
                _ => lower.turn.answer(key, Ok(OperatorReply::Done)),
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
    pub(super) fn dispatch(&mut self, lower: &mut Lower, key: RequestKey, request: OperatorRequest) {
        use OperatorRequest as R;
        let result = match request {
            R::VolumeCreate { name, size_bytes, chunk, source } => {
                return self.create_volume(&mut lower.turn, key, name, size_bytes, chunk, source);
            }
            R::SnapshotCreate { target, token } => {
                return self.create_snapshots(lower, key, &[target], token, Then::Nothing);
            }
            R::SnapshotsCreate { targets, token } => {
                return self.create_snapshots(lower, key, &targets, token, Then::Nothing);
            }
            R::Status => {
                return self.await_task(&mut lower.turn, Awaited::Status { key }, Task::Measure);
            }
            R::Probe { id, step } => {
                return self.await_task(&mut lower.turn, Awaited::Probe { key }, Task::Probe { id, step });
            }
            R::VolumePublish { name } => self.publish_volume(&mut lower.turn, &name),

            R::VolumeResize { name, size_bytes } => self.resize_volume(lower, key, &name, size_bytes),
            R::VolumeBorrow { target } => self.suspend_for_rollback(lower, &target),
            R::VolumeRestore { target, identity, anew, keep, token } => {
                return self.on_volume_restore(lower, key, (&target, identity, anew), keep, token);
            }
            R::VolumeReceived { target, token, forget } => {
                let then = Then::Open { by: key.session, forget, created: None };
                return self.create_snapshots(lower, key, &[target], token, then);
            }
            R::VolumeReceivedAt { target, token, created } => {
                let then = Then::Open { by: key.session, forget: true, created: Some(created) };
                return self.create_snapshots(lower, key, &[target], token, then);
            }
            R::VolumeReadopt { name, path } => return self.on_readopt(lower, key, &name, path),
            R::PoolUpgrade(features) => return self.on_upgrade(&mut lower.turn, key, features),
            R::VolumeRestored { name, forget } => self.on_volume_restored(lower, key, &name, forget),
            R::VolumeDelete { name } => self.delete_volume(lower, &name),

            R::SnapshotDelete { target, force } => self.delete_snapshot(lower, &target, force),
            R::SnapshotsDelete { targets, force } => self.delete_snapshots(lower, key, &targets, force),
            R::Reaped { instance, looked_at } => {
                return lower.access.on_process_dead(&mut lower.turn, key, instance, looked_at);
            }
            R::ServerReaped { term } => return lower.access.on_server_dead(&mut lower.turn, key, term),
            R::Fence { whom } => return lower.access.on_fence(&mut lower.turn, key, &whom),
            R::Redo { writer, volume, epoch, raised } => {
                lower.data.on_redo(&mut lower.turn, writer, volume, epoch, raised)
            }
            R::VolumeFlatten { volume, is_copied } => {
                return self.on_volume_flatten(lower, key, volume, is_copied);
            }
            R::VolumeGrow { volume, size_bytes } => self.grow_volume(lower, volume, size_bytes),
            R::SnapshotPriority { target, priority } => {
                self.snapshot_priority(&mut lower.turn, &target, priority)
            }
            R::SnapshotHash { volume, epoch, hash } => {
                self.snapshot_hash(&mut lower.turn, volume, epoch, hash)
            }
            R::VolumeRollback { target, identity, keep, token } => {
                return self.on_volume_rollback(lower, key, &target, identity, keep, token);
            }

            R::Staging(request) => self.on_staging(lower, key, &request),

            query => {
                lower.space.pause_merges_for(&lower.turn, &query);
                self.query(lower, &query).expect("every other request is a query")
            }
        };
        lower.turn.answer(key, result);
    }
}
