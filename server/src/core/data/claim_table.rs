//! Who holds each claim, and who waits for it.
//!
//! Invariants: no queue is empty. A session is in a claim's queue at most once, and exactly if its own set lists the claim.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_proto::limits::CLAIMS_MAX;
use csnap_proto::message::volume::{Claim, ClaimMode, FromServer};
use csnap_proto::{SessionId, VolumeId};

#[derive(Debug, Default)]
pub(crate) struct Claims {
    queues: BTreeMap<(VolumeId, Claim), Queue>,
    /// What each session holds or waits for. A missing session has not reported to this server yet, and may hold anything.
    of_session: BTreeMap<SessionId, BTreeSet<Claim>>,
}

#[derive(Debug, Default)]
struct Queue {
    holders: Vec<Party>,
    /// All of them are connected.
    waiting: VecDeque<Party>,
}

#[derive(Clone, Copy, Debug)]
struct Party {
    session: SessionId,
    mode: ClaimMode,
    is_recalled: bool,
}

impl Party {
    fn is_compatible_with(&self, other: &Self) -> bool {
        self.mode.max(other.mode) == ClaimMode::Shared
    }
}

impl Claims {
    pub(super) fn check_invariants(&self) {
        for ((_, claim), queue) in &self.queues {
            assert!(!queue.holders.is_empty() || !queue.waiting.is_empty(), "no queue is empty");
            for party in queue.holders.iter().chain(&queue.waiting) {
                let own = self.of_session.get(&party.session);
                assert!(
                    own.is_some_and(|claims| claims.contains(claim)),
                    "a session lists each claim that it queues for"
                );
            }
        }
    }

    /// A new session holds nothing.
    pub(super) fn open(&mut self, session: SessionId) {
        self.of_session.entry(session).or_default();
    }

    pub(super) fn has_reported(&self, session: SessionId) -> bool {
        self.of_session.contains_key(&session)
    }

    /// The mode in which the session holds the claim, if it does.
    pub(super) fn held(&self, volume: VolumeId, claim: Claim, session: SessionId) -> Option<ClaimMode> {
        let holders = &self.queues.get(&(volume, claim))?.holders;
        holders.iter().find(|holder| holder.session == session).map(|holder| holder.mode)
    }

    /// The claims of a volume that somebody waits for.
    pub(super) fn awaited(&self, volume: VolumeId) -> Vec<Claim> {
        let all = self.queues.range((volume, Claim::Page(0))..=(volume, Claim::Layer));
        all.filter(|(_, queue)| !queue.waiting.is_empty()).map(|((_, claim), _)| *claim).collect()
    }

    /// Queues a request. `false` if the session has not reported, has asked for this claim already, or has too many.
    pub(super) fn ask(
        &mut self,
        volume: VolumeId,
        claim: Claim,
        session: SessionId,
        mode: ClaimMode,
    ) -> bool {
        let own = self.of_session.get_mut(&session);
        let is_valid = own.is_some_and(|claims| claims.len() < CLAIMS_MAX && claims.insert(claim));
        if is_valid {
            self.queue_without(volume, claim, session).waiting.push_back(Party {
                session,
                mode,
                is_recalled: false,
            });
        }
        is_valid
    }

    /// Replaces all that is known of a session by the claims that it says it holds.
    pub(super) fn report(&mut self, volume: VolumeId, session: SessionId, held: BTreeMap<Claim, ClaimMode>) {
        self.remove_all(volume, session);
        self.of_session.insert(session, held.keys().copied().collect());
        for (claim, mode) in held {
            self.queue_without(volume, claim, session).holders.push(Party {
                session,
                mode,
                is_recalled: false,
            });
        }
    }

    fn queue_without(&mut self, volume: VolumeId, claim: Claim, session: SessionId) -> &mut Queue {
        let queue = self.queues.entry((volume, claim)).or_default();
        assert!(
            queue.holders.iter().chain(&queue.waiting).all(|party| party.session != session),
            "a session queues once"
        );
        queue
    }

    pub(super) fn remove(&mut self, volume: VolumeId, claim: Claim, session: SessionId) {
        if let Some(claims) = self.of_session.get_mut(&session) {
            claims.remove(&claim);
        }
        let Some(queue) = self.queues.get_mut(&(volume, claim)) else { return };
        queue.holders.retain(|party| party.session != session);
        queue.waiting.retain(|party| party.session != session);
        if queue.holders.is_empty() && queue.waiting.is_empty() {
            self.queues.remove(&(volume, claim));
        }
    }

    pub(super) fn remove_all(&mut self, volume: VolumeId, session: SessionId) {
        for claim in self.of_session.remove(&session).unwrap_or_default() {
            self.remove(volume, claim, session);
        }
    }

    /// Grants a claim to the sessions whose turn it is, and recalls it for any that still waits. Returns what to tell each session.
    /// Only a canary sets `ignore_holders`.
    pub(super) fn grant(
        &mut self,
        volume: VolumeId,
        claim: Claim,
        ignore_holders: bool,
    ) -> Vec<(SessionId, FromServer)> {
        let mut messages = Vec::new();
        let Some(Queue { holders, waiting }) = self.queues.get_mut(&(volume, claim)) else { return messages };
        while let Some(next) = waiting.pop_front_if(|next| {
            ignore_holders || holders.iter().all(|holder| holder.is_compatible_with(next))
        }) {
            holders.push(next);
            messages.push((next.session, FromServer::Claimed(claim)));
        }
        assert!(!holders.is_empty(), "a claim that is wanted has a holder");
        for holder in holders.iter_mut().filter(|holder| !waiting.is_empty() && !holder.is_recalled) {
            holder.is_recalled = true;
            messages.push((holder.session, FromServer::Recall(claim)));
        }
        messages
    }
}
