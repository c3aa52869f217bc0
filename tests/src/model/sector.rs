//! One sector of a volume: everything that it may hold, now, earlier, and after a power loss.
//!
//! A sector is *settled* while no write to it is under way. What it may hold is a set: one stamp as a rule, several after
//! a writer died under its writes or the power was lost, until somebody looks.

use super::spans::Spans;
use super::stamp::{Found, Stamp};

#[derive(Clone, Debug)]
struct Phase {
    from: u64,
    may_hold: Vec<Stamp>,
    settled: bool,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Sector {
    /// From the beginning of the volume on; never empty.
    phases: Vec<Phase>,
    /// What a power loss may leave, oldest first; never empty.
    survivors: Vec<Stamp>,
    /// The volume is being rolled back to a snapshot: since when, what it may hold by that, and what it held until then.
    roll_back: Option<(u64, Stamp, Vec<Stamp>)>,
    /// While a rollback is pending: the same sector as if none had been asked for, until a read rules that out.
    if_refused: Option<Box<Self>>,
    /// When the last rollback was known to be over, and what it brought.
    rolled_back: Option<(u64, Stamp)>,
    /// So many of the first survivors were under a sync that failed: no later sync says anything about them.
    unsure: usize,
}

impl Sector {
    /// Of a new volume.
    #[must_use]
    pub fn new(now: u64) -> Self {
        Self::holding(now, Stamp::NEW)
    }

    /// Of a volume that begins with this.
    #[must_use]
    pub fn holding(now: u64, first: Stamp) -> Self {
        let new = Phase { from: now, may_hold: vec![first], settled: true };
        let (roll_back, if_refused, rolled_back) = Default::default();
        Self { phases: vec![new], survivors: vec![first], roll_back, if_refused, rolled_back, unsure: 0 }
    }

    fn also_if_refused(&mut self, event: impl FnOnce(&mut Self)) {
        if let Some(sector) = &mut self.if_refused {
            event(sector);
        }
    }

    fn last(&self) -> &Phase {
        self.phases.last().expect("a sector has a phase")
    }

    fn begin(&mut self, from: u64, mut may_hold: Vec<Stamp>, settled: bool) {
        if let Some((_, stamp, _)) = &self.roll_back
            && !may_hold.contains(stamp)
        {
            may_hold.push(*stamp);
        }
        self.phases.push(Phase { from, may_hold, settled });
    }

    /// A write of it is under way.
    pub fn write_begins(&mut self, now: u64, stamp: Stamp) {
        self.also_if_refused(|sector| sector.write_begins(now, stamp));
        let mut may_hold = self.last().may_hold.clone();
        may_hold.push(stamp);
        self.begin(now, may_hold, false);
        self.survivors.push(stamp);
    }

    /// It is done; or it is not known how far it came.
    pub fn write_ends(&mut self, now: u64, stamp: Stamp, done: bool) {
        self.also_if_refused(|sector| sector.write_ends(now, stamp, done));
        let may_hold = if done { vec![stamp] } else { self.last().may_hold.clone() };
        self.begin(now, may_hold, true);
    }

    /// From now on, whatever is written, it may hold what the volume is being rolled back to.
    pub fn rollback_begins(&mut self, now: u64, stamp: Stamp) {
        self.if_refused = Some(Box::new(self.clone()));
        let Phase { may_hold, settled, .. } = self.last().clone();
        // With a write under way nothing of it is known to go.
        let held = if settled { may_hold.clone() } else { Vec::new() };
        self.roll_back = Some((now, stamp, held));
        self.begin(now, may_hold, settled);
        self.survivors.push(stamp);
    }

    /// The volume was rolled back: what it held before is gone, but for what was written since that began.
    pub fn rollback_ends(&mut self, now: u64) {
        let Some((asked, stamp, held)) = self.roll_back.take() else { return };
        (self.rolled_back, self.if_refused) = (Some((now, stamp)), None);
        let mut may_hold = vec![stamp];
        let since = self.phases[self.index_at(asked)..].iter().flat_map(|phase| phase.may_hold.clone());
        for written in since.filter(|stamp| !held.contains(stamp)) {
            if !may_hold.contains(&written) {
                may_hold.push(written);
            }
        }
        (self.survivors, self.unsure) = (may_hold.clone(), 0);
        let settled = self.last().settled;
        self.begin(now, may_hold, settled);
    }

