//! Takes operators' requests in, and answers each of them once.
//!
//! A request that changes the state is identified by its session and sequence number. Its result is recorded in the same batch
//! as the change, so any server finds both or neither when the request is sent again. A repeat of a request in progress only
//! redirects its answer.

use csnap_proto::message::label::MIRROR;
use csnap_proto::message::mirror::{Change, MirrorRequest, Role};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, RefusalKind};
use csnap_proto::message::owner::{Consent, Obstacle, OwnerRequest};
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::message::staging::StagingRequest;
use csnap_proto::message::volume::FromServer;
use csnap_proto::{InstanceId, Name, RequestId, Sequence, VolumeId};

use super::Operations;
use crate::core::access::{Access, Peer, is_snapshot};
use crate::core::turn::{REPLY_BYTES_MAX, RequestKey, Turn};
use crate::core::{Canary, ConnId, Lower, Outcome};
use crate::state::{Attached, Record, Session};

/// The addressing of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Envelope {
    pub(crate) conn: ConnId,
    pub(crate) id: RequestId,
    pub(crate) sequence: Sequence,
    /// The operator has the results of all earlier requests, so they need not be stored any longer.
    pub(crate) lowest_unanswered: Sequence,
}

/// Where the answer to a request goes: to the connection that asked last.
#[derive(Clone, Debug)]
pub(super) struct Route {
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

impl Operations {
    /// Takes a request in. Returns it if it is to be carried out now; otherwise it was answered, or is in progress already.
    pub(crate) fn accept(
        &mut self,
        lower: &mut Lower,
        envelope: Envelope,
        request: OperatorRequest,
    ) -> Option<(RequestKey, OperatorRequest)> {
        let Envelope { conn, id, sequence, lowest_unanswered } = envelope;
        let peer = lower.access.peer(conn)?.clone();
        if peer.attached != Attached::Operator {
            lower.turn.refuse(conn, id, RefusalKind::Invalid, "this request needs an operator session");
            return None;
        }
        let key = RequestKey { session: peer.session, sequence };
        let (request, labels) = match request {
            OperatorRequest::Policy(PolicyRequest::CreateLabelled(creation, labels)) => {
                (creation.into_plain(), Some(labels).filter(|labels| !labels.is_empty()))
            }
            request => (request, None),
        };
        let mutating = request.is_mutating();
        let named = volumes_wanted(&request).into_iter().filter_map(|name| lower.turn.volume_id(name).ok());
        let mut wanted = Vec::from_iter(named.chain(wanted_by_mirror(&lower.turn, &request)));
        // The run of a mirror is background work, which fences nobody and stays out of the history.
        let is_run = labels.as_ref().is_some_and(|labels| labels.contains_key(MIRROR));
        let route = Route {
            conn,
            id,
            mutating,
            lowest_unanswered,
            contended: contended(&lower.turn, &request, &wanted),
            is_snapshot: is_snapshot(&request),
            consent: lower.access.consent_of(conn),
        };
        let again = lower.turn.breaks(Canary::ApplyTwice);
        let stored = lower.turn.state().result(key.session, sequence).cloned().filter(|_| !again);
        let interrupts = !matches!(request, OperatorRequest::Staging(_));
        if stored.is_none()
            && let Err(refusal) = route.contended.iter().try_for_each(|it| {
                check_role(&lower.turn, &request, *it, peer.instance)?;
                lower.access.check_not_receiving(&mut lower.turn, *it, peer.instance, interrupts)
            })
        {
            reply(&mut lower.turn, &lower.access, route, Err(refusal));
            return None;
        }
        if let OperatorRequest::Owner(request) = request {
            let result = lower.access.on_owner_request(&mut lower.turn, conn, &peer, request);
            reply(&mut lower.turn, &lower.access, route, result);
            return None;
        }
        if let Some(stored) = stored {
            reply(&mut lower.turn, &lower.access, route, stored);
            return None;
        }
        // A request that is still in progress only changes where its answer goes.
        if self.in_progress.insert(key, route.clone()).is_some() && !again {
            return None;
        }
        wanted.retain(|_| !is_run);
        let withheld = lower.access.withhold(&lower.turn, &request, &wanted, &peer.node, route.consent);
        if let Some(answer) = withheld.or_else(|| self.prepare_to_store(lower, &peer, &route).err().map(Err))
        {
            self.in_progress.remove(&key);
            reply(&mut lower.turn, &lower.access, route, answer);
            return None;
        }
        if mutating {
            self.intents
                .extend(self.intent(lower, conn, &request).filter(|_| !is_run).map(|intent| (key, intent)));
            self.labels.extend(labels.map(|labels| (key, labels)));
        }
        for volume in wanted {
            if !route.is_snapshot {
                lower.access.evict_silent_owners(&mut lower.turn, volume);
            }
            lower.access.fence_lost_holders(&mut lower.turn, volume, Some(&peer.node));
        }
        Some((key, request))
    }

    /// Makes sure that the session can store the result of a request that changes the state.
    fn prepare_to_store(&self, lower: &mut Lower, peer: &Peer, route: &Route) -> Outcome<()> {
        if !route.mutating {
            return Ok(());
        }
        lower.access.open_operator_session(&mut lower.turn, peer)?;
        let key = |sequence| RequestKey { session: peer.session, sequence: Sequence(sequence) };
        let unstored =
            self.in_progress.range(key(0)..=key(u64::MAX)).filter(|(_, route)| route.mutating).count();
        if lower
            .turn
            .state()
            .session(peer.session)
            .is_some_and(|session| !session.can_store(unstored, route.lowest_unanswered))
        {
            return Err(Refusal::new(
                RefusalKind::Invalid,
                "too many unacknowledged results in this session",
            ));
        }
        Ok(())
    }

