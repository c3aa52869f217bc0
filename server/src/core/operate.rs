//! Operators' requests: what changes volumes and snapshots, answered once and replayed to whoever asks again.
//!
//! A mutating request is known by (session, sequence). Its result is recorded in the same batch as its change, so a
//! resend, also to another server, finds either both or neither. A resend of a request that is still in hand only
//! redirects its answer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_proto::frame::BODY_BYTES_MAX;
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::label::Labels;
use csnap_proto::message::operate::{
    ContentHash, OperatorReply, OperatorRequest, Refusal, RefusalKind, Source,
};
use csnap_proto::message::owner::{Consent, Obstacle, OwnerRequest};
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::message::staging::StagingRequest;
use csnap_proto::message::volume::FromServer;
use csnap_proto::{
    ChunkSize, Epoch, Feature, Features, Name, RequestId, Sequence, SessionId, Target, VolumeId,
};

use super::canary::Canary;
use super::create::Then;
use super::fencing::Fence;
use super::history::Intent;
use super::schedules::SCHEDULER;
use super::staging::check_not_reserved;
use super::{ConnId, Out, Output, ServerCore, Task, TaskDone, TaskId};
use crate::state::{Attached, Origin, Record, Session};

/// Largest reply, bytes: what a frame holds, less the message around it.
pub(super) const REPLY_BYTES_MAX: usize = BODY_BYTES_MAX - 64;

/// File operations that are under way at once: each has a file open, and sessions may ask for many.
pub const TASKS_AT_ONCE: usize = 16;

/// Of those, syncs of heads for snapshots: where a disk hangs, as many may as there are volumes on it.
const SYNCS_AT_ONCE: usize = TASKS_AT_ONCE / 2;

/// A fence of a multi-writer volume keeps many reads in flight, which hang if that volume does. The rest of the I/O is for other volumes.
const VOLUME_FENCES_AT_ONCE: usize = 4;

/// Identity of an operator's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestKey {
    pub(super) session: SessionId,
    pub(super) sequence: Sequence,
}

/// Where an answer goes; the last place that asked.
#[derive(Clone, Debug)]
struct Route {
    conn: ConnId,
    id: RequestId,
    mutating: bool,
    lowest_unanswered: Sequence,
    /// The volumes whose users can be the cause of a refusal.
    contended: Vec<VolumeId>,
    /// Only a lost writer is in the way of a snapshot.
    is_snapshot: bool,
    consent: Option<Consent>,
}

/// What a task is for.
#[derive(Debug)]
pub(super) enum Purpose {
    SyncForCreate { volume: VolumeId },
    CreateVolume { key: RequestKey, volume: NewVolume },
    AdoptVolume { key: RequestKey, volume: NewVolume },
    Readopt { key: RequestKey, volume: VolumeId },
    Upgrade { key: RequestKey, features: Features },
    Status { key: RequestKey },
    Probe { key: RequestKey },
    Fence(Fence),
    WatchSpace,
    FindHoles,
}

#[derive(Debug)]
pub(super) struct NewVolume {
    id: VolumeId,
    name: Name,
    size_bytes: u64,
    chunk: ChunkSize,
    importer: Option<SessionId>,
    layout: NewLayout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NewLayout {
    InPlace,
    Thin,
    Clone(VolumeId, Epoch),
}

/// Requests in hand and the file operations that they wait for.
#[derive(Debug, Default)]
pub(super) struct Operations {
    in_hand: BTreeMap<RequestKey, Route>,
    pub(super) intents: BTreeMap<RequestKey, Intent>,
    /// For what each request creates.
    pub(super) labels: BTreeMap<RequestKey, Labels>,
    /// Asked for, under way or not.
    tasks: BTreeMap<TaskId, Purpose>,
    to_start: VecDeque<(TaskId, Task)>,
    syncs_under_way: usize,
    volume_fences_under_way: usize,
    last_task: u64,
    /// Volumes that this term made; ids carry the term, so this starts at 0.
    volumes_made: u32,
    /// Names that a create in hand will take.
    names: BTreeSet<Name>,
}

impl Operations {
    pub(super) fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Those that are under way, or waiting to start.
    pub(super) fn fences(&mut self) -> impl Iterator<Item = &mut Fence> {
        self.tasks
            .values_mut()
            .filter_map(|purpose| if let Purpose::Fence(fence) = purpose { Some(fence) } else { None })
    }

