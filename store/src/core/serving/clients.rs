//! The leader's clients. A change waits for space in the journal's window, and then for the quorum. A query waits until a majority has
//! confirmed the leader. One round of heartbeats confirms all queries that arrived before the round.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_storage::replicated::protocol::{
    Answer, Call, Change, EXTENTS_MAX, Outcome, PIECE_BYTES, Position, Query, Refusal, Reply, Request,
    SessionId,
};

use super::Serving;
use super::local_reads::Wanted;
use crate::canary::Flaw;
use crate::core::consensus::{Consensus, cost, space_of, work_of};
use crate::core::{ConnId, Lower, Output, Turn};
use crate::message::Response;
use crate::state::{Command, Named, State};

/// A store counts as busy for this many ticks after a client's read or write.
const BUSY_TICKS: u64 = 2;

/// The request that an answer belongs to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asker {
    pub(super) conn: ConnId,
    id: u64,
    /// The entry that the answer to a local read must include.
    pub(super) at_least: Option<Position>,
}

#[derive(Default)]
pub(super) struct Clients {
    /// The session of each connection. A redirect removes the connection.
    sessions: BTreeMap<ConnId, SessionId>,
    /// The connections that began with [`Call::Resume`].
    resumed: BTreeSet<ConnId>,
    /// The connections that began with [`Call::WantPositions`].
    want_positions: BTreeSet<ConnId>,
    pub(super) waiting: VecDeque<(Asker, Command)>,
    /// The proposed changes in the order of their index, each with its outcome once it is agreed.
    pub(super) proposed: VecDeque<(u64, Asker, Option<Outcome>)>,
    pub(super) unconfirmed: Vec<(Asker, Query)>,
    /// The queries of the round under way.
    confirming: Vec<(Asker, Query)>,
    /// The confirmed queries, each with the entry that the state must reach first.
    confirmed: VecDeque<(u64, Asker, Query)>,
    round: u64,
    last_request: Option<u64>,
}

/// The data of a change, the number of its writes, and whether they are urgent.
fn written_by(change: &Change) -> Option<(&[u8], usize, bool)> {
    match change {
        Change::Write { is_urgent, data, .. } => Some((data, 1, *is_urgent)),
        Change::Writes { rows, data } => Some((data, rows.len(), false)),
        _ => None,
    }
}

impl Clients {
    /// The number of client processes. A process may have several connections.
    pub(super) fn count(&self) -> usize {
        BTreeSet::from_iter(self.sessions.values()).len()
    }
}

impl Serving {
    pub(super) fn is_busy(&self, turn: &Turn) -> bool {
        self.clients.last_request.is_some_and(|tick| turn.ticks() < tick + BUSY_TICKS)
    }

    pub(crate) fn on_request(&mut self, lower: &mut Lower, conn: ConnId, Request { id, call }: Request) {
        let Some(&session) = self.clients.sessions.get(&conn) else { return };
        let asker = Asker { conn, id, at_least: None };
        match call {
            _ if call.bytes() > PIECE_BYTES => self.answer(&mut lower.turn, asker, Err(Refusal::Invalid)),
            Call::WantPositions => _ = self.clients.want_positions.insert(conn),
            Call::LocalRead { file, offset, len, at_least } => {
                self.on_local_read(
                    &lower.turn,
                    Asker { at_least: Some(at_least), ..asker },
                    Wanted::Read(Query::Read { file, offset, len }),
                );
            }
            Call::AskPermit { file, zone, at_least } => {
                self.on_local_read(
                    &lower.turn,
                    Asker { at_least: Some(at_least), ..asker },
                    Wanted::Permit { file, zone },
                );
            }
            _ if !lower.consensus.leads() => self.redirect(&mut lower.turn, &lower.consensus, conn),
            Call::Change { number, answered, change } => {
                self.clients.last_request = Some(lower.turn.ticks());
                self.clients
                    .waiting
                    .push_back((asker, Command::Change { session, number, answered, change: Some(change) }));
            }
            Call::Resume => _ = self.clients.resumed.insert(conn),
            Call::Query(query) if Flaw::ReadWhenDeposed.is_on() => self.on_query(lower, asker, query),
            Call::Query(query) => self.clients.unconfirmed.push((asker, query)),
        }
    }

