//! Restores volumes into a cluster: those of one backup, or all that a lost cluster had. No restore overwrites a volume.

use std::collections::{BTreeMap, BTreeSet};

use csnap_backup::format::Image;
use csnap_proto::message::policy::{Limit, ScheduleOptions, Scope, is_pattern};
use csnap_proto::{Name, Target};

use super::catalog::{
    Found, Records, check_one_cluster, doubt_of, find, images, matching, newest, sort_by_owner,
};
use super::fill::Onto;
use super::handle::{Repository, target_of};
use super::properties::{Properties, StoredSchedule};
use crate::delete::DeleteOptions;
use crate::error::{Code, Error, Result, fail, unless_missing};
use crate::internal::text;
use crate::selector::SnapshotRange;
use crate::session::live;
use crate::{diff, schedule};

/// The settings of [`Repository::restore`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct RestoreOptions {
    name: Option<Name>,
    suffix: String,
    alone: bool,
}

impl RestoreOptions {
    /// Every volume of the backup, under its own name.
    pub fn new() -> Self {
        Self::default()
    }

    /// The name of the new volume, if there is only one.
    pub fn name(self, name: impl Into<Option<Name>>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Is appended to the name of each new volume.
    pub fn suffix(self, suffix: impl Into<String>) -> Self {
        Self { suffix: suffix.into(), ..self }
    }

    /// Restores only the named volume, without those that were snapshotted with it.
    pub fn alone(self, alone: bool) -> Self {
        Self { alone, ..self }
    }
}

/// What became of one volume.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// Its name in the cluster.
    pub volume: Name,
    /// The snapshot in the backup.
    pub from: Target,
    /// The id of that backup.
    pub backup: String,
    /// `Ok(false)` if the volume was there already, with that snapshot, and was left as it is.
    pub result: Result<bool>,
}

impl Restored {
    fn new(volume: Name, found: Found<'_>, result: anyhow::Result<bool>) -> Self {
        Self {
            volume,
            from: target_of(found.image),
            backup: found.id.to_string(),
            result: result.map_err(Error::from),
        }
    }
}

impl Repository {
    /// Creates the volumes of one backup, each completely or not at all, with its snapshot and its limits. To continue after an
    /// interruption, call it again.
    pub async fn restore(&self, backup: &str, options: &RestoreOptions) -> Result<Vec<Restored>> {
        let records = self.records().await?;
        let mut members = Vec::new();
        for (name, found) in members_of(&records, backup, options)? {
            let is_there = self.cluster.volumes().await?.iter().any(|volume| volume.name == name);
            // The original may be the damaged one.
            if is_there
                && (!self.has(&name, found, true).await?
                    || name == found.image.volume && self.is_original(found).await?)
            {
                fail!(Exists, "volume {name} exists; rename it, or restore with --as NAME or --suffix TEXT");
            }
            members.push((name, found, is_there));
        }
        let mut done = Vec::new();
        for (name, found, is_there) in members {
            let restored = async {
                if !is_there {
                    self.fill(&name, found, Onto::Nothing).await?;
                    self.set_limit(&name, found).await?;
                }
                Ok(!is_there)
            };
            let result = Box::pin(restored).await;
            done.push(Restored::new(name, found, result));
        }
        Ok(done)
    }

    /// Creates every volume from its newest backup, with its labels, limits and schedule. Clones become clones again. A volume that
    /// fails does not stop the others. To continue after an interruption, call it again.
    pub async fn restore_all(&self) -> Result<Vec<Restored>> {
        let records = self.records().await?;
        let existing = self.cluster.volumes().await?.into_iter().map(|volume| volume.name).collect();
        let (mut done, mut present, mut whole) = (Vec::new(), Vec::new(), Vec::new());
        for chain in self.plan(&records, &existing)? {
            let newest = chain[chain.len() - 1];
            let name = newest.image.volume.clone();
            let result = Box::pin(self.restore_chain(&chain, existing.contains(&name), &mut present)).await;
            if result.is_ok() && !self.is_original(newest).await? {
                whole.push(newest);
            }
            if !Properties::of(newest.image)?.volume_deleted || !newest.image.only_parent {
                done.push(Restored::new(name, newest, result));
            }
        }
        self.delete_deleted_parents(&present).await?;
        self.restore_policies(whole).await?;
        Ok(done)
    }

