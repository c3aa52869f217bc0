//! Changes a schedule. A change sets only what it names, and needs consent for the snapshots and backups that it would cost.

use std::time::Duration;

use csnap_backup::core::Retention;
use csnap_proto::Name;

use super::losses::{Before, Settings};
use super::{BackupPlan, Rule, Schedule, ScheduleOptions, Scope, TimeOfDay, Zone, set};
use crate::cluster::Cluster;
use crate::consent::{Consent, Loss};
use crate::error::{Result, fail};

/// The settings to change in a schedule. A field that is `None` keeps its value. A new schedule needs `every` and `keep[0]`.
///
/// ```no_run
/// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
/// let mut change = csnap::ScheduleChange::default();
/// change.every = Some(std::time::Duration::from_secs(7200));
/// cluster.change_schedule(&csnap::Scope::Pattern("vm-*".into()), &change, csnap::Consent::Withheld).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ScheduleChange {
    /// See [`Rule::every`].
    pub every: Option<Duration>,
    /// The counts of the [`Rule`]: the newest, the daily, the weekly and the monthly snapshots.
    pub keep: [Option<u32>; 4],
    /// The hour and the minute of [`ScheduleOptions::at`].
    pub time: Option<(u8, u8)>,
    /// The time zone of [`ScheduleOptions::at`].
    pub zone: Option<Zone>,
    /// See [`ScheduleOptions::freeze`].
    pub freeze: Option<bool>,
    /// See [`BackupPlan::repository`]. `Some(None)` ends the backups.
    pub backup_to: Option<Option<Name>>,
    /// See [`BackupPlan::every`]. Zero means every run.
    pub backup_every: Option<Duration>,
    /// The counts of [`BackupPlan::retention`], in the order of `keep`.
    pub backup_keep: [Option<u32>; 4],
}

/// The result of [`Cluster::change_schedule`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ScheduleChanged {
    /// The rule from now on.
    pub rule: Rule,
    /// The options from now on.
    pub options: ScheduleOptions,
    /// The schedule of the named volumes, or those of the volumes that follow the pattern.
    pub schedules: Vec<Schedule>,
    /// The losses that had consent.
    pub losses: Vec<Loss>,
}

fn changed(old: [u32; 4], new: [Option<u32>; 4]) -> [u32; 4] {
    std::array::from_fn(|tier| new[tier].unwrap_or(old[tier]))
}

impl ScheduleChange {
    fn applied_to(&self, old: Option<&Settings>) -> anyhow::Result<Settings> {
        let (rule, mut options) = match (old, self.every.zip(self.keep[0])) {
            (Some(old), _) => old.clone(),
            (None, Some((every, keep))) => (Rule::new(every, keep), ScheduleOptions::default()),
            (None, None) => {
                fail!(Invalid, "there is no schedule to change; a new one needs --every and --keep")
            }
        };
        let [keep, keep_daily, keep_weekly, keep_monthly] =
            changed([rule.keep, rule.keep_daily, rule.keep_weekly, rule.keep_monthly], self.keep);
        let rule =
            Rule { every: self.every.unwrap_or(rule.every), keep, keep_daily, keep_weekly, keep_monthly };
        options.at = TimeOfDay::changed(options.at, self.time, self.zone.clone())?;
        options.freeze = self.freeze.unwrap_or(options.freeze);
        let is_meant_as_months =
            |every: &Duration| (1..=12).any(|count| *every == Duration::from_secs(60 * count));
        if self.backup_every.filter(is_meant_as_months).is_some_and(|every| every < rule.every) {
            fail!(
                Invalid,
                "--backup-every is shorter than --every; for months, write mo, and for every run, 0"
            );
        }
        options.backup = self.plan_after(options.backup)?;
        Ok((rule, options))
    }

    fn plan_after(&self, old: Option<BackupPlan>) -> anyhow::Result<Option<BackupPlan>> {
        let mut plan = match (self.backup_to.clone(), old) {
            (Some(Some(repository)), Some(old)) => BackupPlan { repository, ..old },
            (Some(Some(repository)), None) => BackupPlan::new(repository),
            (None, Some(old)) => old,
            _ if self.backup_every.is_none() && self.backup_keep == [None; 4] => return Ok(None),
            _ => fail!(Invalid, "the schedule makes no backups; add --backup-to"),
        };
        plan.every = self.backup_every.or(plan.every).filter(|every| !every.is_zero());
        plan.retention = Retention::new(changed(plan.retention.counts(), self.backup_keep));
        Ok(Some(plan))
    }

    /// Volumes that join one schedule must agree in every setting that the change leaves open.
    fn applied_to_all(&self, scope: &Scope, before: &Before) -> anyhow::Result<Settings> {
        let volumes = match scope {
            Scope::Pattern(pattern) => return self.applied_to(before.patterns.get(pattern)),
            Scope::Volumes(volumes) => volumes,
        };
        let mut scheduled = volumes.iter().filter_map(|volume| Some((volume, before.volumes.get(volume)?)));
        let Some((first, (old, _))) = scheduled.next() else { return self.applied_to(None) };
        let new = self.applied_to(Some(old))?;
        for (other, (old, _)) in scheduled {
            if self.applied_to(Some(old))? != new {
                fail!(
                    Invalid,
                    "{first} and {other} have different schedules; give each option in which they differ, as csnap schedule list shows them"
                );
            }
        }
        Ok(new)
    }
}