    /// Whether a request in hand may stop or override guests.
    pub(super) fn has_consent(&self, key: RequestKey) -> bool {
        self.in_hand.get(&key).is_some_and(|route| route.consent == Some(Consent::Given))
    }

    /// Whether a volume that is being made will have this name.
    pub(super) fn will_take_name(&self, name: &Name) -> bool {
        self.names.contains(name)
    }

    /// Requests of a session whose results are yet to be stored.
    fn mutating_in_hand(&self, session: SessionId) -> usize {
        let of_session = RequestKey { session, sequence: Sequence(0) }..=RequestKey {
            session,
            sequence: Sequence(u64::MAX),
        };
        self.in_hand.range(of_session).filter(|(_, route)| route.mutating).count()
    }
}

/// The volumes whose writers a request needs, or needs gone.
fn volumes_wanted(request: &OperatorRequest) -> Vec<&Name> {
    use OperatorRequest as R;
    match request {
        R::SnapshotsCreate { targets, .. } | R::Policy(PolicyRequest::CreateFrozen { targets, .. }) => {
            targets.iter().map(|target| &target.volume).collect()
        }
        R::SnapshotCreate { target, .. }
        | R::VolumeBorrow { target }
        | R::VolumeRestore { target, .. }
        | R::Staging(StagingRequest::Begin { base: target, .. })
        | R::VolumeRollback { target, .. } => vec![&target.volume],
        R::VolumeDelete { name }
        | R::Policy(
            PolicyRequest::Trash { volume: name, .. } | PolicyRequest::DeleteKeepingSnapshots(name),
        ) => vec![name],
        _ => Vec::new(),
    }
}

pub(super) fn is_snapshot(request: &OperatorRequest) -> bool {
    use OperatorRequest as R;
    matches!(
        request,
        R::SnapshotCreate { .. } | R::SnapshotsCreate { .. } | R::Policy(PolicyRequest::CreateFrozen { .. })
    )
}

impl ServerCore {
    pub(super) fn on_operate(
        &mut self,
        conn: ConnId,
        id: RequestId,
        sequence: Sequence,
        lowest_unanswered: Sequence,
        request: OperatorRequest,
    ) {
        let Some(peer) = self.connections.peer(conn).cloned() else { return };
        if peer.attached != Attached::Operator {
            return self.refuse(conn, id, RefusalKind::Invalid, "this request needs an operator session");
        }
        if let Err(refusal) = self.check_may_operate(conn, &request) {
            return self.send(conn, id, FromServer::Refused(refusal));
        }
        let key = RequestKey { session: peer.session, sequence };
        let (request, labels) = match request {
            OperatorRequest::Policy(PolicyRequest::CreateLabelled(creation, labels))
                if self.features.has(Feature::ExtendedPolicies) =>
            {
                (creation.into_plain(), Some(labels))
            }
            request => (request, None),
        };
        let mutating = request.is_mutating();
        let wanted: Vec<VolumeId> =
            volumes_wanted(&request).into_iter().filter_map(|name| self.volume_id(name).ok()).collect();
        let route = Route {
            conn,
            id,
            mutating,
            lowest_unanswered,
            contended: self.contended(&request, &wanted),
            is_snapshot: is_snapshot(&request),
            consent: self.connections.get(conn).and_then(|connection| connection.consent),
        };
        let again = self.config.broken.breaks(Canary::ApplyTwice);
        let stored = self.state.result(key.session, sequence).cloned().filter(|_| !again);
        let interrupts = !matches!(request, OperatorRequest::Staging(_));
        if stored.is_none()
            && let Err(refusal) = route
                .contended
                .iter()
                .try_for_each(|it| self.check_not_receiving(*it, peer.instance, interrupts))
        {
            return self.reply(route, Err(refusal));
        }
        if let OperatorRequest::Owner(request) = request {
            let result = self.on_owner_request(conn, &peer, request);
            return self.reply(route, result);
        }
        if let Some(stored) = stored {
            return self.reply(route, stored);
        }
        if self.operations.in_hand.insert(key, route.clone()).is_some() && !again {
            return; // Still in hand; the answer goes to this route now.
        }
        if let Some(answer) = self.withhold(&request, &wanted, &peer.node, route.consent) {
            self.operations.in_hand.remove(&key);
            return self.reply(route, answer);
        }
        if mutating {
            if let Err(refusal) = self.open_operator_session(&peer) {
                self.operations.in_hand.remove(&key);
                return self.reply(route, Err(refusal));
            }
            let in_hand = self.operations.mutating_in_hand(key.session);
            let full = |session: &Session| !session.can_store(in_hand, lowest_unanswered);
            if self.state.session(key.session).is_some_and(full) {
                self.operations.in_hand.remove(&key);
                return self.refuse(
                    conn,
                    id,
                    RefusalKind::Invalid,
                    "too many unacknowledged results in this session",
                );
            }
            self.operations.intents.extend(self.intent(conn, &request).map(|intent| (key, intent)));
            self.operations.labels.extend(labels.map(|labels| (key, labels)));
        }
        for volume in wanted {
            if !route.is_snapshot {
                self.evict_silent_owners(volume);
            }
            self.fence_lost_holders(volume, Some(&peer.node));
        }
        self.dispatch(key, request);
    }

