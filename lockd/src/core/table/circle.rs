//! Circles of waits: sessions that wait for each other over any number of resources. All state is in one place, so to find
//! one is a walk over it.
//!
//! A session waits for another if a request of its waits for a lock of the other: one whose granted mode is in the way,
//! or one that is before it in the queue. It does not wait for itself: it is not a thread, and can let go while it waits.
//! Neither does a request with NODLCKWT count, nor an orphan, whom nobody can expect to do anything.
//!
//! Any client can tangle thousands of requests. So one search answers for all requests that are asked about, goes through
//! each resource once, and has a [`Patience`].

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::limits::{LOCKD_SESSIONS_MAX, LOCKS_PER_RESOURCE_MAX};
use csnap_proto::message::lock::{Flags, LockEvent};
use csnap_proto::{LockId, SessionId};

use super::resource::Lock;
use super::{Effect, Table};
use crate::core::canary::Canary;
use crate::core::flags::alternative;
use crate::core::mode::{MODES, compatible};

/// Locks that are looked at for circles, first before a request is queued and then after all that an operation granted:
/// four full resources, some milliseconds. What is beyond is not seen: nobody is refused then, and who waits too long has to
/// give up by itself.
pub const CIRCLE_LOCKS_MAX: usize = 4 * LOCKS_PER_RESOURCE_MAX;

/// What is left of [`CIRCLE_LOCKS_MAX`].
pub(super) struct Patience(usize);

impl Default for Patience {
    fn default() -> Self {
        Self(CIRCLE_LOCKS_MAX)
    }
}

impl Patience {
    /// `None` if there is not as much left.
    fn spend(&mut self, locks: usize) -> Option<()> {
        self.0 = self.0.checked_sub(locks)?;
        Some(())
    }
}

/// Some of the sessions that a search met, by their places there.
#[derive(Clone, Copy, Default)]
struct Group([u64; LOCKD_SESSIONS_MAX.div_ceil(64)]);

impl Group {
    fn add(&mut self, place: usize) {
        self.0[place / 64] |= 1 << (place % 64);
    }

    fn remove(&mut self, place: usize) {
        self.0[place / 64] &= !(1 << (place % 64));
    }

    fn add_all(&mut self, others: &Self) {
        self.0.iter_mut().zip(others.0).for_each(|(word, more)| *word |= more);
    }

    fn has(&self, place: usize) -> bool {
        self.0[place / 64] >> (place % 64) & 1 == 1
    }

    fn places(self) -> impl Iterator<Item = usize> {
        (0..LOCKD_SESSIONS_MAX).filter(move |place| self.has(*place))
    }
}

/// Who waits for whom, as far as a search has come.
struct Search<'a> {
    table: &'a Table,
    patience: &'a mut Patience,
    places: BTreeMap<SessionId, usize>,
    /// By their places: the sessions that it met, and for whom each waits.
    met: Vec<(SessionId, Group)>,
    /// Resources that it went through.
    seen: BTreeSet<&'a str>,
    /// Requests that it is asked about, and for whom each waits.
    asked: BTreeMap<LockId, Group>,
    /// Whom they wait for, over any number of others.
    reached: Group,
}

impl<'a> Search<'a> {
    fn place(&mut self, session: SessionId) -> usize {
        let next = self.met.len();
        let place = *self.places.entry(session).or_insert(next);
        if place == next {
            self.met.push((session, Group::default()));
        }
        place
    }

    /// Follows the waits from the requests that are asked about; `None` if its patience ends before.
    fn follow(&mut self) -> Option<()> {
        let table = self.table;
        let asked: Vec<LockId> = self.asked.keys().copied().collect();
        for request in asked {
            self.go_through(&table.locks[&request].resource)?;
        }
        for before in self.asked.values() {
            self.reached.add_all(before);
        }
        let mut followed = Group::default();
        while let Some(next) = self.reached.places().find(|place| !followed.has(*place)) {
            followed.add(next);
            for request in &table.sessions[&self.met[next].0].waits {
                self.patience.spend(1)?;
                let lock = &table.locks[request];
                if counts(lock) {
                    self.go_through(&lock.resource)?;
                }
            }
            self.reached.add_all(&self.met[next].1);
        }
        Some(())
    }

