//! Sessions: who may attach what, who comes back, who is gone for good.
//!
//! A session outlives its connections and its servers. It ends by its own Release, or because somebody *knows* that
//! its process is dead with its I/O returned (the agent that reaped it), or because it is
//! [fenced](super::fencing). A timeout ends nothing: an absent writer keeps its volume.

use std::collections::BTreeSet;

use csnap_proto::limits::{MULTI_BLOCK_BYTES, SESSIONS_MAX, WRITERS_MAX};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::owner::Access;
use csnap_proto::message::volume::{Attach, Forget, FromServer, Geometry, Identify, IdentifyOk};
use csnap_proto::{
    Epoch, Feature, FreeBatchId, InstanceId, MULTI, Name, RequestId, SHARED, SessionId, Target, VolumeId,
};

use super::connection::Peer;
use super::owners::Act;
use super::{CloseReason, ConnId, Out, ServerCore};
use crate::state::{Attached, Record, Session};

/// Batches in one Renewed; if there are more, the last one stands for them all, and says to forget everything.
const FORGETS_PER_RENEW_MAX: usize = 16;

/// Operators' sessions at once. Most end with their command, the others by the sweep; they hold nothing but results, and must
/// not take the places of those who attach volumes.
const OPERATORS_MAX: usize = SESSIONS_MAX / 4;

/// Extents in one Forget beyond which the client is told to forget everything: a quarter of a frame.
const EXTENTS_PER_FORGET_MAX: usize = 8192;

