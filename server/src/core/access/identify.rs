//! Decides whether a client may attach a volume or snapshot, or resume its session.

use csnap_proto::limits::{MULTI_BLOCK_BYTES, SESSIONS_MAX, WRITERS_MAX};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::owner::Access as AccessMode;
use csnap_proto::message::policy::Limit;
use csnap_proto::message::volume::{Attach, FromServer, Geometry, Identify, IdentifyOk};
use csnap_proto::{Epoch, Name, RequestId, SessionId, Target, VolumeId};

use super::Access;
use super::connections::Peer;
use super::owner_rules::Act;
use crate::core::{CloseReason, ConnId, Outcome, Turn};
use crate::state::{Attached, Session};

/// A client whose `Identify` was accepted.
pub(crate) struct Admitted {
    pub(crate) session: SessionId,
    pub(crate) attached: Attached,
    /// The session was opened just now, and not resumed.
    pub(crate) is_new: bool,
    /// The session's earlier connection, which must be closed.
    pub(crate) superseded: Option<ConnId>,
}

impl Access {
    /// Admits a client, and opens or resumes its session. A refused client is answered and disconnected.
    pub(crate) fn identify(
        &mut self,
        turn: &mut Turn,
        conn: ConnId,
        id: RequestId,
        mut identify: Identify,
    ) -> Option<Admitted> {
        // An owner has already evicted the silent guests, when it became an owner.
        let (newcomer, announces_writes) = match &identify.attach {
            Attach::Owned { access, owners, .. } => {
                (owners.is_empty().then_some(*access), *access != AccessMode::Multi)
            }
            Attach::Tool { access, .. } => (None, *access != AccessMode::Multi),
            Attach::Multi(_) => (Some(AccessMode::Multi), false),
            _ => (Some(AccessMode::Plain), false),
        };
        let tool = self.tool_attach(turn, &identify);
        let owned = self
            .resolve_owned(turn, &mut identify)
            .and_then(|()| self.make_receiver_park(turn, &identify))
            .and_then(|()| tool.map_or(Ok(()), |tool| self.make_way_for_tool(turn, tool, &identify.node)));
        let is_owned = owned.is_ok();
        if let Attach::Writer(name) | Attach::InTurn(name) | Attach::Multi(name) = &identify.attach
            && is_owned
            && tool.is_none()
            && turn.state().session(identify.session).is_none()
            && identify.cached_epoch.is_none()
            && let Ok(volume) = turn.volume_id(name)
        {
            newcomer.into_iter().for_each(|access| self.evict_for(turn, volume, access));
            self.take_from_lost_nodes(turn, volume, &identify.node);
        }
        let attached = match owned.and_then(|()| self.admit(turn, &identify)) {
            Ok(attached) => attached,
            Err(refusal) => {
                let refusal = match tool {
                    Some(tool) => self.refusal_for_tool(turn, tool, &identify.node, refusal),
                    None => refusal,
                };
                let asks_often = matches!(identify.attach, Attach::InTurn(_) | Attach::Lent(_))
                    || tool.is_some()
                    || refusal.kind == RefusalKind::Later;
                let reason = (!asks_often).then_some(CloseReason::Refused);
                if refusal.kind != RefusalKind::Denied && self.ended.check(&identify).is_ok() {
                    if is_owned {
                        self.ask_for(turn, &identify);
                    }
                    self.ended.refused(identify.session, &refusal);
                }
                turn.send(conn, id, FromServer::Refused(refusal));
                turn.disconnect(conn, reason);
                return None;
            }
        };
        let peer = Peer {
            session: identify.session,
            secret: identify.secret,
            instance: identify.instance,
            node: identify.node,
            pid: identify.pid,
            attached,
            hands_over: matches!(identify.attach, Attach::InTurn(_)),
        };
        let is_new = attached != Attached::Operator && turn.state().session(peer.session).is_none();
        if is_new {
            self.open_attachment(turn, &peer, announces_writes);
        }
        self.inherit_session(turn, &peer);
        let superseded = self.connections.identify(conn, peer);
        Some(Admitted { session: identify.session, attached, is_new, superseded })
    }

    fn open_attachment(&mut self, turn: &mut Turn, peer: &Peer, announces_writes: bool) {
        if let Some(volume) = peer.attached.writes() {
            for other in turn.state().writers_of(volume) {
                assert!(peer.attached == Attached::Multi(volume), "an exclusive writer is alone");
                assert!(other.attached == peer.attached, "concurrent writers are all multi-writer sessions");
                assert!(other.node != peer.node, "a node has one session for each volume");
            }
            if peer.attached == Attached::Writer(volume) {
                self.handovers.attach(volume, peer.hands_over);
            }
            self.on_writer_attached(turn, volume, peer, announces_writes);
        }
        self.open_session(turn, peer);
    }