    /// Sees for whom everybody waits who waits for this resource. The second time there is nothing new.
    fn go_through(&mut self, name: &'a str) -> Option<()> {
        if self.seen.contains(name) {
            return Some(());
        }
        let table = self.table;
        let resource = &table.resources[name];
        self.patience.spend(resource.lock_count())?;
        self.seen.insert(name);
        let mut holders = [Group::default(); MODES.len()];
        for lock in resource.granted.iter().map(|id| &table.locks[id]) {
            if let (Some(session), Some(mode)) = (lock.session, lock.granted) {
                holders[mode as usize].add(self.place(session));
            }
        }
        let mut ahead = Group::default();
        for id in resource.converting.iter().chain(&resource.waiting) {
            let lock = &table.locks[id];
            let place = self.place(lock.session.expect("orphans want nothing"));
            let mut before = in_the_way(lock, &holders);
            if !lock.flags.contains(Flags::NOORDER) {
                before.add_all(&ahead);
            }
            before.remove(place);
            if counts(lock) {
                self.met[place].1.add_all(&before);
            }
            if let Some(asked) = self.asked.get_mut(id) {
                *asked = before;
            }
            ahead.add(place);
        }
        Some(())
    }

    /// The requests that are asked about and wait for somebody who waits for their session.
    fn circles(mut self) -> Vec<LockId> {
        let place = |request: &LockId| {
            let session = self.table.locks[request].session.expect("orphans want nothing");
            self.places.get(&session).copied().filter(|place| self.reached.has(*place))
        };
        let asked =
            self.asked.iter().filter_map(|(request, before)| Some((*request, place(request)?, *before)));
        let asked: Vec<(LockId, usize, Group)> = asked.collect();
        if asked.is_empty() {
            return Vec::new();
        }
        // Whom each waits for over any number of others (Warshall 1962).
        for via in 0..self.met.len() {
            let further = self.met[via].1;
            for (_, waits) in self.met.iter_mut().filter(|(_, waits)| waits.has(via)) {
                waits.add_all(&further);
            }
        }
        let closes = |(_, place, before): &(LockId, usize, Group)| {
            before.places().any(|other| self.met[other].1.has(*place))
        };
        asked.into_iter().filter(closes).map(|(request, ..)| request).collect()
    }
}

/// Those whose granted locks keep a waiting request from its mode, and from its alternative if it has one.
fn in_the_way(lock: &Lock, holders: &[Group; MODES.len()]) -> Group {
    let wanted = lock.wanted.expect("queued locks want a mode");
    let other_way = alternative(wanted, lock.flags);
    let mut before = Group::default();
    for granted in MODES {
        let closed = |mode| !compatible(granted, mode);
        if closed(wanted) && other_way.is_none_or(closed) {
            before.add_all(&holders[granted as usize]);
        }
    }
    before
}

/// Whether the wait makes its session wait for others.
fn counts(lock: &Lock) -> bool {
    !lock.flags.contains(Flags::NODLCKWT)
}

impl Table {
    /// Those of these waiting requests through which their session waits for itself, over others.
    pub(super) fn in_circles(
        &self,
        requests: impl IntoIterator<Item = LockId>,
        patience: &mut Patience,
    ) -> Vec<LockId> {
        let asked: BTreeMap<LockId, Group> =
            requests.into_iter().map(|request| (request, Group::default())).collect();
        if asked.is_empty() || self.broken.breaks(Canary::IgnoreCircles) {
            return Vec::new();
        }
        let (places, met, seen) = (BTreeMap::new(), Vec::new(), BTreeSet::new());
        let mut search =
            Search { table: self, patience, places, met, seen, asked, reached: Group::default() };
        // What it did not come to it does not see.
        let _ = search.follow();
        search.circles()
    }

    /// The waiting requests of a session that count in a circle.
    pub(super) fn counted_waits(&self, session: SessionId) -> impl Iterator<Item = LockId> {
        let waits = self.sessions[&session].waits.iter().copied();
        waits.filter(|request| counts(&self.locks[request]))
    }

    /// After grants to these sessions: tells their waiting requests if a grant closed a circle through them, once each. A
    /// grant that follows from the rules is not refused for it.
    pub(super) fn tell_circles(
        &mut self,
        granted: &BTreeSet<SessionId>,
        patience: &mut Patience,
        effects: &mut Vec<Effect>,
    ) {
        let mut untold = Vec::new();
        for request in granted.iter().flat_map(|session| &self.sessions[session].waits) {
            if patience.spend(1).is_none() {
                break;
            }
            let lock = &self.locks[request];
            untold.extend((counts(lock) && !lock.told_circle).then_some(*request));
        }
        for request in self.in_circles(untold, patience) {
            let lock = self.locks.get_mut(&request).expect("it waits");
            lock.told_circle = true;
            let session = lock.session.expect("orphans want nothing");
            self.event(session, LockEvent::Deadlock { lock: request }, effects);
        }
    }
}
