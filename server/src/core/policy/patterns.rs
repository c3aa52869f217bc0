//! Gives each volume that matches a pattern a schedule of its own, so that one guest's trouble delays no other's snapshots.
//!
//! A schedule that names a volume overrides all patterns. Otherwise the longest pattern applies.

use std::collections::BTreeSet;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::policy::{Rule, ScheduleOptions};
use csnap_proto::{Name, VolumeId};
use wildmatch::WildMatch;

use super::Policy;
use crate::core::{Outcome, Turn};
use crate::state::{PolicyRecord, Record, Volume};

const PATTERNS_MAX: usize = 64;

pub use csnap_proto::TRANSIT_PREFIX;

pub(super) fn is_transit(name: &Name) -> bool {
    name.as_str().starts_with(TRANSIT_PREFIX)
}

/// Volumes whose schedule changes in one step. The others follow within seconds.
const CHANGES_PER_STEP_MAX: usize = 256;

/// Patterns, the one with the highest precedence last.
struct Matcher<'a>(Vec<(&'a str, WildMatch)>);

impl<'a> Matcher<'a> {
    fn new(patterns: impl Iterator<Item = &'a str>) -> Self {
        let mut all: Vec<_> = patterns.map(|pattern| (pattern, WildMatch::new(pattern))).collect();
        all.sort_by_key(|(pattern, _)| (pattern.len(), *pattern));
        Self(all)
    }

    /// `old` is the pattern that the volume follows now.
    fn best(&self, volume: &Volume, old: Option<&str>) -> Option<&'a str> {
        let applies = |(text, pattern): &&(&str, WildMatch)| {
            if is_transit(&volume.name) { old == Some(text) } else { pattern.matches(volume.name.as_str()) }
        };
        self.0.iter().rfind(applies).map(|(text, _)| *text)
    }
}

impl Policy {
    pub(super) fn set_pattern(
        &mut self,
        turn: &mut Turn,
        pattern: String,
        schedule: Option<(Rule, ScheduleOptions)>,
    ) -> Outcome<()> {
        let patterns = turn.state().policies().patterns();
        if !patterns.contains_key(&pattern) {
            if schedule.is_none() {
                return Err(Refusal::new(
                    RefusalKind::NotFound,
                    format!("'{pattern}' has no schedule; see csnap schedule list"),
                ));
            }
            if patterns.len() >= PATTERNS_MAX {
                return Err(Refusal::new(
                    RefusalKind::Invalid,
                    format!("a pool has at most {PATTERNS_MAX} patterns"),
                ));
            }
        }
        turn.record(Record::Policy(PolicyRecord::Pattern(pattern, schedule)));
        self.follow_patterns(turn);
        Ok(())
    }

    /// The volumes that a pattern applies to, or would if it were set.
    pub(super) fn volumes_of_pattern(&self, turn: &Turn, pattern: &str) -> BTreeSet<VolumeId> {
        let matcher =
            Matcher::new(turn.state().policies().patterns().keys().map(String::as_str).chain([pattern]));
        unnamed_volumes(turn)
            .filter(|(volume, old)| matcher.best(volume, *old) == Some(pattern))
            .map(|(volume, _)| volume.id)
            .collect()
    }

    /// At each tick.
    pub(crate) fn follow_patterns_when_due(&mut self, turn: &mut Turn) {
        let policies = turn.state().policies();
        let is_needed = !policies.patterns().is_empty() || !policies.schedules().is_empty();
        if is_needed && !turn.is_draining() && self.scheduler.begin_matching(turn.now()) {
            self.follow_patterns(turn);
        }
    }

    pub(super) fn follow_patterns(&mut self, turn: &mut Turn) {
        let patterns = turn.state().policies().patterns().clone();
        let matcher = Matcher::new(patterns.keys().map(String::as_str));
        let is_removed = |old: &str| !patterns.contains_key(old);
        let all: Vec<_> = unnamed_volumes(turn)
            .map(|(volume, old)| (volume.id, old.is_some_and(is_removed), matcher.best(volume, old)))
            .collect();
        let mut changes = 0;
        for (volume, is_orphaned, best) in all {
            // As with any removed schedule, the snapshots become ordinary ones.
            if is_orphaned {
                self.unschedule(turn, volume);
            }
            let is_changed = best.is_some_and(|pattern| {
                let (rule, options) = patterns[pattern].clone();
                self.record_schedule(turn, [volume].into(), rule, options, Some(pattern.to_owned()))
            });
            changes += usize::from(is_orphaned || is_changed);
            if changes == CHANGES_PER_STEP_MAX {
                return;
            }
        }
    }

    /// Takes a renamed or undeleted volume out of a pattern that no longer applies or has changed. No command has announced what the new
    /// counts would prune, so its snapshots become ordinary ones.
    pub(super) fn leave_outdated_pattern(&self, turn: &mut Turn, volume: VolumeId) {
        let policies = turn.state().policies();
        let Some(number) = policies.schedule_of(volume) else { return };
        let Some(old) = policies.pattern_of(number) else { return };
        let matcher = Matcher::new(policies.patterns().keys().map(String::as_str));
        let applies =
            turn.state().volume(volume).and_then(|volume| matcher.best(volume, Some(old))) == Some(old);
        if !applies || policies.patterns()[old].0 != policies.schedules()[&number].rule {
            self.unschedule(turn, volume);
        }
    }
}

/// The volumes that patterns decide on, each with the pattern that it follows now.
fn unnamed_volumes(turn: &Turn) -> impl Iterator<Item = (&Volume, Option<&str>)> {
    let policies = turn.state().policies();
    let is_settable = |volume: &&Volume| {
        volume.importer.is_none()
            && !volume.is_doomed()
            && !turn.is_trashed(volume.id)
            && turn.writer_of_draft(volume.id).is_none()
    };
    turn.state().volumes().filter(is_settable).filter_map(|volume| match policies.schedule_of(volume.id) {
        Some(number) => Some((volume, Some(policies.pattern_of(number)?))),
        None => Some((volume, None)),
    })
}
