//! A create waits for writers that have much to write out, and the others go on meanwhile.
//!
//! A writer whose first sync is long says so (Presyncing): those who have drained are resumed, and the create has [`PRESYNC_TIMES`] its
//! patience. When the last one is ready (Presynced), those who were resumed are advised anew. One of them may have become busy since, and
//! puts the create off again; so those who are ready, and stop at once, are advised last.
//!
//! Invariants: who was resumed does not count as drained; who is ready stays so, and writers cannot keep each other from a snapshot in
//! turn; who does not answer an Advice at all has no more time than otherwise.

use std::time::Duration;

use csnap_proto::{RequestId, RequestToken, Time};

use super::in_hand::{Create, Drain, Phase};
use crate::core::canary::Canary;
use crate::core::operate::RequestKey;
use crate::core::{ConnId, ServerCore};

/// A create is put off until so many times its patience with a drain after it was asked for: half of the minute that a command waits.
const PRESYNC_TIMES: u32 = 6;

fn longest_wait(create: &Create, patience: Duration) -> Time {
    create.asked.after(patience.saturating_mul(PRESYNC_TIMES)).max(create.by)
}

impl ServerCore {
    pub(in crate::core) fn on_presyncing(&mut self, conn: ConnId, id: RequestId, advice: RequestToken) {
        let (asked, presyncing) = (Drain::Asked(conn, id), Drain::Presyncing(conn, id));
        let Some(key) = self.move_drain(conn, advice, asked, presyncing) else { return };
        let Some(create) = self.creates.get_mut(key) else { return };
        create.put_off_until.get_or_insert(longest_wait(create, self.config.drain_patience));
        self.wait_for_presyncs(key);
    }

    /// A create whose time is up before it has begun waits on while another is put off: it may be behind that one, or behind one that is.
    pub(super) fn wait_behind_put_off(&mut self, key: RequestKey) {
        let patience = self.config.drain_patience;
        if self.creates.is_any_put_off()
            && let Some(create) = self.creates.get_mut(key).filter(|create| create.phases.is_empty())
        {
            create.by = longest_wait(create, patience).min(self.now.after(patience));
        }
    }

    pub(in crate::core) fn on_presynced(&mut self, conn: ConnId, id: RequestId, advice: RequestToken) {
        let (presyncing, presynced) = (Drain::Presyncing(conn, id), Drain::Presynced(conn));
        if let Some(key) = self.move_drain(conn, advice, presyncing, presynced) {
            self.wait_for_presyncs(key);
        }
    }

    /// To be called whenever a writer or a head of the create has come further, or fallen back.
    pub(super) fn wait_for_presyncs(&mut self, key: RequestKey) {
        let soon = self.now.after(self.config.drain_patience);
        let Some(create) = self.creates.get_mut(key) else { return };
        let Some(until) = create.put_off_until else { return };
        let all_answer = create.phases.values().all(|phase| phase.silent().is_none());
        if create.phases.values().any(Phase::is_writing_out) {
            create.by = if all_answer { until } else { create.by.min(soon) };
            self.resume_drained(key);
        } else if all_answer {
            create.by = soon;
            if !self.advise_anew(key, |drain| drain == Drain::Spared) {
                self.advise_anew(key, |drain| matches!(drain, Drain::Presynced(_)));
            }
        } else {
            create.by = create.by.min(soon);
        }
    }

    fn resume_drained(&mut self, key: RequestKey) {
        let Some(create) = self.creates.get(key) else { return };
        let token = create.token;
        for (volume, session, conn) in create.writers(|_, drain| drain.done()) {
            self.resume(volume, conn, token);
            if !self.config.broken.breaks(Canary::ResumedCountsAsDrained) {
                self.creates.set_drain(key, volume, session, Drain::Spared);
            }
        }
    }

    /// `false` if there is no such writer.
    fn advise_anew(&mut self, key: RequestKey, those: impl Fn(Drain) -> bool) -> bool {
        let Some(create) = self.creates.get(key) else { return false };
        let writers =
            create.writers(|session, drain| those(drain).then(|| self.connections.of_session(session)));
        for &(volume, session, conn) in &writers {
            let drain = conn.map_or(Drain::Absent, |conn| self.advise(conn, key));
            self.creates.set_drain(key, volume, session, drain);
        }
        !writers.is_empty()
    }
}
