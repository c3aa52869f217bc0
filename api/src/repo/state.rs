//! What the labels of a volume remember of its backups, so that any node can tell without a repository.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use csnap_admin::text::{self, system_time};
use csnap_backup::Host;
use csnap_backup::core::history::{History, VolumeKey};
use csnap_backup::format::{BackupId, Image, Key};
use csnap_backup::shell::System;
use csnap_proto::message::policy::TEXT_BYTES_MAX;
use csnap_proto::{Name, VolumeId, WallMillis};

use super::census::View;
use super::handle::{Repository, RepositoryCheck};
use super::records::Progress;
use crate::cluster::Cluster;
use crate::consent::{Consent, Loss};
use crate::session::Session;
use crate::volume::Volume;
use crate::{base, label, schedule};

/// With a repository's name: when the newest snapshot that it has was taken, in milliseconds since 1970.
pub(super) const LAST: &str = "csnap/backup/";

/// The label with the id of the last backup in a repository. A copy of the pool has an older one.
pub(super) fn last_id_key(repository: &Key) -> String {
    format!("csnap/backup-id/{:.16}", repository.id())
}

/// With the id of a repository that has no encryption: the operator has accepted that for this encrypted volume.
pub(super) const PLAINTEXT: &str = "csnap/plaintext/";

/// Whether a label says which backup of its volume is the last in a repository, or allows the next.
pub(crate) fn is_about_backups(key: &str) -> bool {
    [LAST, "csnap/backup-id/", PLAINTEXT].iter().any(|prefix| key.starts_with(prefix))
}

/// The repository and the time of the last run of the schedule that was backed up.
pub(super) const LAST_RUN: &str = "csnap/backup-run";

/// Why the scheduled backup has failed, until one succeeds.
pub(super) const FAILURE: &str = "csnap/backup-failure";

/// Why the retention has failed, until it succeeds.
pub(super) const UPKEEP: &str = "csnap/backup-upkeep";

/// On the first volume of a schedule: the node that backs it up, the bytes that are done, their total, and the time.
pub(super) const PROGRESS: &str = "csnap/backup-progress";

/// On a restored volume that had scheduled backups, until it has them again: the name that it had.
pub(super) const WANTED: &str = "csnap/backup-wanted";

/// On the draft of a restore: the snapshot that is being written, and the offset before which it is durable.
pub(super) const RESTORED_UP_TO: &str = "csnap/restored-up-to";

/// An older report of progress is that of a node that has died.
const PROGRESS_LASTS_MS: u64 = 120_000;

/// Commands on a repository work without the cluster, so they do not wait long for it.
const CLUSTER_WITHIN: Duration = Duration::from_secs(5);

/// The last good backup of a volume to one repository.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastBackup {
    /// The volume.
    pub volume: Name,
    /// The repository.
    pub repository: Name,
    /// When its snapshot was taken.
    pub taken: SystemTime,
}

/// A scheduled backup that has been running for a second or more.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
#[display("running on node {node}, at {} of {}", text::size(*done_bytes), text::size(*total_bytes))]
pub struct RunningBackup {
    /// The node that makes it.
    pub node: Name,
    /// What it has stored of the changes of its current volume.
    pub done_bytes: u64,
    /// The length of those changes.
    pub total_bytes: u64,
}

impl Volume {
    /// The backup of the schedule whose first volume this is.
    #[must_use]
    pub fn running_backup(&self) -> Option<RunningBackup> {
        let Progress { node, done_bytes, total_bytes, at_ms } = Progress::decode(self.labels.get(PROGRESS)?)?;
        (System.now_ms().abs_diff(at_ms) < PROGRESS_LASTS_MS).then_some(RunningBackup {
            node,
            done_bytes,
            total_bytes,
        })
    }

    /// One for each repository that the volume was backed up to.
    pub fn last_backups(&self) -> impl Iterator<Item = LastBackup> {
        self.labels.iter().filter_map(|(key, taken_ms)| {
            Some(LastBackup {
                volume: self.name.clone(),
                repository: key.strip_prefix(LAST)?.parse().ok()?,
                taken: system_time(WallMillis(taken_ms.parse().ok()?)),
            })
        })
    }
}

