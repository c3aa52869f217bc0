//! The open connections: each one's peer, and when it was last heard.
//!
//! A connection only carries a session. Everything that must survive a reconnect belongs to the session.

use std::collections::BTreeMap;

use csnap_proto::limits::{CONNECTIONS_MAX, HANDSHAKE_MS_MAX};
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::owner::Consent;
use csnap_proto::message::policy::Actor;
use csnap_proto::message::volume::{Attach, CLIENT_RELEASE_MIN, ToServer};
use csnap_proto::{
    Epoch, Frame, FreeBatchId, InstanceId, Name, RequestId, Secret, SessionId, Time, VolumeId,
};

use super::Access;
use crate::core::{CloseReason, Config, ConnId, Output, Turn};
use crate::state::Attached;

/// The client at the other end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) session: SessionId,
    pub(crate) secret: Secret,
    pub(crate) instance: InstanceId,
    pub(crate) node: Name,
    pub(crate) pid: u32,
    pub(crate) attached: Attached,
    /// The client releases its volume when another one asks for it.
    pub(crate) hands_over: bool,
}

#[derive(Debug)]
pub(super) struct Connection {
    /// `None` until the client has identified.
    pub(super) peer: Option<Peer>,

    /// The user name that an operator gave, for the history.
    pub(super) user: Option<String>,
    pub(super) wants_obstacles: bool,
    /// `None` counts as withheld. Such a peer gets a refusal in place of the list of losses.
    pub(super) consent: Option<Consent>,
    pub(super) is_of_last_release: bool,
    pub(super) heard: Time,
    /// The highest batch of freed locations that the client was told to forget.
    pub(super) told: FreeBatchId,
}

/// All open connections, with an index by session.
#[derive(Debug, Default)]
pub(super) struct Connections {
    all: BTreeMap<ConnId, Connection>,
    by_session: BTreeMap<SessionId, ConnId>,
}

impl Connections {
    pub(super) fn get(&self, conn: ConnId) -> Option<&Connection> {
        self.all.get(&conn)
    }

    pub(super) fn get_mut(&mut self, conn: ConnId) -> Option<&mut Connection> {
        self.all.get_mut(&conn)
    }

    pub(super) fn peer(&self, conn: ConnId) -> Option<&Peer> {
        self.all.get(&conn)?.peer.as_ref()
    }

    /// The connection on which a session is present.
    pub(super) fn of_session(&self, session: SessionId) -> Option<ConnId> {
        self.by_session.get(&session).copied()
    }

    /// Binds a connection to its peer. Returns the session's older connection, if it has one.
    pub(super) fn identify(&mut self, conn: ConnId, peer: Peer) -> Option<ConnId> {
        let older = self.by_session.insert(peer.session, conn).filter(|&older| older != conn);
        let connection = self.all.get_mut(&conn).expect("it has just sent a frame");
        assert!(connection.peer.replace(peer).is_none(), "a connection identifies once");
        older
    }

    fn remove(&mut self, conn: ConnId) -> Option<Connection> {
        let connection = self.all.remove(&conn)?;
        if let Some(peer) = &connection.peer
            && self.by_session.get(&peer.session) == Some(&conn)
        {
            self.by_session.remove(&peer.session);
        }
        Some(connection)
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.all.len() <= CONNECTIONS_MAX, "connections are bounded");
        let identified = self.all.values().filter(|connection| connection.peer.is_some());
        assert_eq!(identified.count(), self.by_session.len(), "a session has at most one connection");
        for (session, conn) in &self.by_session {
            assert_eq!(
                self.peer(*conn).map(|peer| peer.session),
                Some(*session),
                "a connection has one session"
            );
        }
    }

    fn timeout(connection: &Connection, config: &Config) -> std::time::Duration {
        match connection.peer {
            Some(_) => config.client_lease,
            None => std::time::Duration::from_millis(HANDSHAKE_MS_MAX),
        }
    }

    /// When the first connection times out. Every peer renews several times in a lease, so this pass is rare.
    pub(super) fn next_deadline(&self, config: &Config) -> Option<Time> {
        self.all.values().map(|c| c.heard.after(Self::timeout(c, config))).min()
    }

    fn silent(&self, now: Time, config: &Config) -> Vec<ConnId> {
        let late = |c: &Connection| c.heard.after(Self::timeout(c, config)) <= now;
        self.all.iter().filter(|(_, c)| late(c)).map(|(&conn, _)| conn).collect()
    }
}

impl Access {
    pub(crate) fn on_accepted(&mut self, turn: &Turn, conn: ConnId, out: &mut Vec<Output>) {
        let full = self.connections.all.len() >= CONNECTIONS_MAX;
        if turn.is_draining() || full {
            // A client that a draining server turns away asks the next server.
            out.push(Output::Close { conn, reason: full.then_some(CloseReason::TooMany) });
            return;
        }
        let connection = Connection {
            peer: None,

            user: None,
            wants_obstacles: false,
            consent: None,

            is_of_last_release: false,
            heard: turn.now(),
            told: FreeBatchId(0),
        };
        assert!(self.connections.all.insert(conn, connection).is_none(), "the shell never reuses a number");
    }

