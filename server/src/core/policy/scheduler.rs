//! What this term knows of schedules beyond the journal: the clock, the runs in progress, the missed runs, and how far pruning is.
//!
//! Invariant: a schedule has at most one run in progress.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use csnap_proto::{Name, RequestToken, Time, VolumeId, WallMillis};

use crate::state::Clock;

/// The clock is recorded this often while there are schedules.
pub(super) const CLOCK_EVERY_MS: u64 = 60_000;

/// A successor counts at most this much of the time since the last recorded clock. A longer gap may be a wrong wall clock.
const GAP_MS_MAX: u64 = 2 * CLOCK_EVERY_MS;

/// Between two searches for expired snapshots.
const PRUNE_EVERY: Duration = Duration::from_secs(1);

/// Between two comparisons of the volumes with the patterns.
const MATCH_EVERY: Duration = Duration::from_secs(1);

/// After a takeover, the node that was making backups has this long to say so.
const TURNS_RETURN_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Scheduler {
    term_began: Time,
    /// [`Clock::served_ms`] when the term began.
    served_before_ms: u64,
    runs: BTreeMap<u64, Run>,
    /// Why each due run has not succeeded, and when to try again.
    missed: BTreeMap<u64, (String, Time)>,
    /// Where the search for expired snapshots continues, if one is under way.
    pruning: Option<Bound<VolumeId>>,
    next_pruning: Time,
    next_matching: Time,
    /// Why the last run of each schedule could not freeze its guests.
    unfrozen: BTreeMap<u64, String>,
    /// Who makes the backups to each repository, and until when.
    turns: BTreeMap<Name, (RequestToken, Time)>,
}

#[derive(Debug)]
pub(super) struct Run {
    pub(super) began: Clock,
    pub(super) name: Name,
    pub(super) volumes: Vec<VolumeId>,
}

impl Scheduler {
    /// Continues the clock that earlier servers have `recorded`.
    pub(super) fn new(recorded: Option<Clock>, now: Time, wall: WallMillis) -> Self {
        let resume =
            |last: Clock| last.served_ms.saturating_add(wall.0.saturating_sub(last.wall.0).min(GAP_MS_MAX));
        Self {
            term_began: now,
            served_before_ms: recorded.map_or(0, resume),
            runs: BTreeMap::new(),
            missed: BTreeMap::new(),
            pruning: None,
            turns: BTreeMap::new(),
            next_pruning: Time::default(),
            next_matching: Time::default(),
            unfrozen: BTreeMap::new(),
        }
    }

    /// Whether `runner` may make the backups to a repository. Two runners at once would waste work, but harm nothing.
    pub(super) fn take_turn(
        &mut self,
        repository: Name,
        runner: RequestToken,
        renews: bool,
        now: Time,
        lease: Duration,
    ) -> bool {
        self.turns.retain(|_, (_, until)| *until > now);
        let is_free = renews || now >= self.term_began.after(TURNS_RETURN_WITHIN);
        let may = self.turns.get(&repository).map_or(is_free, |(holder, _)| *holder == runner);
        if may {
            self.turns.insert(repository, (runner, now.after(lease.max(TURNS_RETURN_WITHIN))));
        }
        may
    }

    pub(super) fn clock(&self, now: Time, wall: WallMillis) -> Clock {
        Clock {
            wall,
            served_ms: self.served_before_ms.saturating_add(now.0.saturating_sub(self.term_began.0) / 1000),
        }
    }

    /// A number above the `highest` schedule's, and above every run in progress, whose schedule may be gone.
    pub(super) fn new_number(&mut self, highest: Option<u64>) -> u64 {
        let number = self.runs.keys().copied().chain(highest).max().map_or(1, |last| last + 1);
        self.missed.remove(&number);
        self.unfrozen.remove(&number);
        number
    }

    pub(super) fn may_begin(&self, number: u64, now: Time) -> bool {
        !self.runs.contains_key(&number)
            && self.missed.get(&number).is_none_or(|(_, retry_at)| *retry_at <= now)
    }

    pub(super) fn begin(&mut self, number: u64, run: Run) {
        assert!(self.runs.insert(number, run).is_none(), "a schedule has one run at a time");
    }

    pub(super) fn end(&mut self, number: u64) -> Option<Run> {
        self.runs.remove(&number)
    }

    pub(super) fn on_missed(&mut self, number: u64, why: String, retry_at: Time) {
        assert!(!self.runs.contains_key(&number), "a run in progress is not missed");
        self.missed.insert(number, (why, retry_at));
    }

    /// A new snapshot may make an old one expire, so pruning is due at once.
    pub(super) fn on_succeeded(&mut self, number: u64, now: Time) {
        self.missed.remove(&number);
        self.next_pruning = now;
    }

    pub(super) fn missed_because(&self, number: u64) -> Option<&str> {
        self.missed.get(&number).map(|(why, _)| why.as_str())
    }

    pub(super) fn on_freeze_ended(&mut self, number: u64, failure: Option<String>) {
        self.unfrozen.remove(&number);
        self.unfrozen.extend(failure.map(|why| (number, why)));
    }

    pub(super) fn unfrozen_because(&self, number: u64) -> Option<&str> {
        self.unfrozen.get(&number).map(String::as_str)
    }

    /// Whether it is time to compare the volumes with the patterns.
    pub(super) fn begin_matching(&mut self, now: Time) -> bool {
        let is_due = now >= self.next_matching;
        if is_due {
            self.next_matching = now.after(MATCH_EVERY);
        }
        is_due
    }

    pub(super) fn forget_misses_unless(&mut self, is_due: impl Fn(u64) -> bool) {
        self.missed.retain(|number, _| is_due(*number));
    }

    /// Where the search for expired snapshots continues. Begins a search if one is due.
    pub(super) fn pruning_from(&mut self, now: Time) -> Option<Bound<VolumeId>> {
        if self.pruning.is_none() && now >= self.next_pruning {
            (self.pruning, self.next_pruning) = (Some(Bound::Unbounded), now.after(PRUNE_EVERY));
        }
        self.pruning
    }

    /// The search has finished a volume, or with `None`, all volumes.
    pub(super) fn on_searched(&mut self, volume: Option<VolumeId>) {
        assert!(self.pruning.is_some(), "a search is under way");
        self.pruning = volume.map(Bound::Excluded);
    }
}
