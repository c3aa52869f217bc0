//! Finds the leader for a session, and follows it. Time is an argument, and I/O is the caller's.
//!
//! The link of the [local session](Session::local) keeps to its one replica instead.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::protocol::{Outcome, Permit, Position, REPLICAS_MAX, Reply, Request};
use super::{Lent, Session};

struct Patience {
    /// A replica that is silent for this long is given up.
    silence: Duration,
    /// The wait before the next attempt doubles from the first of these to the second.
    pause: [Duration; 2],
}

/// A leader says something four times a second.
const WITH_LEADER: Patience = Patience {
    silence: Duration::from_millis(750),
    pause: [Duration::from_millis(5), Duration::from_millis(80)],
};

/// The local replica is given up if a read takes this long.
pub(super) const LOCAL_READ_WITHIN: Duration = Duration::from_millis(250);
/// Reads go to the leader during a pause, so it can be long.
const WITH_LOCAL: Patience =
    Patience { silence: LOCAL_READ_WITHIN, pause: [Duration::from_millis(500), Duration::from_secs(8)] };

/// What the caller of [`Link::poll`] does.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Connects and says hello; then calls [`Link::on_connected`] or [`Link::on_closed`].
    Connect(SocketAddr),
    /// Sends these on the connection.
    Send(Vec<Request>),
    /// Drops the connection, or the attempt to make one, and reports nothing more of it.
    Close,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Resting {
        until: Duration,
    },
    Connecting {
        since: Duration,
    },
    /// Without an unanswered call, nothing is expected.
    Connected {
        expecting_since: Option<Duration>,
    },
    Redirected,
}

/// See the module.
pub struct Link {
    session: Arc<Session>,
    /// The first is the present or next one.
    replicas: VecDeque<SocketAddr>,
    phase: Phase,
    patience: Patience,
    pause: Duration,
    /// Its pool, and the pool that the present store has named.
    pool: Option<u64>,
    named_pool: Option<u64>,
}

impl Link {
    /// `replicas` must not be empty.
    #[must_use]
    pub fn new(session: Arc<Session>, replicas: Vec<SocketAddr>) -> Self {
        assert!(!replicas.is_empty(), "a pool has a replica");
        let patience = if session.is_local() { WITH_LOCAL } else { WITH_LEADER };
        Self {
            session,
            replicas: replicas.into(),
            phase: Phase::Resting { until: Duration::ZERO },
            pause: patience.pause[0],
            patience,
            pool: None,
            named_pool: None,
        }
    }

    /// Passes over the stores of every other pool. By default, the first store that answers a call decides.
    pub(super) fn keep_to(&mut self, pool: u64) {
        self.pool = Some(pool);
    }

    /// To be called until it returns `None`: after every event, after a new call, and at the [deadline](Self::deadline).
    pub fn poll(&mut self, now: Duration) -> Option<Action> {
        let is_due = self.deadline().is_some_and(|deadline| deadline <= now);
        match self.phase {
            Phase::Resting { .. } if is_due => {
                self.phase = Phase::Connecting { since: now };
                Some(Action::Connect(self.replicas[0]))
            }
            Phase::Connecting { .. } | Phase::Connected { .. } if is_due => {
                self.on_closed(now);
                Some(Action::Close)
            }
            Phase::Redirected => {
                self.rest(now);
                Some(Action::Close)
            }
            _ => Some(self.take_requests(now)).filter(|requests| !requests.is_empty()).map(Action::Send),
        }
    }

    /// What is to be sent now, if there is a connection.
    pub(super) fn take_requests(&mut self, now: Duration) -> Vec<Request> {
        let Phase::Connected { expecting_since } = &mut self.phase else { return Vec::new() };
        let requests = self.session.take_requests();
        if !requests.is_empty() {
            expecting_since.get_or_insert(now);
        }
        requests
    }