    /// Any frame renews the lease, also one that has to wait for a page of the map.
    pub(crate) fn on_heard(&mut self, turn: &Turn, conn: ConnId) {
        if let Some(connection) = self.connections.get_mut(conn).filter(|_| !turn.is_draining()) {
            connection.heard = turn.now();
        }
    }

    /// Whether a frame is to be handled. A peer that breaks the order of the protocol is disconnected.
    pub(crate) fn accepts(&mut self, turn: &mut Turn, conn: ConnId, frame: &Frame<ToServer>) -> bool {
        // The peer of a draining server asks the next server again.
        let Some(connection) = self.connections.get_mut(conn).filter(|_| !turn.is_draining()) else {
            return false;
        };
        connection.is_of_last_release |= frame.term == CLIENT_RELEASE_MIN;

        if frame.id == RequestId(0) {
            // Unnumbered requests would not count against the limit of unanswered ones.
            turn.disconnect(conn, Some(CloseReason::Unnumbered));
            return false;
        }
        let reason = match (connection.peer.is_some(), &frame.message) {
            // An operator and a lender read no data, and so name no release.
            (false, ToServer::Identify(identify))
                if !matches!(identify.attach, Attach::Operator | Attach::Lender(_))
                    && frame.term < CLIENT_RELEASE_MIN =>
            {
                // A refusal would fail the guest's requests. Without one, the guest waits until its exporter is upgraded.
                turn.disconnect(conn, Some(CloseReason::TooOld));
                return false;
            }
            (true, ToServer::Identify(_)) => CloseReason::IdentifiedTwice,
            (false, ToServer::Identify(_)) | (true, _) => return true,
            (false, _) => CloseReason::NotIdentified,
        };
        turn.refuse(
            conn,
            frame.id,
            RefusalKind::Invalid,
            "a connection starts with one Identify, and has no other",
        );
        turn.disconnect(conn, Some(reason));
        false
    }

    /// Forgets a connection, and returns its peer if it had identified. The session lives on.
    pub(crate) fn remove_connection(&mut self, turn: &Turn, conn: ConnId) -> Option<Peer> {
        let connection = self.connections.remove(conn)?;
        let peer = connection.peer?;
        if turn.state().session(peer.session).is_some() {
            self.leases.on_disconnected(peer.session, connection.heard);
        }
        Some(peer)
    }

    /// The connections that have been silent for too long, each with the reason to log.
    pub(crate) fn silent_connections(&self, turn: &Turn) -> Vec<(ConnId, Option<CloseReason>)> {
        let reason = |conn| match self.peer(conn).map(|peer| peer.attached) {
            // An exporter uses its operator connection only for look-ups, and makes a new one when it needs to.
            Some(Attached::Operator) => None,
            Some(_) => Some(CloseReason::Silent),
            None => Some(CloseReason::Unidentified),
        };
        self.connections
            .silent(turn.now(), turn.config())
            .into_iter()
            .map(|conn| (conn, reason(conn)))
            .collect()
    }

    pub(crate) fn next_silence(&self, turn: &Turn) -> Option<Time> {
        self.connections.next_deadline(turn.config())
    }

    pub(crate) fn peer(&self, conn: ConnId) -> Option<&Peer> {
        self.connections.peer(conn)
    }

    /// `None` while the session is absent.
    pub(crate) fn connection_of(&self, session: SessionId) -> Option<ConnId> {
        self.connections.of_session(session)
    }

    pub(crate) fn connections_reading(&self, volume: VolumeId, epoch: Epoch) -> Vec<ConnId> {
        let reads = |peer: &Peer| peer.attached.snapshot() == Some((volume, epoch));
        self.connections.all.keys().copied().filter(|conn| self.peer(*conn).is_some_and(reads)).collect()
    }

    pub(crate) fn consent_of(&self, conn: ConnId) -> Option<Consent> {
        self.connections.get(conn)?.consent
    }

    pub(crate) fn wants_obstacles(&self, conn: ConnId) -> bool {
        self.connections.get(conn).is_some_and(|connection| connection.wants_obstacles)
    }

    pub(crate) fn set_user(&mut self, session: SessionId, user: String) {
        if let Some(connection) = self.connection_of(session).and_then(|conn| self.connections.get_mut(conn))
        {
            connection.user = Some(user);
        }
    }

    /// Whom the history names for the requests on this connection.
    pub(crate) fn actor_of(&self, conn: ConnId) -> Option<Actor> {
        let Connection { peer, user, .. } = self.connections.get(conn)?;
        peer.as_ref().map(|peer| Actor::Operator {
            user: user.clone(),
            node: peer.node.clone(),
            pid: peer.pid,
        })
    }

    /// The volume that the session of this connection writes.
    pub(crate) fn writes_to(&self, conn: ConnId) -> Option<VolumeId> {
        self.peer(conn)?.attached.writes()
    }
}
