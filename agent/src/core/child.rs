//! The server child: started at once as a standby, pinged, killed when it does not answer, started again.
//!
//! What it is not: a judge of who serves; the anointing decides that and asks for [`Child::anoint`] and
//! [`Child::drain`]. Invariants: at most one child exists, a new one is not started before the old one was reaped; a
//! child that was told to serve is never a standby again, its end is the end of its term.
//!
//! Slow is not dead. A child that the kernel shows to be running gets more time, and the timeouts grow while the node is overloaded.

use std::time::Duration;

use csnap_proto::message::local::FromAgent;
use csnap_proto::{Escalation, Term, Time};

use super::{ConnId, Output, Process, Timing};

/// A child that never says hello is frozen in its start: kill it then.
const HELLO_WITHIN: Duration = Duration::from_secs(10);

/// A child that stays up this long, or follows the journal before, starts again without waiting when it ends.
const HEALTHY_AFTER: Duration = Duration::from_secs(2);

/// First wait before a restart of a child that ended early; doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// A child that cannot start is tried this often for ever: its trouble (a pool that is not mounted) may pass.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// A child that ended is not started again while another node takes over, and its clients come back: starting a process and
/// loading the state have no place in a failover. No longer than this, though: the other node may not make it.
const HOLD_AT_MOST: Duration = Duration::from_secs(1);

/// A server that does not finish draining by then is killed; its clients ask its successor again.
const DRAIN_WITHIN: Duration = Duration::from_secs(2);

/// While a child loads the state, it may wait this long for its storage without answering a ping.
const LOAD_WITHIN: Duration = Duration::from_secs(10);

/// A child that runs, or waits for a processor, may leave a ping unanswered for this long. After that it counts as looping.
const BUSY_WITHIN: Duration = Duration::from_secs(10);

/// The timeouts grow to at most this multiple.
const FACTOR_MAX: u32 = 16;

/// The signs that this node is overloaded.
#[derive(Debug, Default)]
struct Overload {
    /// Children that were killed for being late. The first may have been frozen.
    kills: Escalation<1, FACTOR_MAX>,
    /// Pings that were answered, or looked at, only after the configured timeout.
    delays: Escalation<4, FACTOR_MAX>,
}

impl Overload {
    fn factor(&self, now: Time) -> u32 {
        self.kills.factor(now).max(self.delays.factor(now))
    }

    fn on_delay(&mut self, now: Time, delay: Duration, timing: &Timing) {
        if delay >= timing.ping_timeout {
            self.delays.strike(now);
        }
        if delay >= timing.ping_timeout / 2 {
            self.delays.hold(now);
            self.kills.hold(now);
        }
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Child {
    state: State,
    backoff: Duration,
    /// It was told to serve and does not yet: should it end now, that takeover failed.
    owes_takeover: bool,
    /// When this core last looked: an agent that was itself stopped must not judge its child by the clock.
    looked: Time,
    overload: Overload,
}

#[derive(Debug)]
enum State {
    Down {
        restart_at: Time,
    },
    Spawning,
    Up(Up),
    /// SIGKILL was sent; not reaped yet.
    Dying {
        process: Process,
        term: Option<Term>,
        healthy: bool,
    },
    /// The agent ends: no new child. `last` has not been reaped yet.
    Stopped {
        last: Option<(Process, Option<Term>)>,
    },
}

#[derive(Debug)]
struct Up {
    process: Process,
    since: Time,
    /// Its connection and the address that it listens on, once it said hello.
    said_hello: Option<(ConnId, String)>,
    follows_journal: bool,
    /// It did so once: starting it works.
    followed: bool,
    duty: Duty,
    next_ping: Time,
    unanswered_since: Option<Time>,
    /// When the oldest unanswered ping was sent, while it is excused because the child runs.
    busy_since: Option<Time>,
}

/// What the child was told to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    Standby,
    /// `until`: it must serve by then.
    Serve {
        term: Term,
        serving: bool,
        until: Time,
    },
    Drain {
        term: Term,
        drained: bool,
        until: Time,
    },
}

impl Duty {
    fn term(self) -> Option<Term> {
        match self {
            Self::Standby => None,
            Self::Serve { term, .. } | Self::Drain { term, .. } => Some(term),
        }
    }
}

impl Child {
    pub(super) fn new(now: Time) -> Self {
        Self {
            state: State::Down { restart_at: now },
            backoff: BACKOFF_MIN,
            owes_takeover: false,
            looked: now,
            overload: Overload::default(),
        }
    }

