//! What connections ask for, and what becomes of it: an answer at once, a command on its way to the log, or the door.

use csnap_proto::limits::{LEASE_MS_MAX, LEASE_MS_MIN, OPERATIONS_PER_SESSION_MAX};
use csnap_proto::message::lock::{FromLockd, ToLockd};
use csnap_proto::{EventNumber, Frame, Secret, Sequence, Time};

use super::{Lockd, Origin, Output, send};
use crate::core::connection::{Attendee, ConnectionId, Role};
use crate::core::permission::{self, Denied, Request};
use crate::core::spaces;
use crate::core::table::Command;

/// Events that an owner has seen are forgotten in batches of this many: each batch is a command.
const EVENTS_FORGOTTEN_AT_ONCE: u64 = 64;

/// What is to become of a request, before it is looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is taken in.
    Allowed,
    /// Whoever asks is told no.
    Denied(Denied),
    /// The connection was closed, and this came before its peer noticed: it is dropped, for nobody vouches for it any more.
    Gone,
}

impl Lockd {
    pub(super) fn on_frame(
        &mut self,
        now: Time,
        id: ConnectionId,
        frame: Frame<ToLockd>,
        out: &mut Vec<Output>,
    ) {
        let origin = Origin { connection: id, request: frame.id };
        match self.judge(id, &frame.message) {
            Verdict::Allowed => {}
            Verdict::Denied(denied) => return self.deny(origin, frame.message, denied, out),
            Verdict::Gone => return,
        }
        match (self.connections.role(id), frame.message) {
            (None, _) => {}
            (Some(_), ToLockd::Status) => send(origin, FromLockd::Status(self.status()), out),
            (Some(Role::Waiting), _) => {
                self.close(id, "the client sent another request before the previous one was answered", out)
            }
            (Some(_), _) if self.follows.is_some() => self.turn_away(id, out),
            (Some(Role::Held), _) => unreachable!("who was held is sent away before this lockd leads"),
            (Some(_), ToLockd::Space(request)) => self.on_space_request(now, origin, request, out),
            (Some(Role::Stranger { .. }), ToLockd::Enter { space }) => self.on_enter(origin, &space, out),
            (Some(Role::Stranger { space, .. }), ToLockd::Open { .. } | ToLockd::Resume { .. })
                if self.send_on(origin, space, out) => {}
            (Some(Role::Stranger { space, .. }), ToLockd::Open { session, secret, node, lease_ms, info }) => {
                if !self.spaces.is_active(space) {
                    return self.close(id, "the lockspace is being migrated; try again", out);
                }
                if let Some(why) = self.has_no_place(id, space, session, &node) {
                    return self.refuse(origin, &why, out);
                }
                let lease_ms = lease_ms.clamp(LEASE_MS_MIN, LEASE_MS_MAX);
                self.connections.set_role(id, Role::Opening);
                let command = Command::Open { session, secret, node, lease_ms, info };
                self.propose(spaces::Command::In(space, command), Some(origin), out);
            }
            (Some(Role::Stranger { space, .. }), ToLockd::Resume { session, secret, last_event }) => {
                self.leases.on_returned(now, Attendee { space, session });
                self.on_resume(origin, Attendee { space, session }, secret, last_event, out);
            }
            // Also while the lockspace is frozen: then nobody's lease runs.
            (Some(Role::Owner(attendee)), ToLockd::Renew { last_event }) => {
                // One that comes too late is not answered: the owner is about to be told that the session is over.
                if self.leases.renew(now, attendee) {
                    send(origin, FromLockd::Renewed, out);
                }
                self.forget_events(attendee, last_event, out);
            }
            // Not taken in, so its owner asks again where the lockspace goes on.
            (Some(Role::Owner(attendee)), ToLockd::Close | ToLockd::Operate { .. })
                if !self.takes_operations(attendee.space) => {}
            (Some(Role::Owner(attendee)), ToLockd::Close) => self.on_close(origin, attendee, out),
            (Some(Role::Owner(attendee)), ToLockd::Operate { sequence, lowest_unanswered, op }) => {
                let session = attendee.session;
                let command = Command::Operate { session, sequence, lowest_unanswered, op };
                self.on_operate(origin, attendee, sequence, lowest_unanswered, command, out);
            }
            (Some(Role::Stranger { .. }), _) => {
                self.close(id, "the client did not open or resume a session first", out)
            }
            (Some(Role::Opening | Role::Owner(_)), _) => {
                self.close(id, "the client opened or resumed a session twice", out)
            }
        }
    }