impl ServerCore {
    pub(super) fn on_identify(&mut self, conn: ConnId, id: RequestId, mut identify: Identify, out: Out) {
        if let Err(refusal) = self.check_may_identify(conn) {
            self.send(conn, id, FromServer::Refused(refusal));
            return self
                .part_with(conn, Some(CloseReason::Unauthenticated("it sent no credentials".to_owned())));
        }
        // A new guest has made its way when it became an owner.
        let (newcomer, announces_writes) = match &identify.attach {
            Attach::Owned { access, owners, .. } => {
                (owners.is_empty().then_some(*access), *access != Access::Multi)
            }
            Attach::Tool { access, .. } => (None, *access != Access::Multi),
            Attach::Multi(_) => (Some(Access::Multi), false),
            _ => (Some(Access::Plain), false),
        };
        let tool = self.tool_attach(&identify);
        let owned = self
            .resolve_owned(&mut identify)
            .and_then(|()| self.make_receiver_park(&identify))
            .and_then(|()| tool.map_or(Ok(()), |tool| self.make_way_for_tool(tool, &identify.node)));
        let is_owned = owned.is_ok();
        if let Attach::Writer(name) | Attach::InTurn(name) | Attach::Multi(name) = &identify.attach
            && is_owned
            && tool.is_none()
            && self.state.session(identify.session).is_none()
            && identify.cached_epoch.is_none()
            && let Ok(volume) = self.volume_id(name)
        {
            newcomer.into_iter().for_each(|access| self.evict_for(volume, access));
            self.take_from_lost_nodes(volume, &identify.node);
        }
        let attached = match owned.and_then(|()| self.admit(&identify)) {
            Ok(attached) => attached,
            Err(refusal) => {
                let refusal = match tool {
                    Some(tool) => self.refusal_for_tool(tool, &identify.node, refusal),
                    None => refusal,
                };
                let asks_often = matches!(identify.attach, Attach::InTurn(_) | Attach::Lent(_))
                    || tool.is_some()
                    || refusal.kind == RefusalKind::Later;
                let reason = (!asks_often).then_some(CloseReason::Refused);
                if refusal.kind != RefusalKind::Denied && self.over.check(&identify).is_ok() {
                    if is_owned {
                        self.ask_for(&identify);
                    }
                    self.over.refused(identify.session, &refusal);
                }
                self.send(conn, id, FromServer::Refused(refusal));
                return self.part_with(conn, reason);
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
        if attached != Attached::Operator && self.state.session(peer.session).is_none() {
            match attached {
                Attached::Writer(volume) => self.in_turn.attach(volume, peer.hands_over),
                Attached::Multi(_) => self.claims.open(peer.session),
                _ => {}
            }
            attached
                .writes()
                .into_iter()
                .for_each(|volume| self.on_writer_attached(volume, &peer, announces_writes));
            self.open_session(&peer);
        }
        self.inherit_session(&peer);
        if attached.locks().is_some() {
            self.expect_upload(peer.session);
        }
        if let Some(older) = self.connections.identify(conn, peer) {
            self.drop_connection(older, CloseReason::Superseded, out);
        }
        self.welcome(conn, id, attached);
        self.repeat_recalls(identify.session);
    }

    fn make_receiver_park(&mut self, identify: &Identify) -> Result<(), Refusal> {
        let (Attach::Writer(name) | Attach::InTurn(name) | Attach::Multi(name)) = &identify.attach else {
            return Ok(());
        };
        match self.volume_id(name) {
            Ok(volume) if self.state.session(identify.session).is_none() => {
                self.check_not_receiving(volume, identify.instance, true)
            }
            _ => Ok(()),
        }
    }

    /// Whether the session may come, and what it has attached.
    fn admit(&self, identify: &Identify) -> Result<Attached, Refusal> {
        if let Some(known) = self.state.session(identify.session) {
            let same = known.secret == identify.secret;
            return if same { Ok(known.attached) } else { Err(denied()) };
        }
        if let Some(conn) = self.connections.of_session(identify.session) {
            let same = self.connections.peer(conn).is_some_and(|peer| peer.secret == identify.secret);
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
            self.over.check(identify)?;
            if self.state.sessions().count() >= SESSIONS_MAX {
                let reason = "too many sessions are open; csnap status lists the attachments";
                return Err(Refusal::new(RefusalKind::Busy, reason));
            }
        }
        match &identify.attach {
            Attach::Operator => Ok(Attached::Operator),
            Attach::Base(base) => match self.state.snapshot(base.volume, base.epoch) {
                Some(_) => Ok(Attached::Snapshot(base.volume, base.epoch)),
                None => Err(Refusal::new(RefusalKind::NotFound, "the snapshot no longer exists")),
            },
            Attach::Snapshot(target) => self.snapshot_id(target).map(|(v, e)| Attached::Snapshot(v, e)),
            Attach::LockingSnapshot(target) => {
                self.snapshot_id(target).map(|(v, e)| Attached::LockingSnapshot(v, e))
            }
            Attach::Writer(name) | Attach::InTurn(name) | Attach::Multi(name) => {
                self.admit_writer(self.volume_id(name)?, identify)
            }
            Attach::Lender(volume) => self.admit_lender(*volume, identify),
            Attach::Lent(volume) | Attach::Owned { volume, .. } | Attach::Tool { volume, .. } => {
                self.admit_writer(*volume, identify)
            }
        }
    }

    /// Whether a new session may write a volume.
    fn admit_writer(&self, volume: VolumeId, identify: &Identify) -> Result<Attached, Refusal> {
        let gone = || Refusal::new(RefusalKind::NotFound, "the volume no longer exists");
        let of = self.state.volume(volume).ok_or_else(gone)?;
        let name = &of.name;
        self.check_not_doomed(volume)?;
        self.check_import(volume, identify)?;
        self.check_restored(volume, identify)?;
        self.check_draft(volume, identify.instance)?;
        self.check_not_lent(of, identify)?;
        let attached = match (&identify.attach, self.state.writer_of(volume)) {
            (Attach::Multi(_), _) => self.admit_beside(volume, name, &identify.node),
            (_, None) if self.in_turn.is_for_another(volume, identify.instance, self.now) => {
                let reason = format!("{name} is being handed over to a client that asked earlier; try again");
                Err(Refusal::new(RefusalKind::Busy, reason))
            }
            (Attach::InTurn(_), None) => Ok(Attached::Writer(volume)),
            (_, None) => self.check_free(volume).map(|()| Attached::Writer(volume)),
            (Attach::InTurn(_), Some(holder)) if self.keeps(holder) => {
                let held = self.held_by(name.as_str(), holder).reason;
                let reason =
                    format!("{held} (it is not attached as {name}+shared, so it cannot be handed over)");
                Err(Refusal::new(RefusalKind::Invalid, reason))
            }
            (_, Some(holder)) => Err(self.held_by(name.as_str(), holder)),
        }?;
        let access = match identify.attach {
            Attach::InTurn(_) => Access::Movable,
            Attach::Multi(_) => Access::Multi,
            _ => Access::Plain,
        };
        // The process that rolls a volume back was admitted when it blocked the volume.
        if of.restoring.is_none() {
            self.check_owners((volume, None), Act::Attach(&identify.node, access))?;
        }
        Ok(attached)
    }

    /// Whether a node may write a volume beside those that do.
    fn admit_beside(&self, volume: VolumeId, name: &Name, node: &Name) -> Result<Attached, Refusal> {
        let attached = Attached::Multi(volume);
        // What a guest sends again to a new exporter must not be overtaken by what the one before has left in flight.
        let in_the_way = |writer: &&Session| writer.attached != attached || writer.node == *node;
        if let Some(holder) = self.state.writers_of(volume).find(in_the_way) {
            return Err(self.held_by(name.as_str(), holder));
        }
        self.check_free(volume)?;
        if self.state.writers_of(volume).count() >= WRITERS_MAX {
            let reason =
                format!("{name} already has the maximum of {WRITERS_MAX} writers; detach it on one node");
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        if self.state.volume(volume).is_some_and(|of| !of.size_bytes.is_multiple_of(MULTI_BLOCK_BYTES.into()))
        {
            let reason = format!(
                "multi-writer access needs whole blocks; resize {name} to a multiple of {MULTI_BLOCK_BYTES} \
                 bytes"
            );
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        Ok(attached)
    }

    /// A volume that is being imported is its importer's alone.
    fn check_import(&self, volume: VolumeId, identify: &Identify) -> Result<(), Refusal> {
        let importer = self.state.volume(volume).and_then(|v| v.importer).and_then(|s| self.state.session(s));
        match importer {
            Some(importer) if importer.instance != identify.instance => Err(Refusal::new(
                RefusalKind::Busy,
                format!("the volume is being imported on node {}", importer.node),
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn held_by(&self, name: &str, holder: &Session) -> Refusal {
        let (state, hint) = match self.connections.of_session(holder.id) {
            Some(_) => ("attached", "detach it first".to_owned()),
            None => ("attached by a lost client", self.cure_for_lost(&holder.node)),
        };
        let how = match holder.attached {
            Attached::Multi(_) => MULTI,
            _ if self.hands_over(holder) => SHARED,
            _ => "",
        };
        let guest = match holder.attached {
            Attached::Writer(volume) | Attached::Multi(volume) | Attached::Lender(volume) => {
                self.for_guest(volume, Some(&holder.node))
            }
            _ => String::new(),
        };
        let whose = if guest.is_empty() { "" } else { "exporter " };
        let reason = format!(
            "{name}{how} is {state} on node {} ({whose}pid {}){guest}; {hint}",
            holder.node, holder.pid
        );
        Refusal::new(RefusalKind::Busy, reason)
    }

    fn open_session(&mut self, peer: &Peer) {
        self.record(Record::SessionOpen {
            session: peer.session,
            secret: peer.secret,
            instance: peer.instance,
            node: peer.node.clone(),
            pid: peer.pid,
            attached: peer.attached,
            opened: self.wall,
        });
    }

    /// An exporter that replaces another resumes its sessions that do no I/O. They must not end when the old process does.
    fn inherit_session(&mut self, peer: &Peer) {
        let is_another_process = |known: &Session| known.instance != peer.instance && known.node == peer.node;
        if peer.attached.may_be_inherited()
            && self.features.has(Feature::Policies)
            && self.state.session(peer.session).is_some_and(is_another_process)
        {
            self.record(Record::SessionInherited {
                session: peer.session,
                instance: peer.instance,
                pid: peer.pid,
            });
        }
    }

    /// Operators' sessions are recorded with their first change: asking leaves no trace.
    pub(super) fn open_operator_session(&mut self, peer: &Peer) -> Result<(), Refusal> {
        if self.state.session(peer.session).is_some() {
            return Ok(());
        }
        if self.state.operator_count() >= OPERATORS_MAX {
            let reason = "too many operator sessions are open; abandoned ones \
                          expire within minutes, so try again later";
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        self.open_session(peer);
        Ok(())
    }

    /// Tells a client what it attached. Outside a drain this is also the Resume: the client may write again.
    fn welcome(&mut self, conn: ConnId, id: RequestId, attached: Attached) {
        let lease_ms = u64::try_from(self.config.client_lease.as_millis()).unwrap_or(u64::MAX);
        let mut answer = IdentifyOk {
            geometry: None,
            epoch: Epoch(0),
            all_unique: false,
            lease_ms,
            advice_follows: false,
        };
        match attached {
            Attached::Lender(_) | Attached::Operator => {}
            Attached::Writer(volume) | Attached::Multi(volume) => {
                answer.geometry = self.geometry(volume, None);
                answer.epoch = self.state.volume(volume).map_or(Epoch(0), |v| v.epoch);
                answer.all_unique = self.is_all_unique(volume);
                answer.advice_follows = self.creates.is_active(volume);
            }
            Attached::Snapshot(volume, epoch) | Attached::LockingSnapshot(volume, epoch) => {
                answer.geometry = self.geometry(volume, Some(epoch));
                answer.epoch = epoch;
            }
        }
        let advice_follows = answer.advice_follows;
        let gone = attached.snapshot().is_some() && answer.geometry.is_none();
        self.send(conn, id, FromServer::IdentifyOk(answer));
        if self.connections.get(conn).is_some_and(|connection| connection.asks_unmapped) {
            self.send(conn, RequestId(0), FromServer::AnswersUnmapped);
        }
        attached.writes().into_iter().for_each(|volume| self.tell_limit(conn, volume));
        match attached.writes() {
            Some(volume) if advice_follows => self.advise_newcomer(volume, conn),
            // Not a refusal: the session still has to say that it forgot what it knew of the store.
            _ if gone => self.send(conn, RequestId(0), FromServer::SnapshotGone),
            _ => {}
        }
    }

    fn geometry(&self, volume: VolumeId, epoch: Option<Epoch>) -> Option<Geometry> {
        let v = self.state.volume(volume)?;
        let snapshot = match epoch {
            None => None,
            Some(epoch) => Some(self.state.snapshot(volume, epoch)?),
        };
        let head = self.head_of(v);
        let target = Target { volume: v.name.clone(), snapshot: snapshot.map(|s| s.name.clone()) };
        let size_bytes = snapshot.map_or(v.size_bytes, |s| s.size_bytes);
        Some(Geometry { volume, snapshot: epoch, target, size_bytes, chunk: v.chunk, head })
    }

    /// The volume that the session of this connection writes.
    pub(super) fn writes_to(&self, conn: ConnId) -> Option<VolumeId> {
        self.connections.peer(conn)?.attached.writes()
    }

    pub(super) fn on_renew(&mut self, conn: ConnId, id: RequestId, forgotten: FreeBatchId) {
        let Some(peer) = self.connections.peer(conn).cloned() else { return };
        let told = self.connections.get(conn).map_or(FreeBatchId(0), |c| c.told);
        let confirmed = self.state.session(peer.session).map(|s| s.confirmed);
        // A client confirms what it was told on this connection; anything else is not believed.
        if confirmed.is_some_and(|confirmed| forgotten > confirmed) && forgotten <= told {
            self.record(Record::FreesConfirmed { session: peer.session, upto: forgotten });
        }
        let forget = self.forgets(peer.session, told);
        if let (Some(last), Some(connection)) = (forget.last(), self.connections.get_mut(conn)) {
            connection.told = last.batch;
        }
        let (epoch, all_unique) = match peer.attached {
            Attached::Writer(v) | Attached::Multi(v) => {
                (self.state.volume(v).map(|v| v.epoch), self.is_all_unique(v))
            }
            Attached::Snapshot(_, epoch) | Attached::LockingSnapshot(_, epoch) => (Some(epoch), false),
            Attached::Lender(_) | Attached::Operator => (None, false),
        };
        let epoch = epoch.unwrap_or(Epoch(0));
        self.send(conn, id, FromServer::Renewed { forget, all_unique, epoch });
    }

    fn forgets(&self, session: SessionId, told: FreeBatchId) -> Vec<Forget> {
        let mut batches = self.state.unconfirmed_frees(session).filter(|(batch, _)| *batch > told);
        let forget = |(batch, extents): (FreeBatchId, &[csnap_proto::StoreExtent])| {
            let too_many = extents.len() > EXTENTS_PER_FORGET_MAX / FORGETS_PER_RENEW_MAX;
            Forget { batch, extents: if too_many { Vec::new() } else { extents.to_vec() } }
        };
        let mut forgets: Vec<Forget> = batches.by_ref().take(FORGETS_PER_RENEW_MAX - 1).map(forget).collect();
        forgets.extend(batches.last().map(|(batch, _)| Forget { batch, extents: Vec::new() }));
        forgets
    }

    pub(super) fn on_release(&mut self, conn: ConnId, id: RequestId) {
        let Some(session) = self.connections.peer(conn).map(|peer| peer.session) else { return };
        self.end_session(session);
        self.send(conn, id, FromServer::Released);
        self.part_with(conn, None);
    }

    /// A head whose lock the agent has not had may still get I/O of the dead process.
    pub(super) fn check_looked_at(
        &self,
        instance: InstanceId,
        looked_at: Vec<VolumeId>,
    ) -> Result<(), Refusal> {
        let looked_at: BTreeSet<VolumeId> = looked_at.into_iter().collect();
        let mut written =
            self.state.sessions().filter(|s| s.instance == instance).filter_map(|s| s.attached.writes());
        let unseen = written.find(|volume| !looked_at.contains(volume) && !self.goes_with_importer(*volume));
        if let Some(volume) = unseen {
            let shown = self.state.volume(volume).map_or_else(|| volume.to_string(), |v| v.name.to_string());
            let reason = format!(
                "the dead process also had {shown} open for writing, and that volume's data file was not \
                 checked; try again"
            );
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        Ok(())
    }

    /// A volume that is being imported is on no list, and ends with the sessions of its importer: nobody else will ever
    /// have its head.
    fn goes_with_importer(&self, volume: VolumeId) -> bool {
        let importing = self.state.volume(volume).is_some_and(|v| v.importer.is_some());
        importing && self.state.youngest_live_snapshot(volume).is_none()
    }

    /// Ends a session that does not end itself, and its connection: nothing that it still says counts.
    pub(super) fn expel(&mut self, session: SessionId) {
        let conn = self.connections.of_session(session);
        self.end_session(session);
        if let Some(conn) = conn {
            self.part_with(conn, Some(CloseReason::SessionEnded));
        }
    }

    /// The session is over: nothing of its I/O is under way, or its node is fenced.
    pub(super) fn end_session(&mut self, session: SessionId) {
        let Some(attached) = self.state.session(session).map(|s| s.attached) else { return };
        // A dead node may end every session that there is. The last end is durable with the answer; where one before it is
        // durable alone, whoever asks again finds the others.
        self.pipeline.part();
        self.record(Record::SessionEnd { session });
        self.leases.on_session_ended(session);
        if attached != Attached::Operator {
            self.over.ended(session);
        }
        match attached {
            Attached::Operator => self.end_imports(session),
            Attached::Writer(volume) | Attached::Multi(volume) => {
                let importer_gone = self
                    .state
                    .volume(volume)
                    .and_then(|v| v.importer)
                    .is_some_and(|s| self.state.session(s).is_none());
                if importer_gone && self.state.youngest_live_snapshot(volume).is_none() {
                    self.record(Record::VolumeDelete { volume });
                }
                self.in_turn.end(volume, self.now);
                self.end_claims(volume, session);
                self.writer_left(volume);
            }
            Attached::LockingSnapshot(volume, _) => self.unlock_all(volume, session),
            Attached::Snapshot(..) | Attached::Lender(_) => {}
        }
    }

    /// Nobody will complete what an operator was importing.
    fn end_imports(&mut self, importer: SessionId) {
        let orphans: Vec<VolumeId> = self.state.imports_of(importer).collect();
        for volume in orphans {
            if self.state.writer_of(volume).is_none() && self.state.youngest_live_snapshot(volume).is_none() {
                self.record(Record::VolumeDelete { volume });
            }
        }
    }
}

fn denied() -> Refusal {
    Refusal::new(RefusalKind::Denied, "the session belongs to another client")
}