    fn contended(&self, request: &OperatorRequest, wanted: &[VolumeId]) -> Vec<VolumeId> {
        use OperatorRequest as R;
        match request {
            R::Owner(OwnerRequest::Own { disk: (volume, None), .. }) | R::VolumeGrow { volume, .. } => {
                vec![*volume]
            }
            R::VolumeRename { from: name, .. }
            | R::VolumeResize { name, .. }
            | R::VolumeReadopt { name, .. } => Vec::from_iter(self.volume_id(name)),
            _ => wanted.to_vec(),
        }
    }

    fn obstacle_to(&self, route: &Route, refusal: &Refusal) -> Option<Obstacle> {
        self.connections.get(route.conn).filter(|connection| connection.wants_obstacles)?;
        route.contended.iter().filter_map(|volume| self.obstacle(*volume)).find(|obstacle| match obstacle {
            Obstacle::Fencing => matches!(refusal.kind, RefusalKind::Busy | RefusalKind::TimedOut),
            _ => refusal.kind == RefusalKind::Busy && !route.is_snapshot,
        })
    }

    fn dispatch(&mut self, key: RequestKey, request: OperatorRequest) {
        use OperatorRequest as R;
        let result = match request {
            R::VolumeCreate { name, size_bytes, chunk, source } => {
                return self.create_volume(key, name, size_bytes, chunk, source);
            }
            R::SnapshotCreate { target, token } => {
                return self.create_snapshots(key, &[target], token, Then::Nothing);
            }
            R::SnapshotsCreate { targets, token } => {
                return self.create_snapshots(key, &targets, token, Then::Nothing);
            }
            R::Status => {
                return self.start_task(Purpose::Status { key }, Task::Measure);
            }
            R::Probe { id, step } => {
                return self.start_task(Purpose::Probe { key }, Task::Probe { id, step });
            }
            R::VolumePublish { name } => self.publish_volume(&name),
            R::VolumeRename { from, to } => self.rename_volume(&from, to),
            R::VolumeResize { name, size_bytes } => self.resize_volume(key, &name, size_bytes),
            R::VolumeBorrow { target } => self.borrow_volume(&target),
            R::VolumeRestore { target, identity, anew, keep, token } => {
                return self.on_volume_restore(key, (&target, identity, anew), keep, token);
            }
            R::VolumeReceived { target, token, forget } => {
                let then = Then::Open { by: key.session, forget, created: None };
                return self.create_snapshots(key, &[target], token, then);
            }
            R::VolumeReceivedAt { target, token, created } => {
                let then = Then::Open { by: key.session, forget: true, created: Some(created) };
                return self.create_snapshots(key, &[target], token, then);
            }
            R::VolumeReadopt { name, path } => return self.on_readopt(key, &name, path),
            R::PoolUpgrade(features) => return self.on_upgrade(key, features),
            R::VolumeRestored { name, forget } => self.on_volume_restored(key, &name, forget),
            R::VolumeDelete { name } => self.delete_volume(&name),
            R::SnapshotRename { target, to } => self.rename_snapshot(&target, to),
            R::SnapshotDelete { target, force } => self.delete_snapshot(&target, force),
            R::SnapshotsDelete { targets, force } => self.delete_snapshots(key, &targets, force),
            R::Reaped { instance, looked_at } => return self.on_reaped(key, instance, looked_at),
            R::ServerReaped { term } => return self.on_server_reaped(key, term),
            R::Fence { whom } => return self.on_fence(key, &whom),
            R::Redo { writer, volume, epoch, raised } => self.on_redo(writer, volume, epoch, raised),
            R::VolumeFlatten { volume, is_copied } => return self.on_volume_flatten(key, volume, is_copied),
            R::VolumeGrow { volume, size_bytes } => self.grow_volume(volume, size_bytes),
            R::SnapshotPriority { target, priority } => self.snapshot_priority(&target, priority),
            R::SnapshotHash { volume, epoch, hash } => self.snapshot_hash(volume, epoch, hash),
            R::VolumeRollback { target, identity, keep, token } => {
                return self.on_volume_rollback(key, &target, identity, keep, token);
            }
            R::Policy(PolicyRequest::CreateFrozen { targets, token }) => {
                return self.create_frozen(key, targets, token);
            }
            R::Policy(PolicyRequest::AwaitFreeze(held)) => return self.on_await_freeze(key, held),
            R::Staging(request) => self.on_staging(key, &request),
            R::Policy(request) => self.on_policy(key, request),
            query => {
                self.pause_merges_for(&query);
                self.query(&query).expect("every other request is a query")
            }
        };
        self.answer(key, result);
    }

