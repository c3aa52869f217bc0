//! Why the lead moves, and how a witness keeps out of it.
//!
//! A witness may have the only log that can win an election, so it must be able to lead. It campaigns late, and hands over at once.

use std::time::Duration;

use csnap_proto::Time;

use super::{Replica, ReplicaId};

/// A witness waits so many times as long as the others before it campaigns.
pub(super) const WITNESS_PATIENCE: usize = 3;

/// Proposals wait during a handover, so one that fails is not repeated sooner.
const HAND_OVER_EVERY: Duration = Duration::from_secs(1);

/// A replica that has answered within this time can take the lead.
const HEARD_WITHIN: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Lead {
    pub(super) is_witness: bool,
    /// The witness's attempts to hand over, and the time of the last.
    attempts: (usize, Option<Time>),
    /// The term in which the former leader has asked this replica to campaign.
    pub(super) handed_term: u64,
    /// Why this replica gives the lead up, if it does so on purpose.
    pub(super) ends_because: Option<&'static str>,
}

impl Replica {
    /// Makes it lead only while no other replica can.
    pub fn set_witness(&mut self, is_witness: bool) {
        self.lead.is_witness = is_witness;
        self.draw_wait();
    }

    /// Why it has begun to lead, for the log.
    #[must_use]
    pub fn why_it_leads(&self) -> &'static str {
        if self.lead.handed_term == self.term() {
            "the former leader has handed over"
        } else {
            "no leader answered"
        }
    }

    /// Why it has ceased to lead, for the log.
    #[must_use]
    pub fn why_it_follows(&self) -> &'static str {
        self.lead.ends_because.unwrap_or("it has lost contact with a majority")
    }

    pub(super) fn hand_over(&mut self, to: ReplicaId, why: &'static str) {
        self.lead.ends_because = Some(why);
        self.raw.transfer_leader(to.0);
    }

    /// To be called whenever time passes for a leader.
    pub(super) fn look_after_lead(&mut self, now: Time) {
        if !self.is_established() || !self.is_leader() || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        self.lead.ends_because = None;
        let (attempts, last) = self.lead.attempts;
        if !self.lead.is_witness || last.is_some_and(|last| now.since(last) < HAND_OVER_EVERY) {
            return;
        }
        let can_lead = |id: &ReplicaId| {
            let is_heard = self.heard.get(id).is_some_and(|heard| now.since(*heard) < HEARD_WITHIN);
            *id != self.id && self.members[id].voter && is_heard && self.has_caught_up(*id)
        };
        let others = Vec::from_iter(self.members.keys().copied().filter(can_lead));
        if !others.is_empty() {
            self.lead.attempts = (attempts + 1, Some(now));
            self.hand_over(others[attempts % others.len()], "it is a witness, and a server can lead");
        }
    }
}
