//! Lets a snapshot wait for writers with much data to sync, while the other guests keep running.
//!
//! A writer whose first sync takes long answers `Presyncing`. The writers that have drained are then resumed, and the request's
//! timeout grows by the factor [`PRESYNC_TIMES`]. After the last `Presynced`, the resumed writers are asked again. One of them
//! may defer the request once more, so the presynced writers, which stop at once, are asked last.
//!
//! A resumed writer does not count as drained. A presynced writer stays so, so writers cannot defer a snapshot in turn for
//! ever. A writer that does not answer at all gets no extra time.

use std::time::Duration;

use csnap_proto::{RequestId, RequestToken, Time};

use super::Operations;
use super::snapshot_queue::{Create, Drain, Phase};
use crate::core::turn::{RequestKey, Turn};
use crate::core::{Canary, ConnId, Lower};

/// The longest wait, in drain timeouts. By default that is half of the minute that a command waits.
const PRESYNC_TIMES: u32 = 6;

fn longest_wait(create: &Create, timeout: Duration) -> Time {
    create.asked.after(timeout.saturating_mul(PRESYNC_TIMES)).max(create.by)
}

impl Operations {
    pub(crate) fn on_presyncing(
        &mut self,
        lower: &mut Lower,
        conn: ConnId,
        id: RequestId,
        advice: RequestToken,
    ) {
        let (asked, presyncing) = (Drain::Asked(conn, id), Drain::Presyncing(conn, id));
        let Some(key) = self.move_drain(&lower.access, conn, advice, asked, presyncing) else { return };
        let Some(create) = self.creates.get_mut(key) else { return };
        create.deferred_until.get_or_insert(longest_wait(create, lower.turn.config().drain_timeout));
        self.wait_for_presyncs(lower, key);
    }

    /// Extends the timeout of a queued request while any request is deferred, because it may be queued behind that one.
    pub(super) fn wait_behind_deferred(&mut self, turn: &Turn, key: RequestKey) {
        let timeout = turn.config().drain_timeout;
        if self.creates.is_any_deferred()
            && let Some(create) = self.creates.get_mut(key).filter(|create| create.phases.is_empty())
        {
            create.by = longest_wait(create, timeout).min(turn.now().after(timeout));
        }
    }

    pub(crate) fn on_presynced(
        &mut self,
        lower: &mut Lower,
        conn: ConnId,
        id: RequestId,
        advice: RequestToken,
    ) {
        let (presyncing, presynced) = (Drain::Presyncing(conn, id), Drain::Presynced(conn));
        if let Some(key) = self.move_drain(&lower.access, conn, advice, presyncing, presynced) {
            self.wait_for_presyncs(lower, key);
        }
    }

    /// Call this whenever a writer or a sync of the request changes its stage.
    pub(super) fn wait_for_presyncs(&mut self, lower: &mut Lower, key: RequestKey) {
        let soon = lower.turn.now().after(lower.turn.config().drain_timeout);
        let Some(create) = self.creates.get_mut(key) else { return };
        let Some(until) = create.deferred_until else { return };
        let all_answer = create.phases.values().all(|phase| phase.silent().is_none());
        if create.phases.values().any(Phase::is_writing_out) {
            create.by = if all_answer { until } else { create.by.min(soon) };
            self.resume_drained(lower, key);
        } else if all_answer {
            create.by = soon;
            if !self.drain_again(lower, key, |drain| drain == Drain::Spared) {
                self.drain_again(lower, key, |drain| matches!(drain, Drain::Presynced(_)));
            }
        } else {
            create.by = create.by.min(soon);
        }
    }

    fn resume_drained(&mut self, lower: &mut Lower, key: RequestKey) {
        let Some(create) = self.creates.get(key) else { return };
        let token = create.token;
        for (volume, session, conn) in create.writers(|_, drain| drain.done()) {
            self.resume(lower, volume, conn, token);
            if !lower.turn.breaks(Canary::ResumedCountsAsDrained) {
                self.creates.set_drain(key, volume, session, Drain::Spared);
            }
        }
    }

    /// Asks the writers in the given stages to drain again. `false` if there is none.
    fn drain_again(&mut self, lower: &mut Lower, key: RequestKey, those: impl Fn(Drain) -> bool) -> bool {
        let Some(create) = self.creates.get(key) else { return false };
        let writers =
            create.writers(|session, drain| those(drain).then(|| lower.access.connection_of(session)));
        for &(volume, session, conn) in &writers {
            let drain = conn.map_or(Drain::Absent, |conn| self.request_drain(&mut lower.turn, conn, key));
            self.creates.set_drain(key, volume, session, drain);
        }
        !writers.is_empty()
    }
}
