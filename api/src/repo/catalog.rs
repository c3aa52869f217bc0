//! Lists, finds and forgets backups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use csnap_backup::core::Retention;
use csnap_backup::format::{BackupId, Image, Record};
use csnap_proto::{Name, Target, WallMillis};

use super::handle::{Repository, target_of};
use crate::error::{Result, fail};
use crate::internal::text::{system_time, utc};
use crate::selector::Selector;

pub(super) type Records = BTreeMap<BackupId, Record>;

/// A backup in a repository: one snapshot, or several that were taken together.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoredBackup {
    /// Unique in the repository.
    pub id: String,
    /// The id of the pool that it came from.
    pub cluster: String,
    /// By the clock of the host that made it.
    pub finished: SystemTime,
    /// A schedule made it, and may forget it.
    pub is_scheduled: bool,
    /// What it added to the repository, since it was last resumed.
    pub added_bytes: u64,
    /// At least one.
    pub snapshots: Vec<StoredSnapshot>,
}

/// One snapshot of a [`StoredBackup`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoredSnapshot {
    /// Its name at the time of the backup.
    pub target: Target,
    /// When it was taken.
    pub created: SystemTime,
    /// The size that the volume had.
    pub size_bytes: u64,
}

impl StoredBackup {
    pub(super) fn new(id: BackupId, record: &Record) -> Self {
        let snapshot = |image: &Image| StoredSnapshot {
            target: target_of(image),
            created: system_time(WallMillis(image.taken_ms)),
            size_bytes: image.size_bytes,
        };
        Self {
            id: id.to_string(),
            cluster: record.cluster.clone(),
            finished: system_time(WallMillis(record.finished_ms)),
            is_scheduled: record.scheduled,
            added_bytes: record.added_bytes,
            snapshots: record.members().map(snapshot).collect(),
        }
    }
}

/// An image in its backup.
#[derive(Clone, Copy)]
pub(super) struct Found<'a> {
    pub(super) id: BackupId,
    pub(super) record: &'a Record,
    pub(super) image: &'a Image,
}

/// Every image, the oldest first. Those that are only parents come before all others.
pub(super) fn images(records: &Records) -> Vec<Found<'_>> {
    let mut all = Vec::new();
    for (&id, record) in records {
        all.extend(record.images.iter().map(|image| Found { id, record, image }));
    }
    all.sort_by_key(|it| (!it.image.only_parent, it.image.taken_ms, it.image.epoch, it.id));
    all
}

/// Of the volumes that had one name, puts that last which was last backed up under it. Its snapshots may be the older ones.
pub(super) fn sort_by_owner(found: &mut [Found<'_>]) {
    let volume = |it: &Found<'_>| (it.image.only_parent, it.image.volume_id, it.image.volume.clone());
    let mut latest = BTreeMap::new();
    for it in &*found {
        let id = latest.entry(volume(it)).or_insert(it.id);
        *id = it.id.max(*id);
    }
    found.sort_by_cached_key(|it| (!it.image.only_parent, latest[&volume(it)]));
}

/// Says so if a snapshot of the same volume follows `newest`, though with an earlier time.
pub(super) fn doubt_of(newest: Found<'_>, all: &[Found<'_>]) -> Option<String> {
    let follows = |it: &&Found<'_>| {
        (it.image.volume_id, &it.record.cluster) == (newest.image.volume_id, &newest.record.cluster)
            && it.image.epoch > newest.image.epoch
            && !it.image.only_parent
    };
    let other = target_of(all.iter().filter(follows).max_by_key(|it| it.image.epoch)?.image);
    Some(format!(
        "{} has the latest time, but if a clock was wrong, {other} is newer",
        target_of(newest.image)
    ))
}

/// The last of [`matching`], unless that is in doubt.
pub(super) fn newest<'a>(found: &[Found<'a>]) -> anyhow::Result<Found<'a>> {
    let last = found[found.len() - 1];
    if let Some(doubt) = doubt_of(last, found) {
        fail!(Invalid, "{doubt}; name one of them");
    }
    Ok(last)
}

