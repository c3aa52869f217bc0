//! Leases: how long each session lives without a renewal. In memory only; after a restart everybody starts anew.
//!
//! A lease decides when lockd stops waiting for a holder, and nothing else: what makes a dead holder harmless is its
//! term. So a lease may end late, by drift or by a pause of lockd, but must not end because lockd itself slept. One that
//! ran out is looked at twice, [`RECHECK_MS`] apart, so that renewals that waited in sockets meanwhile are read first;
//! and a lockd that overslept its own deadline by [`OVERSLEPT_MS`] begins every lease anew, as after a restart, and
//! says so. It does that only a few times between two renewals, so that a dead holder's lease ends on an overloaded machine too.
//!
//! A holder that returns after its lease has ended was only slow. If that happens to one node again and again, its leases grow longer.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use csnap_proto::{Escalation, Name, Time};

use super::connection::Attendee;

/// Between the first and the second look at a lease that ran out, milliseconds: time to read every waiting socket.
const RECHECK_MS: u64 = 30;

/// So late, milliseconds, lockd was not merely busy: it was stopped, and its clients gave up their connections.
const OVERSLEPT_MS: u64 = 200;

/// A lease begins anew at most so often without a renewal. After that it only gets back the time that lockd has slept.
const RESTARTS_MAX: u32 = 3;

/// The leases of a slow node grow to at most this multiple.
const FACTOR_MAX: u32 = 8;

/// lockd remembers the nodes of so many expired sessions.
const EXPIRED_MAX: usize = 64;

/// A lease ends later by one part in this many: clocks of two machines may differ in speed by that.
const DRIFT_PARTS: u64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Renewed not long ago.
    Safe,
    /// Two thirds passed; said so.
    Jeopardy,
    /// Ran out; to be looked at again then.
    Recheck(Time),
    /// The command that ends it is on its way.
    Ending,
}

#[derive(Clone, Debug)]
struct Lease {
    node: Name,
    /// As the holder has asked for it.
    asked: Duration,
    length: Duration,
    restarts: u32,
    renewed_at: Time,
    stage: Stage,
}

impl Lease {
    fn warns_at(&self) -> Time {
        self.renewed_at.after(self.length * 2 / 3)
    }

    fn ends_at(&self) -> Time {
        let drift = self.length / u32::try_from(DRIFT_PARTS).expect("small");
        self.renewed_at.after(self.length + drift)
    }

    fn deadline(&self) -> Option<Time> {
        match self.stage {
            Stage::Safe => Some(self.warns_at()),
            Stage::Jeopardy => Some(self.ends_at()),
            Stage::Recheck(at) => Some(at),
            Stage::Ending => None,
        }
    }
}

/// Leases began anew, for lockd came late to them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Overslept {
    /// Behind its own deadline.
    pub late: Duration,
    /// How many.
    pub leases: usize,
}

/// What became due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Due {
    /// Nothing, for now: all began anew.
    Overslept(Overslept),
    /// Two thirds of the lease passed.
    Jeopardy(Attendee),
    /// It is over.
    Expired(Attendee),
}

/// The leases of all sessions.
#[derive(Debug, Default)]
pub(super) struct Leases {
    leases: BTreeMap<Attendee, Lease>,
    /// The latest sessions whose leases have ended, with their nodes.
    expired: VecDeque<(Attendee, Name)>,
    /// A strike is a session that has returned too late.
    slow_nodes: BTreeMap<Name, Escalation<1, FACTOR_MAX>>,
}

impl Leases {
    /// A full lease from now.
    pub(super) fn start(&mut self, now: Time, session: Attendee, node: &Name, lease_ms: u64) {
        let asked = Duration::from_millis(lease_ms);
        let length = asked * self.slow_nodes.get(node).map_or(1, |slow| slow.factor(now));
        let lease =
            Lease { node: node.clone(), asked, length, restarts: 0, renewed_at: now, stage: Stage::Safe };
        self.leases.insert(session, lease);
    }

    /// The holder of a session that lockd no longer knows has asked for it.
    pub(super) fn on_returned(&mut self, now: Time, session: Attendee) {
        self.slow_nodes.retain(|_, slow| slow.strikes(now) > 0);
        if let Some((_, node)) =
            self.expired.iter().position(|(id, _)| *id == session).and_then(|nth| self.expired.remove(nth))
        {
            self.slow_nodes.entry(node).or_default().strike(now);
        }
    }

    /// False if it comes too late: the command that ends the session is on its way. That of a lockspace that stands still
    /// has no lease, and none that ends.
    pub(super) fn renew(&mut self, now: Time, session: Attendee) -> bool {
        let Some(lease) = self.leases.get_mut(&session) else { return true };
        let counts = lease.stage != Stage::Ending;
        if counts {
            let factor = self.slow_nodes.get_mut(&lease.node).map_or(1, |slow| {
                if now.since(lease.renewed_at) > lease.asked * 2 / 3 {
                    slow.hold(now);
                }
                slow.factor(now)
            });
            (lease.length, lease.restarts) = (lease.asked * factor, 0);
            (lease.renewed_at, lease.stage) = (now, Stage::Safe);
        }
        counts
    }

    /// No more deadlines: the session is ending.
    pub(super) fn set_ending(&mut self, session: Attendee) {
        if let Some(lease) = self.leases.get_mut(&session) {
            lease.stage = Stage::Ending;
        }
    }

    pub(super) fn remove(&mut self, session: Attendee) {
        self.leases.remove(&session);
    }

