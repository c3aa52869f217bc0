//! Snapshot schedules. The server runs them.

mod change;
mod losses;
mod time_of_day;

use std::time::{Duration, SystemTime};

use csnap_admin::text::system_time;
use csnap_backup::core::Retention;
use csnap_proto::limits::SNAPSHOTS_PER_CREATE_MAX;
use csnap_proto::message::policy::{
    self, KEEP_MAX, PolicyReply, PolicyRequest, ScheduleDetails, ScheduleInfo,
};
use csnap_proto::{Name, Target};

pub use self::change::{ScheduleChange, ScheduleChanged};
pub use self::time_of_day::{TimeOfDay, Zone};
use crate::cluster::Cluster;
use crate::consent::Consent;
use crate::error::{Result, fail, unless_missing};
use crate::mirror;
use crate::repo::state::dismiss_wanted;
use crate::session::Session;

/// How often a schedule takes snapshots, and which of them it keeps. Periods are those of [`ScheduleOptions::at`], and weeks begin on Monday.
///
/// ```
/// use std::time::Duration;
///
/// let mut hourly = csnap::Rule::new(Duration::from_secs(3600), 24);
/// hourly.keep_daily = 7;
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rule {
    /// The interval, from a second to 366 days.
    pub every: Duration,
    /// Keep the newest snapshots, from 1 to 10,000.
    pub keep: u32,
    /// Also keep the first snapshot of each of this many days.
    pub keep_daily: u32,
    /// Also keep the first snapshot of each of this many weeks.
    pub keep_weekly: u32,
    /// Also keep the first snapshot of each of this many months.
    pub keep_monthly: u32,
}

impl Rule {
    /// Keeps only the newest `keep` snapshots.
    #[must_use]
    pub fn new(every: Duration, keep: u32) -> Self {
        Self { every, keep, keep_daily: 0, keep_weekly: 0, keep_monthly: 0 }
    }

    fn from_wire(
        policy::Rule { every_ms, keep, keep_daily, keep_weekly, keep_monthly }: policy::Rule,
    ) -> Self {
        Self { every: Duration::from_millis(every_ms), keep, keep_daily, keep_weekly, keep_monthly }
    }

    pub(crate) fn to_wire(self) -> anyhow::Result<policy::Rule> {
        let Self { every, keep, keep_daily, keep_weekly, keep_monthly } = self;
        let every_ms = u64::try_from(every.as_millis()).unwrap_or(u64::MAX);
        let rule = policy::Rule { every_ms, keep, keep_daily, keep_weekly, keep_monthly };
        if !rule.is_valid() {
            fail!(
                Invalid,
                "a schedule needs an interval from 1s to 366d, and keeps from 1 to {KEEP_MAX} snapshots"
            );
        }
        Ok(rule)
    }
}

/// The volumes that a schedule is for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// Up to 1,024 volumes, which are snapshotted at one instant.
    Volumes(Vec<Name>),
    /// A name with `*` or `?`. Each volume that matches, now or later, gets a schedule of its own. A longer pattern overrides a shorter
    /// one, and a schedule that names the volume overrides both.
    Pattern(String),
}

impl Scope {
    fn to_wire(&self) -> anyhow::Result<policy::Scope> {
        match self.clone() {
            Self::Pattern(pattern) if policy::is_pattern(&pattern) => Ok(policy::Scope::Pattern(pattern)),
            Self::Pattern(text) => {
                fail!(Invalid, "{text:?} is not a pattern; give a volume's name with * or ? in it")
            }
            Self::Volumes(volumes) => match volumes.len() {
                0 => fail!(Invalid, "a schedule needs a volume"),
                1..=SNAPSHOTS_PER_CREATE_MAX => Ok(policy::Scope::Volumes(volumes)),
                count => {
                    fail!(Invalid, "a schedule has at most {SNAPSHOTS_PER_CREATE_MAX} volumes, not {count}")
                }
            },
        }
    }
}

/// The settings of a schedule beside its [`Rule`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleOptions {
    /// Runs are aligned to this time, and days are counted in its zone. `None` is midnight in UTC.
    pub at: Option<TimeOfDay>,
    /// Each run [freezes](crate::SnapshotOptions::freeze) the guests. If that fails, it takes the snapshots all the same.
    pub freeze: bool,
    /// The snapshots are backed up, by a node that has the repository.
    pub backup: Option<BackupPlan>,
}

/// Where and how often a schedule's snapshots are backed up.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupPlan {
    /// See [`Cluster::repository`].
    pub repository: Name,
    /// Only the first run in each such period is backed up. `None` is every run.
    pub every: Option<Duration>,
    /// Which of the schedule's backups are kept.
    pub retention: Retention,
}

impl BackupPlan {
    /// Backs up every run, and keeps every backup.
    #[must_use]
    pub fn new(repository: Name) -> Self {
        Self { repository, every: None, retention: Retention::default() }
    }
}

impl ScheduleOptions {
    fn from_wire(options: policy::ScheduleOptions) -> Self {
        let backup = options.backup.map(|plan| BackupPlan {
            repository: plan.repository,
            every: (plan.every_ms > 0).then(|| Duration::from_millis(plan.every_ms)),
            retention: Retention::new(plan.keep),
        });
        Self { at: options.at.map(TimeOfDay), freeze: options.freeze, backup }
    }