    pub(super) fn answer(&self, turn: &mut Turn, Asker { conn, id, .. }: Asker, outcome: Outcome) {
        if self.clients.sessions.contains_key(&conn) {
            let State { group, term, index, .. } = *turn.state();
            let reply = if self.clients.want_positions.contains(&conn) {
                Reply::OutcomeAt(id, outcome, Position { group, term, index })
            } else {
                Reply::Outcome(id, outcome)
            };
            turn.output(Output::Reply { conn, reply });
        }
    }

    pub(super) fn is_fenced(&self, turn: &Turn, asker: Asker) -> bool {
        self.clients.sessions.get(&asker.conn).is_some_and(|session| turn.state().is_fenced(*session))
    }

    pub(super) fn is_connected(&self, asker: Asker) -> bool {
        self.clients.sessions.contains_key(&asker.conn)
    }

    pub(crate) fn reassure_clients(&self, turn: &mut Turn, consensus: &Consensus) {
        if consensus.leads() {
            for &conn in self.clients.sessions.keys() {
                turn.output(Output::Reply { conn, reply: Reply::Alive });
            }
        }
    }

    pub(super) fn redirect(&mut self, turn: &mut Turn, consensus: &Consensus, conn: ConnId) {
        let leader = consensus.leader_address(turn);
        self.clients.sessions.remove(&conn);
        turn.output(Output::Reply { conn, reply: Reply::Redirect(leader) });
    }

    /// Redirects every client if the replica has lost the lead. To be called after each step that may depose the leader.
    pub(crate) fn redirect_clients(&mut self, turn: &mut Turn, consensus: &mut Consensus) {
        if !consensus.take_deposed() {
            return;
        }
        for conn in Vec::from_iter(self.clients.sessions.keys().copied()) {
            self.redirect(turn, consensus, conn);
        }
        self.clients = Clients { round: self.clients.round, ..Clients::default() };
        if let Some((conn, _)) = self.operator.take() {
            turn.output(Output::Respond { conn, response: Response::Again });
        }
    }

