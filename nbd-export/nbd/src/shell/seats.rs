//! Connections by identity: so many, and half of them at most for one certificate or user, who then cannot keep out all others.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// See the module.
pub(super) struct Seats<Who> {
    most: usize,
    taken: Mutex<BTreeMap<Who, usize>>,
}

/// One of them; given back when dropped.
pub(super) struct Seat<Who: Ord + Clone> {
    seats: Arc<Seats<Who>>,
    caller: Who,
}

impl<Who: Ord + Clone> Seats<Who> {
    pub(super) fn new(most: usize) -> Self {
        Self { most, taken: Mutex::default() }
    }

    /// Takes one, or says why there is none.
    pub(super) fn take(self: &Arc<Self>, caller: &Who) -> Result<Seat<Who>, &'static str> {
        let mut taken = self.taken.lock();
        let own = taken.get(caller).copied().unwrap_or_default();
        if taken.values().sum::<usize>() >= self.most {
            return Err("there are too many connections already");
        }
        if own >= self.most.div_ceil(2) {
            return Err("this client has too many connections already");
        }
        taken.insert(caller.clone(), own + 1);
        Ok(Seat { seats: Arc::clone(self), caller: caller.clone() })
    }
}

impl<Who: Ord + Clone> Drop for Seat<Who> {
    fn drop(&mut self) {
        let mut taken = self.seats.taken.lock();
        let own = taken.get_mut(&self.caller).expect("it has this one");
        *own -= 1;
        if *own == 0 {
            taken.remove(&self.caller);
        }
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::{Caller, Role};

    use super::*;

    fn caller(name: &str) -> Caller {
        Caller { role: Role::Client, name: name.parse().expect("a name") }
    }

    #[test]
    fn one_certificate_leaves_seats_to_others_and_gets_its_own_back() {
        let seats = Arc::new(Seats::new(4));
        let mut greedy: Vec<_> = (0..2).map(|_| seats.take(&caller("greedy")).expect("free")).collect();
        assert!(seats.take(&caller("greedy")).is_err());
        let others = ["a", "b"].map(|name| seats.take(&caller(name)).expect("free"));
        assert!(seats.take(&caller("c")).is_err(), "all are taken");
        greedy.pop();
        greedy.push(seats.take(&caller("greedy")).expect("its own"));
        drop((greedy, others));
        assert!(seats.taken.lock().is_empty());
    }
}