    /// Whether a read has found what only the pending rollback explains.
    #[must_use]
    pub fn was_seen_rolled_back(&self) -> bool {
        self.roll_back.is_some() && self.if_refused.is_none()
    }

    /// It was not, and never will be by that request.
    pub fn rollback_refused(&mut self) {
        self.roll_back = None;
        if let Some(sector) = self.if_refused.take() {
            *self = *sector;
        }
    }

    /// Whether a power loss could bring something else than what it holds.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.survivors.len() > 1
    }

    /// A flush was acknowledged that was asked for at `asked`: what it held then, or something younger, survives.
    pub fn flushed(&mut self, asked: u64) {
        self.also_if_refused(|sector| sector.flushed(asked));
        let held = &self.phase_at(asked).may_hold;
        // A rollback has no place among the writes as long as nobody knows when it happens.
        let was_held = |stamp: &Stamp| held.contains(stamp) && Some(*stamp) != self.rolled_back_to();
        let Some(at) = self.survivors.iter().position(was_held) else { return };
        if at >= self.unsure {
            self.survive_from(asked, at);
        }
    }

    fn rolled_back_to(&self) -> Option<Stamp> {
        self.roll_back.as_ref().map(|(_, stamp, _)| *stamp)
    }

    /// Older ones are gone, by a request of `asked`; but a rollback that was not over then may have come after it.
    fn survive_from(&mut self, asked: u64, at: usize) {
        let ended_since = self.rolled_back.filter(|(ended, _)| asked < *ended).map(|(_, stamp)| stamp);
        let rolled_back_to = [ended_since, self.rolled_back_to()];
        let lost: Vec<Stamp> = self.survivors.drain(..at).collect();
        for stamp in rolled_back_to.into_iter().flatten() {
            if lost.contains(&stamp) && !self.survivors.contains(&stamp) {
                self.survivors.push(stamp);
            }
        }
        self.unsure = 0;
    }

    /// A write with FUA was acknowledged that was asked for at `asked`: it or something younger survives.
    pub fn written_through(&mut self, asked: u64, stamp: Stamp) {
        self.also_if_refused(|sector| sector.written_through(asked, stamp));
        if let Some(at) =
            self.survivors.iter().position(|known| *known == stamp).filter(|at| *at >= self.unsure)
        {
            self.survive_from(asked, at);
        }
    }

    /// A sync of the head failed: what was not durable may be gone at once, or later.
    pub fn sync_failed(&mut self, now: u64) {
        self.also_if_refused(|sector| sector.sync_failed(now));
        if self.is_dirty() {
            let (may_hold, settled) = (self.survivors.clone(), self.last().settled);
            self.begin(now, may_hold, settled);
            self.unsure = self.survivors.len();
        }
    }

    /// The power was lost.
    pub fn power_lost(&mut self, now: u64) {
        self.also_if_refused(|sector| sector.power_lost(now));
        if self.is_dirty() || !self.last().settled {
            let may_hold = self.survivors.clone();
            self.begin(now, may_hold, true);
        }
        self.unsure = 0;
    }

    /// Which of the stamps that it may have held between `from` and `now` was found, if any. What is seen while nothing
    /// else happens is what it holds from then on, unless a sync of it failed: then it may be what the cache has and the medium
    /// does not, and go with the next power loss, also from a snapshot that was made meanwhile.
    pub fn read(&mut self, from: u64, now: u64, found: Found) -> Result<(), String> {
        self.if_refused.take_if(|sector| sector.read(from, now, found).is_err());
        let first = self.index_at(from);
        let held = self.phases[first..].iter().flat_map(|phase| &phase.may_hold);
        let Some(stamp) = held.copied().find(|stamp| fits(found, *stamp)) else {
            let may = &self.phases[first..];
            return Err(format!("{found:?} was read, but it held {may:?}"));
        };
        let stays = self.unsure == 0 && self.last().settled;
        if first + 1 == self.phases.len() && stays && self.last().may_hold.len() > 1 {
            let kept: Vec<Stamp> =
                self.last().may_hold.iter().copied().filter(|stamp| fits(found, *stamp)).collect();
            assert!(kept.contains(&stamp));
            self.begin(now, kept, true);
        }
        Ok(())
    }