    pub(crate) fn propose_changes(&mut self, lower: &mut Lower) {
        let Lower { turn, consensus, applying } = lower;
        if self.clients.waiting.is_empty() || !consensus.can_propose(turn) {
            return;
        }
        let (has_space, mut room) = (consensus.has_space(turn), applying.window_bytes_left(turn, consensus));
        let (mut askers, mut commands) = (Vec::new(), Vec::new());
        let (mut work, mut space) =
            (consensus.work_left(turn, applying.applied()), consensus.space_left(turn));
        while let Some((asker, mut command)) =
            self.clients.waiting.pop_front_if(|_| room.min(work).min(space) > 0)
        {
            work = work.saturating_sub(work_of(&command));
            room = room.saturating_sub(cost(&[]));
            if let Command::Change { change, .. } = &mut command
                && let Some((data, count, is_urgent)) = change.as_ref().and_then(written_by)
            {
                room = room.saturating_sub(data.len() as u64);
                if has_space[usize::from(is_urgent)] {
                    space = space.saturating_sub(space_of(data, count));
                    consensus.gauge_mut().admitted_bytes += space_of(data, count);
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
            let assumed =
                |command| (Flaw::AnswerBeforeQuorum.is_on() && is_write(command)).then_some(Ok(Answer::Done));
            let outcomes: Vec<_> = commands.iter().map(assumed).collect();
            let first = consensus.propose(turn, commands).expect("a leader takes proposals");
            self.clients.proposed.extend(
                (first..).zip(askers).zip(outcomes).map(|((index, asker), outcome)| (index, asker, outcome)),
            );
        }
    }

    pub(crate) fn answer_changes(&mut self, turn: &mut Turn, consensus: &Consensus) {
        if self.clients.proposed.is_empty() {
            return;
        }
        let (safe, agreed) = (consensus.quorum_index(turn), turn.state().index);
        let is_due = |(index, _, outcome): &mut (u64, _, Option<_>)| {
            *index <= safe && (*index <= agreed || outcome.is_some())
        };
        while let Some((_, asker, outcome)) = self.clients.proposed.pop_front_if(is_due) {
            match outcome {
                Some(outcome) => self.answer(turn, asker, outcome),
                // The change arrived out of order. After the redirect, the client resends from the missing change on.
                None if self.is_connected(asker) => self.redirect(turn, consensus, asker.conn),
                None => {}
            }
        }
    }

    pub(crate) fn begin_confirming(&mut self, consensus: &mut Consensus) {
        let clients = &mut self.clients;
        if clients.confirming.is_empty() && !clients.unconfirmed.is_empty() {
            clients.confirming = std::mem::take(&mut clients.unconfirmed);
            clients.round += 1;
            consensus.confirm_lead(clients.round);
        }
    }

    pub(crate) fn on_confirmed(&mut self, confirmed_round: u64, index: u64) {
        let Clients { confirming, confirmed, round, .. } = &mut self.clients;
        if confirmed_round == *round {
            confirmed.extend(confirming.drain(..).map(|(asker, query)| (index, asker, query)));
        }
    }

    /// A query waits for its entry: the followers alone can agree on an entry, and show it to a local read, before the leader has it.
    pub(crate) fn answer_queries(&mut self, lower: &mut Lower) {
        let reached = if Flaw::ReadBehindFollowers.is_on() { u64::MAX } else { lower.turn.state().index };
        while let Some((_, asker, query)) =
            self.clients.confirmed.pop_front_if(|(index, ..)| *index <= reached)
        {
            self.on_query(lower, asker, query);
        }
    }

    pub(super) fn on_query(&mut self, lower: &mut Lower, asker: Asker, query: Query) {
        let Lower { turn, consensus, applying } = lower;
        let Some(&session) = self.clients.sessions.get(&asker.conn) else { return };
        let names = &turn.state().names;
        let outcome = match query {
            _ if turn.state().is_fenced(session) => Err(Refusal::Fenced),
            // A recovery from a replica that never saw the session has lost its writes.
            _ if self.clients.resumed.contains(&asker.conn) && !turn.state().knows(session) => {
                Err(Refusal::SessionLost)
            }
            Query::Look { path } => names.look(&path).map(|named| match named {
                Named::Directory => Answer::Directory,
                Named::File(file) => Answer::File(file),
            }),
            Query::List { path } => names.list(&path).map(Answer::Names),
            Query::Orphans => Ok(Answer::Orphans(names.orphans())),
            Query::Notes { file } => names.size(file).map(|_| {
                Answer::Extents(turn.state().notes.iter().flat_map(|notes| notes.of(file)).collect())
            }),
            Query::FreeBytes => Ok(Answer::FreeBytes(consensus.usable_bytes(turn))),
            Query::Stat { file } => return self.examine(turn, applying, asker, file, None),
            Query::Extents { file, bytes, most } => {
                return self.examine(
                    turn,
                    applying,
                    asker,
                    file,
                    Some((bytes, most.min(EXTENTS_MAX) as usize)),
                );
            }
            Query::Read { file, offset, len } => match names.size(file) {
                Ok(size) if offset < size && len > 0 => {
                    self.clients.last_request = Some(turn.ticks());
                    return self.read_for_client(asker, file, offset..offset + u64::from(len));
                }
                size => size.map(|_| Answer::Data(bytes::Bytes::new())),
            },
        };
        self.answer(turn, asker, outcome);
    }

    /// The entry that must reach the data files before a waiting client's write or read can go on.
    pub(crate) fn entry_awaited_by_clients(&self, lower: &Lower) -> Option<u64> {
        let Lower { turn, consensus, applying } = lower;
        if applying.window_bytes_left(turn, consensus) == 0 {
            Some(applying.synced() + 1)
        } else if applying.waits_for_applier(turn, consensus) {
            Some(applying.applied() + 1)
        } else {
            self.entry_awaited_by_reads(applying)
        }
    }

    pub(crate) fn on_client(&mut self, conn: ConnId, session: SessionId) {
        self.clients.sessions.insert(conn, session);
    }

    /// Drops a connection's waiting requests. The client sends them again on its next connection.
    pub(crate) fn on_closed(&mut self, conn: ConnId) {
        self.clients.sessions.remove(&conn);
        self.clients.resumed.remove(&conn);
        self.clients.want_positions.remove(&conn);
        self.clients.waiting.retain(|(asker, _)| asker.conn != conn);
        self.clients.unconfirmed.retain(|(asker, _)| asker.conn != conn);
    }

    pub(crate) fn on_outcome(&mut self, index: u64, outcome: Option<Outcome>) {
        if let Ok(at) = self.clients.proposed.binary_search_by_key(&index, |(index, ..)| *index) {
            self.clients.proposed[at].2 = outcome;
        }
    }
}