/// The result of a verification, which every volume with a schedule to the repository has as a label.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Check {
    /// The shares of this day, and of those before it, have been read.
    pub(super) at_ms: u64,
    /// Empty, or the rest of a sentence that begins with "the verification".
    pub(super) trouble: String,
}

impl Check {
    pub(super) fn key(repository: &Name) -> String {
        format!("csnap/backup-check/{repository}")
    }

    pub(super) fn of(found: &RepositoryCheck, at_ms: u64) -> Self {
        let trouble = found.faults.first().map(|first| {
            format!(
                "has found that {first} (faults: {}; snapshots that cannot be restored: {})",
                found.faults.len(),
                found.affected.len()
            )
        });
        Self { at_ms, trouble: trouble.unwrap_or_default() }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (at_ms, trouble) = text.split_once(' ').unwrap_or((text, ""));
        Some(Self { at_ms: at_ms.parse().ok()?, trouble: trouble.to_owned() })
    }

    pub(super) fn last(view: &View, repository: &Name) -> Option<Self> {
        let key = Self::key(repository);
        scheduled(view, repository).into_iter().filter_map(|id| Self::parse(view.label(id, &key)?)).max()
    }

    pub(super) async fn publish(&self, session: &mut Session, repository: &Name) -> anyhow::Result<()> {
        let (text, view) = (
            format!("{} {}", self.at_ms, self.trouble).replace(char::is_control, " "),
            View::take(session).await?,
        );
        let text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].trim_end().to_owned();
        set_on_scheduled(session, &view, repository, &Self::key(repository), Some(text)).await
    }
}

fn scheduled(view: &View, repository: &Name) -> Vec<VolumeId> {
    let names = view
        .schedules
        .iter()
        .filter(|schedule| schedule.backs_up_to(repository))
        .flat_map(|schedule| &schedule.volumes);
    names.filter_map(|name| Some(view.volume(name)?.id)).collect()
}

/// Sets a label of each volume that a schedule backs up to the repository.
pub(super) async fn set_on_scheduled(
    session: &mut Session,
    view: &View,
    repository: &Name,
    key: &str,
    value: Option<String>,
) -> anyhow::Result<()> {
    for id in scheduled(view, repository) {
        if view.label(id, key) != value.as_deref() {
            label::set(session, (id, None), key.to_owned(), value.clone()).await?;
        }
    }
    Ok(())
}

/// The operator has decided on the schedule of these volumes. Returns the restored ones that were waiting for that.
pub(crate) async fn dismiss_wanted(session: &mut Session, names: &[Name]) -> anyhow::Result<Vec<Name>> {
    let (labels, mut dismissed) = (label::list(session, false).await?, Vec::new());
    if labels.values().any(|of| of.contains_key(WANTED)) {
        for volume in session.volumes().await? {
            if names.contains(&volume.name)
                && labels.get(&(volume.id, None)).is_some_and(|of| of.contains_key(WANTED))
            {
                label::set(session, (volume.id, None), WANTED.to_owned(), None).await?;
                dismissed.push(volume.name);
            }
        }
    }
    Ok(dismissed)
}

impl Cluster {
    /// A session, a view and the pool's id. `None` on a host without a cluster that works.
    pub(super) async fn glance(&self) -> Option<(Session, View, String)> {
        let reach = async {
            let mut session = self.clone().on_event(|_| {}).session().await?;
            let (view, pool) = (View::take(&mut session).await?, session.pool_toml().await?.id.to_string());
            anyhow::Ok((session, view, pool))
        };
        tokio::time::timeout(CLUSTER_WITHIN, Box::pin(reach)).await.ok()?.ok()
    }

