//! Kills a frozen exporter, and keeps what is wrong with the exporter for the other nodes to see.
//!
//! The agent pings the exporter, which answers once each of its I/O threads has run. A missing answer alone proves nothing: the
//! threads may wait for the storage or for a CPU, and a new exporter would wait too. So a check counts against the exporter only if the
//! kernel shows it stopped, or asleep with nothing to wait for. Checks are counted, not seconds, because the agent may be paused too.

use csnap_proto::message::local::{ExporterTrouble, FromAgent};

use super::{AgentCore, ConnId, Output, Process};

/// After this many checks without an answer, health reports the exporter.
const REPORT_AFTER_CHECKS: u32 = 5;

/// After this many, a frozen exporter is killed. A Linux guest's own timeout is 30 s.
const KILL_AFTER_CHECKS: u32 = 20;

/// What the kernel shows of a thread. A process has the greatest value of its threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    /// It waits for an event or a lock.
    Asleep,
    /// It runs, or waits for a CPU, the storage or a debugger.
    Busy,
    /// A signal has stopped it.
    Stopped,
}

/// What is known of one exporter process.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    process: Option<Process>,
    /// The connection with an unanswered ping.
    pinged: Option<ConnId>,
    silent_checks: u32,
    frozen_checks: u32,
    pub(super) observed: Option<ExporterTrouble>,
}

impl Watchdog {
    /// Forgets the previous exporter.
    pub(super) fn follow(&mut self, process: Option<Process>) {
        if self.process != process {
            *self = Self { process, ..Self::default() };
        }
    }

    pub(super) fn on_pong(&mut self) {
        (self.pinged, self.silent_checks, self.frozen_checks) = (None, 0, 0);
    }

    pub(super) fn trouble(&self) -> Option<ExporterTrouble> {
        let is_silent = self.silent_checks >= REPORT_AFTER_CHECKS;
        is_silent.then_some(ExporterTrouble::Unresponsive).or_else(|| self.observed.clone())
    }

    fn check(&mut self, conn: Option<ConnId>, look: impl FnOnce(Process) -> Activity, out: &mut Vec<Output>) {
        let Some(process) = self.process else { return };
        if let Some(conn) = conn.filter(|conn| self.pinged != Some(*conn)) {
            self.pinged = Some(conn);
            out.push(Output::tell(conn, FromAgent::Ping));

            return;
        }
        let activity = look(process);
        // It starts or stops, and cannot be asked.
        if conn.is_none() && activity != Activity::Stopped {
            return self.on_pong();
        }
        self.silent_checks += 1;
        self.frozen_checks += u32::from(activity != Activity::Busy);
        if self.frozen_checks == KILL_AFTER_CHECKS {
            self.frozen_checks = 0;
            out.push(Output::Note(format!("killing exporter process {}, which is frozen", process.pid)));
            out.push(Output::Kill(process));
        }
    }
}

impl AgentCore {
    /// The shell calls this once a second, before a tick. `look` is called only while the exporter does not answer.
    pub fn check_exporter(&mut self, look: impl FnOnce(Process) -> Activity, out: &mut Vec<Output>) {
        self.watchdog.check(self.exporter.conn(), look, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPORTER: Process = Process { pid: 7, started: 1 };
    const CONN: Option<ConnId> = Some(ConnId(1));

    /// Whether the exporter is killed, and whether it is reported. `answer` runs before each check.
    fn verdict(conn: Option<ConnId>, activity: Activity, answer: fn(&mut Watchdog, u32)) -> (bool, bool) {
        let (mut watchdog, mut out) = (Watchdog::default(), Vec::new());
        watchdog.follow(Some(EXPORTER));
        for check in 0..=5 * KILL_AFTER_CHECKS {
            answer(&mut watchdog, check);
            watchdog.check(conn, |_| activity, &mut out);
        }
        (out.contains(&Output::Kill(EXPORTER)), watchdog.trouble().is_some())
    }

    #[test]
    fn only_a_stopped_or_deadlocked_exporter_is_killed() {
        for (conn, activity, expected) in [
            (CONN, Activity::Stopped, (true, true)),
            (CONN, Activity::Asleep, (true, true)),
            (CONN, Activity::Busy, (false, true)),
            (None, Activity::Stopped, (true, true)),
            (None, Activity::Asleep, (false, false)),
        ] {
            assert_eq!(verdict(conn, activity, |_, _| {}), expected, "{conn:?} {activity:?}");
        }
    }

    #[test]
    fn short_freezes_do_not_add_up() {
        let rarely = |watchdog: &mut Watchdog, check: u32| {
            if check.is_multiple_of(KILL_AFTER_CHECKS) {
                watchdog.on_pong();
            }
        };
        assert_eq!(verdict(CONN, Activity::Stopped, rarely), (false, false));
    }
}
