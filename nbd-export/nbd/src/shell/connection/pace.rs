//! Times a connection's requests for its export's meter, and holds them back while the export is over its limit.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use crate::core::request::{Command, Verdict};
use crate::export::Export;
use crate::meter::Operation;

/// A request that is held back asks again at least this often, so that a raised limit applies at once.
const ASK_AGAIN_MAX: Duration = Duration::from_millis(100);

struct Started {
    cookie: u64,
    operation: Operation,
    bytes: u64,
    at: Instant,
}

/// Of one connection.
#[derive(Default)]
pub(super) struct Pace {
    /// Requests that are not answered yet, oldest first.
    started: VecDeque<Started>,
    /// When the next request was first held back, and when it asks again.
    held: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl Pace {
    /// Whether the request may start now. If so, it must start, and later be [finished](Self::finish).
    pub(super) fn start(&mut self, export: &impl Export, verdict: &Verdict, is_limited: bool) -> bool {
        let (tag, operation, bytes) = match verdict {
            Verdict::Disconnect => return true,
            Verdict::Refuse { tag, .. } => (tag, Operation::Other, 0),
            Verdict::Accept(request) => match request.command {
                Command::Read { .. } => (&request.tag, Operation::Read, request.len),
                Command::Write => (&request.tag, Operation::Write, request.len),
                Command::Trim | Command::WriteZeroes { .. } => {
                    (&request.tag, Operation::Discard, request.len)
                }
                Command::Flush => (&request.tag, Operation::Flush, 0),
                Command::Cache | Command::BlockStatus { .. } | Command::ChosenStatus { .. } => {
                    (&request.tag, Operation::Other, 0)
                }
            },
        };
        let admitted = match operation {
            Operation::Read | Operation::Write if is_limited => export.admit(bytes),
            Operation::Discard if is_limited => export.admit(0),
            _ => Ok(()),
        };
        let at = self.held.take().map_or_else(Instant::now, |(since, _)| since);
        match admitted {
            Err(wait) => self.held = Some((at, Box::pin(sleep(wait.min(ASK_AGAIN_MAX))))),
            Ok(()) if export.meter().is_some() => {
                self.started.push_back(Started { cookie: tag.cookie, operation, bytes, at })
            }
            Ok(()) => {}
        }
        admitted.is_ok()
    }

    /// The last reply to a request is in the output.
    pub(super) fn finish(&mut self, export: &impl Export, cookie: u64, has_failed: bool) {
        // A request that needs no waiting is the newest; the others mostly end in order.
        let is_it = |started: &mut Started| started.cookie == cookie;
        let started = self.started.pop_back_if(is_it).or_else(|| {
            let index = self.started.iter_mut().position(is_it)?;
            self.started.remove(index)
        });
        if let Some((Started { operation, bytes, at, .. }, meter)) = started.zip(export.meter()) {
            meter.count(operation, (!has_failed).then_some(bytes), at.elapsed());
        }
    }

    /// The same for a request that is not to be counted.
    pub(super) fn forget(&mut self, cookie: u64) {
        self.started.retain(|started| started.cookie != cookie);
    }

    /// Whether it has just become time for a held request to ask again.
    pub(super) fn poll_due(&mut self, cx: &mut Context<'_>) -> bool {
        let Some((_, timer)) = &mut self.held else { return false };
        let is_due = timer.as_mut().poll(cx).is_ready();
        if is_due {
            // The connection may have other reasons not to take the request now, and must not spin meanwhile.
            timer.as_mut().reset(Instant::now() + ASK_AGAIN_MAX);
        }
        is_due
    }
}