    pub(crate) fn to_wire(&self) -> policy::ScheduleOptions {
        let backup = self.backup.clone().map(|plan| policy::BackupPlan {
            repository: plan.repository,
            every_ms: plan.every.unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX),
            keep: plan.retention.counts(),
        });
        policy::ScheduleOptions { at: self.at.clone().map(|at| at.0), freeze: self.freeze, backup }
    }
}

/// A schedule and its state.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Schedule {
    /// The volumes that are snapshotted at one instant.
    pub volumes: Vec<Name>,
    /// The interval and the retention.
    pub rule: Rule,
    /// The last successful run.
    pub last_run: Option<SystemTime>,
    /// In the past while a run is being missed.
    pub next_run: SystemTime,
    /// Why the run that is due has not succeeded.
    pub missed_because: Option<String>,
    /// The time of day, and the freeze.
    pub options: ScheduleOptions,
    /// The pattern that gave the volume this schedule.
    pub pattern: Option<String>,
    /// Why the last run could not freeze its guests.
    pub unfrozen_because: Option<String>,
}

impl Schedule {
    pub(crate) fn backs_up_to(&self, repository: &Name) -> bool {
        self.options.backup.as_ref().is_some_and(|plan| plan.repository == *repository)
    }
}

impl Cluster {
    /// All schedules.
    pub async fn schedules(&self) -> Result<Vec<Schedule>> {
        let mut session = self.session().await?;
        let schedules = list(&mut session).await;
        session.finish(schedules).await
    }

    /// Snapshots up to 1,024 volumes together by this rule. A volume has at most one schedule, so each leaves its earlier one.
    ///
    /// Returns the schedule, unless somebody else has removed it at once. Refused if that has losses: see [`Self::change_schedule`].
    pub async fn set_schedule(&self, volumes: &[Name], rule: &Rule) -> Result<Option<Schedule>> {
        Ok(self
            .set_schedule_with(&Scope::Volumes(volumes.to_vec()), rule, &ScheduleOptions::default())
            .await?
            .pop())
    }

    /// The same with a pattern or with options. Returns the resulting schedules.
    pub async fn set_schedule_with(
        &self,
        scope: &Scope,
        rule: &Rule,
        options: &ScheduleOptions,
    ) -> Result<Vec<Schedule>> {
        Ok(self.replace_schedule(scope, (*rule, options.clone()), Consent::Withheld).await?.schedules)
    }

    /// The existing snapshots that the counts of a new rule would not cover, and that it would therefore delete. Changes nothing.
    pub async fn pruned_by(&self, scope: &Scope, rule: &Rule) -> Result<Vec<Target>> {
        let mut session = self.session().await?;
        let pruned = pruned_by(&mut session, scope, *rule).await;
        session.finish(pruned).await
    }

    /// All patterns, also those that match no volume.
    pub async fn schedule_patterns(&self) -> Result<Vec<(String, Rule, ScheduleOptions)>> {
        let mut session = self.session().await?;
        let patterns = patterns(&mut session).await;
        session.finish(patterns).await
    }

    /// Removes a pattern and its schedules, and returns whether it existed. See [`Self::remove_schedule`].
    pub async fn unschedule_pattern(&self, pattern: &str, if_exists: bool) -> Result<bool> {
        let removed =
            self.remove_schedule(&Scope::Pattern(pattern.to_owned()), if_exists, Consent::Withheld).await?;
        Ok(removed.is_some())
    }

    /// Takes volumes out of their schedules, and returns those that had one. See [`Self::remove_schedule`].
    pub async fn unschedule(&self, volumes: &[Name], if_exists: bool) -> Result<Vec<Name>> {
        match self.remove_schedule(&Scope::Volumes(volumes.to_vec()), if_exists, Consent::Withheld).await? {
            Some(Scope::Volumes(removed)) => Ok(removed),
            _ => Ok(Vec::new()),
        }
    }

    /// Removes a pattern, or takes volumes out of their schedules. Their snapshots stay. Returns the part of `scope` that had a schedule.
    ///
    /// Without `if_exists`, a pattern or volume that has no schedule is an error, and nothing is changed. The losses are the backups
    /// that another pattern would delete when it takes the volumes over.
    pub async fn remove_schedule(
        &self,
        scope: &Scope,
        if_exists: bool,
        consent: Consent,
    ) -> Result<Option<Scope>> {
        if let Scope::Pattern(_) = scope {
            scope.to_wire()?;
        }
        let mut session = self.session().await?;
        let removed = async {
            if consent != Consent::Given {
                consent.check(self.losses_of_removal(&mut session, scope).await?)?;
            }
            match scope {
                Scope::Volumes(volumes) => {
                    Ok(Some(Scope::Volumes(remove(&mut session, volumes.clone(), if_exists).await?)))
                }
                Scope::Pattern(pattern) => {
                    let removed = session.policy(PolicyRequest::PatternRemove(pattern.clone())).await;
                    Ok(unless_missing(removed, if_exists)?.map(|_| scope.clone()))
                }
            }
        };
        let removed = Box::pin(removed).await;
        session.finish(removed).await
    }
}

