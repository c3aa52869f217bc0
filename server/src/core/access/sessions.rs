//! The life of a session after it was admitted: opening, renewing and ending it.
//!
//! A session outlives its connections and its servers. It ends by its own release, when an agent confirms that its process has exited
//! and its I/O has finished, or when it is [fenced](super::fencing). A timeout ends only operators' sessions, which do no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use csnap_proto::limits::SESSIONS_MAX;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::{Forget, FromServer};
use csnap_proto::{Epoch, FreeBatchId, MULTI, RequestId, SHARED, SessionId, VolumeId};

use super::Access;
use super::connections::Peer;
use crate::core::turn::{News, Turn};
use crate::core::{ConnId, Outcome};
use crate::state::{Attached, Record, Session, Volume};

/// An absent operator's session is kept this long, in case it sends a request again.
const OPERATOR_KEPT_FOR: Duration = Duration::from_secs(600);

/// The most batches in one `Renewed`. If there are more, the last entry tells the client to forget everything.
const FORGETS_PER_RENEW_MAX: usize = 16;

/// The most operator sessions. They must leave room for the sessions that attach volumes.
const OPERATORS_MAX: usize = SESSIONS_MAX / 4;

/// With more extents than this, a quarter of a frame, the client is told to forget everything.
const EXTENTS_PER_FORGET_MAX: usize = 8192;

impl Access {
    pub(super) fn open_session(&self, turn: &mut Turn, peer: &Peer) {
        turn.record(Record::SessionOpen {
            session: peer.session,
            secret: peer.secret,
            instance: peer.instance,
            node: peer.node.clone(),
            pid: peer.pid,
            attached: peer.attached,
            opened: turn.wall(),
        });
    }

    /// An exporter that replaces another resumes its sessions that do no I/O. They must not end when the old process does.
    pub(super) fn inherit_session(&self, turn: &mut Turn, peer: &Peer) {
        let is_another_process = |known: &Session| known.instance != peer.instance && known.node == peer.node;
        if peer.attached.may_be_inherited()
            && turn.state().session(peer.session).is_some_and(is_another_process)
        {
            turn.record(Record::SessionInherited {
                session: peer.session,
                instance: peer.instance,
                pid: peer.pid,
            });
        }
    }

