//! The claims of one of several writers: which it has, and which requests use them or wait for them.
//!
//! A request *pins* its claims one by one, in their order, and keeps them until it is over. So requests never wait for each other in
//! a circle, here or across nodes. A claim that is recalled gets no new pins, and goes back with its last. Whoever waited for a claim
//! pins it in the moment that it comes, so each change of hands gets something done.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use csnap_proto::limits::CLAIMS_MAX;
use csnap_proto::message::volume::{Claim, ClaimMode, ToServer};

use crate::core::RequestKey;

/// Pages that all requests under way need at most; more requests wait. Below [`KEPT_MAX`], so that there is always one to give back.
pub(super) const NEEDED_MAX: u64 = CLAIMS_MAX as u64 / 2;

/// Beyond so many claims, one that nobody uses goes back for each new one. The rest of [`CLAIMS_MAX`] is for those that were asked
/// for by requests that are over.
const KEPT_MAX: usize = CLAIMS_MAX / 4 * 3;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Claims {
    all: BTreeMap<Claim, Entry>,
    needs: BTreeMap<RequestKey, Need>,
    /// Pages of all needs.
    needed: u64,
    /// What the server is to hear, in order.
    unsent: Vec<ToServer>,
    /// A request that waited may get further.
    has_news: bool,
    /// Some wait for others to be over.
    is_crowded: bool,
}

#[derive(Debug, Default)]
struct Entry {
    state: State,
    pins: usize,
    waiting: VecDeque<RequestKey>,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Unclaimed,
    Asked(ClaimMode),
    Held(ClaimMode),
    /// Held until its pins are gone.
    Recalled(ClaimMode),
}

/// What one request needs.
#[derive(Debug)]
struct Need {
    mode: ClaimMode,
    pages: u64,
    pinned: Vec<Claim>,
    awaited: Option<Claim>,
}

impl Claims {
    /// Takes a request as far as it gets now; whether it has pinned these pages, and the layer if `makes_layer`. It asks again
    /// with the same pages until it has.
    pub(super) fn pin(
        &mut self,
        key: RequestKey,
        pages: Range<u64>,
        mode: ClaimMode,
        makes_layer: bool,
    ) -> bool {
        if !self.needs.contains_key(&key) {
            let pages = pages.end - pages.start;
            if self.needed + pages > NEEDED_MAX {
                self.is_crowded = true;
                return false;
            }
            self.needed += pages;
            self.needs.insert(key, Need { mode, pages, pinned: Vec::new(), awaited: None });
        }
        let claims = pages.map(Claim::Page).chain(makes_layer.then_some(Claim::Layer));
        claims.skip(self.needs[&key].pinned.len()).all(|claim| self.pin_one(key, claim))
    }

    fn pin_one(&mut self, key: RequestKey, claim: Claim) -> bool {
        let need = self.needs.get_mut(&key).expect("the caller made it");
        if need.awaited.replace(claim).is_none() {
            self.make_room(claim);
            self.all.entry(claim).or_default().waiting.push_back(key);
            self.settle(claim);
        }
        self.needs[&key].awaited.is_none()
    }

    /// The request is over.
    pub(super) fn unpin(&mut self, key: RequestKey) {
        let Some(need) = self.needs.remove(&key) else { return };
        self.needed -= need.pages;
        self.has_news |= std::mem::take(&mut self.is_crowded);
        if let Some(claim) = need.awaited {
            self.change(claim, |entry| entry.waiting.retain(|other| *other != key));
        }
        need.pinned.into_iter().for_each(|claim| self.change(claim, |entry| entry.pins -= 1));
    }

    /// Whether nobody else raises chunks of this page at this moment.
    pub(super) fn has(&self, page: u64) -> bool {
        self.all
            .get(&Claim::Page(page))
            .is_some_and(|entry| matches!(entry.state, State::Held(_) | State::Recalled(_)))
    }

    pub(super) fn on_claimed(&mut self, claim: Claim) {
        self.change(claim, |entry| {
            if let State::Asked(mode) = entry.state {
                entry.state = State::Held(mode);
            }
        });
    }

    /// One that is not held has gone back already.
    pub(super) fn on_recall(&mut self, claim: Claim) {
        self.change(claim, |entry| {
            if let State::Held(mode) = entry.state {
                entry.state = State::Recalled(mode);
            }
        });
    }

    /// There is a new connection, perhaps to a server that knows nothing: it hears what is held, and is asked again for the rest.
    pub(super) fn reclaim(&mut self) {
        let (mut held, mut asked) = (Vec::new(), Vec::new());
        for (&claim, entry) in &self.all {
            match entry.state {
                State::Held(mode) | State::Recalled(mode) => held.push((claim, mode)),
                State::Unclaimed | State::Asked(_) => asked.push(claim),
            }
        }
        self.unsent = vec![ToServer::Reclaim(held)];
        asked.into_iter().for_each(|claim| self.change(claim, |entry| entry.state = State::Unclaimed));
    }