    /// Records the result of a mutating request and sends it to whoever asked last.
    pub(super) fn answer(&mut self, key: RequestKey, result: Result<OperatorReply, Refusal>) {
        let result = self.end_freeze(key, result);
        self.operations.labels.remove(&key);
        if key.session == SCHEDULER {
            return self.end_run(key.sequence.0, result.err());
        }
        self.log_request(
            key,
            if matches!(result, Err(_) | Ok(OperatorReply::MustCopy)) { 0 } else { usize::MAX },
        );
        let Some(route) = self.operations.in_hand.remove(&key) else { return };
        // A peer that moves its lowest unanswered position back and forth gets answers, but nothing stored.
        let can_store = |session: &Session| session.can_store(1, route.lowest_unanswered);
        if route.mutating && self.state.session(key.session).is_some_and(can_store) {
            self.record(Record::Result {
                session: key.session,
                sequence: key.sequence,
                lowest_unanswered: route.lowest_unanswered,
                result: result.clone(),
            });
        }
        self.reply(route, result);
    }

    fn reply(&mut self, route: Route, result: Result<OperatorReply, Refusal>) {
        if let Some(obstacle) = result.as_ref().err().and_then(|refusal| self.obstacle_to(&route, refusal)) {
            self.send(route.conn, RequestId(0), FromServer::Obstacle(obstacle));
        }
        let message = match result {
            Ok(reply) if postcard::to_stdvec(&reply).map_or(true, |bytes| bytes.len() >= REPLY_BYTES_MAX) => {
                let reason = "the reply is too large for one message; ask for one volume at a time";
                FromServer::Refused(Refusal::new(RefusalKind::Invalid, reason))
            }
            Ok(reply) => FromServer::Operated(reply),
            Err(refusal) => FromServer::Refused(refusal),
        };
        self.send(route.conn, route.id, message);
    }

    pub(super) fn start_task(&mut self, purpose: Purpose, what: Task) {
        self.operations.last_task += 1;
        let task = TaskId(self.operations.last_task);
        self.operations.tasks.insert(task, purpose);
        self.operations.to_start.push_back((task, what));
    }

