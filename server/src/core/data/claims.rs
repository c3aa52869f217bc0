//! Claims, which let the concurrent writers of a thin volume rely on the locations in a 512-chunk range.
//!
//! A chunk in the current layer stays there until the epoch ends, so every writer uses it without asking. Any other chunk moves
//! with its first write. Reading such a chunk needs a shared claim on its range, and copying it up needs an exclusive one. A
//! writer keeps a claim until another needs it. Then the server *recalls* it, and grants it in the order of the requests.
//!
//! Like a [read lock](super::locks), a claim belongs to the session, is not journaled, and has no timeout. A new server grants
//! no claim on a volume until each of its writers has reported its claims or ended.

use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::volume::{Claim, ClaimMode};
use csnap_proto::{ChunkRange, RequestId, SessionId, VolumeId};

use super::{Call, Data};
use crate::core::{Access, Canary, CloseReason, ConnId, Turn};
use crate::state::Attached;

impl Data {
    pub(crate) fn on_claim(&mut self, call: Call, claim: Claim, mode: ClaimMode) {
        let Call { turn, access, conn, .. } = call;
        let Some((volume, session)) = claimant(turn, access, conn) else { return };
        if !self.claims.ask(volume, claim, session, mode) {
            return turn.disconnect(conn, Some(CloseReason::Claims));
        }
        self.give_claim(turn, access, volume, claim);
    }

    pub(crate) fn on_unclaim(&mut self, call: Call, claim: Claim) {
        let Call { turn, access, conn, .. } = call;
        let Some((volume, session)) = claimant(turn, access, conn) else { return };
        self.claims.remove(volume, claim, session);
        self.give_claim(turn, access, volume, claim);
    }

    /// A reconnected writer reports its claims. Any other claim never reached it, or was returned on the old connection.
    pub(crate) fn on_reclaim(&mut self, call: Call, claims: Vec<(Claim, ClaimMode)>) {
        let Call { turn, access, conn, .. } = call;
        let Some((volume, session)) = claimant(turn, access, conn) else { return };
        self.claims.report(volume, session, claims.into_iter().collect());
        self.give_claims(turn, access, volume);
    }

    /// Cancels the requests of a disconnected session. It keeps the claims that it holds.
    pub(crate) fn cancel_claims(
        &mut self,
        turn: &mut Turn,
        access: &Access,
        volume: VolumeId,
        session: SessionId,
    ) {
        for claim in self.claims.awaited(volume) {
            if self.claims.held(volume, claim, session).is_none() {
                self.claims.remove(volume, claim, session);
                self.give_claim(turn, access, volume, claim);
            }
        }
    }

    /// Releases the claims of a session that has ended.
    pub(super) fn end_claims(
        &mut self,
        turn: &mut Turn,
        access: &Access,
        volume: VolumeId,
        session: SessionId,
    ) {
        self.claims.remove_all(volume, session);
        self.give_claims(turn, access, volume);
    }

    /// Whether the writer on this connection is the only one, or has exclusive claims on these chunks.
    pub(super) fn may_copy_up(&self, access: &Access, conn: ConnId, ranges: &[ChunkRange]) -> bool {
        let Some((volume, session)) = multi_writer(access, conn) else { return true };
        let pages =
            |range: &ChunkRange| range.first.0 / CHUNKS_PER_PAGE..range.end().0.div_ceil(CHUNKS_PER_PAGE);
        ranges
            .iter()
            .flat_map(pages)
            .all(|page| self.claims.held(volume, Claim::Page(page), session) == Some(ClaimMode::Exclusive))
    }

    fn give_claims(&mut self, turn: &mut Turn, access: &Access, volume: VolumeId) {
        self.claims
            .awaited(volume)
            .into_iter()
            .for_each(|claim| self.give_claim(turn, access, volume, claim));
    }

    /// Grants a claim to the sessions whose turn it is, and recalls it if others still wait.
    fn give_claim(&mut self, turn: &mut Turn, access: &Access, volume: VolumeId, claim: Claim) {
        let are_heard = turn.state().writers_of(volume).all(|writer| self.claims.has_reported(writer.id));
        if !are_heard && !turn.breaks(Canary::SkipReclaim) {
            return;
        }
        for (session, message) in self.claims.grant(volume, claim, turn.breaks(Canary::ClaimWithoutRecall)) {
            // An absent holder gets its recall after it has reported.
            if let Some(conn) = access.connection_of(session) {
                turn.send(conn, RequestId(0), message);
            }
        }
    }
}

fn multi_writer(access: &Access, conn: ConnId) -> Option<(VolumeId, SessionId)> {
    let peer = access.peer(conn)?;
    let Attached::Multi(volume) = peer.attached else { return None };
    Some((volume, peer.session))
}

/// Like [`multi_writer`], but disconnects any other client.
fn claimant(turn: &mut Turn, access: &Access, conn: ConnId) -> Option<(VolumeId, SessionId)> {
    let claimant = multi_writer(access, conn);
    if claimant.is_none() {
        turn.disconnect(conn, Some(CloseReason::Claims));
    }
    claimant
}