    pub(super) fn take_unsent(&mut self) -> Vec<ToServer> {
        std::mem::take(&mut self.unsent)
    }

    /// Whether a request that waited may get further, since this was asked last.
    pub(super) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// Whether a request waits for a claim.
    pub(super) fn are_awaited(&self) -> bool {
        self.needs.values().any(|need| need.awaited.is_some())
    }

    pub(super) fn is_waiting(&self, key: RequestKey) -> bool {
        self.needs.get(&key).is_some_and(|need| need.awaited.is_some())
    }

    fn make_room(&mut self, new: Claim) {
        if self.all.len() < KEPT_MAX || self.all.contains_key(&new) {
            return;
        }
        let mut behind = self.all.range(new..).chain(self.all.range(..new));
        if let Some((&idle, _)) =
            behind.find(|(_, entry)| entry.pins == 0 && matches!(entry.state, State::Held(_)))
        {
            self.on_recall(idle);
        }
    }

    fn change(&mut self, claim: Claim, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.all.get_mut(&claim) {
            change(entry);
            self.has_news |= self.settle(claim);
        }
    }

    /// Pins a claim for those whose turn it is, gives it back, asks for it: whichever is due. Whether anybody got it.
    fn settle(&mut self, claim: Claim) -> bool {
        let Self { all, needs, unsent, .. } = self;
        let entry = all.get_mut(&claim).expect("the caller looked it up");
        let before = entry.pins;
        if let State::Held(mode) = entry.state {
            while let Some(key) = entry.waiting.pop_front_if(|key| needs[key].mode <= mode) {
                let need = needs.get_mut(&key).expect("whoever waits has a need");
                need.pinned.extend(need.awaited.take());
                entry.pins += 1;
            }
            // Two that keep a shared claim while they wait for the exclusive one would wait for ever. A layer is made once.
            if !entry.waiting.is_empty() || claim == Claim::Layer {
                entry.state = State::Recalled(mode);
            }
        }
        let is_given = entry.pins > before;
        if matches!(entry.state, State::Recalled(_)) && entry.pins == 0 {
            unsent.push(ToServer::Unclaim(claim));
            entry.state = State::Unclaimed;
        }
        if let State::Unclaimed = entry.state {
            match entry.waiting.iter().map(|key| needs[key].mode).max() {
                Some(mode) => {
                    unsent.push(ToServer::Claim(claim, mode));
                    entry.state = State::Asked(mode);
                }
                None => drop(all.remove(&claim)),
            }
        }
        is_given
    }
}

#[cfg(test)]
mod tests {
    use Claim::Page;
    use ClaimMode::{Exclusive, Shared};

    use super::*;

    const A: RequestKey = RequestKey(1);
    const B: RequestKey = RequestKey(2);

    #[test]
    fn a_request_takes_its_pages_in_order_and_keeps_them_over_a_recall() {
        let mut claims = Claims::default();
        for page in 3..5 {
            assert!(!claims.pin(A, 3..5, Exclusive, false));
            assert_eq!(claims.take_unsent(), [ToServer::Claim(Page(page), Exclusive)]);
            claims.on_claimed(Page(page));
            claims.on_recall(Page(page));
            assert!(claims.take_news());
        }
        assert!(claims.pin(A, 3..5, Exclusive, false));
        assert!(!claims.pin(B, 4..5, Shared, false), "the other node is first");
        claims.unpin(A);
        let said = [ToServer::Unclaim(Page(3)), ToServer::Unclaim(Page(4)), ToServer::Claim(Page(4), Shared)];
        assert_eq!(claims.take_unsent(), said);
    }

    #[test]
    fn a_new_server_hears_what_is_held_before_it_is_asked_again() {
        let mut claims = Claims::default();
        assert!(!claims.pin(A, 0..2, Shared, false));
        claims.on_claimed(Page(0));
        assert!(!claims.pin(A, 0..2, Shared, false));
        claims.reclaim();
        assert_eq!(
            claims.take_unsent(),
            [ToServer::Reclaim(vec![(Page(0), Shared)]), ToServer::Claim(Page(1), Shared)]
        );
    }

    #[test]
    fn claims_and_needs_are_bounded() {
        let mut claims = Claims::default();
        for page in 0..2 * CLAIMS_MAX as u64 {
            assert!(!claims.pin(A, page..page + 1, Shared, false));
            claims.on_claimed(Page(page));
            claims.unpin(A);
        }
        assert_eq!(claims.all.len(), KEPT_MAX);
        let kept = 2 * CLAIMS_MAX as u64 - 1;
        assert!(
            !claims.pin(A, 0..NEEDED_MAX, Shared, false) && !claims.pin(B, kept..kept + 1, Shared, false)
        );
        claims.take_news();
        claims.unpin(A);
        assert!(claims.take_news() && claims.pin(B, kept..kept + 1, Shared, false));
    }
}