/// The images that a name can mean, the oldest first. There is at least one.
pub(super) fn matching<'a>(records: &'a Records, name: &str) -> anyhow::Result<Vec<Found<'a>>> {
    let (first, rest) = name.split_once('/').map_or((name, None), |(id, rest)| (id, Some(rest)));
    let id = BackupId::parse(first).filter(|id| rest.is_some() || records.contains_key(id));
    let selector = if id.is_some() { rest } else { Some(name) }.map(str::parse::<Selector>).transpose()?;
    let mut found = images(records);
    found.retain(|it| {
        id.is_none_or(|id| id == it.id)
            && selector.as_ref().map_or(!it.image.only_parent, |selector| {
                selector.admits(&target_of(it.image), WallMillis(it.image.taken_ms))
            })
    });
    if found.is_empty() {
        fail!(NotFound, "the repository has no backup of {name}; see csnap repo show");
    }
    // A restored cluster has the same snapshots as the lost one.
    if found.iter().any(|it| it.image.token != found[0].image.token) {
        check_one_cluster(&found)?;
    }
    sort_by_owner(&mut found);
    Ok(found)
}

/// The newest image that a name can mean.
pub(super) fn find<'a>(records: &'a Records, name: &str) -> anyhow::Result<Found<'a>> {
    let found = matching(records, name)?;
    if let Some(other) = found.iter().find(|it| it.image.volume != found[0].image.volume) {
        fail!(
            Invalid,
            "the backup {name} has several volumes; name one, as in {name}/{}",
            other.image.volume
        );
    }
    newest(&found)
}