    /// Whether a request in progress may stop or override guests.
    pub(super) fn has_consent(&self, key: RequestKey) -> bool {
        self.in_progress.get(&key).is_some_and(|route| route.consent == Some(Consent::Given))
    }

    /// Sends the result of a request, and stores it if the request changes the state.
    pub(crate) fn finish_request(&mut self, lower: &mut Lower, key: RequestKey, result: Outcome) {
        let Lower { turn, access, .. } = lower;
        self.labels.remove(&key);
        self.log_request(
            turn,
            key,
            if matches!(result, Err(_) | Ok(OperatorReply::MustCopy)) { 0 } else { usize::MAX },
        );
        let Some(route) = self.in_progress.remove(&key) else { return };
        // A peer that moves `lowest_unanswered` backwards still gets its answer, but no result is stored.
        let can_store = |session: &Session| session.can_store(1, route.lowest_unanswered);
        if route.mutating && turn.state().session(key.session).is_some_and(can_store) {
            turn.record(Record::Result {
                session: key.session,
                sequence: key.sequence,
                lowest_unanswered: route.lowest_unanswered,
                result: result.clone(),
            });
        }
        reply(turn, access, route, result);
    }
}

/// A transfer has the storage refuse a lost runner, but powers no host off.
fn wanted_by_mirror(turn: &Turn, request: &OperatorRequest) -> Vec<VolumeId> {
    let is_copy = |volume: &VolumeId| turn.role(*volume).is_some_and(Role::is_copy);
    match request {
        OperatorRequest::Mirror(MirrorRequest::Change { changes, .. }) => {
            let ends_copy =
                changes.iter().filter(|(_, it)| matches!(it, Change::Promote { .. } | Change::Exclude));
            ends_copy.map(|(volume, _)| *volume).filter(is_copy).collect()
        }
        _ if !turn.capabilities().fence => Vec::new(),
        OperatorRequest::Mirror(MirrorRequest::Stage { volume, .. }) => {
            Vec::from_iter(Some(*volume).filter(is_copy))
        }
        OperatorRequest::Mirror(MirrorRequest::Publish(all)) => {
            all.iter().map(|it| it.volume).filter(is_copy).collect()
        }
        _ => Vec::new(),
    }
}

/// A mirror's volumes can be deleted and renamed in any role, and a demoted one can get snapshots.
fn check_role(turn: &Turn, request: &OperatorRequest, volume: VolumeId, asker: InstanceId) -> Outcome<()> {
    use OperatorRequest as R;
    match request {
        R::Mirror(_) | R::VolumeRename { .. } | R::VolumeDelete { .. } => Ok(()),
        R::Policy(PolicyRequest::Trash { .. } | PolicyRequest::DeleteKeepingSnapshots(_)) => Ok(()),
        _ if is_snapshot(request) && turn.role(volume).is_some_and(Role::is_source) => Ok(()),
        _ => turn.check_may_change(volume, asker),
    }
}

fn contended(turn: &Turn, request: &OperatorRequest, wanted: &[VolumeId]) -> Vec<VolumeId> {
    use OperatorRequest as R;
    match request {
        R::Owner(OwnerRequest::Own { disk: (volume, None), .. }) | R::VolumeGrow { volume, .. } => {
            vec![*volume]
        }
        R::VolumeFlatten { volume, .. } if turn.why_not_primary(*volume).is_some() => vec![*volume],
        R::VolumeRename { from: name, .. } | R::VolumeResize { name, .. } | R::VolumeReadopt { name, .. } => {
            Vec::from_iter(turn.volume_id(name))
        }
        _ => wanted.to_vec(),
    }
}

fn obstacle_to(turn: &Turn, access: &Access, route: &Route, refusal: &Refusal) -> Option<Obstacle> {
    if !access.wants_obstacles(route.conn) {
        return None;
    }
    route.contended.iter().filter_map(|volume| access.obstacle(turn, *volume)).find(|obstacle| match obstacle
    {
        Obstacle::Fencing => matches!(refusal.kind, RefusalKind::Busy | RefusalKind::TimedOut),
        _ => refusal.kind == RefusalKind::Busy && !route.is_snapshot,
    })
}

fn reply(turn: &mut Turn, access: &Access, route: Route, result: Outcome) {
    if let Some(obstacle) =
        result.as_ref().err().and_then(|refusal| obstacle_to(turn, access, &route, refusal))
    {
        turn.send(route.conn, RequestId(0), FromServer::Obstacle(obstacle));
    }
    let message = match result {
        Ok(reply) if postcard::to_stdvec(&reply).map_or(true, |bytes| bytes.len() >= REPLY_BYTES_MAX) => {
            let reason = "the reply is too large for one message; ask for one volume at a time";
            FromServer::Refused(Refusal::new(RefusalKind::Invalid, reason))
        }
        Ok(reply) => FromServer::Operated(reply),
        Err(refusal) => FromServer::Refused(refusal),
    };
    turn.send(route.conn, route.id, message);
}
