//! The newest entry of the journal that one storage has seen. The replica on its own host may answer its reads from that entry on.

use parking_lot::Mutex;

use super::protocol::Position;

/// See the module. Each attachment has its own, so that its reads do not wait for the writes of other volumes.
#[derive(Default)]
pub(super) struct Horizon(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    position: Option<Position>,
    /// The position counts only after the leader has answered a call later than this one.
    stale_through: Option<u64>,
    era: u64,
}

impl Horizon {
    /// `None` if the leader must answer.
    pub(super) fn get(&self) -> Option<Position> {
        let seen = self.0.lock();
        seen.position.filter(|_| seen.stale_through.is_none())
    }

    /// Another process has changed a file, which the answers to the calls up to `last_id` need not include.
    pub(super) fn invalidate(&self, last_id: u64) {
        let mut seen = self.0.lock();
        (seen.stale_through, seen.era) = (Some(last_id), seen.era + 1);
    }

    pub(super) fn begin_era(&self) {
        self.0.lock().era += 1;
    }

    /// Counts the invalidations and the changes of sizes. A permit holds only in the era in which it was asked for.
    pub(super) fn era(&self) -> u64 {
        self.0.lock().era
    }

    pub(super) fn on_leader_answer(&self, id: u64, position: Option<Position>) {
        let mut seen = self.0.lock();
        seen.stale_through.take_if(|last_id| *last_id < id);
        if !is_later(seen.position, position) {
            seen.position = position;
        }
    }

    /// Later reads must not go back, even if the replica restarts.
    pub(super) fn on_local_answer(&self, position: Option<Position>) {
        let mut seen = self.0.lock();
        if is_later(position, seen.position) {
            seen.position = position;
        }
    }
}

fn is_later(this: Option<Position>, other: Option<Position>) -> bool {
    this.zip(other).is_some_and(|(this, other)| this.group == other.group && this.index > other.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leader_ends_a_doubt_or_changes_the_group() {
        let (horizon, at) = (Horizon::default(), |group, index| Some(Position { group, term: 1, index }));
        horizon.on_leader_answer(1, at(7, 10));
        horizon.invalidate(2);
        horizon.on_leader_answer(2, at(7, 11));
        horizon.on_local_answer(at(7, 13));
        assert_eq!(horizon.get(), None);
        horizon.on_leader_answer(3, at(7, 12));
        assert_eq!(horizon.get(), at(7, 13));

        horizon.on_leader_answer(4, at(8, 5));
        horizon.on_local_answer(at(7, 14));
        assert_eq!(horizon.get(), at(8, 5));
        horizon.on_leader_answer(5, None);
        horizon.on_local_answer(at(8, 6));
        assert_eq!(horizon.get(), None);
    }
}