impl Cluster {
    /// Changes the schedule of a pattern, or of up to 1,024 volumes, which are snapshotted together from now on. A volume has at most
    /// one schedule, so each leaves its earlier one, whose settings it brings along.
    ///
    /// The losses are the snapshots and backups that the old settings would keep and the new ones would delete, the backups that
    /// would end without [`ScheduleChange::backup_to`] saying so, and the common instant of a schedule that is named only in part.
    pub async fn change_schedule(
        &self,
        scope: &Scope,
        change: &ScheduleChange,
        consent: Consent,
    ) -> Result<ScheduleChanged> {
        let ends_backups = change.backup_to == Some(None);
        self.set_schedule_by(scope, |before| change.applied_to_all(scope, before), ends_backups, consent)
            .await
    }

    /// Replaces all settings at once.
    pub(crate) async fn replace_schedule(
        &self,
        scope: &Scope,
        settings: Settings,
        consent: Consent,
    ) -> Result<ScheduleChanged> {
        self.set_schedule_by(scope, |_| Ok(settings), false, consent).await
    }

    async fn set_schedule_by(
        &self,
        scope: &Scope,
        settings: impl FnOnce(&Before) -> anyhow::Result<Settings>,
        ends_backups: bool,
        consent: Consent,
    ) -> Result<ScheduleChanged> {
        let wire_scope = scope.to_wire()?;
        let mut session = self.session().await?;
        let changed = async {
            let before = Before::read(&mut session).await?;
            let (rule, options) = settings(&before)?;
            let wire_rule = rule.to_wire()?;
            self.check_repository(&before, &options)?;
            let mut losses = self.losses_of_set(&mut session, &before, scope, rule, &options).await?;
            losses.retain(|loss| !(ends_backups && matches!(loss, Loss::Backups { .. })));
            consent.check(losses.clone())?;
            let schedules = set(&mut session, wire_scope, wire_rule, options.to_wire()).await?;
            Ok(ScheduleChanged { rule, options, schedules, losses })
        };
        let changed = Box::pin(changed).await;
        session.finish(changed).await
    }

    /// Other hosts may run the backups, so a repository that a schedule uses already need not be known here.
    fn check_repository(&self, before: &Before, options: &ScheduleOptions) -> Result<()> {
        let Some(BackupPlan { repository, .. }) = &options.backup else { return Ok(()) };
        let all = before.volumes.values().map(|(settings, _)| settings).chain(before.patterns.values());
        let is_used =
            all.filter_map(|(_, options)| options.backup.as_ref()).any(|plan| plan.repository == *repository);
        if is_used { Ok(()) } else { self.repository_location(repository).map(drop) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        text.parse().expect("a name")
    }

    fn elaborate() -> Settings {
        let rule = Rule {
            keep_daily: 7,
            keep_weekly: 4,
            keep_monthly: 6,
            ..Rule::new(Duration::from_secs(3600), 24)
        };
        let backup = BackupPlan {
            repository: name("nas"),
            every: Some(Duration::from_secs(86_400)),
            retention: Retention::new([1, 2, 3, 4]),
        };
        let at = TimeOfDay::new(2, 30, "Europe/Berlin").expect("tzdata is installed");
        (rule, ScheduleOptions { at: Some(at), freeze: true, backup: Some(backup) })
    }

    fn after(edit: impl FnOnce(&mut ScheduleChange)) -> Settings {
        let mut change = ScheduleChange::default();
        edit(&mut change);
        change.applied_to(Some(&elaborate())).expect("a valid change")
    }

    #[test]
    fn a_change_sets_only_what_it_names() {
        let (rule, options) = elaborate();
        assert_eq!(after(|_| ()), (rule, options.clone()));
        assert_eq!(after(|it| it.keep[1] = Some(9)), (Rule { keep_daily: 9, ..rule }, options.clone()));
        let at = |settings: Settings| settings.1.at.map(|at| at.to_string());
        assert_eq!(at(after(|it| it.time = Some((4, 0)))).as_deref(), Some("04:00 Europe/Berlin"));
        assert_eq!(at(after(|it| it.zone = "asia/tokyo".parse().ok())).as_deref(), Some("02:30 Asia/Tokyo"));
        let plan = options.backup.clone().expect("it has backups");
        let moved = after(|it| it.backup_to = Some(Some(name("s3")))).1.backup;
        assert_eq!(moved, Some(BackupPlan { repository: name("s3"), ..plan.clone() }));
        let fewer = after(|it| it.backup_keep[3] = Some(0)).1.backup;
        assert_eq!(fewer, Some(BackupPlan { retention: Retention::new([1, 2, 3, 0]), ..plan }));
        assert_eq!(
            after(|it| it.backup_to = Some(None)),
            (rule, ScheduleOptions { backup: None, ..options })
        );
    }

    #[test]
    fn volumes_join_only_if_the_change_settles_their_differences() {
        let other = (Rule { keep_daily: 1, ..elaborate().0 }, elaborate().1);
        let volumes = [(name("a"), (elaborate(), None)), (name("b"), (other, None))].into();
        let before = Before { volumes, patterns: [].into(), groups: Vec::new(), ids: [].into() };
        let (scope, mut change) =
            (Scope::Volumes(["a", "b", "c"].map(name).into()), ScheduleChange::default());
        assert!(change.applied_to_all(&scope, &before).is_err());
        change.keep[1] = Some(7);
        assert_eq!(change.applied_to_all(&scope, &before).ok(), Some(elaborate()));
    }
}
