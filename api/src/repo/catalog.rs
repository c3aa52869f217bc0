//! Lists, finds and forgets backups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use csnap_admin::text::{self, system_time, utc};
use csnap_backup::core::expiry::Rule;
use csnap_backup::core::history::{Found, History};
use csnap_backup::core::inventory::State;
use csnap_backup::core::{Catalog, Retention};
use csnap_backup::format::{BackupId, Image, Record};
use csnap_proto::{Name, Target, WallMillis};

use super::handle::{Repository, target_of};
use super::properties::local_ms;
use crate::error::{Result, fail};
use crate::selector::Selector;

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
    /// The last known name of its volume.
    pub volume: Name,
    /// The [id](crate::Volume::id) of its volume, which no rename changes.
    pub volume_id: String,
    /// When it was taken.
    pub created: SystemTime,
    /// The size that the volume had.
    pub size_bytes: u64,
}

impl StoredBackup {
    pub(super) fn new(id: BackupId, record: &Record) -> Self {
        let snapshot = |image: &Image| StoredSnapshot {
            target: target_of(image),
            volume: image.volume.clone(),
            volume_id: csnap_proto::VolumeId(image.volume_id).file_name(),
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

/// The images that a name can mean, the oldest first. There is at least one.
fn candidates<'a>(history: &'a History, name: &str) -> anyhow::Result<Vec<Found<'a>>> {
    let (first, rest) = name.split_once('/').map_or((name, None), |(id, rest)| (id, Some(rest)));
    let id = BackupId::parse(first).filter(|id| rest.is_some() || history.records.contains_key(id));
    let selector = if id.is_some() { rest } else { Some(name) }.map(str::parse::<Selector>).transpose()?;
    let selector = selector.map(|selector| {
        let images = history
            .images()
            .into_iter()
            .filter(|it| selector.is_of(it.name) || selector.is_of(&it.image.volume));
        let names = Vec::from_iter(images.map(|it| &it.image.snapshot));
        selector.among(names)
    });
    let admits = |it: &Found<'_>, volume: &Name| {
        let target = Target { volume: volume.clone(), ..target_of(it.image) };
        selector
            .as_ref()
            .map_or(!it.image.only_parent, |selector| selector.admits(&target, WallMillis(it.image.taken_ms)))
    };
    let mut found = history.images();
    found.retain(|it| {
        id.is_none_or(|id| id == it.id) && (admits(it, &it.image.volume) || admits(it, it.name))
    });
    // Of the volumes that had one name, that comes last which was last backed up under it.
    let mut latest = BTreeMap::new();
    for it in &found {
        let last = latest.entry(it.volume).or_default();
        *last = (admits(it, &it.image.volume) && !it.image.only_parent, Some(it.id)).max(*last);
    }
    found.sort_by_key(|it| (!it.image.only_parent, latest[&it.volume]));
    if found.is_empty() {
        fail!(NotFound, "the repository has no backup of {name}; see csnap repo show");
    }
    Ok(found)
}

/// The same, unless they differ and come from several clusters.
pub(super) fn matching<'a>(history: &'a History, name: &str) -> anyhow::Result<Vec<Found<'a>>> {
    let found = candidates(history, name)?;
    // A restored cluster has the same snapshots as the lost one.
    if found.iter().any(|it| it.image.token != found[0].image.token) {
        check_one_cluster(&found)?;
    }
    Ok(found)
}

/// The newest image that a name can mean.
pub(super) fn find<'a>(history: &'a History, name: &str) -> anyhow::Result<Found<'a>> {
    let found = matching(history, name)?;
    if let Some(other) = found.get(1).filter(|other| BackupId::parse(name) == Some(other.id)) {
        fail!(
            Invalid,
            "the backup {name} has several volumes; name one, as in {name}/{}",
            other.image.volume
        );
    }
    Ok(found[found.len() - 1])
}

