//! The snapshots and backups that volumes lose when another schedule begins to apply to them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_admin::text::{self, system_time};
use csnap_backup::core::Retention;
use csnap_proto::limits::SNAPSHOTS_PER_CREATE_MAX;
use csnap_proto::{Name, Target, VolumeId};
use wildmatch::WildMatch;

use super::{BackupPlan, Rule, Schedule, ScheduleOptions, Scope, list, patterns, pruned_by};
use crate::cluster::Cluster;
use crate::consent::Loss;
use crate::session::Session;
use crate::trash;

pub(super) type Settings = (Rule, ScheduleOptions);

/// The schedules before a change.
pub(super) struct Before {
    /// The settings of each scheduled volume, and the pattern that it follows.
    pub(super) volumes: BTreeMap<Name, (Settings, Option<String>)>,
    pub(super) patterns: BTreeMap<String, Settings>,
    /// The volumes of each schedule that names its volumes.
    pub(super) groups: Vec<Vec<Name>>,
    /// In the trash, several volumes can have one name.
    pub(super) ids: BTreeMap<Name, Vec<VolumeId>>,
}

impl Before {
    pub(super) async fn read(session: &mut Session) -> anyhow::Result<Self> {
        let (mut volumes, mut groups) = (BTreeMap::new(), Vec::new());
        for Schedule { volumes: names, rule, options, pattern, .. } in list(session).await? {
            groups.extend(pattern.is_none().then(|| names.clone()));
            volumes.extend(names.into_iter().map(|name| (name, ((rule, options.clone()), pattern.clone()))));
        }
        let patterns = patterns(session).await?.into_iter();
        Ok(Self {
            volumes,
            groups,
            ids: session.volumes().await?.into_iter().map(|volume| (volume.name, vec![volume.id])).collect(),
            patterns: patterns.map(|(text, rule, options)| (text, (rule, options))).collect(),
        })
    }

    /// The same for the volumes in the trash, as if each had returned under its name, and followed its pattern.
    async fn of_trash(&self, session: &mut Session) -> anyhow::Result<Self> {
        let mut ids = BTreeMap::<Name, Vec<VolumeId>>::new();
        for entry in trash::list(session).await? {
            ids.entry(entry.name).or_default().push(entry.volume);
        }
        let followed = |name: &Name| {
            let pattern = self.pattern_for(name, None)?;
            Some((name.clone(), (self.patterns[pattern].clone(), Some(pattern.clone()))))
        };
        Ok(Self {
            volumes: ids.keys().filter_map(followed).collect(),
            patterns: self.patterns.clone(),
            groups: Vec::new(),
            ids,
        })
    }

    /// The pattern that applies to a volume of this name, if `also` were set too.
    fn pattern_for<'a>(&'a self, name: &Name, also: Option<&'a String>) -> Option<&'a String> {
        let matching =
            self.patterns.keys().chain(also).filter(|text| WildMatch::new(text).matches(name.as_str()));
        matching.max_by_key(|text| (text.len(), *text))
    }

    /// The volumes whose schedule a change in this scope sets.
    fn affected(&self, scope: &Scope) -> BTreeSet<Name> {
        let pattern = match scope {
            Scope::Volumes(volumes) => return volumes.iter().cloned().collect(),
            Scope::Pattern(pattern) => pattern,
        };
        let follows = |name: &&Name| {
            !matches!(self.volumes.get(*name), Some((_, None)))
                && self.pattern_for(name, Some(pattern)) == Some(pattern)
        };
        self.ids.keys().filter(follows).cloned().collect()
    }

    fn plan_of(&self, volume: &Name) -> Option<&BackupPlan> {
        self.volumes.get(volume)?.0.1.backup.as_ref()
    }
}

/// The loss if `volume` goes from one plan to another.
fn ended_backups(volume: &str, old: Option<&BackupPlan>, new: Option<&BackupPlan>) -> Option<Loss> {
    let repository = &old?.repository;
    (new.map(|plan| &plan.repository) != Some(repository))
        .then(|| Loss::Backups { volume: volume.to_owned(), repository: repository.clone() })
}

/// What a plan will keep of the backups that were made once in `old_period`. With a shorter period, new backups soon displace them.
fn retention_of_earlier(plan: &BackupPlan, rule: Rule, old_period: Duration) -> Retention {
    let (mut retention, period) = (plan.retention, period_of(plan, rule));
    if period < old_period {
        let kept = (period.as_millis() * u128::from(retention.keep)).div_ceil(old_period.as_millis());
        retention.keep = u32::try_from(kept).expect("it is at most the count");
    }
    retention
}