    /// Returns what the session has attached, or may attach.
    fn admit(&self, turn: &Turn, identify: &Identify) -> Outcome<Attached> {
        if let Some(known) = turn.state().session(identify.session) {
            let same = known.secret == identify.secret;
            return if same { Ok(known.attached) } else { Err(denied()) };
        }
        if let Some(conn) = self.connection_of(identify.session) {
            let same = self.peer(conn).is_some_and(|peer| peer.secret == identify.secret);
            if !same {
                return Err(denied());
            }
        }
        if identify.cached_epoch.is_some() {
            let reason = "the session has ended: its node was fenced, or its process was declared dead";
            return Err(Refusal::new(RefusalKind::NotFound, reason));
        }
        // An operator's session holds nothing before its first change.
        if identify.attach != Attach::Operator {
            self.ended.check(identify)?;
            if turn.state().sessions().count() >= SESSIONS_MAX {
                let reason = "too many sessions are open; csnap status lists the attachments";
                return Err(Refusal::new(RefusalKind::Busy, reason));
            }
        }
        match &identify.attach {
            Attach::Operator => Ok(Attached::Operator),
            Attach::Base(base) => match turn.state().snapshot(base.volume, base.epoch) {
                Some(_) => Ok(Attached::Snapshot(base.volume, base.epoch)),
                None => Err(Refusal::new(RefusalKind::NotFound, "the snapshot no longer exists")),
            },
            Attach::Snapshot(target) => turn.snapshot_id(target).map(|(v, e)| Attached::Snapshot(v, e)),
            Attach::LockingSnapshot(target) => {
                turn.snapshot_id(target).map(|(v, e)| Attached::LockingSnapshot(v, e))
            }
            Attach::Writer(name) | Attach::InTurn(name) | Attach::Multi(name) => {
                self.admit_writer(turn, turn.volume_id(name)?, identify)
            }
            Attach::Lender(volume) => self.admit_lender(turn, *volume, identify),
            Attach::Lent(volume) | Attach::Owned { volume, .. } | Attach::Tool { volume, .. } => {
                self.admit_writer(turn, *volume, identify)
            }
        }
    }

    /// Whether a new session may write a volume.
    fn admit_writer(&self, turn: &Turn, volume: VolumeId, identify: &Identify) -> Outcome<Attached> {
        let gone = || Refusal::new(RefusalKind::NotFound, "the volume no longer exists");
        let of = turn.state().volume(volume).ok_or_else(gone)?;
        let name = &of.name;
        turn.check_not_deleted(volume)?;
        check_import(turn, volume, identify)?;
        check_restored(turn, volume, identify)?;
        turn.check_draft(volume, identify.instance)?;
        turn.check_may_change(volume, identify.instance)?;
        self.check_not_suspended(turn, of, identify)?;
        let attached = match (&identify.attach, turn.state().writer_of(volume)) {
            (Attach::Multi(_), _) => self.admit_multi_writer(turn, volume, name, &identify.node),
            (_, None) if self.handovers.is_for_another(volume, identify.instance, turn.now()) => {
                let reason = format!("{name} is being handed over to a client that asked earlier; try again");
                Err(Refusal::new(RefusalKind::Busy, reason))
            }
            (Attach::InTurn(_), None) => Ok(Attached::Writer(volume)),
            (_, None) => self.check_free(turn, volume).map(|()| Attached::Writer(volume)),
            (Attach::InTurn(_), Some(holder)) if self.holds_exclusively(holder) => {
                let held = self.held_by(turn, name.as_str(), holder).reason;
                let reason =
                    format!("{held} (it is not attached as {name}+shared, so it cannot be handed over)");
                Err(Refusal::new(RefusalKind::Invalid, reason))
            }
            (_, Some(holder)) => Err(self.held_by(turn, name.as_str(), holder)),
        }?;
        let access = match identify.attach {
            Attach::InTurn(_) => AccessMode::Movable,
            Attach::Multi(_) => AccessMode::Multi,
            _ => AccessMode::Plain,
        };
        // The process that rolls a volume back was admitted when it blocked the volume.
        if of.restoring.is_none() {
            self.check_owners(turn, (volume, None), Act::Attach(&identify.node, access))?;
        }
        Ok(attached)
    }

