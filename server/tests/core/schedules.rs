//! A schedule over a year, with failovers, outages and a wall clock that jumps. The test keeps its own calendar.

use std::collections::BTreeSet;
use std::time::Duration;

use csnap_proto::message::label::{Creation, FOR_SCHEDULE, KEEP, PENDING, REPOSITORY, RESTORED};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Source};
use csnap_proto::message::policy::{PolicyReply, PolicyRequest, Rule, ScheduleOptions, Scope};
use csnap_proto::message::volume::{Attach, FromServer};
use csnap_proto::{PoolId, RequestToken, Term, WallMillis};
use csnap_server::core::Config;
use csnap_server::core::canary::Broken;
use csnap_server::state::State;
use time::{Date, OffsetDateTime};

use crate::desk::Desk;
use crate::words::{name, target, volume_from};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const STEP: u64 = 20 * MINUTE;

/// 2027-01-01T00:00Z, a Friday.
const NEW_YEAR: u64 = 1_798_761_600_000;

const RULE: Rule = Rule { every_ms: HOUR, keep: 24, keep_daily: 7, keep_weekly: 4, keep_monthly: 6 };

/// Of the rule's four counts: the count, and the shortest and the longest period.
const TIERS: [(usize, u64, u64); 4] =
    [(24, HOUR, HOUR), (7, DAY, DAY), (4, 7 * DAY, 7 * DAY), (6, 28 * DAY, 31 * DAY)];

struct Run {
    name: String,
    wall: u64,
    real: u64,
    served: u64,
    /// Which of [`TIERS`] it belongs to.
    tiers: [bool; 4],
}

/// Two volumes, `v` and `w`, in one schedule.
struct Year {
    desk: Desk,
    broken: Broken,
    /// Milliseconds that have really passed, and those of them that had a server.
    real: u64,
    served: u64,
    runs: Vec<Run>,
    existing: BTreeSet<String>,
    /// Snapshots of `v` that no pruning may touch.
    pinned: BTreeSet<String>,
    requests: u64,
}

fn date(wall: u64) -> Date {
    OffsetDateTime::from_unix_timestamp((wall / 1000).cast_signed()).expect("a date").date()
}

impl Year {
    fn new(broken: Broken) -> Self {
        let desk = Self::server(broken, NEW_YEAR, Term(1), State::new(PoolId([7; 16])));
        let mut year = Self {
            desk,
            broken,
            real: 0,
            served: 0,
            runs: Vec::new(),
            existing: BTreeSet::new(),
            pinned: BTreeSet::new(),
            requests: 0,
        };
        year.ask(volume_from(Source::Thin, "v", 1 << 20));
        year.ask(volume_from(Source::Empty, "w", 1 << 20));
        year.ask(OperatorRequest::Policy(PolicyRequest::ScheduleSetWith {
            scope: Scope::Volumes(vec![name("v"), name("w")]),
            options: ScheduleOptions::default(),
            rule: RULE,
        }));
        year
    }

    fn server(broken: Broken, wall: u64, term: Term, state: State) -> Desk {
        Desk::at(WallMillis(wall), Config { broken, ..Config::of(name("n1")) }, term, state)
    }