    /// Whether it may hold `found` after a power loss.
    #[must_use]
    pub fn may_survive(&self, found: Found) -> bool {
        self.survivors.iter().any(|stamp| fits(found, *stamp))
    }

    /// What may survive, for people.
    #[must_use]
    pub fn survivors(&self) -> &[Stamp] {
        &self.survivors
    }

    /// Instants, from `from` on, at which it may have held `found` with no write under way.
    #[must_use]
    pub fn when_held(&self, found: Found, within: (u64, u64)) -> Spans {
        let mut spans = Spans::default();
        let mut index = self.index_at(within.0);
        // Several phases may begin at the same instant.
        while index > 0 && self.phases[index].from >= within.0 {
            index -= 1;
        }
        while let Some(phase) = self.phases.get(index).filter(|phase| phase.from <= within.1) {
            let to = self.phases.get(index + 1).map_or(u64::MAX, |next| next.from);
            if phase.settled && phase.may_hold.iter().any(|stamp| fits(found, *stamp)) {
                spans.push(phase.from, to);
            }
            index += 1;
        }
        spans
    }

    fn index_at(&self, at: u64) -> usize {
        self.phases.partition_point(|phase| phase.from <= at).saturating_sub(1)
    }

    fn phase_at(&self, at: u64) -> &Phase {
        &self.phases[self.index_at(at)]
    }
}

