//! Gives restored volumes their schedules again. The schedules and patterns that the cluster has already stay as they are.

use std::collections::{BTreeMap, BTreeSet};

use csnap_admin::text;
use csnap_backup::core::inventory::Inventory;
use csnap_proto::Name;
use csnap_proto::message::policy::{Scope, is_pattern};
use wildmatch::WildMatch;

use super::handle::Repository;
use super::plan::Chain;
use super::properties::StoredSchedule;
use crate::schedule::{self, Schedule};

impl Repository {
    /// Sets the patterns that a lost cluster had in the end.
    pub(super) async fn restore_patterns(
        &self,
        inventory: &Inventory,
        chains: &[Chain<'_>],
    ) -> anyhow::Result<()> {
        let mut wanted = BTreeMap::new();
        for pattern in &inventory.patterns {
            let schedule: StoredSchedule = serde_json::from_value(pattern.clone())?;
            wanted.insert(schedule.of.clone(), schedule.renaming(inventory.repository.as_ref(), &self.name));
        }
        if inventory.repository.is_none() {
            wanted = patterns_in_backups(chains);
        }
        let mut session = self.cluster.session().await?;
        let own = BTreeSet::from_iter(
            schedule::patterns(&mut session).await?.into_iter().map(|(pattern, ..)| pattern),
        );
        // It could take over volumes of the cluster's own patterns, and prune their snapshots.
        let has_others = own.iter().any(|pattern| !wanted.contains_key(pattern));
        wanted.retain(|pattern, _| !own.contains(pattern));
        for (pattern, stored) in wanted {
            if has_others {
                self.cluster.events.notice(&format!(
                    "warning: the schedule of '{pattern}' is not restored beside other patterns"
                ));
            } else {
                schedule::set(&mut session, Scope::Pattern(pattern), stored.rule, stored.options()).await?;
            }
        }
        Ok(session.finish(Ok(())).await?)
    }

    pub(super) async fn restore_schedules(&self, chains: &[Chain<'_>]) -> anyhow::Result<()> {
        if chains.iter().all(|chain| chain.schedule.is_none() && !chain.wants_backups) {
            return Ok(());
        }
        let mut session = self.cluster.session().await?;
        let (pool, mut patterns) =
            (session.pool_toml().await?.id.to_string(), schedule::patterns(&mut session).await?);
        patterns.sort_by_key(|(pattern, ..)| (pattern.len(), pattern.clone()));
        let mut named = schedule::list(&mut session).await?;
        named.retain(|schedule| schedule.pattern.is_none());
        let mut groups: Vec<(&StoredSchedule, BTreeSet<Name>)> = Vec::new();
        for chain in
            chains.iter().filter(|chain| named.iter().all(|schedule| !schedule.volumes.contains(&chain.name)))
        {
            let pattern =
                patterns.iter().rfind(|(pattern, ..)| WildMatch::new(pattern).matches(chain.name.as_str()));
            let is_covered =
                pattern.is_some_and(|(.., options)| options.backup.is_some() || !chain.wants_backups);
            match &chain.schedule {
                Some(stored) if !is_pattern(&stored.of) => {
                    let names = partners(chain, stored, &named).chain([chain.name.clone()]);
                    match groups.iter_mut().find(|(other, _)| *other == stored) {
                        Some((_, group)) => group.extend(names),
                        None => groups.push((stored, names.collect())),
                    }
                }
                _ if is_covered => {}
                // Its own cluster has removed the pattern, but another never had it.
                Some(stored) if chain.newest().volume.cluster != pool => {
                    groups.push((stored, [chain.name.clone()].into()))
                }
                _ if chain.wants_backups => self.cluster.events.notice(&format!(
                    "{} has no scheduled backups; if it is to stay, see csnap schedule set",
                    chain.name
                )),
                _ => {}
            }
        }
        for (stored, names) in groups {
            let names = Vec::from_iter(names);
            schedule::set(&mut session, Scope::Volumes(names.clone()), stored.rule, stored.options()).await?;
            if let Some(plan) = &stored.backup {
                self.cluster.events.notice(&format!(
                    "scheduled the backups of {} to {} again",
                    text::names(&names),
                    plan.repository
                ));
            }
        }
        Ok(session.finish(Ok(())).await?)
    }
}

/// The volumes that were snapshotted with this one, and those beside them, if they still have the same schedule.
fn partners<'a>(
    chain: &'a Chain<'_>,
    stored: &'a StoredSchedule,
    named: &'a [Schedule],
) -> impl Iterator<Item = Name> {
    let is_its_group = |schedule: &&Schedule| {
        (schedule.rule.to_wire().ok(), schedule.options.to_wire()) == (Some(stored.rule), stored.options())
            && chain.newest().record.members().any(|image| schedule.volumes.contains(&image.volume))
    };
    named.iter().filter(is_its_group).flat_map(|schedule| schedule.volumes.clone())
}

/// Older releases stored no inventory. A pattern was removed if a later backup shows a volume that it would have applied to.
fn patterns_in_backups(chains: &[Chain<'_>]) -> BTreeMap<String, StoredSchedule> {
    let (mut chains, mut patterns) = (Vec::from_iter(chains), BTreeMap::<String, _>::new());
    chains.sort_by_key(|chain| chain.newest().id);
    for Chain { name, schedule, .. } in chains.into_iter().filter(|chain| !chain.newest().image.only_parent) {
        let applied = schedule.as_ref().map_or("", |it| &it.of);
        if schedule.is_none() || is_pattern(applied) {
            patterns.retain(|pattern, _| {
                (pattern.len(), pattern.as_str()) < (applied.len(), applied)
                    || !WildMatch::new(pattern).matches(name.as_str())
            });
            patterns.extend(schedule.clone().map(|it| (it.of.clone(), it)));
        }
    }
    patterns
}
