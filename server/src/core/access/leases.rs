//! When a session's lease has run out.
//!
//! Clients leave a server that does not answer, and every answer waits for the pool. So after a stall of the pool or of this process, all
//! leases begin again. Otherwise an outage of the storage would end with healthy nodes fenced.

use std::collections::BTreeMap;
use std::time::Duration;

use csnap_proto::{Name, SessionId, Time};

use crate::core::ticks::TICK;

#[derive(Debug)]
pub(super) struct Leases {
    length: Duration,
    term_began: Time,
    /// When each absent session was last heard of, if that was in this term.
    last_heard: BTreeMap<SessionId, Time>,
    /// When each node's exporter last renewed its owners, if that was in this term.
    nodes: BTreeMap<Name, Time>,
    /// The last time at which a batch settled, or none was waiting.
    last_progress: Time,
    stalled_until: Time,
}

impl Leases {
    pub(super) fn new(length: Duration, term_began: Time) -> Self {
        Self {
            length,
            term_began,
            last_heard: BTreeMap::new(),
            nodes: BTreeMap::new(),
            last_progress: Time::default(),
            stalled_until: Time::default(),
        }
    }

    pub(super) fn on_disconnected(&mut self, session: SessionId, heard: Time) {
        assert!(heard >= self.term_began, "a connection belongs to this term");
        self.last_heard.insert(session, heard);
    }

    pub(super) fn on_session_ended(&mut self, session: SessionId) {
        self.last_heard.remove(&session);
    }

    pub(super) fn on_progress(&mut self, at: Time) {
        self.last_progress = at;
    }

    /// A client waits half a lease for a renewal, whose answer may wait for two batches.
    pub(super) fn restart_if_stalled(&mut self, now: Time) {
        if now > self.last_progress.after(TICK + self.length / 4) {
            self.stalled_until = now;
        }
    }

    /// The session must not be connected.
    pub(super) fn has_expired(&self, session: SessionId, now: Time) -> bool {
        self.is_over(self.last_heard.get(&session), now)
    }

    pub(super) fn on_node_renewed(&mut self, node: &Name, now: Time) {
        self.nodes.insert(node.clone(), now);
    }

    /// An exporter renews its owners every second, whatever the lease is.
    pub(super) fn is_node_silent(&self, node: &Name, now: Time) -> bool {
        let heard = self.nodes.get(node);
        self.is_over(heard, now) && heard.unwrap_or(&self.term_began).after(Duration::from_secs(3)) <= now
    }

    fn is_over(&self, heard: Option<&Time>, now: Time) -> bool {
        let heard = heard.unwrap_or(&self.term_began);
        self.stalled_until.max(*heard).after(self.length) <= now
    }
}