async fn pruned_by(session: &mut Session, scope: &Scope, rule: Rule) -> anyhow::Result<Vec<Target>> {
    let (scope, rule) = (scope.to_wire()?, rule.to_wire()?);
    let rows = session.list::<(_, Target)>(
        |last| PolicyRequest::SchedulePreview { scope: scope.clone(), rule, after: last.map(|(id, _)| *id) },
        |reply| if let PolicyReply::Snapshots(rows) = reply { Some(rows) } else { None },
    );
    Ok(rows.await?.into_iter().map(|(_, target)| target).collect())
}

/// Oldest first. Unlike [`Cluster::pruned_by`], it includes those that the counts cover, and those that are held or cloned.
pub(crate) async fn snapshots_of(session: &mut Session, volume: &Name) -> anyhow::Result<Vec<Target>> {
    let volume = session.volume(volume).await?.id;
    let rows = session.list::<((_, _), Target)>(
        |last| PolicyRequest::ScheduledList { volume, after: last.map(|((_, epoch), _)| *epoch) },
        |reply| if let PolicyReply::Snapshots(rows) = reply { Some(rows) } else { None },
    );
    Ok(rows.await?.into_iter().map(|(_, target)| target).collect())
}

/// The schedules that run, with the volumes that they snapshot.
pub(crate) async fn running(session: &mut Session) -> anyhow::Result<Vec<Schedule>> {
    let (mut schedules, skipped) = (list(session).await?, mirror::not_primary(session).await?);
    schedules.retain_mut(|schedule| {
        schedule.volumes.retain(|volume| !skipped.contains(volume));
        !schedule.volumes.is_empty()
    });
    Ok(schedules)
}

/// All schedules, also of volumes that are not primary in a mirror. Their settings apply again when they are promoted.
pub(crate) async fn list(session: &mut Session) -> anyhow::Result<Vec<Schedule>> {
    let rows = session.list::<(ScheduleInfo, ScheduleDetails)>(
        |last| PolicyRequest::ScheduleListAll { after: last.map_or(0, |(last, _)| last.number) },
        |reply| match reply {
            PolicyReply::SchedulesWith(rows) => Some(rows),
            _ => None,
        },
    );
    let schedule = |(info, details): (ScheduleInfo, ScheduleDetails)| Schedule {
        volumes: info.volumes,
        rule: Rule::from_wire(info.rule),
        last_run: info.last_run.map(system_time),
        next_run: system_time(info.next_run),
        missed_because: info.missed_because,
        options: ScheduleOptions::from_wire(details.options),
        pattern: details.pattern,
        unfrozen_because: details.unfrozen_because,
    };
    Ok(rows.await?.into_iter().map(schedule).collect())
}

pub(crate) async fn patterns(session: &mut Session) -> anyhow::Result<Vec<(String, Rule, ScheduleOptions)>> {
    let rows = session.list::<(String, _, _)>(
        |last| PolicyRequest::PatternList(last.map(|(pattern, ..)| pattern.clone()).unwrap_or_default()),
        |reply| if let PolicyReply::Patterns(rows) = reply { Some(rows) } else { None },
    );
    Ok(rows
        .await?
        .into_iter()
        .map(|(pattern, rule, options)| (pattern, Rule::from_wire(rule), ScheduleOptions::from_wire(options)))
        .collect())
}

pub(crate) async fn set(
    session: &mut Session,
    scope: policy::Scope,
    rule: policy::Rule,
    options: policy::ScheduleOptions,
) -> anyhow::Result<Vec<Schedule>> {
    session.policy(PolicyRequest::ScheduleSetWith { scope: scope.clone(), rule, options }).await?;
    let mut after = list(session).await?;
    match scope {
        policy::Scope::Pattern(pattern) => {
            after.retain(|schedule| schedule.pattern.as_ref() == Some(&pattern))
        }
        policy::Scope::Volumes(volumes) => {
            after.retain(|schedule| schedule.volumes.contains(&volumes[0]));
            dismiss_wanted(session, &volumes).await?;
        }
    }
    Ok(after)
}

async fn remove(session: &mut Session, mut volumes: Vec<Name>, if_exists: bool) -> anyhow::Result<Vec<Name>> {
    let schedules = list(session).await?;
    let is_scheduled = |name: &Name| schedules.iter().any(|schedule| schedule.volumes.contains(name));
    let dismissed = dismiss_wanted(session, &volumes).await?;
    if let Some(name) =
        volumes.iter().find(|name| !is_scheduled(name) && !dismissed.contains(name) && !if_exists)
    {
        fail!(NotFound, "{name} has no schedule; see csnap schedule list");
    }
    volumes.retain(|name| is_scheduled(name) && !dismissed.contains(name));
    volumes.sort();
    volumes.dedup();
    for volume in &volumes {
        session.policy(PolicyRequest::ScheduleRemove { volume: volume.clone() }).await?;
    }
    Ok(volumes)
}