    /// Starts, pings and kills as time demands. `held_until`: see [`HOLD_AT_MOST`].
    pub(super) fn tick(&mut self, now: Time, timing: &Timing, held_until: Time, out: &mut Vec<Output>) {
        let stopped_ourselves = now.since(self.looked) > timing.ping_timeout / 2;
        self.looked = now;
        if self.start_at(held_until).is_some_and(|at| at <= now) {
            self.state = State::Spawning;
            out.push(Output::SpawnServer);
        }
        let State::Up(up) = &mut self.state else { return };
        if stopped_ourselves {
            self.overload.on_delay(now, now.since(up.next_ping), timing);
            up.forgive(now);
        }
        if let Some(why) = up.overdue(now, timing, self.overload.factor(now)) {
            out.push(Output::Note(format!("killing server process {}: {why}", up.process.pid)));
            self.overload.kills.strike(now);
            self.kill(out);
        } else if up.next_ping <= now {
            up.ping(now, timing, out);
        }
    }

    /// Gives a child that is about to be killed for its silence more time, if `is_running` says that it works or waits for a processor.
    pub(super) fn excuse_if_busy(
        &mut self,
        now: Time,
        timing: &Timing,
        is_running: impl FnOnce(Process) -> bool,
    ) {
        let factor = self.overload.factor(now);
        if let State::Up(up) = &mut self.state
            && up.silent_until(timing, factor).is_some_and(|until| until <= now)
            && up.busy_since.is_none_or(|since| now.since(since) < BUSY_WITHIN * factor)
            && is_running(up.process)
        {
            up.busy_since = up.busy_since.or(up.unanswered_since);
            up.unanswered_since = Some(now);
        }
    }

    /// For people and for the other nodes.
    pub(super) fn trouble(&self) -> Option<String> {
        (self.overload.factor(self.looked) > 1).then(|| {
            "the host is overloaded, so its server answers late; give csnap more processor time and memory".to_owned()
        })
    }

    /// When [`Self::tick`] has something to do.
    pub(super) fn next_deadline(&self, timing: &Timing, held_until: Time) -> Option<Time> {
        match &self.state {
            State::Up(up) => Some(up.deadline(timing, self.overload.factor(self.looked))),
            _ => self.start_at(held_until),
        }
    }

    pub(super) fn spawned(&mut self, now: Time, result: Result<Process, String>, out: &mut Vec<Output>) {
        match result {
            Ok(process) => {
                self.state = State::Up(Up {
                    process,
                    since: now,
                    said_hello: None,
                    follows_journal: false,
                    followed: false,
                    duty: Duty::Standby,
                    next_ping: now,
                    unanswered_since: None,
                    busy_since: None,
                });
            }
            Err(why) => {
                out.push(Output::Note(format!("the server did not start: {why}")));
                self.wait_before_restart(now);
            }
        }
    }

    /// The child speaks for the first time. False: it is not our child.
    pub(super) fn on_hello(&mut self, conn: ConnId, process: Process, tcp: String) -> bool {
        match &mut self.state {
            State::Up(up) if up.process == process && up.said_hello.is_none() => {
                up.said_hello = Some((conn, tcp));
                true
            }
            _ => false,
        }
    }

    pub(super) fn on_standby(&mut self, follows_journal: bool) {
        if let State::Up(up) = &mut self.state {
            up.follows_journal = follows_journal;
            up.followed |= follows_journal;
            // Whoever speaks answers, and what it was asked while it loaded it has yet to read.
            (up.unanswered_since, up.busy_since) = (None, None);
        }
    }

    pub(super) fn on_serving(&mut self, serving_term: Term) {
        if let State::Up(Up { duty: Duty::Serve { term, serving, .. }, .. }) = &mut self.state
            && *term == serving_term
        {
            *serving = true;
            self.owes_takeover = false;
        }
    }

    pub(super) fn on_drained(&mut self) {
        if let State::Up(Up { duty: Duty::Drain { drained, .. }, .. }) = &mut self.state {
            *drained = true;
        }
    }

    pub(super) fn on_pong(&mut self, now: Time, timing: &Timing) {
        if let State::Up(up) = &mut self.state {
            let asked = up.busy_since.take().or(up.unanswered_since.take());
            if let Some(asked) = asked.filter(|_| !up.is_loading()) {
                self.overload.on_delay(now, now.since(asked), timing);
            }
        }
    }

