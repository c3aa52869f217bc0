//! One of several writers of a thin volume: others raise chunks too.
//!
//! What is committed in the current layer stays there, and is read and overwritten as by a single writer. Where any other chunk
//! lies is believed only under a claim on its page ([`super::claims`]), and is asked for anew when that comes.
//!
//! Invariants: a write that raises chunks is over only when the server has heard of them, and nothing else touches them until then.
//! So whatever was acknowledged lies where every node looks, and a sync of the layer on any node makes it durable. No read is under
//! way while the epoch may end, for others may go on in the next one before this one hears of it.

use csnap_proto::ChunkRange;
use csnap_proto::message::volume::{Claim, ClaimMode, Place};

use super::Layers;
use super::claims::{Claims, NEEDED_MAX};
use super::places::pages_of;
use crate::core::{Canary, ClientCore, Output, RequestError, RequestKey};

impl Layers {
    /// Whether some of these chunks were raised here, and must not be used until the server has heard of them: other writers cannot
    /// know yet, or a fence would lose them.
    pub(super) fn is_unheard(&self, range: ChunkRange) -> bool {
        self.claims.is_some() && self.unsaid.meeting(range).next().is_some() || self.is_unnoted(range)
    }

    /// Whether a request may rely on what is known of these chunks until it is over; if not yet, that is seen to.
    pub(super) fn claim(&mut self, key: RequestKey, range: ChunkRange, mode: ClaimMode) -> bool {
        let makes_layer = mode == ClaimMode::Exclusive && !self.has_file;
        let is_pinned =
            self.claims.as_mut().is_none_or(|claims| claims.pin(key, pages_of(range), mode, makes_layer));
        is_pinned && !self.is_unheard(range)
    }
}

impl ClientCore {
    fn claims(&mut self) -> Option<&mut Claims> {
        self.layers.as_mut()?.claims.as_mut()
    }

    /// Whether a request of these chunks would need more claims than there may be.
    pub(in crate::core) fn is_beyond_claims(&self, range: ChunkRange) -> bool {
        let pages = pages_of(range);
        self.layers.is_some() && pages.end - pages.start > NEEDED_MAX
    }

    /// Whether chunks that were known to lie at a place do so at this moment.
    pub(super) fn is_still_at(&self, range: ChunkRange, place: Place) -> bool {
        let Some(layers @ Layers { claims: Some(claims), .. }) = &self.layers else { return true };
        if self.layer().map(Place::Layer) == Some(place) {
            return !layers.is_unheard(range);
        }
        pages_of(range).all(|page| claims.has(page))
    }

    pub(in crate::core) fn on_claimed(&mut self, claim: Claim) {
        let Some(claims) = self.claims() else { return };
        claims.on_claimed(claim);
        if let Claim::Page(page) = claim
            && !self.config.canaries.breaks(Canary::KeepPlacesOverRecall)
        {
            self.layers().places.forget_page(page);
        }
    }

    pub(in crate::core) fn on_recall(&mut self, claim: Claim) {
        if let Some(claims) = self.claims() {
            claims.on_recall(claim);
        }
    }

    /// A request is over.
    pub(in crate::core) fn unpin(&mut self, key: RequestKey) {
        if let Some(claims) = self.claims() {
            claims.unpin(key);
        }
        if let Some(layers) = &mut self.layers {
            layers.places.end_reservation(key);
        }
    }

    /// A release does not wait for other nodes, which may be lost: what has not begun is given up.
    pub(in crate::core) fn give_up_claimants(&mut self, out: &mut Vec<Output>) {
        if self.claims().is_some() {
            let mut waiting = self.writes.take_unissued();
            waiting.append(&mut self.layers().waiting);
            waiting.into_iter().for_each(|key| self.complete(key, Err(RequestError::Released), out));
        }
    }

    /// First on a new connection.
    pub(in crate::core) fn reclaim(&mut self, out: &mut Vec<Output>) {
        if let Some(claims) = self.claims() {
            claims.reclaim();
            self.send_claims(out);
        }
    }

    /// Without a connection nothing is lost: the next one begins with all that counts. An attachment that ended goes on with this,
    /// for others wait.
    pub(in crate::core) fn send_claims(&mut self, out: &mut Vec<Output>) {
        for message in self.claims().map(Claims::take_unsent).unwrap_or_default() {
            self.send(message, out);
        }
    }

    /// Has requests that wait looked at again, if some may have their claims by now; whether so.
    pub(in crate::core) fn wake_claimants(&mut self) -> bool {
        let has_news = self.claims().is_some_and(Claims::take_news);
        if has_news {
            self.layers().look_again = true;
        }
        has_news
    }

    /// Why requests wait, if it is for another writer.
    pub(in crate::core) fn waiting_for_claims(&self) -> Option<&'static str> {
        let claims = self.layers.as_ref()?.claims.as_ref()?;
        claims
            .are_awaited()
            .then_some("waiting for another writer of the volume to release its claim on the chunks")
    }
}