fn fits(found: Found, stamp: Stamp) -> bool {
    match found {
        Found::Zeros => stamp.is_zero(),
        Found::Stamp { stamp: seen, .. } => seen == stamp,
        Found::Garbage => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(stamp: Stamp) -> Found {
        if stamp.is_zero() { Found::Zeros } else { Found::Stamp { volume: 0, sector: 0, stamp } }
    }

    fn stamp(n: u64) -> Stamp {
        Stamp::new(n, false)
    }

    fn written(sector: &mut Sector, from: u64, n: u64) {
        sector.write_begins(from, stamp(n));
        sector.write_ends(from + 1, stamp(n), true);
    }

    #[test]
    fn an_acknowledged_flush_leaves_no_way_back() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        written(&mut sector, 20, 2);
        sector.flushed(15);
        assert!(!sector.may_survive(Found::Zeros));
        assert!(sector.may_survive(found(stamp(1))) && sector.may_survive(found(stamp(2))));
        sector.flushed(30);
        assert!(!sector.may_survive(found(stamp(1))));
    }

    #[test]
    fn once_seen_it_does_not_go_back() {
        let mut sector = Sector::new(0);
        sector.write_begins(10, stamp(1));
        sector.write_ends(20, stamp(1), false);
        assert!(sector.read(30, 31, found(stamp(1))).is_ok());
        assert!(sector.read(40, 41, Found::Zeros).is_err());
    }

    #[test]
    fn a_failed_sync_says_nothing_about_what_it_covered() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        sector.sync_failed(20);
        sector.flushed(30);
        assert!(sector.may_survive(Found::Zeros));
        written(&mut sector, 40, 2);
        sector.flushed(50);
        assert!(!sector.may_survive(Found::Zeros) && sector.may_survive(found(stamp(2))));
    }

    #[test]
    fn what_is_read_after_a_failed_sync_may_be_gone_later_until_it_is_written_again() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        sector.sync_failed(20);
        assert!(sector.read(30, 31, found(stamp(1))).is_ok());
        // A snapshot was made, which shares it; the power is lost.
        assert!(!sector.when_held(Found::Zeros, (40, 50)).is_empty());
        written(&mut sector, 60, 2);
        assert!(sector.when_held(Found::Zeros, (70, 80)).is_empty());
    }

    #[test]
    fn a_volume_that_is_rolled_back_holds_the_old_or_what_came_after() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        written(&mut sector, 20, 2);
        sector.rollback_begins(30, stamp(1));
        assert!(sector.read(31, 32, found(stamp(2))).is_ok() && sector.read(33, 34, found(stamp(1))).is_ok());
        written(&mut sector, 40, 3);
        sector.rollback_ends(50);
        assert!(sector.read(51, 52, found(stamp(2))).is_err() && !sector.may_survive(found(stamp(2))));
        assert!(sector.may_survive(found(stamp(1))) && sector.read(53, 54, found(stamp(3))).is_ok());
        assert!(sector.read(55, 56, found(stamp(1))).is_err(), "it was seen to be after");
    }

    #[test]
    fn a_rollback_that_was_refused_excuses_nothing() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        written(&mut sector, 20, 2);
        sector.flushed(25);
        sector.rollback_begins(30, stamp(1));
        written(&mut sector, 40, 3);
        sector.flushed(45);
        assert!(sector.may_survive(found(stamp(1))));
        assert!(!sector.was_seen_rolled_back());
        sector.rollback_refused();
        assert!(!sector.may_survive(found(stamp(1))) && sector.may_survive(found(stamp(3))));
        assert!(
            sector.read(50, 51, found(stamp(1))).is_err() && sector.read(52, 53, found(stamp(3))).is_ok()
        );
    }

    #[test]
    fn a_refused_rollback_does_not_make_an_unflushed_write_durable() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        sector.rollback_begins(20, Stamp::NEW);
        sector.power_lost(30);
        assert!(!sector.was_seen_rolled_back());
        sector.rollback_refused();
        assert!(sector.read(40, 41, Found::Zeros).is_ok());
    }

    #[test]
    fn a_rollback_that_a_guest_saw_cannot_be_refused() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        sector.flushed(15);
        sector.rollback_begins(20, Stamp::NEW);
        assert!(sector.read(30, 31, Found::Zeros).is_ok());
        assert!(sector.was_seen_rolled_back());
    }

    #[test]
    fn what_is_written_through_may_be_rolled_back_all_the_same() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        sector.rollback_begins(20, Stamp::NEW);
        written(&mut sector, 30, 2);
        sector.written_through(30, stamp(2));
        assert!(sector.may_survive(Found::Zeros) && !sector.may_survive(found(stamp(1))));
    }

    #[test]
    fn a_late_flush_does_not_put_a_rollback_after_what_was_written_through() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        sector.rollback_begins(20, Stamp::NEW);
        written(&mut sector, 30, 2);
        sector.written_through(30, stamp(2));
        // Another guest's.
        sector.flushed(25);
        assert!(sector.may_survive(Found::Zeros) && sector.may_survive(found(stamp(2))));
    }

    #[test]
    fn a_write_that_is_acknowledged_after_a_rollback_may_have_been_before_it_unless_it_began_later() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        sector.rollback_begins(20, Stamp::NEW);
        written(&mut sector, 30, 2);
        sector.rollback_ends(40);
        sector.written_through(30, stamp(2));
        assert!(sector.may_survive(Found::Zeros) && sector.may_survive(found(stamp(2))));
        written(&mut sector, 50, 3);
        sector.written_through(50, stamp(3));
        assert_eq!(sector.survivors(), [stamp(3)]);
    }

    #[test]
    fn what_was_held_when_is_known_exactly() {
        let mut sector = Sector::new(0);
        written(&mut sector, 10, 1);
        written(&mut sector, 30, 2);
        assert_eq!(sector.when_held(found(stamp(1)), (0, 100)), Spans::one(11, 30));
        assert_eq!(sector.when_held(Found::Zeros, (5, 100)), Spans::one(0, 10));
        assert!(sector.when_held(found(stamp(2)), (0, 20)).is_empty());
    }
}
