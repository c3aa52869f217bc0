//! The leader's clients. A change waits for room in the journal, and then for the quorum. A query waits until a majority has confirmed
//! the leader, which takes one round of heartbeats for all queries that came before it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_storage::replicated::protocol::{
    Answer, Call, Change, EXTENTS_MAX, Outcome, PIECE_BYTES, Position, Query, Refusal, Reply, Request,
    SessionId,
};
use raft::ReadState;

use super::admission::{space_of, work_of};
use super::log::cost;
use super::{Canary, ConnId, Output, Store};
use crate::canary::Flaw;
use crate::state::{Command, Named, State};

/// A client within the last so many ticks makes the store busy.
const BUSY_TICKS: u64 = 2;

/// Whom to answer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asker {
    pub(super) conn: ConnId,
    id: u64,
    /// Of a local read.
    pub(super) at_least: Option<Position>,
}

#[derive(Default)]
pub(super) struct Clients {
    /// A client that was redirected is no longer here.
    sessions: BTreeMap<ConnId, SessionId>,
    /// The connections that began with [`Call::Resume`].
    resumed: BTreeSet<ConnId>,
    /// Those that began with [`Call::WantPositions`].
    want_positions: BTreeSet<ConnId>,
    waiting: VecDeque<(Asker, Command)>,
    /// By index; with the outcome, once it is agreed.
    proposed: VecDeque<(u64, Asker, Option<Outcome>)>,
    unconfirmed: Vec<(Asker, Query)>,
    /// The queries of the round under way.
    confirming: Vec<(Asker, Query)>,
    /// Each with the entry that the state must reach first.
    confirmed: VecDeque<(u64, Asker, Query)>,
    round: u64,
    last_request: Option<u64>,
}

impl Clients {
    pub(super) fn add(&mut self, conn: ConnId, session: SessionId) {
        self.sessions.insert(conn, session);
    }

    /// A process may have several connections.
    pub(super) fn count(&self) -> usize {
        BTreeSet::from_iter(self.sessions.values()).len()
    }

    /// It sends everything again.
    pub(super) fn remove(&mut self, conn: ConnId) {
        self.sessions.remove(&conn);
        self.resumed.remove(&conn);
        self.want_positions.remove(&conn);
        self.waiting.retain(|(asker, _)| asker.conn != conn);
        self.unconfirmed.retain(|(asker, _)| asker.conn != conn);
    }

    pub(super) fn on_outcome(&mut self, index: u64, outcome: Option<Outcome>) {
        if let Ok(at) = self.proposed.binary_search_by_key(&index, |(index, ..)| *index) {
            self.proposed[at].2 = outcome;
        }
    }
}

impl Store {
    pub(super) fn is_busy(&self) -> bool {
        self.clients.last_request.is_some_and(|tick| self.ticks < tick + BUSY_TICKS)
    }

    pub(super) fn on_request(&mut self, conn: ConnId, Request { id, call }: Request) {
        let Some(&session) = self.clients.sessions.get(&conn) else { return };
        let asker = Asker { conn, id, at_least: None };
        match call {
            _ if call.bytes() > PIECE_BYTES => self.answer(asker, Err(Refusal::Invalid)),
            Call::WantPositions => _ = self.clients.want_positions.insert(conn),
            Call::LocalRead { file, offset, len, at_least } => {
                self.on_local_read(
                    Asker { at_least: Some(at_least), ..asker },
                    Query::Read { file, offset, len },
                );
            }
            _ if !self.leads() => self.redirect(conn),
            Call::Change { number, answered, change } => {
                self.clients.last_request = Some(self.ticks);
                self.clients
                    .waiting
                    .push_back((asker, Command::Change { session, number, answered, change: Some(change) }));
            }
            Call::Resume => _ = self.clients.resumed.insert(conn),
            Call::Query(query) if self.breaks(Canary::ReadWhenDeposed) => self.on_query(asker, query),
            Call::Query(query) => self.clients.unconfirmed.push((asker, query)),
        }
    }

    pub(super) fn answer(&mut self, Asker { conn, id, .. }: Asker, outcome: Outcome) {
        if self.clients.sessions.contains_key(&conn) {
            let State { group, term, index, .. } = self.state;
            let reply = if self.clients.want_positions.contains(&conn) {
                Reply::OutcomeAt(id, outcome, Position { group, term, index })
            } else {
                Reply::Outcome(id, outcome)
            };
            self.out.push(Output::Reply { conn, reply });
        }
    }

    pub(super) fn is_fenced(&self, asker: Asker) -> bool {
        self.clients.sessions.get(&asker.conn).is_some_and(|session| self.state.is_fenced(*session))
    }

    pub(super) fn is_connected(&self, asker: Asker) -> bool {
        self.clients.sessions.contains_key(&asker.conn)
    }

    pub(super) fn reassure_clients(&mut self) {
        if self.leads() {
            self.out.extend(
                self.clients.sessions.keys().map(|conn| Output::Reply { conn: *conn, reply: Reply::Alive }),
            );
        }
    }

    pub(super) fn redirect(&mut self, conn: ConnId) {
        let leader = self.address_of(self.raft.raft.leader_id);
        self.clients.sessions.remove(&conn);
        self.out.push(Output::Reply { conn, reply: Reply::Redirect(leader) });
    }