fn period_of(plan: &BackupPlan, rule: Rule) -> Duration {
    plan.every.unwrap_or_default().max(rule.every)
}

/// The snapshots that the new rule would prune, and that the old rules would keep.
async fn lost_snapshots(
    session: &mut Session,
    scope: &Scope,
    rule: Rule,
    old_rules: &[(Rule, Vec<Name>)],
) -> anyhow::Result<Vec<Target>> {
    let mut lost = pruned_by(session, scope, rule).await?;
    // With a shorter interval, new snapshots soon displace old ones that the counts still cover now.
    let span = rule.every.saturating_mul(rule.keep);
    let hastened = old_rules
        .iter()
        .filter(|(old, _)| rule.every < old.every && span < old.every.saturating_mul(old.keep));
    for volume in hastened.flat_map(|(_, volumes)| volumes) {
        let displaced =
            pruned_by(session, &Scope::Volumes(vec![volume.clone()]), Rule { keep: 1, ..rule }).await?;
        for snapshot in session.snapshots(Some(volume)).await? {
            let is_due = system_time(snapshot.created).elapsed().is_ok_and(|age| age > span);
            if is_due && displaced.contains(&snapshot.target) {
                lost.push(snapshot.target);
            }
        }
    }
    // The old rules are asked last, so that a run in between adds no loss.
    let mut seen = BTreeSet::new();
    for (old, volumes) in old_rules.iter().filter(|_| !lost.is_empty()) {
        for some in volumes.chunks(SNAPSHOTS_PER_CREATE_MAX) {
            seen.extend(pruned_by(session, &Scope::Volumes(some.to_vec()), *old).await?);
        }
    }
    lost.retain(|target| seen.insert(target.clone()));
    Ok(lost)
}

impl Cluster {
    pub(super) async fn losses_of_set(
        &self,
        session: &mut Session,
        before: &Before,
        scope: &Scope,
        rule: Rule,
        options: &ScheduleOptions,
    ) -> anyhow::Result<Vec<Loss>> {
        let (volumes, new) = (before.affected(scope), options.backup.as_ref());
        let mut old_rules: Vec<(Rule, Vec<Name>)> = Vec::new();
        for (volume, ((old, _), _)) in before.volumes.iter().filter(|(volume, _)| volumes.contains(volume)) {
            match old_rules.iter_mut().find(|(rule, _)| rule == old) {
                Some((_, names)) => names.push(volume.clone()),
                None => old_rules.push((*old, vec![volume.clone()])),
            }
        }
        let snapshots = lost_snapshots(session, scope, rule, &old_rules).await?;
        let mut losses = Vec::from_iter(snapshots.into_iter().map(|snapshot| Loss::Snapshot { snapshot }));
        losses.extend(
            volumes.iter().filter_map(|volume| ended_backups(volume.as_str(), before.plan_of(volume), new)),
        );
        let is_split = |group: &&Vec<Name>| {
            group.iter().any(|volume| volumes.contains(volume))
                && !group.iter().all(|volume| volumes.contains(volume))
        };
        losses.extend(
            before.groups.iter().filter(is_split).map(|group| Loss::CommonInstant { volumes: group.clone() }),
        );
        let settings = (rule, options.clone());
        losses.extend(self.lost_backups(session, before, volumes, &settings).await?);
        if let Scope::Pattern(_) = scope {
            let trash = before.of_trash(session).await?;
            losses.extend(self.lost_backups(session, &trash, trash.affected(scope), &settings).await?);
        }
        Ok(losses)
    }

    /// A volume without a schedule of its own gets the backups of the pattern that its new name matches, or none.
    pub(crate) async fn losses_of_rename(
        &self,
        session: &mut Session,
        from: &Name,
        to: &Name,
    ) -> anyhow::Result<Vec<Loss>> {
        let before = Before::read(session).await?;
        if matches!(before.volumes.get(from), Some((_, None))) {
            return Ok(Vec::new());
        }
        let new = before.pattern_for(to, None).map(|pattern| &before.patterns[pattern]);
        let plan = new.and_then(|(_, options)| options.backup.as_ref());
        let mut losses = Vec::from_iter(ended_backups(from.as_str(), before.plan_of(from), plan));
        if let Some(new) = new {
            losses.extend(self.lost_backups(session, &before, [from.clone()].into(), new).await?);
        }
        Ok(losses)
    }