    /// An operator's session is recorded with its first change, so queries write nothing to the journal.
    pub(crate) fn open_operator_session(&self, turn: &mut Turn, peer: &Peer) -> Outcome<()> {
        if turn.state().session(peer.session).is_some() {
            return Ok(());
        }
        if turn.state().operator_count() >= OPERATORS_MAX {
            let reason = "too many operator sessions are open; abandoned ones \
                          expire within minutes, so try again later";
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        self.open_session(turn, peer);
        Ok(())
    }

    pub(crate) fn on_renew(
        &mut self,
        turn: &mut Turn,
        conn: ConnId,
        id: RequestId,
        forgotten: FreeBatchId,
        all_unique: bool,
    ) {
        let Some(peer) = self.peer(conn).cloned() else { return };
        let told = self.connections.get(conn).map_or(FreeBatchId(0), |c| c.told);
        let confirmed = turn.state().session(peer.session).map(|s| s.confirmed);
        // A client can confirm only what it was told on this connection.
        if confirmed.is_some_and(|confirmed| forgotten > confirmed) && forgotten <= told {
            turn.record(Record::FreesConfirmed { session: peer.session, upto: forgotten });
        }
        let forget = forgets(turn, peer.session, told);
        if let (Some(last), Some(connection)) = (forget.last(), self.connections.get_mut(conn)) {
            connection.told = last.batch;
        }
        let epoch = match peer.attached.snapshot() {
            Some((_, epoch)) => Some(epoch),
            None => peer.attached.writes().and_then(|volume| Some(turn.state().volume(volume)?.epoch)),
        };
        let epoch = epoch.unwrap_or(Epoch(0));
        turn.send(conn, id, FromServer::Renewed { forget, all_unique, epoch });
    }

    /// Ends a session. The caller knows that none of its I/O is in flight, or that its node is fenced.
    pub(crate) fn end_session(&mut self, turn: &mut Turn, session: SessionId) {
        let Some(attached) = turn.state().session(session).map(|s| s.attached) else { return };
        // A fence may end more sessions than a batch holds. If only some of the ends become durable, the repeated request finds
        // the rest.
        turn.split_batch();
        turn.record(Record::SessionEnd { session });
        self.leases.on_session_ended(session);
        if attached != Attached::Operator {
            self.ended.ended(session);
        }
        match attached {
            Attached::Operator => end_imports(turn, session),
            Attached::Writer(volume) | Attached::Multi(volume) => {
                let importer_gone = turn
                    .state()
                    .volume(volume)
                    .and_then(|v| v.importer)
                    .is_some_and(|s| turn.state().session(s).is_none());
                if importer_gone && turn.state().youngest_live_snapshot(volume).is_none() {
                    turn.record(Record::VolumeDelete { volume });
                }
                self.handovers.end(volume, turn.now());
            }
            Attached::LockingSnapshot(..) | Attached::Snapshot(..) | Attached::Lender(_) => {}
        }
        turn.announce(News::SessionEnded(session, attached));
    }

    /// Ends the sessions of operators that have been absent for long. They hold nothing but stored results.
    pub(crate) fn sweep_operators(&mut self, turn: &mut Turn) {
        let operators = turn.state().sessions().filter(|session| session.attached == Attached::Operator);
        let absent: BTreeSet<SessionId> =
            operators.map(|session| session.id).filter(|id| self.connection_of(*id).is_none()).collect();
        self.absent_operators.retain(|id, _| absent.contains(id));
        for id in absent {
            if self.absent_operators.entry(id).or_insert(turn.now()).after(OPERATOR_KEPT_FOR) <= turn.now() {
                self.absent_operators.remove(&id);
                self.end_session(turn, id);
            }
        }
    }

    /// Whether the volume is blocked for a process that has ended, or that is absent and has nothing attached.
    pub(crate) fn is_interrupted(&self, turn: &Turn, volume: &Volume) -> bool {
        let is_absent = |by: &Session| {
            self.connection_of(by.id).is_none()
                && self
                    .absent_operators
                    .get(&by.id)
                    .is_some_and(|since| since.after(turn.config().client_lease) <= turn.now())
        };
        volume.restoring.is_some()
            && turn.state().writer_of(volume.id).is_none()
            && turn.restorer_of(volume).is_none_or(is_absent)
    }

    /// Refuses if a delete would take the snapshot from a reader. One that has clones stays for its readers too.
    pub(crate) fn check_unread(&self, turn: &Turn, volume: VolumeId, epoch: Epoch) -> Outcome<()> {
        let guests = &self.ownership(turn, (volume, Some(epoch))).owners;
        let guest = guests.iter().find(|guest| !self.leases.is_node_silent(&guest.node, turn.now()));
        let readers: Vec<String> = turn
            .state()
            .readers_of(volume, epoch)
            .map(|s| format!("node {} (pid {})", s.node, s.pid))
            .collect();
        if readers.is_empty() && guest.is_none() || turn.state().clones_of(volume, epoch).next().is_some() {
            return Ok(());
        }
        let target = turn.target(volume, epoch).expect("the caller looked it up");
        let reason = match guest {
            Some(guest) => format!("{target} is attached by {guest}; detach it"),
            None => format!("{target} is attached on {}; detach it", readers.join(", ")),
        };
        Err(Refusal::new(RefusalKind::Busy, reason))
    }

    pub(crate) fn held_by(&self, turn: &Turn, name: &str, holder: &Session) -> Refusal {
        let (state, hint) = match self.connection_of(holder.id) {
            Some(_) => ("attached", "detach it first".to_owned()),
            None => ("attached by a lost client", self.cure_for_lost(turn, &holder.node)),
        };
        let how = match holder.attached {
            Attached::Multi(_) => MULTI,
            _ if self.hands_over(holder) => SHARED,
            _ => "",
        };
        let guest = match holder.attached {
            Attached::Writer(volume) | Attached::Multi(volume) | Attached::Lender(volume) => {
                self.for_guest(turn, volume, Some(&holder.node))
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
}

fn forgets(turn: &Turn, session: SessionId, told: FreeBatchId) -> Vec<Forget> {
    let mut batches = turn.state().unconfirmed_frees(session).filter(|(batch, _)| *batch > told);
    let forget = |(batch, extents): (FreeBatchId, &[csnap_proto::StoreExtent])| {
        let too_many = extents.len() > EXTENTS_PER_FORGET_MAX / FORGETS_PER_RENEW_MAX;
        Forget { batch, extents: if too_many { Vec::new() } else { extents.to_vec() } }
    };
    let mut forgets: Vec<Forget> = batches.by_ref().take(FORGETS_PER_RENEW_MAX - 1).map(forget).collect();
    forgets.extend(batches.last().map(|(batch, _)| Forget { batch, extents: Vec::new() }));
    forgets
}

/// Deletes the unfinished imports of an operator whose session has ended.
fn end_imports(turn: &mut Turn, importer: SessionId) {
    let orphans: Vec<VolumeId> = turn.state().imports_of(importer).collect();
    for volume in orphans {
        if turn.state().writer_of(volume).is_none() && turn.state().youngest_live_snapshot(volume).is_none() {
            turn.record(Record::VolumeDelete { volume });
        }
    }
}