/// The newest backup of a name may come from a cluster that was restored only as a test.
pub(super) fn check_one_cluster(found: &[Found<'_>]) -> anyhow::Result<()> {
    let newest: BTreeMap<_, _> = found.iter().map(|it| (&it.record.cluster, it.record.finished_ms)).collect();
    if newest.len() > 1 {
        let describe = |(id, at)| format!("{id:.8} (until {})", utc(system_time(WallMillis(at))));
        let all = newest.into_iter().map(describe).collect::<Vec<_>>().join(", ");
        fail!(Invalid, "these backups come from several clusters; choose one with --cluster: {all}");
    }
    Ok(())
}

/// The backups that the rule of each of their volumes lets go. An image without a rule keeps its backup, and is not counted.
///
/// The `suspects` displace no other backup. Each may still be the best there is, so it stays until its volumes have later good ones.
pub(super) fn expired(
    records: &Records,
    suspects: &BTreeSet<BackupId>,
    rule_of: impl Fn(Found<'_>) -> Option<Retention>,
) -> BTreeSet<BackupId> {
    let is_good = |it: &Found<'_>| !suspects.contains(&it.id);
    let mut expired =
        &expired_among(records, |_| true, &rule_of) & &expired_among(records, is_good, &rule_of);
    let mut later_epochs = BTreeMap::new();
    for it in images(records).iter().rev().filter(|it| !it.image.only_parent) {
        let later = later_epochs.entry((&it.record.cluster, it.image.volume_id)).or_insert(None);
        if is_good(it) {
            *later = Some(it.image.epoch).max(*later);
        } else if *later < Some(it.image.epoch) {
            expired.remove(&it.id);
        }
    }
    expired
}

fn expired_among(
    records: &Records,
    counts: impl Fn(&Found<'_>) -> bool,
    rule_of: impl Fn(Found<'_>) -> Option<Retention>,
) -> BTreeSet<BackupId> {
    let (mut expired, mut volumes) = (BTreeSet::from_iter(records.keys().copied()), BTreeMap::new());
    for it in images(records).into_iter().filter(|it| !it.image.only_parent && counts(it)) {
        let Some(rule) = rule_of(it) else {
            expired.remove(&it.id);
            continue;
        };
        let (_, snapshots) =
            volumes.entry((&it.record.cluster, it.image.volume_id)).or_insert((rule, BTreeMap::new()));
        snapshots.entry((it.image.taken_ms, it.image.epoch)).or_insert_with(Vec::new).push(it.id);
    }
    for (rule, snapshots) in volumes.into_values() {
        // A wrong clock spoils the first order, and a pool that was put back from a copy spoils the second.
        let by_time = Vec::from_iter(snapshots);
        let mut by_epoch = by_time.clone();
        by_epoch.sort_by_key(|((_, epoch), _)| *epoch);
        for order in [by_time, by_epoch] {
            let is_kept = rule.keeps(&Vec::from_iter(order.iter().map(|((taken_ms, _), _)| *taken_ms)));
            for id in
                order.into_iter().zip(is_kept).filter(|(_, is_kept)| *is_kept).flat_map(|((_, ids), _)| ids)
            {
                expired.remove(&id);
            }
        }
    }
    expired
}

impl Repository {
    /// All backups, the oldest first.
    pub async fn backups(&self) -> Result<Vec<StoredBackup>> {
        let mut all: Vec<_> =
            self.records().await?.iter().map(|(id, record)| StoredBackup::new(*id, record)).collect();
        all.sort_by_key(|backup| (backup.snapshots[0].created, backup.finished));
        Ok(all)
    }

    /// The backups of these volumes that a rule does not keep. One that also has another volume is kept.
    pub async fn expired(&self, volumes: &[Name], rule: Retention) -> Result<Vec<String>> {
        let records = self.records().await?;
        volumes.iter().try_for_each(|volume| matching(&records, volume.as_str()).map(drop))?;
        let suspects = self.named(self.core.suspects(&records, false).await)?;
        if !suspects.is_empty() {
            self.cluster
                .events
                .notice("warning: some backups are damaged, and do not count; see csnap repo verify");
        }
        let ids = expired(&records, &suspects, |it| volumes.contains(&it.image.volume).then_some(rule));
        Ok(ids.iter().map(BackupId::to_string).collect())
    }

    /// The ids of the backups with these ids or `VOL@SNAP` names. Each snapshot of a backup must be named.
    pub async fn identify(&self, names: &[String]) -> Result<Vec<String>> {
        let (records, mut ids) = (self.records().await?, BTreeSet::new());
        for name in names {
            if let Some(id) = BackupId::parse(name) {
                self.named(self.core.check_known(id).await)?;
                ids.insert(id);
                continue;
            }
            if !name.parse::<Target>().is_ok_and(|target| target.snapshot.is_some()) {
                fail!(
                    Invalid,
                    "{name} is neither VOL@SNAP nor an id; to thin out a volume's backups, give --keep"
                );
            }
            let mut found = matching(&records, name)?;
            found.retain(|it| !it.image.only_parent);
            let Some(first) = found.first() else {
                fail!(Busy, "{name} is only a part of the backups of its clones")
            };
            check_one_cluster(&found)?;
            if found.iter().any(|it| it.image.token != first.image.token) {
                fail!(Invalid, "several snapshots had the name {name}; give an id from csnap repo show");
            }
            let mut members =
                found.iter().flat_map(|it| it.record.members()).map(|image| target_of(image).to_string());
            if let Some(other) = members.find(|member| !names.contains(member)) {
                fail!(Invalid, "{name} is in one backup with {other}; name all its snapshots, or its id");
            }
            ids.extend(found.iter().map(|it| it.id));
        }
        Ok(ids.iter().map(BackupId::to_string).collect())
    }

    /// Takes the backups with these ids off the list. All others stay whole. [`Self::prune`] frees the space.
    pub async fn forget(&self, ids: &[String]) -> Result<()> {
        for id in ids {
            let Some(id) = BackupId::parse(id) else { fail!(Invalid, "{id} is not the id of a backup") };
            self.named(self.core.forget(id).await)?;
        }
        self.correct_last_backups(&[]).await;
        Ok(())
    }

    pub(super) async fn records(&self) -> anyhow::Result<Records> {
        let mut catalog = self.named(self.core.catalog().await)?;
        for (id, fault) in catalog.damaged {
            self.cluster.events.notice(&format!("warning: the backup {id} is left out, because {fault}"));
        }
        catalog.records.retain(|_, record| record.cluster.starts_with(&self.origin));
        Ok(catalog.records)
    }
}