    /// A volume that returns from the trash under a new name may follow another pattern, whose counts then apply to its backups. Under
    /// its old name it loses nothing more, because a change of a pattern counts the volumes in the trash.
    pub(crate) async fn losses_of_undelete(
        &self,
        session: &mut Session,
        (from, id): (&Name, VolumeId),
        to: &Name,
    ) -> anyhow::Result<Vec<Loss>> {
        if from == to {
            return Ok(Vec::new());
        }
        let mut before = Before::read(session).await?;
        // No count has applied in the trash, whatever schedule a namesake has.
        before.volumes.remove(from);
        before.ids.insert(from.clone(), vec![id]);
        let Some(pattern) = before.pattern_for(to, None) else { return Ok(Vec::new()) };
        self.lost_backups(session, &before, [from.clone()].into(), &before.patterns[pattern]).await
    }

    /// Volumes that lose their schedule follow the next pattern that matches, whose counts then apply to their backups.
    pub(super) async fn losses_of_removal(
        &self,
        session: &mut Session,
        scope: &Scope,
    ) -> anyhow::Result<Vec<Loss>> {
        let before = Before::read(session).await?;
        let mut losses = Vec::new();
        if let Scope::Pattern(_) = scope {
            let trash = before.of_trash(session).await?;
            losses = self.lost_to_next_patterns(session, trash, scope).await?;
        }
        losses.extend(self.lost_to_next_patterns(session, before, scope).await?);
        Ok(losses)
    }

    async fn lost_to_next_patterns(
        &self,
        session: &mut Session,
        mut before: Before,
        scope: &Scope,
    ) -> anyhow::Result<Vec<Loss>> {
        let mut volumes = before.affected(scope);
        volumes.retain(|volume| before.volumes.contains_key(volume));
        if let Scope::Pattern(pattern) = scope {
            before.patterns.remove(pattern);
        }
        let mut losses = Vec::new();
        for (pattern, settings) in &before.patterns {
            let followers = volumes.iter().filter(|volume| before.pattern_for(volume, None) == Some(pattern));
            let followers = followers.cloned().collect();
            losses.extend(self.lost_backups(session, &before, followers, settings).await?);
        }
        Ok(losses)
    }

    /// The backups of `volumes` that new settings would delete, and that their present plans would keep.
    async fn lost_backups(
        &self,
        session: &mut Session,
        before: &Before,
        volumes: BTreeSet<Name>,
        (rule, options): &Settings,
    ) -> anyhow::Result<Vec<Loss>> {
        let Some(plan) = options.backup.as_ref().filter(|plan| !plan.retention.keeps_all()) else {
            return Ok(Vec::new());
        };
        let retentions =
            |volume: &Name| match before.plan_of(volume).filter(|old| old.repository == plan.repository) {
                Some(old) => {
                    let ((old_rule, _), _) = before.volumes[volume];
                    [old.retention, retention_of_earlier(plan, *rule, period_of(old, old_rule))]
                }
                None => [Retention::default(), plan.retention],
            };
        let mut changes =
            BTreeMap::from_iter(volumes.iter().map(|volume| (volume.clone(), retentions(volume))));
        changes.retain(|_, [old, new]| {
            old.keeps_all() || std::iter::zip(new.counts(), old.counts()).any(|(new, old)| new < old)
        });
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        let pool = session.pool_toml().await?.id.to_string();
        let listed = async {
            let repository = self.repository(&plan.repository).await?.of_cluster(&pool);
            let ids = before.ids.iter().filter_map(|(name, ids)| Some((ids, *changes.get(name)?)));
            let by_id = ids.flat_map(|(ids, change)| ids.iter().map(move |id| (*id, change)));
            let by_id = BTreeMap::from_iter(by_id);
            repository.lost_by_retention(&pool, &by_id).await
        };
        Ok(session.during(Box::pin(listed)).await.unwrap_or_else(|error| {
            self.events.notice(&format!(
                "cannot list the backups of {}: {error:#}",
                text::names(&Vec::from_iter(changes.keys().cloned()))
            ));
            changes
                .into_keys()
                .map(|volume| Loss::UnlistedBackups { volume, repository: plan.repository.clone() })
                .collect()
        }))
    }
}
