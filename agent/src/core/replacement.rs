//! `node restart-exporter`: starts a successor beside the running exporter. The two settle the handover between themselves. The
//! successor says hello once it serves, and exits if it cannot.
//!
//! Invariants: no further exporter starts while a successor lives. Both processes are declared dead when they end, like any writer.

use std::time::Duration;

use csnap_proto::Time;
use csnap_proto::message::local::WishKind;

use super::{AgentCore, Output, Process};

/// A successor that has not said hello by then is killed. The old exporter gives up on it earlier.
pub(super) const REPLACE_WITHIN: Duration = Duration::from_secs(55);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Replacement {
    attempt: Option<Attempt>,
    /// How the last attempt ended, with the number of its request.
    pub(super) outcome: Option<(u64, Result<(), String>)>,
}

#[derive(Debug)]
struct Attempt {
    request: u64,
    /// Absent until it is spawned.
    successor: Option<Process>,
    /// Absent once it was killed.
    deadline: Option<Time>,
    failure: Option<String>,
}

impl Replacement {
    pub(super) fn is_under_way(&self) -> bool {
        self.attempt.is_some()
    }

    pub(super) fn is_successor(&self, process: Process) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.successor == Some(process))
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.attempt.as_ref()?.deadline
    }

    pub(super) fn on_spawned(&mut self, result: Result<Process, String>, out: &mut Vec<Output>) {
        match (result, &mut self.attempt) {
            (Ok(process), Some(attempt)) => attempt.successor = Some(process),
            (Err(why), _) => self.end(Err(why), out),
            (Ok(_), None) => unreachable!("a spawn is answered in the same turn"),
        }
    }

    pub(super) fn on_failed(&mut self, process: Process, reason: String) {
        if let Some(attempt) = self.attempt.as_mut().filter(|attempt| attempt.successor == Some(process)) {
            attempt.failure = Some(reason);
        }
    }

    pub(super) fn on_exit(&mut self, process: Process, out: &mut Vec<Output>) {
        if self.is_successor(process) {
            let failure = self.attempt.as_mut().and_then(|attempt| attempt.failure.take());
            self.end(
                Err(failure.unwrap_or_else(|| "the new exporter exited; see the agent's log".to_owned())),
                out,
            );
        }
    }

    pub(super) fn end(&mut self, result: Result<(), String>, out: &mut Vec<Output>) {
        out.push(Output::Note(match &result {
            Ok(()) => "the exporter was replaced".to_owned(),
            Err(why) => format!("the exporter was not replaced: {why}"),
        }));
        self.outcome = self.attempt.take().map(|attempt| (attempt.request, result));
    }
}

impl AgentCore {
    /// Begins a replacement that an operator asks for, and ends one that takes too long.
    pub(super) fn replace_exporter(&mut self, now: Time, out: &mut Vec<Output>) {
        if let Some(attempt) = &mut self.replacement.attempt {
            if attempt.deadline.take_if(|deadline| *deadline <= now).is_some() {
                attempt.failure =
                    Some(format!("the new exporter did not take over within {} s", REPLACE_WITHIN.as_secs()));
                out.extend(attempt.successor.map(Output::Kill));
            }
            return;
        }
        let asked = self.all_wishes().into_iter().find(|(session, wish)| {
            matches!(&wish.what, WishKind::RestartExporter { node } if *node == self.config.node)
                && self.wishes.take_on(*session, wish)
        });
        let Some((_, wish)) = asked else { return };
        let deadline = Some(now.after(REPLACE_WITHIN));
        self.replacement.attempt =
            Some(Attempt { request: wish.number, successor: None, deadline, failure: None });
        if self.exporter.conn().is_none() || self.stopping.is_some() {
            self.replacement.end(Err("no exporter is running; see csnap status".to_owned()), out);
        } else {
            out.push(Output::SpawnSuccessor);
        }
    }
}