    /// For each volume, parents first: its snapshots that have clones, and then its newest one.
    fn plan<'a>(
        &self,
        records: &'a Records,
        existing: &BTreeSet<Name>,
    ) -> anyhow::Result<Vec<Vec<Found<'a>>>> {
        let mut all = images(records);
        if all.is_empty() {
            fail!(NotFound, "the repository {} has no such backups; see csnap repo show", self.name);
        }
        check_one_cluster(&all)?;
        // A volume has the name of its newest snapshot's backup.
        let last_names: BTreeMap<_, _> =
            all.iter().map(|it| (it.image.volume_id, &it.image.volume)).collect();
        all.retain(|it| *last_names[&it.image.volume_id] == it.image.volume);
        sort_by_owner(&mut all);
        let (mut chains, mut names, mut seen) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        for &it in all.iter().rev().filter(|it| !it.image.only_parent && seen.insert(it.image.volume_id)) {
            if names.insert(&it.image.volume) {
                chains.insert(it.image.volume_id, vec![it]);
            } else {
                let (id, name) = (it.id, &it.image.volume);
                self.cluster
                    .events
                    .notice(&format!("an earlier volume named {name} is left out; it is in {id}/{name}"));
            }
        }
        let mut clones: Vec<Found<'a>> = chains.values().map(|chain| chain[0]).collect();
        for it in &clones {
            if let Some(doubt) = doubt_of(*it, &all) {
                self.cluster.events.notice(&format!("warning: {doubt}"));
            }
            let is_newer =
                |id| chains.get(id).is_some_and(|chain| chain[0].image.taken_ms != it.image.taken_ms);
            if let Some(other) = it.record.members().find(|other| is_newer(&other.volume_id)) {
                self.cluster.events.notice(&format!(
                    "warning: {} has a newer backup than {}, with which it was snapshotted; the backup {} has both",
                    other.volume, it.image.volume, it.id
                ));
            }
        }
        clones.retain(|it| !existing.contains(&it.image.volume));
        while let Some(clone) = clones.pop() {
            let Some(image) = clone.record.images.iter().find(|it| is_parent_of(it, clone.image)) else {
                continue;
            };
            let chain = chains.entry(image.volume_id).or_default();
            let fits = chain.last().map_or_else(
                || names.insert(&image.volume),
                |last| {
                    last.image.volume == image.volume
                        && (last.image.only_parent || last.image.epoch > image.epoch)
                },
            );
            if fits
                && chain.iter().all(|it| it.image.epoch != image.epoch && it.image.snapshot != image.snapshot)
            {
                chain.push(Found { image, ..clone });
                chain.sort_by_key(|it| it.image.epoch);
                clones.push(Found { image, ..clone });
            } else if chain.iter().all(|it| it.image.token != image.token) {
                let (clone, parent) = (&clone.image.volume, target_of(image));
                self.cluster
                    .events
                    .notice(&format!("{clone} becomes a full copy, because {parent} is not restored"));
            }
        }
        Ok(chains.into_values().filter(|chain| !chain.is_empty()).collect())
    }

    /// Restores the snapshots of one volume, and adds those that the cluster then has to `present`.
    async fn restore_chain<'a>(
        &self,
        chain: &[Found<'a>],
        exists: bool,
        present: &mut Vec<Found<'a>>,
    ) -> anyhow::Result<bool> {
        let (newest, name) = (chain[chain.len() - 1], &chain[0].image.volume);
        if exists {
            for &it in chain {
                present.extend(self.has(name, it, false).await?.then_some(it));
            }
            if self.has(name, newest, false).await? {
                return Ok(false);
            }
            fail!(Exists, "volume {name} exists, and lacks {}; rename or delete it", target_of(newest.image));
        }
        let mut filled = self.fill_chain(chain, present).await;
        // A damaged parent may cost the sharing, but not the volume.
        if filled.as_ref().is_err_and(|error| error.code() == Code::Damaged) {
            filled = self.fill_chain(&[newest], &[]).await;
            present.extend(filled.is_ok().then_some(newest));
        } else if filled.is_ok() {
            present.extend(chain);
        }
        Ok(filled.map(|()| true)?)
    }

    /// The volume gets its name only with its last snapshot, so that no guest starts from an older one.
    async fn fill_chain(&self, chain: &[Found<'_>], present: &[Found<'_>]) -> Result<()> {
        let (first, name) = (chain[0], &chain[0].image.volume);
        let parent = present.iter().find(|it| is_parent_of(it.image, first.image));
        let onto = parent.copied().map_or(Onto::Nothing, Onto::Parent);
        if chain.len() == 1 {
            return Ok(self.fill(name, first, onto).await?);
        }
        let draft = Name::new(format!("restoring-{:.8}-{:x}", first.record.cluster, first.image.volume_id))?;
        if !self.has(&draft, first, false).await? {
            self.fill(&draft, first, onto).await?;
        }
        for pair in chain.windows(2) {
            if !self.has(&draft, pair[1], false).await? {
                self.fill(&draft, pair[1], Onto::Older(pair[0])).await?;
            }
        }
        for (key, value) in Properties::of(chain[chain.len() - 1].image)?.labels {
            self.cluster.label(&live(&draft), &[(&key, Some(&value))]).await?;
        }
        self.cluster.rename_volume(&draft, name).await
    }

    /// Whether a volume has the snapshot, and, if it `must_equal` that, has not changed since.
    async fn has(&self, volume: &Name, found: Found<'_>, must_equal: bool) -> Result<bool> {
        let target = Target { volume: volume.clone(), snapshot: Some(found.image.snapshot.clone()) };
        let (mut session, to) =
            (self.cluster.session().await?, if must_equal { live(volume) } else { target.clone() });
        let has = async {
            let Some(changed) = unless_missing(diff::between(&mut session, &target, &to).await, true)? else {
                return Ok(false);
            };
            let is_same = (changed.of.from_token.0, changed.of.size_bytes)
                == (found.image.token.0, found.image.size_bytes);
            Ok(is_same
                && (!must_equal
                    || changed.ranges.is_empty() && session.volume(volume).await?.attached.is_empty()))
        };
        let has = has.await;
        session.finish(has).await
    }

    /// Whether the volume of that name is the very one that was backed up. Its settings are then newer than the backup's.
    async fn is_original(&self, Found { record, image, .. }: Found<'_>) -> anyhow::Result<bool> {
        let mut session = self.cluster.session().await?;
        Ok(session.pool_toml().await?.id.to_string() == record.cluster
            && session.volume(&image.volume).await?.id.0 == image.volume_id)
    }

    /// Parents that existed only for their clones do so again.
    async fn delete_deleted_parents(&self, present: &[Found<'_>]) -> anyhow::Result<()> {
        let (quiet, options) =
            (self.cluster.clone().on_event(|_| {}), DeleteOptions::new().if_exists(true).now(true));
        let mut volumes = BTreeSet::new();
        for &it in present {
            let Properties { snapshot_deleted, volume_deleted, .. } = Properties::of(it.image)?;
            if it.image.only_parent && (snapshot_deleted || volume_deleted) && !self.is_original(it).await? {
                quiet.delete_snapshots(&[SnapshotRange::single(&target_of(it.image))?], &options).await?;
                volumes.extend(volume_deleted.then_some(&it.image.volume));
            }
        }
        for volume in volumes {
            // If it has other snapshots, it stays.
            let _ = quiet.delete_volume(volume, &options).await;
        }
        Ok(())
    }

    async fn set_limit(&self, name: &Name, found: Found<'_>) -> anyhow::Result<()> {
        let limit = Properties::of(found.image)?.limit;
        if limit != Limit::NONE {
            let now = self.cluster.limit(name, None, None).await?;
            if now.iops.or(now.bytes_per_second).is_none() {
                self.cluster.limit(name, Some(limit.iops), Some(limit.bytes_per_second)).await?;
            }
        }
        Ok(())
    }

    /// Leaves the limits, schedules and patterns that the cluster has already.
    async fn restore_policies(&self, mut volumes: Vec<Found<'_>>) -> anyhow::Result<()> {
        let named = self.cluster.schedules().await?.into_iter().filter(|schedule| schedule.pattern.is_none());
        let named = Vec::from_iter(named);
        let mut patterns: BTreeSet<_> =
            self.cluster.schedule_patterns().await?.into_iter().map(|it| it.0).collect();
        let mut wanted: Vec<(StoredSchedule, Vec<Name>)> = Vec::new();
        volumes.sort_by_key(|it| std::cmp::Reverse(it.id));
        for it in volumes {
            let (Properties { schedule, repository, volume_deleted, .. }, name) =
                (Properties::of(it.image)?, &it.image.volume);
            if volume_deleted {
                continue;
            }
            self.set_limit(name, it).await?;
            let Some(mut schedule) = schedule else { continue };
            if let Some(plan) =
                schedule.backup.as_mut().filter(|plan| Some(&plan.repository) == repository.as_ref())
            {
                plan.repository = self.name.clone();
            }
            match wanted.iter_mut().find(|(other, _)| *other == schedule) {
                Some((_, names)) => names.push(name.clone()),
                None => wanted.push((schedule, vec![name.clone()])),
            }
        }
        let (mut session, had_patterns) = (self.cluster.session().await?, !patterns.is_empty());
        for (StoredSchedule { of, rule, at, freeze, backup }, mut names) in wanted {
            let options = ScheduleOptions { at, freeze, backup };
            for old in &named {
                // An earlier call may have restored only a part of the group.
                let is_part = (old.rule.to_wire()?, &old.options.to_wire()) == (rule, &options)
                    && old.volumes.iter().all(|name| names.contains(name));
                names.retain(|name| is_part || !old.volumes.contains(name));
            }
            if names.is_empty() {
                continue;
            }
            let scope = if is_pattern(&of) { Scope::Pattern(of.clone()) } else { Scope::Volumes(names) };
            if is_pattern(&of) && !patterns.insert(of.clone()) {
                continue;
            }
            // It could take over volumes of the cluster's own patterns, and prune their snapshots.
            if is_pattern(&of) && had_patterns {
                self.cluster.events.notice(&format!(
                    "warning: the schedule of '{of}' is not restored beside other patterns"
                ));
                continue;
            }
            schedule::set(&mut session, scope, rule, options).await?;
        }
        Ok(session.finish(Ok(())).await?)
    }
}

fn is_parent_of(parent: &Image, clone: &Image) -> bool {
    Some(parent.token) == clone.parent && parent.volume_id < clone.volume_id
}

/// The volumes to create, each with its image.
fn members_of<'a>(
    records: &'a Records,
    backup: &str,
    options: &RestoreOptions,
) -> anyhow::Result<Vec<(Name, Found<'a>)>> {
    let named = if options.alone { find(records, backup)? } else { newest(&matching(records, backup)?)? };
    let members: Vec<_> = if options.alone || named.image.only_parent {
        vec![named.image]
    } else {
        named.record.members().collect()
    };
    if options.name.is_some() && members.len() > 1 {
        let names = text::names(&Vec::from_iter(members.iter().map(|image| image.volume.clone())));
        fail!(Invalid, "{names} were snapshotted together; restore all with --suffix, or one with --alone");
    }
    let name_of = |image: &Image| {
        Name::new(format!("{}{}", options.name.as_ref().unwrap_or(&image.volume), options.suffix))
    };
    members
        .into_iter()
        .map(|image| Ok((name_of(image).map_err(Error::from)?, Found { image, ..named })))
        .collect()
}