    /// When to poll at the latest.
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        match self.phase {
            Phase::Resting { until } => self.session.wants_connection().then_some(until),
            Phase::Connecting { since } => Some(since + self.patience.silence),
            Phase::Connected { expecting_since } => {
                expecting_since.map(|since| since + self.patience.silence)
            }
            Phase::Redirected => None,
        }
    }

    /// The replica has accepted the session. `lends` says that files can come with permits on this connection.
    pub fn on_connected(&mut self, lends: bool) {
        self.phase = Phase::Connected { expecting_since: None };
        self.named_pool = None;
        self.session.on_connected(lends);
    }

    /// The connection broke, or could not be made.
    pub fn on_closed(&mut self, now: Duration) {
        self.replicas.rotate_left(1);
        self.rest(now);
    }

    /// Takes the files that came with the permit for request `id`. [`Self::on_reply`] must follow.
    pub fn on_lent(&self, id: u64, permit: &Permit, lent: Lent) {
        self.session.grant(id, permit.clone(), lent);
    }

    /// The replica said something.
    pub fn on_reply(&mut self, now: Duration, reply: Reply) {
        let Phase::Connected { .. } = self.phase else { return };
        let oldest = self.session.oldest_call();
        match reply {
            Reply::Outcome(id, outcome) => self.on_outcome(id, outcome, None),
            Reply::OutcomeAt(id, outcome, position) => self.on_outcome(id, outcome, Some(position)),
            Reply::Pool(..) if self.session.is_local() => return,
            // An address may have passed to another pool, whose files have the same ids.
            Reply::Pool(pool, _) if self.pool.is_some_and(|own| own != pool) => {
                return self.on_reply(now, Reply::Redirect(None));
            }
            Reply::Pool(pool, members) => {
                self.named_pool = Some(pool);
                self.learn(members);
            }
            Reply::Alive => {}
            Reply::Redirect(leader) => {
                self.replicas.rotate_left(1);
                if let Some(leader) = leader.filter(|_| !self.session.is_local()) {
                    self.replicas.retain(|replica| *replica != leader);
                    self.replicas.push_front(leader);
                    self.replicas.truncate(4 * REPLICAS_MAX);
                }
                self.phase = Phase::Redirected;
                return;
            }
        }
        // Answers from the local replica's cache must not hide a read that is stuck on its disk.
        if self.session.is_local() && self.session.oldest_call() == oldest {
            return;
        }
        self.phase = Phase::Connected { expecting_since: (!self.session.is_idle()).then_some(now) };
    }

    fn on_outcome(&mut self, id: u64, outcome: Outcome, position: Option<Position>) {
        self.session.answer(id, outcome, position);
        self.pause = self.patience.pause[0];
        self.pool = self.pool.or(self.named_pool);
    }

    /// Addresses that are new are tried next.
    pub(super) fn learn(&mut self, members: Vec<SocketAddr>) {
        let new = members.into_iter().take(REPLICAS_MAX).filter(|member| !self.replicas.contains(member));
        for member in Vec::from_iter(new) {
            self.replicas.insert(1, member);
        }
        self.replicas.truncate(4 * REPLICAS_MAX);
    }

    fn rest(&mut self, now: Duration) {
        self.session.rewind();
        self.phase = Phase::Resting { until: now + self.pause };
        self.pause = self.patience.pause[1].min(2 * self.pause);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::replicated::protocol::{Answer, Call};

    #[test]
    fn members_that_were_never_listed_are_tried() {
        let [listed, added] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 7003)));
        let session = Arc::new(Session::new(1));
        let (_answer, mut link) = (session.ping(), Link::new(session, vec![listed]));
        link.on_connected(false);
        link.on_reply(Duration::ZERO, Reply::Pool(7, vec![listed, added]));
        link.on_closed(Duration::ZERO);
        assert_eq!(link.poll(Duration::from_secs(1)), Some(Action::Connect(added)));
    }

    #[test]
    fn a_stuck_local_read_is_given_up_while_others_are_answered() {
        let (session, horizon) = (Session::new(1), Arc::default());
        let mut link = Link::new(Arc::clone(session.local()), vec![([10, 0, 0, 1], 7003).into()]);
        link.on_connected(false);
        let at_least = Position { group: 1, term: 1, index: 1 };
        let read = |offset| {
            Box::pin(session.ask_locally(Call::LocalRead { file: 1, offset, len: 1, at_least }, &horizon))
        };
        let mut reads = [0, 1].map(read);
        assert!(reads.iter_mut().all(|read| read.now_or_never().is_none()));
        let Some(Action::Send(sent)) = link.poll(Duration::ZERO) else { panic!("it does not ask") };
        link.on_reply(WITH_LOCAL.silence / 2, Reply::OutcomeAt(sent[1].id, Ok(Answer::Done), at_least));
        assert_eq!(link.poll(WITH_LOCAL.silence), Some(Action::Close));
        assert_eq!(reads.map(FutureExt::now_or_never), [Some(None), Some(Some(Ok(Answer::Done)))]);
    }

    #[test]
    fn a_store_of_another_pool_is_passed_over() {
        let (session, mut now) = (Arc::new(Session::new(1)), Duration::ZERO);
        let mut link = Link::new(Arc::clone(&session), vec![([10, 0, 0, 1], 7003).into()]);
        let mut ask_store_of = |pool| -> Option<Outcome> {
            let answer = session.ping();
            link.on_closed(now);
            now += Duration::from_secs(1);
            assert!(matches!(link.poll(now), Some(Action::Connect(_))));
            link.on_connected(false);
            let Some(Action::Send(requests)) = link.poll(now) else { panic!("it does not ask") };
            link.on_reply(now, Reply::Pool(pool, Vec::new()));
            link.on_reply(now, Reply::Outcome(requests[0].id, Ok(Answer::FreeBytes(pool))));
            answer.now_or_never()
        };
        assert_eq!(ask_store_of(7), Some(Ok(Answer::FreeBytes(7))));
        assert_eq!(ask_store_of(8), None);
        assert_eq!(ask_store_of(7), Some(Ok(Answer::FreeBytes(7))));
    }
}
