//! Conversions of one resource that can never end, because each keeps the mode that the other waits for.
//!
//! They are counted by what they hold and want, not compared with each other: any client can have thousands of them.

use csnap_proto::LockId;
use csnap_proto::message::lock::{Flags, Mode};

use super::locks::Locks;
use super::resource::{Lock, Resource};
use crate::core::mode::{MODES, compatible};

/// How many conversions hold the one mode and want the other.
#[derive(Clone, Copy, Default)]
struct Conversions([[usize; MODES.len()]; MODES.len()]);

/// A conversion that waits, or is about to.
struct Conversion {
    held: Mode,
    wanted: Mode,
    flags: Flags,
}

impl Conversion {
    fn of(lock: &Lock) -> Self {
        let held = lock.granted.expect("only granted locks are converted");
        Self { held, wanted: lock.wanted.expect("queued locks want a mode"), flags: lock.flags }
    }

    /// Whether it waits for another one that waits for the mode that this one keeps meanwhile: one of those `before` it in
    /// the queue, or one of `others` that keeps a mode in its way.
    fn is_stuck(&self, before: &Conversions, others: &Conversions) -> bool {
        let keeps = |theirs| !compatible(self.held, theirs);
        let ordered = !self.flags.contains(Flags::NOORDER);
        ordered && before.any(|_, theirs| keeps(theirs))
            || others.any(|held, theirs| !compatible(held, self.wanted) && keeps(theirs))
    }
}

impl Conversions {
    fn of(queue: impl IntoIterator<Item = LockId>, locks: &Locks) -> Self {
        let mut all = Self::default();
        queue.into_iter().for_each(|id| *all.count(&Conversion::of(&locks[&id])) += 1);
        all
    }

    fn count(&mut self, conversion: &Conversion) -> &mut usize {
        &mut self.0[conversion.held as usize][conversion.wanted as usize]
    }

    fn any(&self, is_one: impl Fn(Mode, Mode) -> bool) -> bool {
        let is_there = |held: Mode, wanted: Mode| self.0[held as usize][wanted as usize] > 0;
        MODES
            .into_iter()
            .any(|held| MODES.into_iter().any(|wanted| is_there(held, wanted) && is_one(held, wanted)))
    }
}

impl Resource {
    /// Whether queueing a conversion of `id` to `wanted` would never end.
    pub(super) fn is_conversion_deadlock(
        &self,
        id: LockId,
        wanted: Mode,
        flags: Flags,
        locks: &Locks,
    ) -> bool {
        let held = locks[&id].granted.expect("only granted locks are converted");
        let others = Conversions::of(self.converting.iter().copied(), locks);
        let before = if flags.contains(Flags::HEADQUE) { Conversions::default() } else { others };
        Conversion { held, wanted, flags }.is_stuck(&before, &others)
    }

    /// The first of the conversions that wait which can never end and is ready to give its mode up.
    pub(super) fn next_demoted(&self, locks: &Locks) -> Option<LockId> {
        let mut others = Conversions::of(self.converting.iter().copied(), locks);
        let mut before = Conversions::default();
        self.converting.iter().copied().find(|id| {
            let conversion = Conversion::of(&locks[id]);
            let willing = conversion.flags.contains(Flags::CONVDEADLK) && conversion.held != Mode::Nl;
            *others.count(&conversion) -= 1;
            let stuck = willing && conversion.is_stuck(&before, &others);
            *others.count(&conversion) += 1;
            *before.count(&conversion) += 1;
            stuck
        })
    }
}