    /// Whether a node may join the concurrent writers of a volume.
    fn admit_multi_writer(
        &self,
        turn: &Turn,
        volume: VolumeId,
        name: &Name,
        node: &Name,
    ) -> Outcome<Attached> {
        let attached = Attached::Multi(volume);
        // A node has one session, so that an old exporter's writes in flight cannot overtake the guest's resent writes.
        let in_the_way = |writer: &&Session| writer.attached != attached || writer.node == *node;
        if let Some(holder) = turn.state().writers_of(volume).find(in_the_way) {
            return Err(self.held_by(turn, name.as_str(), holder));
        }
        self.check_free(turn, volume)?;
        if turn.state().writers_of(volume).count() >= WRITERS_MAX {
            let reason =
                format!("{name} already has the maximum of {WRITERS_MAX} writers; detach it on one node");
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        if turn
            .state()
            .volume(volume)
            .is_some_and(|of| !of.size_bytes.is_multiple_of(MULTI_BLOCK_BYTES.into()))
        {
            let reason = format!(
                "multi-writer access needs whole blocks; resize {name} to a multiple of {MULTI_BLOCK_BYTES} \
                 bytes"
            );
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        Ok(attached)
    }

    /// Tells an admitted client what it has attached. Unless `advice_follows`, a writer may resume writing.
    pub(crate) fn welcome(
        &mut self,
        turn: &mut Turn,
        conn: ConnId,
        id: RequestId,
        all_unique: bool,
        advice_follows: bool,
    ) {
        let attached = self.peer(conn).expect("it was just admitted").attached;
        let (geometry, epoch) = match attached {
            Attached::Lender(_) | Attached::Operator => (None, Epoch(0)),
            Attached::Writer(volume) | Attached::Multi(volume) => {
                (geometry(turn, volume, None), turn.state().volume(volume).map_or(Epoch(0), |of| of.epoch))
            }
            Attached::Snapshot(volume, epoch) | Attached::LockingSnapshot(volume, epoch) => {
                (geometry(turn, volume, Some(epoch)), epoch)
            }
        };
        let is_gone = attached.snapshot().is_some() && geometry.is_none();
        let lease_ms = u64::try_from(turn.config().client_lease.as_millis()).unwrap_or(u64::MAX);
        turn.send(
            conn,
            id,
            FromServer::IdentifyOk(IdentifyOk { geometry, epoch, all_unique, lease_ms, advice_follows }),
        );
        if self.connections.get(conn).is_some_and(|connection| connection.is_of_last_release) {
            turn.send(conn, RequestId(0), FromServer::AnswersUnmapped);
        }
        let limit = attached.writes().map(|volume| turn.state().policies().limit(volume));
        if let Some(limit) = limit.filter(|limit| *limit != Limit::NONE) {
            turn.send(conn, RequestId(0), FromServer::Limit(limit));
        }
        // The session is not refused, because it must still confirm that it has forgotten its arena locations.
        if is_gone {
            turn.send(conn, RequestId(0), FromServer::SnapshotGone);
        }
    }
}

/// Only the importing process may attach a volume that is being imported.
fn check_import(turn: &Turn, volume: VolumeId, identify: &Identify) -> Outcome<()> {
    let importer = turn.state().volume(volume).and_then(|v| v.importer).and_then(|s| turn.state().session(s));
    match importer {
        Some(importer) if importer.instance != identify.instance => Err(Refusal::new(
            RefusalKind::Busy,
            format!("the volume is being imported on node {}", importer.node),
        )),
        _ => Ok(()),
    }
}

fn geometry(turn: &Turn, volume: VolumeId, epoch: Option<Epoch>) -> Option<Geometry> {
    let v = turn.state().volume(volume)?;
    let snapshot = match epoch {
        None => None,
        Some(epoch) => Some(turn.state().snapshot(volume, epoch)?),
    };
    let head = turn.head_of(v);
    let target = Target { volume: v.name.clone(), snapshot: snapshot.map(|s| s.name.clone()) };
    let size_bytes = snapshot.map_or(v.size_bytes, |s| s.size_bytes);
    Some(Geometry { volume, snapshot: epoch, target, size_bytes, chunk: v.chunk, head })
}

/// Only the process that rolls a volume back may attach it meanwhile.
fn check_restored(turn: &Turn, volume: VolumeId, identify: &Identify) -> Outcome<()> {
    let blocked = turn.state().volume(volume).filter(|v| v.restoring.is_some());
    let Some(volume) = blocked else { return Ok(()) };
    let mine = turn.restorer_of(volume).is_some_and(|by| by.instance == identify.instance);
    if mine { Ok(()) } else { Err(turn.restoring(volume)) }
}

fn denied() -> Refusal {
    Refusal::new(RefusalKind::Denied, "the session belongs to another client")
}