    /// File operations are not effects of a batch: nothing refers to what they touch. What is beyond [`TASKS_AT_ONCE`]
    /// is started when others end.
    pub(super) fn start_tasks(&mut self, out: Out) {
        let Operations { tasks, to_start, syncs_under_way, volume_fences_under_way, .. } =
            &mut self.operations;
        while tasks.len() - to_start.len() < TASKS_AT_ONCE {
            let is_sync = |what: &Task| matches!(what, Task::SyncHead { .. });
            let is_volume_fence =
                |what: &Task| matches!(what, Task::Fence { layers, .. } if !layers.is_empty());
            let next = to_start.iter().position(|(_, what)| {
                (!is_sync(what) || *syncs_under_way < SYNCS_AT_ONCE)
                    && (!is_volume_fence(what) || *volume_fences_under_way < VOLUME_FENCES_AT_ONCE)
            });
            let Some((task, what)) = next.and_then(|at| to_start.remove(at)) else { return };
            *syncs_under_way += usize::from(is_sync(&what));
            *volume_fences_under_way += usize::from(is_volume_fence(&what));
            out.push(Output::Start { task, what });
        }
    }

    pub(super) fn rehearse_task_end(&self, task: TaskId, done: &TaskDone) {
        match self.operations.tasks.get(&task) {
            Some(Purpose::FindHoles) => self.state.rehearse(&self.records_of_holes(done)),
            Some(Purpose::CreateVolume {
                volume: NewVolume { layout: NewLayout::Clone(parent, epoch), .. },
                ..
            }) => {
                self.state.rehearse(self.conversion_to_thin(*parent, *epoch).as_slice());
            }
            _ => {}
        }
    }

    pub(super) fn on_task_ended(&mut self, task: TaskId, done: TaskDone) {
        match self.operations.tasks.remove(&task) {
            None => {}
            Some(Purpose::SyncForCreate { volume }) => {
                self.operations.syncs_under_way -= 1;
                self.on_synced_for_create(volume, done);
            }
            Some(Purpose::Status { key }) => self.answer_status(key, done),
            Some(Purpose::Probe { key }) => match done {
                TaskDone::Failed(refusal) => self.answer(key, Err(refusal)),
                TaskDone::Probed(found) => self.answer(key, Ok(OperatorReply::Probed(found))),
                other => unreachable!("a probe does not end with {other:?}"),
            },
            Some(Purpose::Fence(fence)) => {
                self.operations.volume_fences_under_way -= usize::from(fence.touches_volumes());
                self.on_fenced(fence, done);
            }
            Some(Purpose::WatchSpace) => self.on_space_seen(&done),
            Some(Purpose::FindHoles) => self.on_holes_found(&done),
            Some(Purpose::CreateVolume { key, volume }) => {
                let result = match done {
                    TaskDone::Failed(refusal) => Err(refusal),
                    _ => Ok(Origin::Pool),
                };
                self.finish_create(key, volume, result);
            }
            Some(Purpose::AdoptVolume { key, mut volume }) => {
                let result = self.adopted_as_new(volume.id, &mut volume.size_bytes, done);
                self.finish_create(key, volume, result);
            }
            Some(Purpose::Readopt { key, volume }) => {
                let result = self.finish_readopt(volume, done);
                self.answer(key, result);
            }
            Some(Purpose::Upgrade { key, features }) => {
                let result = self.finish_upgrade(features, done);
                self.answer(key, result);
            }
        }
    }