    /// Its connection broke: it is dead or deaf.
    pub(super) fn on_gone(&mut self, out: &mut Vec<Output>) {
        if matches!(&self.state, State::Up(_)) {
            self.kill(out);
        }
    }

    /// Its takeover, if one is under way, is given up by us.
    pub(super) fn excuse(&mut self) {
        self.owes_takeover = false;
    }

    /// A process was reaped. Returns its term, if it was the child and had one, and whether it owed the takeover.
    pub(super) fn on_exit(&mut self, now: Time, ended: Process) -> Option<(Term, bool)> {
        let (process, term, healthy) = match &self.state {
            State::Up(up) => (up.process, up.duty.term(), up.is_healthy(now)),
            State::Dying { process, term, healthy } => (*process, *term, *healthy),
            State::Stopped { last: Some((process, term)) } => (*process, *term, true),
            _ => return None,
        };
        // Its number alone may be another's by now.
        if process != ended {
            return None;
        }
        let office = term.map(|term| (term, std::mem::take(&mut self.owes_takeover)));
        if let State::Stopped { last } = &mut self.state {
            *last = None;
            return office;
        }
        if healthy {
            self.backoff = BACKOFF_MIN;
            self.state = State::Down { restart_at: now };
        } else {
            self.wait_before_restart(now);
        }
        office
    }

    /// It is the server of `term` from now on, and must serve within `patience`.
    pub(super) fn anoint(&mut self, now: Time, term: Term, patience: Duration, out: &mut Vec<Output>) {
        if let State::Up(up) = &mut self.state
            && let Some((conn, _)) = up.said_hello
        {
            up.duty = Duty::Serve { term, serving: false, until: now.after(patience) };
            self.owes_takeover = true;
            out.push(Output::tell(conn, FromAgent::Serve { term }));
        }
    }

    /// It shall drain and end.
    pub(super) fn drain(&mut self, now: Time, out: &mut Vec<Output>) {
        if let State::Up(up) = &mut self.state
            && let Some((conn, _)) = up.said_hello
            && let Duty::Serve { term, .. } = up.duty
        {
            up.duty = Duty::Drain {
                term,
                drained: false,
                until: now.after(DRAIN_WITHIN * self.overload.factor(now)),
            };
            out.push(Output::tell(conn, FromAgent::Drain));
        }
    }

    /// Someone suspects it: ask it now rather than at the next turn.
    pub(super) fn ping_now(&mut self, now: Time) {
        if let State::Up(up) = &mut self.state {
            up.next_ping = now;
        }
    }

    /// Ends it the hard way. Nothing more is expected of it.
    pub(super) fn kill(&mut self, out: &mut Vec<Output>) {
        if let State::Up(up) = &self.state {
            let (process, term, healthy) = (up.process, up.duty.term(), up.is_healthy(self.looked));
            out.push(Output::Kill(process));
            self.state = State::Dying { process, term, healthy };
        }
    }

    /// No child any more: one that runs is killed, none is started again.
    pub(super) fn stop(&mut self, out: &mut Vec<Output>) {
        self.kill(out);
        if !matches!(self.state, State::Stopped { .. }) {
            self.state = State::Stopped { last: self.process() };
        }
    }

    /// Stopped, and nothing of it is left.
    pub(super) fn is_stopped(&self) -> bool {
        matches!(self.state, State::Stopped { last: None })
    }

    /// Could take over now.
    pub(super) fn is_ready_standby(&self) -> bool {
        matches!(&self.state, State::Up(up) if up.duty == Duty::Standby && up.follows_journal && up.said_hello.is_some())
    }

    /// Lives and is told to serve under `term` (or drains under it).
    pub(super) fn has_term(&self, term: Term) -> bool {
        matches!(&self.state, State::Up(up) if up.duty.term() == Some(term))
    }

    /// The term under which it serves.
    pub(super) fn serving_term(&self) -> Option<Term> {
        match &self.state {
            State::Up(Up { duty: Duty::Serve { term, serving: true, .. }, .. }) => Some(*term),
            _ => None,
        }
    }

    /// It drains and is done with it, or was given up.
    pub(super) fn is_drained(&self) -> bool {
        !matches!(
            &self.state,
            State::Up(Up { duty: Duty::Drain { drained: false, .. } | Duty::Serve { .. }, .. })
        )
    }

