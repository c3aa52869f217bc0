//! What the labels of a volume remember of its backups, so that any node can tell without a repository.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use csnap_backup::format::{BackupId, Image};
use csnap_proto::{Name, WallMillis};

use super::catalog::images;
use super::handle::Repository;
use crate::internal::text::{self, system_time};
use crate::label;
use crate::schedule::Schedule;
use crate::volume::Volume;

/// With a repository's name: when the newest snapshot that it has was taken, in milliseconds since 1970.
pub(super) const LAST: &str = "csnap/backup/";

/// The repository and the time of the last run of the schedule that was backed up.
pub(super) const LAST_RUN: &str = "csnap/backup-run";

/// Why the scheduled backup has failed, until one succeeds.
pub(super) const FAILURE: &str = "csnap/backup-failure";

/// A backup is overdue after two intervals and this.
const GRACE: Duration = Duration::from_secs(300);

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

impl Volume {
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

impl Repository {
    /// Where a volume's last backup is gone or among the `lost`, records the one before, and has its schedule make another. Does nothing
    /// on a host without the cluster.
    pub(super) async fn correct_last_backups(&self, lost: &[(BackupId, Option<Image>)]) {
        let quiet = self.cluster.clone().on_event(|_| {});
        let reach = async {
            let mut session = quiet.session().await?;
            let labels = label::list(&mut session, false).await?;
            anyhow::Ok((session, labels))
        };
        // The labels come first, because a backup may finish meanwhile.
        let Ok(Ok((mut session, labels))) = tokio::time::timeout(CLUSTER_WITHIN, Box::pin(reach)).await
        else {
            return;
        };
        let correct = async {
            let (pool, key) = (session.pool_toml().await?.id.to_string(), format!("{LAST}{}", self.name));
            let records = session.during(async { Ok(self.core.catalog().await?.records) }).await?;
            let mut good = images(&records);
            good.retain(|it| it.record.cluster == pool && !it.image.only_parent);
            good.retain(|it| {
                !lost.iter().any(|(id, image)| {
                    *id == it.id && image.as_ref().is_none_or(|image| image.token == it.image.token)
                })
            });
            let newest: BTreeMap<_, _> =
                good.iter().map(|it| (it.image.volume_id, it.image.taken_ms)).collect();
            for (of, labels) in labels {
                let good_ms = newest.get(&of.0.0).copied();
                if good_ms < labels.get(&key).and_then(|text| text.parse().ok()) {
                    label::set(&mut session, of, key.clone(), good_ms.map(|ms| ms.to_string())).await?;
                    label::set(&mut session, of, LAST_RUN.to_owned(), None).await?;
                }
            }
            anyhow::Ok(())
        };
        if let Err(error) = Box::pin(correct).await {
            self.cluster
                .events
                .notice(&format!("warning: csnap health may count a backup that is gone: {error:#}"));
        }
    }
}

/// What is wrong with the backups of a schedule, and the cure. `volumes` are sorted by name.
pub(crate) fn trouble(schedule: &Schedule, volumes: &[Volume]) -> Option<(String, String)> {
    let (plan, last_run) = schedule.options.backup.as_ref().zip(schedule.last_run)?;
    let found =
        schedule.volumes.iter().flat_map(|name| volumes.binary_search_by_key(&name, |volume| &volume.name));
    let (members, repository) = (Vec::from_iter(found.map(|at| &volumes[at])), &plan.repository);
    let last =
        |volume: &&Volume| Some(volume.last_backups().find(|last| last.repository == *repository)?.taken);
    let (oldest, names) = (members.iter().map(last).min()?, text::names(&schedule.volumes));
    let state = match oldest {
        Some(taken) => format!("the last good backup of {names} to {repository} is {} old", text::age(taken)),
        None => format!("{names} has no backup in {repository} yet"),
    };
    if let Some(why) = members.iter().find_map(|volume| volume.labels.get(FAILURE)) {
        return Some((format!("{state}, and {why}"), "it is retried by itself".to_owned()));
    }
    let overdue_after = 2 * plan.every.unwrap_or_default().max(schedule.rule.every) + GRACE;
    let cure = format!(
        "wait if one is running; otherwise check that a node that is up has {repository} in csnap repo list"
    );
    oldest
        .is_none_or(|taken| taken < last_run && taken.elapsed().is_ok_and(|age| age > overdue_after))
        .then_some((state, cure))
}