    fn create_volume(
        &mut self,
        key: RequestKey,
        name: Name,
        size_bytes: u64,
        chunk: ChunkSize,
        source: Source,
    ) {
        let adopts = matches!(source, Source::Adopt { .. });
        let layout = match &source {
            Source::Empty | Source::Adopt { .. } | Source::Import => NewLayout::InPlace,
            Source::Thin | Source::ImportThin => NewLayout::Thin,
            Source::Clone { of } | Source::Scratch { of } => match self.snapshot_id(of) {
                Ok((parent, epoch)) => NewLayout::Clone(parent, epoch),
                Err(refusal) => return self.answer(key, Err(refusal)),
            },
        };
        let (size_bytes, chunk) = match layout {
            NewLayout::Clone(parent, epoch) => {
                let least = self.state.snapshot(parent, epoch).map_or(0, |snapshot| snapshot.size_bytes);
                (size_bytes.max(least), self.state.volume(parent).map_or(chunk, |parent| parent.chunk))
            }
            NewLayout::InPlace | NewLayout::Thin => (size_bytes, chunk),
        };
        if self.state.volume_by_name(&name).is_some() || self.operations.names.contains(&name) {
            let reason = format!("volume {name} exists; choose another name, or delete it first");
            return self.answer(key, Err(Refusal::new(RefusalKind::Exists, reason)));
        }
        if size_bytes > VOLUME_BYTES_MAX || (size_bytes == 0 && !adopts) {
            let reason =
                format!("the volume size must be between 1 and {VOLUME_BYTES_MAX} bytes, not {size_bytes}");
            return self.answer(key, Err(Refusal::new(RefusalKind::Invalid, reason)));
        }
        let number = self.state.pool().first_volume_number().checked_add(self.operations.volumes_made);
        let Some(id) = number.and_then(|number| VolumeId::new(self.term, number)) else {
            return self.answer(key, Err(Refusal::new(RefusalKind::Invalid, "this pool ran out of terms")));
        };
        self.operations.volumes_made += 1;
        self.operations.names.insert(name.clone());
        let is_hidden = matches!(source, Source::Import | Source::ImportThin | Source::Scratch { .. });
        let importer = is_hidden.then_some(key.session);
        let volume = NewVolume { id, name, size_bytes, chunk, importer, layout };
        match source {
            Source::Adopt { path } => {
                self.start_task(Purpose::AdoptVolume { key, volume }, self.adoption(id, path));
            }
            _ => {
                self.start_task(
                    Purpose::CreateVolume { key, volume },
                    Task::CreateHead { volume: id, size_bytes },
                );
            }
        }
    }

    fn finish_create(&mut self, key: RequestKey, volume: NewVolume, origin: Result<Origin, Refusal>) {
        self.operations.names.remove(&volume.name);
        let origin = match origin {
            Ok(origin) => origin,
            Err(refusal) => return self.answer(key, Err(refusal)),
        };
        if let Err(refusal) = self.check_source(&volume) {
            self.pipeline.then(self.removal_of(volume.id));
            return self.answer(key, Err(refusal));
        }
        // A writable view is gone soon, and changes nobody's layout.
        if let (NewLayout::Clone(parent, epoch), None) = (volume.layout, volume.importer) {
            self.conversion_to_thin(parent, epoch).into_iter().for_each(|record| self.record(record));
        }
        self.record(Record::VolumeCreate {
            id: volume.id,
            name: volume.name,
            size_bytes: volume.size_bytes,
            chunk: volume.chunk,
            origin,
            created: self.wall,
            importer: volume.importer,
        });
        let thin = match volume.layout {
            NewLayout::InPlace => None,
            NewLayout::Thin => Some((Epoch::FIRST.next(), None)),
            NewLayout::Clone(parent, epoch) => Some((Epoch::FIRST, Some((parent, epoch)))),
        };
        if let Some((from, parent)) = thin {
            self.record(Record::VolumeThin { volume: volume.id, from, parent });
        }
        self.label_created(key, (volume.id, None));
        let info = self.volume_info(volume.id);
        self.answer(key, Ok(OperatorReply::Volume(info)));
    }

    /// Refuses if what a new volume was to be made of, or by whom, changed while its head was made.
    fn check_source(&self, volume: &NewVolume) -> Result<(), Refusal> {
        if volume.importer.is_some_and(|session| self.state.session(session).is_none()) {
            return Err(Refusal::new(
                RefusalKind::Denied,
                format!("the session that was importing {} has ended", volume.name),
            ));
        }
        if let NewLayout::Clone(parent, epoch) = volume.layout
            && self.state.snapshot(parent, epoch).is_none()
        {
            let reason = format!("cannot create clone {}: the snapshot no longer exists", volume.name);
            return Err(Refusal::new(RefusalKind::NotFound, reason));
        }
        Ok(())
    }

    fn publish_volume(&mut self, name: &Name) -> Result<OperatorReply, Refusal> {
        let volume = self.volume_id(name)?;
        if self.state.volume(volume).is_none_or(|v| v.importer.is_none()) {
            return Err(Refusal::new(RefusalKind::Invalid, format!("{name} is not being imported")));
        }
        self.record(Record::VolumePublish { volume });
        Ok(OperatorReply::Done)
    }