    pub(super) fn conn(&self) -> Option<ConnId> {
        match &self.state {
            State::Up(up) => up.said_hello.as_ref().map(|(conn, _)| *conn),
            _ => None,
        }
    }

    pub(super) fn tcp(&self) -> Option<&str> {
        match &self.state {
            State::Up(up) => up.said_hello.as_ref().map(|(_, tcp)| tcp.as_str()),
            _ => None,
        }
    }

    /// The live process, and its term if it has one.
    pub(super) fn process(&self) -> Option<(Process, Option<Term>)> {
        match &self.state {
            State::Up(up) => Some((up.process, up.duty.term())),
            State::Dying { process, term, .. } => Some((*process, *term)),
            State::Stopped { last } => *last,
            _ => None,
        }
    }

    /// Why it cannot take over, for people.
    pub(super) fn why_not_ready(&self) -> &'static str {
        match &self.state {
            State::Down { .. } | State::Spawning => "the server is starting",
            State::Dying { .. } => "the server was killed and has not exited yet",
            State::Stopped { .. } => "the agent is stopping",
            State::Up(up) if up.said_hello.is_none() => "the server has not connected to its agent yet",
            State::Up(up) if !up.follows_journal => {
                "the server is not following the journal yet (see the node's log)"
            }
            State::Up(_) => "the server is on standby, waiting to be elected",
        }
    }

    /// When the next child is due, if none is there.
    fn start_at(&self, held_until: Time) -> Option<Time> {
        let State::Down { restart_at } = self.state else { return None };
        Some(restart_at.max(held_until.min(restart_at.after(HOLD_AT_MOST))))
    }

    fn wait_before_restart(&mut self, now: Time) {
        self.state = State::Down { restart_at: now.after(self.backoff) };
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
    }
}

impl Up {
    fn is_healthy(&self, now: Time) -> bool {
        self.followed || now.since(self.since) >= HEALTHY_AFTER
    }

    fn ping(&mut self, now: Time, timing: &Timing, out: &mut Vec<Output>) {
        self.next_ping = now.after(timing.ping_interval);
        if let Some((conn, _)) = self.said_hello {
            self.unanswered_since.get_or_insert(now);
            out.push(Output::tell(conn, FromAgent::Ping));
        }
    }

    /// We were stopped ourselves: what it did not do meanwhile, we would not have seen.
    fn forgive(&mut self, now: Time) {
        if self.unanswered_since.is_some() {
            self.unanswered_since = Some(now);
        }
        if let Duty::Serve { serving: false, until, .. } = &mut self.duty {
            *until = (*until).max(now.after(HELLO_WITHIN));
        }
    }

    fn is_loading(&self) -> bool {
        self.duty == Duty::Standby && !self.follows_journal
    }

    /// When its silence has lasted too long.
    fn silent_until(&self, timing: &Timing, factor: u32) -> Option<Time> {
        let timeout =
            if self.is_loading() { LOAD_WITHIN.max(timing.ping_timeout) } else { timing.ping_timeout };
        self.unanswered_since.map(|since| since.after(timeout * factor))
    }

    /// Why it must be killed now, if it must.
    fn overdue(&self, now: Time, timing: &Timing, factor: u32) -> Option<&'static str> {
        if self.silent_until(timing, factor).is_some_and(|until| now >= until) {
            return Some("ping timed out");
        }
        if self.said_hello.is_none() && now >= self.since.after(HELLO_WITHIN * factor) {
            return Some("the server never connected to the agent");
        }
        match self.duty {
            Duty::Serve { serving: false, until, .. } if now >= until => Some("takeover timed out"),
            Duty::Drain { until, drained, .. } if now >= until && !drained => Some("drain timed out"),
            Duty::Drain { until, .. } if now >= until => Some("the server drained but did not exit"),
            _ => None,
        }
    }

    fn deadline(&self, timing: &Timing, factor: u32) -> Time {
        let hello = self.said_hello.is_none().then(|| self.since.after(HELLO_WITHIN * factor));
        let duty = match self.duty {
            Duty::Serve { serving: false, until, .. } | Duty::Drain { until, .. } => Some(until),
            Duty::Standby | Duty::Serve { .. } => None,
        };
        [self.silent_until(timing, factor), hello, duty].into_iter().flatten().fold(self.next_ping, Time::min)
    }
}
