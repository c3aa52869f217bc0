//! Who speaks for a session, and what it is told: answers and events once they are durable, and after a reconnect what it
//! missed.

use csnap_proto::message::lock::FromLockd;
use csnap_proto::{EventNumber, Sequence, Time};

use super::{Lockd, Origin, Output, address, send};
use crate::core::connection::{Attendee, ConnectionId, Role};
use crate::core::table::{Missed, SessionView};

/// A connection that proved to be the session's and waits until what its owner asked for earlier is done: only then
/// is it true what the owner is told to hold.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resuming {
    pub(super) origin: Origin,
    pub(super) last_event: EventNumber,
    /// The last operation to wait for.
    pub(super) after: Sequence,
}

/// What is known of a session beside the table.
#[derive(Debug)]
pub(super) struct Attendance {
    /// Who is told of answers and events.
    pub(super) connection: Option<ConnectionId>,
    pub(super) resuming: Option<Resuming>,
    /// Last operation on its way to the log or in it.
    pub(super) taken: Sequence,
    /// Events up to this one are forgotten, or are about to be.
    pub(super) forgetting: EventNumber,
    /// The command that ends it is on its way.
    pub(super) closing: bool,
}

impl Attendance {
    pub(super) fn new(taken: Sequence, forgetting: EventNumber) -> Self {
        Self { connection: None, resuming: None, taken, forgetting, closing: false }
    }

    /// The one connection of the session.
    pub(super) fn speaker(&self) -> Option<ConnectionId> {
        self.connection.or(self.resuming.map(|resuming| resuming.origin.connection))
    }
}

impl Lockd {
    pub(super) fn on_ended(&mut self, session: Attendee, reason: Option<&str>, out: &mut Vec<Output>) {
        self.leases.remove(session);
        if let Some(id) = self.attendance.get(&session).and_then(Attendance::speaker) {
            self.forget_connection(id);
            out.push(Output::Close(id, reason.map(Into::into)));
        }
        self.attendance.remove(&session);
    }

    pub(super) fn on_opened(
        &mut self,
        now: Time,
        session: Attendee,
        origin: Option<Origin>,
        out: &mut Vec<Output>,
    ) {
        if !self.attendance.contains_key(&session) {
            let table = self.spaces.table(session.space).expect("opened in it just now");
            let lease_ms = table.lease_ms(session.session).expect("opened just now");
            self.leases.start(now, session, table.node(session.session).expect("opened just now"), lease_ms);
            self.attendance.insert(session, Attendance::new(Sequence(0), EventNumber(0)));
        }
        let waits = |origin: &Origin| self.connections.role(origin.connection) == Some(Role::Opening);
        if let Some(origin) = origin.filter(waits) {
            self.attend(origin, session, EventNumber(0), out);
        }
    }

    /// From now on the connection speaks for the session; an older one does no more.
    pub(super) fn attend(
        &mut self,
        origin: Origin,
        session: Attendee,
        last_event: EventNumber,
        out: &mut Vec<Output>,
    ) {
        if let Some(older) = self.attendance.get(&session).and_then(Attendance::speaker) {
            self.close(older, "the session was resumed on another connection", out);
        }
        self.connections.set_role(origin.connection, Role::Owner(session));
        let attendance = self.attendance.get_mut(&session).expect("every session is attended to");
        attendance.resuming = Some(Resuming { origin, last_event, after: attendance.taken });
        self.resume_if_done(session, out);
    }

    /// Tells a resuming owner where it stands and what it missed. Asked after every operation, and nearly
    /// always nobody resumes: so a session's locks are looked at only where one does.
    pub(super) fn resume_if_done(&mut self, session: Attendee, out: &mut Vec<Output>) {
        let Some(attendance) = self.attendance.get_mut(&session) else { return };
        let table = self.spaces.table(session.space).expect("only what is here is attended");
        let done = table.last_sequence(session.session).expect("every session is in the table");
        let Some(resuming) = attendance.resuming.take_if(|resuming| done >= resuming.after) else { return };
        attendance.connection = Some(resuming.origin.connection);
        let view = table.view(session.session).expect("looked up above");
        let SessionView { locks, queued, last_event, last_sequence } = view;
        send(resuming.origin, FromLockd::Opened { locks, queued, last_event, last_sequence }, out);
        for missed in table.missed(session.session, resuming.last_event) {
            let message = match missed {
                Missed::Answer(sequence, reply) => FromLockd::Answer { sequence, reply },
                Missed::Event(number, event) => FromLockd::Event { number, event },
            };
            self.tell(session, None, message, out);
        }
    }

    /// Says something to whoever is told of the session, as the answer to `origin` if that is who asked.
    pub(super) fn tell(
        &self,
        session: Attendee,
        origin: Option<Origin>,
        message: FromLockd,
        out: &mut Vec<Output>,
    ) {
        if let Some(connection) = self.attendance.get(&session).and_then(|a| a.connection) {
            send(address(connection, origin), message, out);
        }
    }

    /// Says the last thing, also to one that still waits to be told where it stands.
    pub(super) fn part(
        &self,
        session: Attendee,
        origin: Option<Origin>,
        message: FromLockd,
        out: &mut Vec<Output>,
    ) {
        if let Some(connection) = self.attendance.get(&session).and_then(Attendance::speaker) {
            send(address(connection, origin), message, out);
        }
    }
}