    fn rename_volume(&mut self, from: &Name, to: Name) -> Result<OperatorReply, Refusal> {
        let volume = self.volume_id(from)?;
        if self.state.volume_by_name(&to).is_some() || self.operations.names.contains(&to) {
            return Err(Refusal::new(
                RefusalKind::Exists,
                format!("volume {to} exists; choose another name"),
            ));
        }
        self.check_not_doomed(volume)?;
        if let Some(restoring) = self.state.volume(volume).filter(|v| v.restoring.is_some()) {
            return Err(self.restoring(restoring));
        }
        self.check_free(volume)?;
        if self.creates.change_who_has(volume) {
            let reason = format!("another operation on {from} is starting; try again");
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        self.end_draft(volume)?;
        // The next tick would no longer know which pattern applies.
        if super::patterns::is_transit(&to) {
            self.follow_patterns();
        }
        self.record(Record::VolumeRename { volume, name: to });
        self.leave_outdated_pattern(volume);
        Ok(OperatorReply::Done)
    }

    fn rename_snapshot(&mut self, target: &Target, to: Name) -> Result<OperatorReply, Refusal> {
        let (volume, epoch) = self.snapshot_id(target)?;
        self.check_not_trashed(volume)?;
        check_not_reserved(&to)?;
        if self.state.snapshot_by_name(volume, &to).is_some() {
            let reason = format!("{}@{to} exists; choose another name", target.volume);
            return Err(Refusal::new(RefusalKind::Exists, reason));
        }
        if let Some(restoring) = self.refuse_restored_from(volume, epoch) {
            return Err(restoring);
        }
        if self.state.is_doomed(volume, epoch) {
            return Err(self.goes_with_clones(target, volume, epoch));
        }
        self.record(Record::SnapshotRename { volume, epoch, name: to });
        self.withhold_from_schedule(volume, epoch);
        Ok(OperatorReply::Done)
    }

    fn snapshot_priority(&mut self, target: &Target, priority: Option<i8>) -> Result<OperatorReply, Refusal> {
        let (volume, epoch) = self.snapshot_id(target)?;
        let Some(priority) = priority else {
            return Ok(OperatorReply::Priority(self.state.priority(volume, epoch)));
        };
        self.record(Record::SnapshotPriority { volume, epoch, priority });
        Ok(OperatorReply::Done)
    }

    fn snapshot_hash(
        &mut self,
        volume: VolumeId,
        epoch: Epoch,
        read: Option<ContentHash>,
    ) -> Result<OperatorReply, Refusal> {
        if self.state.snapshot(volume, epoch).is_none() {
            return Err(Refusal::new(RefusalKind::NotFound, "the snapshot no longer exists"));
        }
        let known = self.state.hash_of(volume, epoch);
        if let Some(hash) = read.filter(|_| known.is_none()) {
            self.record(Record::SnapshotHash { volume, epoch, hash });
        }
        Ok(OperatorReply::Hash(known.or(read)))
    }

    pub(super) fn volume_id(&self, name: &Name) -> Result<VolumeId, Refusal> {
        self.state.volume_by_name(name).map(|v| v.id).ok_or_else(|| self.no_volume(name))
    }

    pub(super) fn snapshot_id(&self, target: &Target) -> Result<(VolumeId, Epoch), Refusal> {
        let id = self.any_snapshot_id(target)?;
        target.snapshot.iter().try_for_each(check_not_reserved).map(|()| id)
    }

    /// Also of parked data, which can be shown and deleted by its name.
    pub(super) fn any_snapshot_id(&self, target: &Target) -> Result<(VolumeId, Epoch), Refusal> {
        let volume = self.volume_id(&target.volume)?;
        let Some(name) = &target.snapshot else {
            return Err(Refusal::new(RefusalKind::Invalid, "a snapshot is named VOLUME@SNAPSHOT"));
        };
        let missing = || {
            Refusal::new(RefusalKind::NotFound, format!("{target} does not exist; see csnap snapshot list"))
        };
        self.state.snapshot_by_name(volume, name).map(|s| (volume, s.epoch)).ok_or_else(missing)
    }

    #[allow(clippy::unused_self)]
    pub(super) fn no_volume(&self, name: &Name) -> Refusal {
        Refusal::new(RefusalKind::NotFound, format!("volume {name} does not exist; see csnap volume list"))
    }
}