/// The newest backup of a name may come from a cluster that was restored only as a test.
pub(super) fn check_one_cluster(found: &[Found<'_>]) -> anyhow::Result<()> {
    let records =
        BTreeMap::from_iter(found.iter().map(|it| (it.id, (it.volume.cluster, it.record.finished_ms))));
    let newest = BTreeMap::from_iter(records.into_values());
    if newest.len() > 1 {
        let describe = |(id, at)| format!("{id:.8} (until {})", utc(system_time(WallMillis(at))));
        let all = newest.into_iter().map(describe).collect::<Vec<_>>().join(", ");
        fail!(Invalid, "these backups come from several clusters; choose one with --cluster: {all}");
    }
    Ok(())
}

impl Repository {
    /// All backups, the oldest first.
    pub async fn backups(&self) -> Result<Vec<StoredBackup>> {
        let history = self.history().await?;
        let (mut names, mut ranks) = (BTreeMap::new(), BTreeMap::new());
        let members = Vec::from_iter(history.images().into_iter().filter(|it| !it.image.only_parent));
        for of_volume in members.chunk_by(|a, b| a.volume == b.volume) {
            // No backup counts as later than its successors, whatever its time.
            let mut latest_ms = u64::MAX;
            for (nth, it) in of_volume.iter().enumerate().rev() {
                latest_ms = latest_ms.min(it.image.taken_ms);
                ranks.insert(it.id, (latest_ms, nth));
                names.insert((it.id, &it.image.volume), it.name);
            }
        }
        let mut all = Vec::from_iter(&history.records);
        all.sort_by_key(|(id, _)| ranks[*id]);
        let describe = |(id, record): (&BackupId, &Record)| {
            let mut backup = StoredBackup::new(*id, record);
            for (snapshot, image) in backup.snapshots.iter_mut().zip(record.members()) {
                snapshot.volume = names[&(*id, &image.volume)].clone();
            }
            backup
        };
        Ok(all.into_iter().map(describe).collect())
    }

    /// The backups of these volumes that a rule does not keep. One that also has another volume, or that is being read, is kept.
    pub async fn expired(&self, volumes: &[Name], rule: Retention) -> Result<Vec<String>> {
        Ok(self.expired_by(volumes, Rule::Keep(rule)).await?)
    }

    /// The same with a rule that keeps none, for volumes that no longer exist. One that its cluster had when it was last seen keeps its backups.
    pub async fn of_deleted(&self, volumes: &[Name]) -> Result<Vec<String>> {
        Ok(self.expired_by(volumes, Rule::ForgetAll).await?)
    }

    async fn expired_by(&self, volumes: &[Name], rule: Rule) -> anyhow::Result<Vec<String>> {
        let (history, mut named) = (self.history().await?, BTreeSet::new());
        for volume in volumes {
            // A trial restore elsewhere must not stop a cluster from thinning out its own backups.
            let mut found = candidates(&history, volume.as_str())?;
            found.retain(|it| history.home.as_deref() == Some(it.volume.cluster));
            if found.is_empty() {
                found = matching(&history, volume.as_str())?;
            }
            if matches!(rule, Rule::ForgetAll) {
                check_one_cluster(&found)?;
                let cluster = found[0].volume.cluster;
                let mut inventory = self.named(self.core.inventory(cluster).await)?;
                if let Some((mut session, ..)) =
                    self.cluster.glance().await.filter(|(.., pool)| pool == cluster)
                {
                    self.follower(&mut session).await?(&mut inventory);
                }
                if inventory.repository.is_none() {
                    fail!(
                        Invalid,
                        "this host cannot see whether {volume} still exists; run this on a node of its cluster, or give the ids of its backups"
                    );
                }
                let is_gone = |it: &Found<'_>| {
                    inventory.member(it.volume).map_or(it.volume.created_ms.is_none(), |member| {
                        matches!(member.state, State::Deleted { .. } | State::Lost)
                    })
                };
                found.retain(|it| it.name == volume && is_gone(it));
                if found.is_empty() {
                    fail!(
                        Busy,
                        "the volume that was backed up as {volume} still exists, is in the trash, or was renamed; to thin out its backups, give --keep"
                    );
                }
            }
            named.extend(found.into_iter().map(|it| (it.id, it.image.volume_id)));
        }
        let rule_of = |it: &Found<'_>| named.contains(&(it.id, it.image.volume_id)).then_some(rule);
        let expiry = self.named(self.core.expiry(&history, &rule_of, local_ms, false).await)?;
        let backups = BTreeSet::from_iter(named.iter().map(|(id, _)| *id));
        let others = history
            .images()
            .into_iter()
            .filter(|it| !it.image.only_parent && backups.contains(&it.id) && rule_of(it).is_none());
        let others = Vec::from_iter(BTreeSet::from_iter(others.map(|it| it.name.clone())));
        if !others.is_empty() {
            self.cluster.events.notice(&format!(
                "the backups that also have {} stay, unless you name all their volumes",
                text::names(&others)
            ));
        }
        if !expiry.suspects.is_empty() {
            self.cluster
                .events
                .notice("warning: some backups are damaged, and do not count; see csnap repo verify");
        }
        for id in expiry.pinned {
            self.cluster
                .events
                .notice(&format!("the backup {id} stays, because it is being restored or served"));
        }
        Ok(expiry.expired.iter().map(BackupId::to_string).collect())
    }

    /// The ids of the backups with these ids or `VOL@SNAP` names. Each snapshot of a backup must be named.
    pub async fn identify(&self, names: &[String]) -> Result<Vec<String>> {
        let (history, mut ids) = (self.history().await?, BTreeSet::new());
        for name in names {
            if let Some(id) = BackupId::parse(name) {
                self.named(self.core.check_known(id).await)?;
                ids.insert(id);
                continue;
            }
            if !name.parse::<Target>().is_ok_and(|target| target.snapshot.is_some()) {
                fail!(
                    Invalid,
                    "{name} is neither VOL@SNAP nor an id; to thin out a volume's backups, give --keep, or for all of a deleted one, --deleted"
                );
            }
            let mut found = matching(&history, name)?;
            found.retain(|it| !it.image.only_parent);
            let Some(first) = found.first() else {
                fail!(Busy, "{name} is only a part of the backups of its clones")
            };
            check_one_cluster(&found)?;
            if found.iter().any(|it| it.image.token != first.image.token) {
                fail!(Invalid, "several snapshots had the name {name}; give an id from csnap repo show");
            }
            let is_named = |it: &Found<'_>| {
                [&it.image.volume, it.name]
                    .iter()
                    .any(|volume| names.contains(&format!("{volume}@{}", it.image.snapshot)))
            };
            let mut members = history
                .images()
                .into_iter()
                .filter(|it| !it.image.only_parent && found.iter().any(|one| one.id == it.id));
            if let Some(other) = members.find(|it| !is_named(it)).map(|it| target_of(it.image)) {
                fail!(Invalid, "{name} is in one backup with {other}; name all its snapshots, or its id");
            }
            ids.extend(found.iter().map(|it| it.id));
        }
        Ok(ids.iter().map(BackupId::to_string).collect())
    }

    /// Takes the backups with these ids off the list. All others stay whole. [`Self::prune`] frees the space.
    pub async fn forget(&self, ids: &[String]) -> Result<()> {
        let mut parsed = Vec::new();
        for id in ids {
            let Some(id) = BackupId::parse(id) else { fail!(Invalid, "{id} is not the id of a backup") };
            parsed.push(id);
        }
        self.named(self.core.forget_all(&parsed).await)?;
        self.correct_last_backups(&[]).await;
        Ok(())
    }

    /// Of the [chosen](Self::of_cluster) clusters.
    pub(super) async fn history(&self) -> anyhow::Result<History> {
        let Catalog { records, damaged } = self.named(self.core.catalog().await)?;
        for (id, fault) in damaged {
            self.cluster.events.notice(&format!("warning: the backup {id} is left out, because {fault}"));
        }
        let (mut names, mut moves, mut home) = (BTreeMap::new(), BTreeMap::new(), None);
        for cluster in BTreeSet::from_iter(records.values().map(|record| record.cluster.clone())) {
            let members = match self.named(self.core.inventory(&cluster).await) {
                Err(_) if !cluster.starts_with(&self.origin) => continue,
                inventory => inventory?.volumes,
            };
            for member in members {
                let own = (cluster.clone(), member.id, member.created_ms);
                moves.extend(member.moved_from.into_iter().map(|old| (old, own.clone())));
                names.insert(own, member.name);
            }
        }
        if let Some((mut session, view, pool)) = self.cluster.glance().await {
            names.extend(view.names(&pool));
            moves.extend(view.moves(&pool));
            home = Some(pool);
            session.close().await;
        }
        let mut history = History { records, names, moves, home };
        let is_chosen = |it: &Found<'_>| {
            it.record.cluster.starts_with(&self.origin) || it.volume.cluster.starts_with(&self.origin)
        };
        let chosen = BTreeSet::from_iter(history.images().into_iter().filter(is_chosen).map(|it| it.id));
        history.records.retain(|id, _| chosen.contains(id));
        Ok(history)
    }
}