    /// What is due now; each is given once.
    pub(super) fn due(&mut self, now: Time) -> Vec<Due> {
        let mut due = Vec::new();
        let late = self.next_deadline().map(|at| now.since(at));
        if let Some(late) = late.filter(|late| *late >= Duration::from_millis(OVERSLEPT_MS)) {
            let leases = self.begin_anew(now, late);
            due.push(Due::Overslept(Overslept { late, leases }));
        }
        for (session, lease) in &mut self.leases {
            if lease.stage == Stage::Safe && now >= lease.warns_at() {
                lease.stage = Stage::Jeopardy;
                due.push(Due::Jeopardy(*session));
            }
            match lease.stage {
                Stage::Jeopardy if now >= lease.ends_at() => {
                    lease.stage = Stage::Recheck(now.after(Duration::from_millis(RECHECK_MS)));
                }
                Stage::Recheck(at) if now >= at => {
                    lease.stage = Stage::Ending;
                    due.push(Due::Expired(*session));
                    self.expired.push_front((*session, lease.node.clone()));
                    self.expired.truncate(EXPIRED_MAX);
                }
                _ => {}
            }
        }
        due
    }

    /// All that can still be renewed; how many.
    fn begin_anew(&mut self, now: Time, slept: Duration) -> usize {
        let restart = |lease: &mut Lease| {
            lease.restarts = lease.restarts.saturating_add(1);
            if lease.restarts <= RESTARTS_MAX {
                (lease.renewed_at, lease.stage) = (now, Stage::Safe);
            } else {
                lease.renewed_at = now.min(lease.renewed_at.after(slept));
            }
        };
        self.leases.values_mut().filter(|lease| lease.stage != Stage::Ending).map(restart).count()
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.leases.values().filter_map(Lease::deadline).min()
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::SessionId;

    use super::*;
    use crate::core::spaces::SpaceId;

    const S: Attendee = attendee(1);

    const fn attendee(n: u8) -> Attendee {
        Attendee { space: SpaceId::DEFAULT, session: SessionId([n; 16]) }
    }

    fn ms(ms: u64) -> Time {
        Time(ms * 1000)
    }

    fn node() -> Name {
        "n1".parse().expect("a name")
    }

    fn leases() -> Leases {
        let mut leases = Leases::default();
        leases.start(ms(0), S, &node(), 1000);
        leases
    }

    #[test]
    fn a_lease_warns_then_ends_and_each_once() {
        let mut leases = leases();
        assert_eq!(leases.due(ms(666)), []);
        assert_eq!(leases.due(ms(667)), [Due::Jeopardy(S)]);
        assert_eq!(leases.due(ms(1000)), []);
        assert_eq!(leases.due(ms(1020)), []);
        assert_eq!(leases.next_deadline(), Some(ms(1050)));
        assert_eq!(leases.due(ms(1050)), [Due::Expired(S)]);
        assert_eq!(leases.due(ms(9000)), []);
        assert_eq!(leases.next_deadline(), None);
    }

    #[test]
    fn a_lockd_that_dozed_reads_renewals_before_it_expires_anybody() {
        let mut leases = leases();
        assert_eq!(leases.due(ms(667)), [Due::Jeopardy(S)]);
        assert_eq!(leases.due(ms(1200)), []);
        assert!(leases.renew(ms(1201), S));
        assert_eq!(leases.due(ms(1230)), []);
        assert_eq!(leases.next_deadline(), Some(Time(1_867_666)));
    }

    #[test]
    fn a_lockd_that_was_stopped_begins_every_lease_anew() {
        let mut leases = leases();
        leases.start(ms(0), attendee(2), &node(), 60_000);
        leases.start(ms(0), attendee(3), &node(), 60_000);
        leases.set_ending(attendee(3));
        let overslept = Overslept { late: Duration::from_micros(50_000_000 - 666_666), leases: 2 };
        assert_eq!(leases.due(ms(50_000)), [Due::Overslept(overslept)]);
        assert_eq!(leases.next_deadline(), Some(Time(50_666_666)));
    }

    /// The time at which the lease ends, if lockd is late for each deadline by `late_ms`.
    fn end_of(leases: &mut Leases, late_ms: u64) -> Option<Time> {
        (0..100).find_map(|_| {
            let now = leases.next_deadline()?.after(Duration::from_millis(late_ms));
            leases.due(now).contains(&Due::Expired(S)).then_some(now)
        })
    }

    #[test]
    fn a_dead_holders_lease_ends_although_lockd_is_always_late() {
        assert!(end_of(&mut leases(), 250).is_some_and(|end| end < ms(8000)));
    }

    #[test]
    fn the_leases_of_a_node_that_keeps_returning_too_late_grow_until_it_is_calm() {
        let (mut leases, mut now) = (Leases::default(), ms(0));
        let seconds = [true, true, true, true, false].map(|returns| {
            leases.start(now, S, &node(), 1000);
            let began = std::mem::replace(&mut now, end_of(&mut leases, 0).expect("it ends"));
            leases.remove(S);
            if returns {
                leases.on_returned(now, S);
            }
            now.since(began).as_secs()
        });
        assert_eq!(seconds, [1, 1, 2, 4, 8]);
        leases.start(now, S, &node(), 1000);
        for _ in 0..100 {
            now = now.after(Duration::from_millis(250));
            leases.renew(now, S);
        }
        assert_eq!(end_of(&mut leases, 0).map(|end| end.since(now).as_secs()), Some(1));
    }

    #[test]
    fn a_renewal_does_not_call_an_expiry_back() {
        let mut leases = leases();
        leases.due(ms(667));
        leases.due(ms(1020));
        assert_eq!(leases.due(ms(1050)), [Due::Expired(S)]);
        assert!(!leases.renew(ms(1051), S), "and says so");
        assert_eq!(leases.next_deadline(), None);
    }
}