    /// Removes a repository, and [releases its bases](Self::release_bases). The other hosts follow, unless the settings were this host's
    /// own. The losses are the scheduled backups to the repository.
    pub async fn remove_repository_with(&self, repository: &Name, consent: Consent) -> crate::Result<()> {
        let mut losses = Vec::new();
        if let Some((mut session, ..)) = self.glance().await {
            let schedules = schedule::list(&mut session).await;
            let schedules = session.finish(schedules).await?;
            let volumes = schedules.iter().filter(|it| it.backs_up_to(repository)).flat_map(|it| &it.volumes);
            losses.extend(
                volumes.map(|volume| Loss::Backups {
                    volume: volume.to_string(),
                    repository: repository.clone(),
                }),
            );
        }
        consent.check(losses)?;
        self.remove_repository(repository)?;
        self.release_bases(repository).await
    }

    /// Lets schedules prune the snapshots that were kept for the next backups to a repository, unless a schedule still makes those.
    /// Does nothing on a host without the cluster.
    pub async fn release_bases(&self, repository: &Name) -> crate::Result<()> {
        let Some((mut session, view, _)) = self.glance().await else { return Ok(()) };
        let (owner, scheduled) = (base::owner_for(repository), scheduled(&view, repository));
        for kept in base::kept(&mut session, &owner).await? {
            if !scheduled.contains(&kept.0) {
                base::release(&mut session, &owner, kept).await?;
            }
        }
        session.finish(Ok(())).await
    }
}

impl Repository {
    /// Where a volume's last backup is gone or among the `lost`, records the one before, and has its schedule make another. Releases
    /// each base that has no backup any more. Does nothing on a host without the cluster.
    pub(super) async fn correct_last_backups(&self, lost: &[(BackupId, Option<Image>)]) {
        // The labels come first, because a backup may finish meanwhile.
        let Some((mut session, view, pool)) = self.cluster.glance().await else { return };
        let (key, owner) = (format!("{LAST}{}", self.name), base::owner_for(&self.name));
        let correct = async {
            let bases = base::kept(&mut session, &owner).await?;
            let records = session.during(async { Ok(self.core.catalog().await?.records) }).await?;
            let history =
                History { records, names: view.names(&pool), moves: view.moves(&pool).collect(), home: None };
            let (mut good, mut stored) = (BTreeMap::<_, Vec<u64>>::new(), BTreeSet::new());
            for it in history.images() {
                let is_lost = lost.iter().any(|(id, image)| {
                    *id == it.id && image.as_ref().is_none_or(|image| image.token == it.image.token)
                });
                good.entry(it.volume)
                    .or_default()
                    .extend((!is_lost && !it.image.only_parent).then_some(it.image.taken_ms));
                stored.insert(it.image.taken_ms);
            }
            for volume in &view.volumes {
                let good = good
                    .remove(&VolumeKey {
                        cluster: &pool,
                        id: volume.id.0,
                        created_ms: Some(volume.created.0),
                    })
                    .unwrap_or_default();
                if view
                    .label(volume.id, &key)
                    .and_then(|text| text.parse().ok())
                    .is_some_and(|last| !good.contains(&last))
                {
                    label::set(&mut session, (volume.id, None), key.clone(), good.last().map(u64::to_string))
                        .await?;
                    label::set(&mut session, (volume.id, None), LAST_RUN.to_owned(), None).await?;
                }
            }
            for snapshot in session.snapshots(None).await? {
                let id = (snapshot.volume, snapshot.epoch);
                if bases.contains(&id) && !stored.contains(&snapshot.created.0) {
                    base::release(&mut session, &owner, id).await?;
                }
            }
            anyhow::Ok(())
        };
        if let Err(error) = Box::pin(correct).await {
            self.cluster
                .events
                .notice(&format!("warning: csnap health may count a backup that is gone: {error:#}"));
        }
        session.close().await;
    }

    /// Brings the result that health shows up to date, after a verification by hand.
    pub(super) async fn correct_check(&self, found: &RepositoryCheck, has_read_all: bool) {
        let Some((mut session, view, _)) = self.cluster.glance().await else { return };
        if let Some(at_ms) =
            has_read_all.then(|| System.now_ms()).or(Check::last(&view, &self.name).map(|last| last.at_ms))
        {
            // Otherwise the schedule's next verification does it.
            let _ = Check::of(found, at_ms).publish(&mut session, &self.name).await;
        }
        session.close().await;
    }
}