    /// Whether whoever is at the other end may ask for it.
    #[must_use]
    pub fn judge(&self, id: ConnectionId, message: &ToLockd) -> Verdict {
        let Some(caller) = self.connections.caller(id) else { return Verdict::Gone };
        match permission::check(caller, Request::of(caller, message), self.broken) {
            Ok(()) => Verdict::Allowed,
            Err(denied) => Verdict::Denied(denied),
        }
    }

    /// Says no, once and durably to an operation of a session: it is one that took place, and changed nothing.
    fn deny(&mut self, origin: Origin, message: ToLockd, denied: Denied, out: &mut Vec<Output>) {
        let reason = denied.to_string();
        out.push(Output::Denied(origin.connection, denied));
        match (self.connections.role(origin.connection), message) {
            // Not taken in, so its owner asks again where the lockspace goes on, and is told no there.
            (Some(Role::Owner(attendee)), ToLockd::Operate { .. })
                if !self.takes_operations(attendee.space) => {}
            (Some(Role::Owner(attendee)), ToLockd::Operate { sequence, lowest_unanswered, .. }) => {
                let session = attendee.session;
                let command = Command::Deny { session, sequence, lowest_unanswered, reason };
                self.on_operate(origin, attendee, sequence, lowest_unanswered, command, out);
            }
            _ => self.refuse(origin, &reason, out),
        }
    }

    fn on_resume(
        &mut self,
        origin: Origin,
        attendee: Attendee,
        secret: Secret,
        last_event: EventNumber,
        out: &mut Vec<Output>,
    ) {
        let table = self.spaces.table(attendee.space);
        let reason = match table.and_then(|table| table.proves(attendee.session, secret)) {
            Some(true) => return self.attend(origin, attendee, last_event, out),
            Some(false) => "the session belongs to another client",
            None => "the session is unknown or has expired",
        };
        self.refuse(origin, reason, out);
    }

    fn on_close(&mut self, origin: Origin, attendee: Attendee, out: &mut Vec<Output>) {
        let attendance = self.attendance.get_mut(&attendee).expect("owners attend");
        if !std::mem::replace(&mut attendance.closing, true) {
            self.leases.set_ending(attendee);
            let command = Command::Close { session: attendee.session };
            self.propose(spaces::Command::In(attendee.space, command), Some(origin), out);
        }
    }

    fn on_operate(
        &mut self,
        origin: Origin,
        attendee: Attendee,
        sequence: Sequence,
        lowest_unanswered: Sequence,
        command: Command,
        out: &mut Vec<Output>,
    ) {
        let Attendee { space, session } = attendee;
        let attendance = self.attendance.get_mut(&attendee).expect("owners attend");
        let open = sequence.0.checked_sub(lowest_unanswered.0);
        if open.is_none_or(|open| open >= OPERATIONS_PER_SESSION_MAX as u64) {
            return self.close(origin.connection, "the client has too many operations outstanding", out);
        }
        // Compared without adding: the sequence is the peer's.
        if sequence > attendance.taken && sequence.0 - attendance.taken.0 == 1 {
            attendance.taken = sequence;
            return self.propose(spaces::Command::In(space, command), Some(origin), out);
        }
        if sequence > attendance.taken {
            return self.close(origin.connection, "the client skipped an operation number", out);
        }
        // Sent again. One that is still on its way to the log is answered from there.
        let stored = self.spaces.table(space).and_then(|table| table.stored_answer(session, sequence));
        if let Some(reply) = stored {
            send(origin, FromLockd::Answer { sequence, reply }, out);
        }
    }

    fn forget_events(&mut self, attendee: Attendee, seen: EventNumber, out: &mut Vec<Output>) {
        let Attendee { space, session } = attendee;
        let table = self.spaces.table(space).filter(|_| self.spaces.is_active(space));
        let Some(last_event) = table.and_then(|table| table.last_event(session)) else { return };
        let Some(attendance) = self.attendance.get_mut(&attendee) else { return };
        let seen = seen.min(last_event);
        if seen.0 >= attendance.forgetting.0 + EVENTS_FORGOTTEN_AT_ONCE {
            attendance.forgetting = seen;
            let command = Command::Seen { session, last_event: seen };
            self.propose(spaces::Command::In(space, command), None, out);
        }
    }
}
