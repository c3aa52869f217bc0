//! Claims: which of the several writers of a thin volume may rely on where the chunks of a page lie.
//!
//! A chunk that is committed in the current layer stays there until the epoch ends, so everybody reads and overwrites it without
//! asking. Any other chunk moves with the first write to it. Whoever reads such a chunk has a shared claim on its page, whoever
//! raises it an exclusive one. A claim is kept until another writer needs it: then it is *recalled*, and given in the order of asking.
//!
//! Like a read lock ([`super::locks`]) it belongs to the session, is not in the journal, and no timeout ends it. A new server gives
//! none of a volume until each of its writers has said what it has, or is gone.
//!
//! *Architecture Invariant*: a claim is given only when every one that conflicts with it was given back, or its session is over.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_proto::limits::{CHUNKS_PER_PAGE, CLAIMS_MAX};
use csnap_proto::message::volume::{Claim, ClaimMode, FromServer};
use csnap_proto::{ChunkRange, RequestId, SessionId, VolumeId};

use super::canary::Canary;
use super::{CloseReason, ConnId, ServerCore};
use crate::state::Attached;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Claims {
    queues: BTreeMap<(VolumeId, Claim), Queue>,
    /// What each session has or waits for. One that is missing has not told this server yet, and may have anything.
    of_session: BTreeMap<SessionId, BTreeSet<Claim>>,
}

/// Of one claim; never empty.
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
    fn new(session: SessionId, mode: ClaimMode) -> Self {
        Self { session, mode, is_recalled: false }
    }

    fn goes_with(&self, other: &Self) -> bool {
        self.mode.max(other.mode) == ClaimMode::Shared
    }
}

impl Claims {
    /// A new session has nothing.
    pub(super) fn open(&mut self, session: SessionId) {
        self.of_session.entry(session).or_default();
    }

    fn holder(&self, volume: VolumeId, claim: Claim, session: SessionId) -> Option<&Party> {
        self.queues.get(&(volume, claim))?.holders.iter().find(|holder| holder.session == session)
    }

    fn remove(&mut self, volume: VolumeId, claim: Claim, session: SessionId) {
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

    fn remove_all(&mut self, volume: VolumeId, session: SessionId) {
        for claim in self.of_session.remove(&session).unwrap_or_default() {
            self.remove(volume, claim, session);
        }
    }

    /// Those of a volume that somebody waits for.
    fn awaited(&self, volume: VolumeId) -> Vec<Claim> {
        let all = self.queues.range((volume, Claim::Page(0))..=(volume, Claim::Layer));
        all.filter(|(_, queue)| !queue.waiting.is_empty()).map(|((_, claim), _)| *claim).collect()
    }
}

impl ServerCore {
    pub(super) fn on_claim(&mut self, conn: ConnId, claim: Claim, mode: ClaimMode) {
        let Some((volume, session)) = self.claimant(conn) else { return };
        let known = self.claims.of_session.get_mut(&session);
        if !known.is_some_and(|claims| claims.len() < CLAIMS_MAX && claims.insert(claim)) {
            return self.part_with(conn, Some(CloseReason::Claims));
        }
        self.claims.queues.entry((volume, claim)).or_default().waiting.push_back(Party::new(session, mode));
        self.give_claim(volume, claim);
    }

    pub(super) fn on_unclaim(&mut self, conn: ConnId, claim: Claim) {
        let Some((volume, session)) = self.claimant(conn) else { return };
        self.claims.remove(volume, claim, session);
        self.give_claim(volume, claim);
    }

    /// What the session does not name never reached it, or was given back on a connection that broke.
    pub(super) fn on_reclaim(&mut self, conn: ConnId, claims: Vec<(Claim, ClaimMode)>) {
        let Some((volume, session)) = self.claimant(conn) else { return };
        let claims: BTreeMap<Claim, ClaimMode> = claims.into_iter().collect();
        self.claims.remove_all(volume, session);
        self.claims.of_session.insert(session, claims.keys().copied().collect());
        for (claim, mode) in claims {
            self.claims.queues.entry((volume, claim)).or_default().holders.push(Party::new(session, mode));
        }
        self.give_claims(volume);
    }

    /// The session's connection is gone: it keeps what it has, and asks again for the rest.
    pub(super) fn cancel_claims(&mut self, volume: VolumeId, session: SessionId) {
        for claim in self.claims.awaited(volume) {
            if self.claims.holder(volume, claim, session).is_none() {
                self.claims.remove(volume, claim, session);
                self.give_claim(volume, claim);
            }
        }
    }

    /// The session is over, and none of its I/O is under way.
    pub(super) fn end_claims(&mut self, volume: VolumeId, session: SessionId) {
        self.claims.remove_all(volume, session);
        self.give_claims(volume);
    }

    /// Whether the writer on this connection is the only one, or has these chunks to itself.
    pub(super) fn may_raise(&self, conn: ConnId, ranges: &[ChunkRange]) -> bool {
        let Some((volume, session)) = self.one_of_several(conn) else { return true };
        let pages =
            |range: &ChunkRange| range.first.0 / CHUNKS_PER_PAGE..range.end().0.div_ceil(CHUNKS_PER_PAGE);
        ranges.iter().flat_map(pages).all(|page| {
            let holder = self.claims.holder(volume, Claim::Page(page), session);
            holder.is_some_and(|holder| holder.mode == ClaimMode::Exclusive)
        })
    }

    fn give_claims(&mut self, volume: VolumeId) {
        self.claims.awaited(volume).into_iter().for_each(|claim| self.give_claim(volume, claim));
    }

    /// Gives a claim to those whose turn it is, and recalls it for whoever still waits.
    fn give_claim(&mut self, volume: VolumeId, claim: Claim) {
        let are_heard =
            self.state.writers_of(volume).all(|writer| self.claims.of_session.contains_key(&writer.id));
        if !are_heard && !self.config.broken.breaks(Canary::SkipReclaim) {
            return;
        }
        let heedless = self.config.broken.breaks(Canary::ClaimWithoutRecall);
        let Some(Queue { holders, waiting }) = self.claims.queues.get_mut(&(volume, claim)) else { return };
        let mut news = Vec::new();
        while let Some(next) =
            waiting.pop_front_if(|next| heedless || holders.iter().all(|holder| holder.goes_with(next)))
        {
            holders.push(next);
            news.push((next.session, FromServer::Claimed(claim)));
        }
        for holder in holders.iter_mut().filter(|holder| !waiting.is_empty() && !holder.is_recalled) {
            holder.is_recalled = true;
            news.push((holder.session, FromServer::Recall(claim)));
        }
        for (session, message) in news {
            // A holder that is away is asked when it has reclaimed.
            if let Some(conn) = self.connections.of_session(session) {
                self.send(conn, RequestId(0), message);
            }
        }
    }

    fn one_of_several(&self, conn: ConnId) -> Option<(VolumeId, SessionId)> {
        let peer = self.connections.peer(conn)?;
        let Attached::Multi(volume) = peer.attached else { return None };
        Some((volume, peer.session))
    }

    /// The same; anybody else has nothing to say of claims.
    fn claimant(&mut self, conn: ConnId) -> Option<(VolumeId, SessionId)> {
        let claimant = self.one_of_several(conn);
        if claimant.is_none() {
            self.part_with(conn, Some(CloseReason::Claims));
        }
        claimant
    }
}