    pub(super) fn redirect_clients(&mut self) {
        for conn in Vec::from_iter(self.clients.sessions.keys().copied()) {
            self.redirect(conn);
        }
        self.clients = Clients { round: self.clients.round, ..Clients::default() };
        self.on_group_change_abandoned();
    }

    pub(super) fn propose_changes(&mut self) {
        if self.clients.waiting.is_empty() || !self.can_propose() {
            return;
        }
        let (has_space, mut room) = (self.has_space(), self.room_bytes());
        let (mut askers, mut commands) = (Vec::new(), Vec::new());
        let (mut work, mut space) = (self.room_for_work(), self.room_for_space());
        while let Some((asker, mut command)) =
            self.clients.waiting.pop_front_if(|_| room.min(work).min(space) > 0)
        {
            work = work.saturating_sub(work_of(&command));
            room = room.saturating_sub(cost(&[]));
            if let Command::Change { change, .. } = &mut command
                && let Some(Change::Write { is_urgent, data, .. }) = change
            {
                room = room.saturating_sub(data.len() as u64);
                if has_space[usize::from(*is_urgent)] {
                    space = space.saturating_sub(space_of(data));
                    self.gauge.admitted_bytes += space_of(data);
                } else {
                    *change = None;
                }
            }
            askers.push(asker);
            commands.push(command);
        }
        if !commands.is_empty() {
            let is_write = |command: &Command| {
                matches!(command, Command::Change { change: Some(Change::Write { .. }), .. })
            };
            let assumed = |command| {
                (self.breaks(Canary::AnswerBeforeQuorum) && is_write(command)).then_some(Ok(Answer::Done))
            };
            let outcomes: Vec<_> = commands.iter().map(assumed).collect();
            let first = self.propose(commands).expect("a leader takes proposals");
            self.clients.proposed.extend(
                (first..).zip(askers).zip(outcomes).map(|((index, asker), outcome)| (index, asker, outcome)),
            );
        }
    }

    pub(super) fn answer_changes(&mut self) {
        if self.clients.proposed.is_empty() {
            return;
        }
        let (safe, agreed) = (self.quorum_index(), self.state.index);
        let is_due = |(index, _, outcome): &mut (u64, _, Option<_>)| {
            *index <= safe && (*index <= agreed || outcome.is_some())
        };
        while let Some((_, asker, outcome)) = self.clients.proposed.pop_front_if(is_due) {
            match outcome {
                Some(outcome) => self.answer(asker, outcome),
                // Out of turn. A new connection begins with the change that is missing.
                None if self.is_connected(asker) => self.redirect(asker.conn),
                None => {}
            }
        }
    }

    pub(super) fn begin_confirming(&mut self) {
        let clients = &mut self.clients;
        if clients.confirming.is_empty() && !clients.unconfirmed.is_empty() {
            clients.confirming = std::mem::take(&mut clients.unconfirmed);
            clients.round += 1;
            self.raft.read_index(clients.round.to_le_bytes().to_vec());
        }
    }

    pub(super) fn on_confirmed(&mut self, ReadState { index, request_ctx }: ReadState) {
        let Clients { confirming, confirmed, round, .. } = &mut self.clients;
        if request_ctx == round.to_le_bytes() {
            confirmed.extend(confirming.drain(..).map(|(asker, query)| (index, asker, query)));
        }
    }

    /// The followers alone can agree on an entry, and show it to a local read, before the leader's own journal and state have it.
    pub(super) fn answer_queries(&mut self) {
        let reached = if Flaw::ReadBehindFollowers.is_on() { u64::MAX } else { self.state.index };
        while let Some((_, asker, query)) =
            self.clients.confirmed.pop_front_if(|(index, ..)| *index <= reached)
        {
            self.on_query(asker, query);
        }
    }

    pub(super) fn on_query(&mut self, asker: Asker, query: Query) {
        let Some(&session) = self.clients.sessions.get(&asker.conn) else { return };
        let names = &self.state.names;
        let outcome = match query {
            _ if self.state.is_fenced(session) => Err(Refusal::Fenced),
            // A recovery from a replica that never saw the session has lost its writes.
            _ if self.clients.resumed.contains(&asker.conn) && !self.state.knows(session) => {
                Err(Refusal::SessionLost)
            }
            Query::Look { path } => names.look(&path).map(|named| match named {
                Named::Directory => Answer::Directory,
                Named::File(file) => Answer::File(file),
            }),
            Query::List { path } => names.list(&path).map(Answer::Names),
            Query::Orphans => Ok(Answer::Orphans(names.orphans())),
            Query::FreeBytes => Ok(Answer::FreeBytes(self.usable_bytes())),
            Query::Stat { file } => return self.examine(asker, file, None),
            Query::Extents { file, bytes, most } => {
                return self.examine(asker, file, Some((bytes, most.min(EXTENTS_MAX) as usize)));
            }
            Query::Read { file, offset, len } => match names.size(file) {
                Ok(size) if offset < size && len > 0 => {
                    self.clients.last_request = Some(self.ticks);
                    return self.read_for_client(asker, file, offset..offset + u64::from(len));
                }
                size => size.map(|_| Answer::Data(bytes::Bytes::new())),
            },
        };
        self.answer(asker, outcome);
    }
}