    fn ask(&mut self, request: OperatorRequest) -> OperatorReply {
        self.requests += 1;
        self.desk.connect(self.requests, 1, Attach::Operator);
        match self.desk.operate(self.requests, self.requests, request) {
            FromServer::Operated(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn snapshots(&self, volume: &str) -> BTreeSet<String> {
        self.desk
            .core
            .state()
            .snapshots(self.desk.volume_named(volume))
            .map(|snapshot| snapshot.name.to_string())
            .collect()
    }

    fn step(&mut self) {
        (self.real, self.served, self.desk.wall.0) =
            (self.real + STEP, self.served + STEP, self.desk.wall.0 + STEP);
        self.desk.pass(Duration::from_millis(STEP));
        self.judge();
    }

    /// The server dies, and the next one begins after `outage`, with a wall clock that is off by `skew`.
    fn fail_over(&mut self, outage: u64, skew: i64) {
        let (wall, term) =
            ((self.desk.wall.0 + outage).saturating_add_signed(skew), Term(self.desk.core.term().0 + 1));
        self.real += outage;
        self.desk = Self::server(self.broken, wall, term, self.desk.core.state().clone());
        self.judge();
    }

    /// The server dies in the middle of a run, if one is due.
    fn fail_during_step(&mut self) {
        self.desk.held.tasks = true;
        self.step();
        self.fail_over(0, 0);
    }

    fn judge(&mut self) {
        let mut before = BTreeSet::new();
        // Until the pruning is done.
        while before != self.snapshots("w") && before.difference(&self.existing).count() <= 1 {
            before = self.snapshots("w");
            (0..2).for_each(|_| self.desk.pass(Duration::ZERO));
        }
        let (of_v, of_w) = (self.snapshots("v"), self.snapshots("w"));
        let new: Vec<_> = of_w.difference(&self.existing).cloned().collect();
        assert!(new.len() <= 1, "runs were repeated or piled up: {new:?}");
        new.into_iter().for_each(|name| self.note_run(name));
        assert_eq!(of_v, &of_w | &self.pinned, "the volumes differ by more than the pinned snapshots");

        let newest =
            |tier: usize| self.runs.iter().rev().filter(move |run| run.tiers[tier]).take(TIERS[tier].0);
        let counted: BTreeSet<_> = (0..TIERS.len()).flat_map(newest).map(|run| &run.name).collect();
        let known = &self.existing | &of_w;
        let mut seen = BTreeSet::new();
        for run in self
            .runs
            .iter()
            .rev()
            .filter(|run| known.contains(&run.name) && seen.insert(&run.name))
            .take(known.len())
        {
            let mut tiers = TIERS.iter().zip(run.tiers).filter(|(_, is_in)| *is_in).map(|(tier, _)| tier);
            if of_w.contains(&run.name) {
                let is_young =
                    tiers.any(|(keep, _, longest)| self.served - run.served <= *keep as u64 * longest);
                assert!(is_young || counted.contains(&run.name), "{} was kept too long", run.name);
            } else {
                let is_old =
                    tiers.all(|(keep, shortest, _)| self.real - run.real >= (*keep as u64 - 1) * shortest);
                assert!(is_old && !counted.contains(&run.name), "{} was deleted early", run.name);
            }
        }
        let last = self.runs.last().map_or(0, |run| run.served);
        assert!(self.served - last <= 2 * HOUR, "the schedule has stopped");
        self.existing = of_w;
    }

    fn note_run(&mut self, name: String) {
        let (wall, last) = (self.desk.wall.0, self.runs.last());
        assert!(
            last.is_none_or(|last| last.wall / HOUR < wall / HOUR || self.real - last.real >= HOUR),
            "runs were repeated or piled up: {name}"
        );
        let (today, then) = (date(wall), last.map_or(Date::MIN, |last| date(last.wall)));
        let week = |date: Date| (date.to_iso_week_date().0, date.iso_week());
        let tiers = [
            true,
            today != then,
            week(today) != week(then),
            (today.year(), today.month()) != (then.year(), then.month()),
        ];
        self.runs.push(Run { name, wall, real: self.real, served: self.served, tiers });
    }

    /// Protects the newest snapshot of `v`, or takes one by hand, in the `nth` way.
    fn pin(&mut self, nth: u64) {
        let mut snapshot = self.runs.last().expect("there is one").name.clone();
        let newest = target(&format!("v@{snapshot}"));
        match nth {
            0 => {
                drop(self.ask(OperatorRequest::Policy(PolicyRequest::Hold { target: newest, is_held: true })))
            }
            1 => drop(self.ask(volume_from(Source::Clone { of: newest }, "clone", 0))),
            2 => self.desk.read_from_node(1 << 32, &snapshot, "n2"),
            _ => {
                // Its name is that of a scheduled one.
                snapshot = "auto-20200101-000000".to_owned();
                self.ask(OperatorRequest::SnapshotCreate {
                    target: target(&format!("v@{snapshot}")),
                    token: crate::words::token(1),
                });
            }
        }
        self.pinned.insert(snapshot);
    }
}

fn with_failovers(broken: Broken, days: u64) -> Year {
    let mut year = Year::new(broken);
    for step in 1..=days * DAY / STEP {
        if step % 29 == 0 {
            year.fail_during_step()
        } else {
            year.step()
        }
        if step % 17 == 0 {
            year.fail_over(0, 0);
        }
        if step % 10 == 0 && step <= 40 {
            year.pin(step / 10 - 1);
        }
    }
    year
}

fn with_clock_jumps(broken: Broken, days: u64) {
    let jumps = [MINUTE, 50 * MINUTE, 7 * HOUR, 3 * DAY, 40 * DAY, 3650 * DAY].map(u64::cast_signed);
    let mut year = Year::new(broken);
    for step in 1..=days * DAY / STEP {
        year.step();
        let (turn, jump) =
            (step / 100, jumps[(step / 100 % 6) as usize] * if step / 600 % 2 == 0 { 1 } else { -1 });
        match step % 100 {
            // The clock is wrong for a while, on the same server or on its successor.
            30 | 70 if turn % 5 < 3 => {
                year.desk.wall.0 =
                    year.desk.wall.0.saturating_add_signed(if step % 100 == 30 { jump } else { -jump })
            }
            30 | 70 => year.fail_over(0, if step % 100 == 30 { jump } else { -jump }),
            // It runs three times too fast.
            80..95 => year.desk.wall.0 += 2 * STEP,
            99 if turn % 7 == 0 => year.fail_over(5 * HOUR, 0),
            _ => {}
        }
    }
    year.desk.check();
}

#[test]
fn a_year_with_failovers_leaves_exactly_what_the_rule_says() {
    let year = with_failovers(Broken::default(), 365);
    assert_eq!(year.runs.len(), 365 * 24);
    let hours = (1..24).map(|hour| format!("auto-20271231-{hour:02}0000"));
    let days = ["20280101", "20271231", "20271230", "20271229", "20271228", "20271227", "20271226"];
    let (mondays, months) =
        (["20271220", "20271213", "20271206"], ["20271201", "20271101", "20271001", "20270901", "20270801"]);
    let firsts = days.iter().chain(&mondays).chain(&months).map(|day| format!("auto-{day}-000000"));
    assert_eq!(year.snapshots("w"), hours.chain(firsts).collect());
    assert_eq!(year.snapshots("v").len(), year.snapshots("w").len() + 4);
    year.desk.check();
}

#[test]
fn months_of_clock_jumps_and_outages_delete_nothing_early() {
    let days = std::env::var("CSNAP_SCHEDULE_DAYS").map_or(90, |days| days.parse().expect("a number"));
    with_clock_jumps(Broken::default(), days);
}

#[cfg(feature = "canary")]
mod canaries {
    use csnap_server::core::canary::Canary;

    use super::*;

    #[test]
    #[should_panic(expected = "runs were repeated")]
    fn a_run_that_is_not_recorded() {
        with_failovers(Broken::rule(Canary::ForgetRun), 3);
    }

    #[test]
    #[should_panic(expected = "the volumes differ")]
    fn pruning_an_open_or_held_snapshot() {
        with_failovers(Broken::rule(Canary::PruneOpenOrHeld), 3);
    }

    #[test]
    #[should_panic(expected = "was deleted early")]
    fn pruning_by_count_alone() {
        with_clock_jumps(Broken::rule(Canary::PruneByCountAlone), 30);
    }
}

#[test]
fn no_pattern_takes_on_a_volume_in_transit() {
    let mut year = Year::new(Broken::default());
    for volume in ["csnap-moving-1", "x"] {
        year.ask(volume_from(Source::Thin, volume, 1 << 20));
    }
    let (scope, options) = (Scope::Pattern("*".to_owned()), ScheduleOptions::default());
    year.ask(OperatorRequest::Policy(PolicyRequest::ScheduleSetWith { scope, rule: RULE, options }));
    (0..6).for_each(|_| year.step());
    assert!(year.snapshots("csnap-moving-1").is_empty() && !year.snapshots("x").is_empty());
}

fn hourly(keep: u32) -> Rule {
    Rule { every_ms: HOUR, keep, keep_daily: 0, keep_weekly: 0, keep_monthly: 0 }
}

impl Year {
    /// With a volume `x` that has had three hours of snapshots from a pattern, and is now in transit.
    fn in_transit() -> (Self, BTreeSet<String>) {
        let mut year = Self::new(Broken::default());
        year.ask(volume_from(Source::Thin, "x", 1 << 20));
        year.set_pattern(3);
        year.pass_hours(3);
        let snapshots = year.snapshots("x");
        assert!(snapshots.len() > 1);
        year.ask(OperatorRequest::VolumeRename { from: name("x"), to: name("csnap-moving-1") });
        (year, snapshots)
    }

    fn set_pattern(&mut self, keep: u32) {
        let (scope, options) = (Scope::Pattern("x*".to_owned()), ScheduleOptions::default());
        let rule = hourly(keep);
        self.ask(OperatorRequest::Policy(PolicyRequest::ScheduleSetWith { scope, rule, options }));
    }

    fn ask_policy(&mut self, request: PolicyRequest) -> PolicyReply {
        match self.ask(OperatorRequest::Policy(request)) {
            OperatorReply::Policy(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn pass_hours(&mut self, hours: u64) {
        (0..hours * HOUR / STEP).for_each(|_| self.step());
    }
}

#[test]
fn a_volume_that_comes_back_from_transit_still_has_its_snapshots_pruned() {
    for keep in [3, 4] {
        let (mut year, before) = Year::in_transit();
        year.set_pattern(keep);
        year.ask(OperatorRequest::VolumeRename { from: name("csnap-moving-1"), to: name("x") });
        year.pass_hours(6);
        assert!(before.is_disjoint(&year.snapshots("x")), "{keep}: {:?}", year.snapshots("x"));
    }
}

#[test]
fn a_schedule_neither_runs_nor_prunes_in_transit() {
    let (mut year, before) = Year::in_transit();
    year.set_pattern(1);
    year.pass_hours(6);
    assert_eq!(year.snapshots("csnap-moving-1"), before);
}

#[test]
fn a_pattern_that_was_removed_during_a_transit_leaves_ordinary_snapshots() {
    let (mut year, before) = Year::in_transit();
    year.ask(OperatorRequest::Policy(PolicyRequest::PatternRemove("x*".to_owned())));
    year.set_pattern(3);
    year.ask(OperatorRequest::VolumeRename { from: name("csnap-moving-1"), to: name("x") });
    year.pass_hours(6);
    assert!(year.snapshots("x").is_superset(&before), "{:?}", year.snapshots("x"));
}

#[test]
fn a_volume_enters_transit_with_a_pattern_that_no_tick_has_applied_yet() {
    let mut year = Year::new(Broken::default());
    year.set_pattern(3);
    year.ask(volume_from(Source::Thin, "y", 1 << 20));
    for (from, to) in [("y", "x"), ("x", "csnap-moving-1")] {
        year.ask(OperatorRequest::VolumeRename { from: name(from), to: name(to) });
    }
    let PolicyReply::SchedulesWith(all) = year.ask_policy(PolicyRequest::ScheduleListAll { after: 0 }) else {
        panic!("not a list of schedules")
    };
    assert!(all.iter().any(|(schedule, _)| schedule.volumes == [name("csnap-moving-1")]), "{all:?}");
}

#[test]
fn a_schedule_takes_over_no_moved_snapshot_that_was_renamed() {
    let mut year = Year::new(Broken::default());
    year.ask(volume_from(Source::Thin, "x", 1 << 20));
    for (nth, snapshot) in [(1, "x@a"), (2, "x@b")] {
        let creation = Creation::Snapshots {
            targets: vec![target(snapshot)],
            token: RequestToken([nth; 16]),
            freeze: false,
        };
        let labels = [(RESTORED.to_owned(), String::new())].into();
        year.ask(OperatorRequest::Policy(PolicyRequest::CreateLabelled(creation, labels)));
    }
    year.ask(OperatorRequest::SnapshotRename { target: target("x@a"), to: name("kept") });
    year.set_pattern(1);
    year.pass_hours(6);
    let left = year.snapshots("x");
    assert!(left.contains("kept") && !left.contains("b"), "{left:?}");
}

#[test]
fn a_preview_lists_the_bases_of_backups_and_streams() {
    let mut year = Year::new(Broken::default());
    year.ask(volume_from(Source::Thin, "x", 1 << 20));
    year.set_pattern(10);
    year.pass_hours(6);
    let (volume, repository) = (year.desk.volume_named("x"), format!("{REPOSITORY}r"));
    let bases = BTreeSet::from_iter(year.snapshots("x").into_iter().take(3));
    for (base, (owner, value)) in
        bases.iter().zip([(PENDING, ""), (&repository, FOR_SCHEDULE), ("a-stream", "")])
    {
        let epoch = year.desk.core.state().snapshot_by_name(volume, &name(base)).map(|it| it.epoch);
        let changes = vec![(format!("{KEEP}{owner}"), Some(value.to_owned()))];
        year.ask_policy(PolicyRequest::Label { of: (volume, epoch), changes, only_if: None });
    }

    let (scope, rule) = (Scope::Volumes(vec![name("x")]), hourly(1));
    let preview = year.ask_policy(PolicyRequest::SchedulePreview { scope, rule, after: None });
    let PolicyReply::Snapshots(rows) = preview else { panic!("{preview:?}") };
    let listed = BTreeSet::from_iter(rows.into_iter().filter_map(|(_, it)| Some(it.snapshot?.to_string())));
    assert!(listed.is_superset(&bases), "of {bases:?}: {listed:?}");
}
