//! An open repository, and its upkeep.

use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Context;
use csnap_backup::core::{self, Pruned, RepositoryPolicy, Share};
use csnap_backup::format::Image;
use csnap_proto::{Name, Target};

use crate::cluster::Cluster;
use crate::consent::Consent;
use crate::error::{Result, fail};

/// A slower scheduled backup would look stalled.
const RATE_MIN: u64 = 16 << 10;

/// A repository of backups, from [`Cluster::repository`]. Any operations can run on it at once, also from several hosts.
///
/// Methods take a backup's name as people type it: `VOL` for the newest, `VOL@SNAP`, `VOL@TIME`, an id, or `ID/VOL`.
///
/// ```no_run
/// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
/// let offsite = cluster.repository(&"offsite".parse()?).await?;
/// offsite.back_up(&["vm1@monday".parse()?], None).await?;
/// offsite.restore_to_file("vm1@monday", "vm1.img".as_ref()).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, derive_more::Debug)]
#[debug("Repository({name:?})")]
pub struct Repository {
    pub(super) cluster: Cluster,
    pub(super) name: Name,
    pub(super) core: core::Repository,
    /// Only the backups of a cluster whose id begins with this are seen.
    pub(super) origin: String,
}

/// The result of [`Repository::verify`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RepositoryCheck {
    /// How many backups were checked.
    pub backups: usize,
    /// One line for each object that is damaged or missing.
    pub faults: Vec<String>,
    /// What cannot be restored: the id of a backup, and the snapshot if that is still known.
    pub affected: Vec<(String, Option<Target>)>,
}

impl Repository {
    /// By default, an unfinished backup can be resumed for this long.
    pub const ABANDONED_AFTER: Duration = Duration::from_secs(86_400);

    pub(super) fn new(cluster: Cluster, name: Name, core: core::Repository) -> Self {
        Self { cluster, name, core, origin: String::new() }
    }

    /// Shows only the backups of the cluster whose [id](crate::StoredBackup::cluster) begins with this text.
    #[must_use]
    pub fn of_cluster(self, id: impl Into<String>) -> Self {
        Self { origin: id.into(), ..self }
    }

    /// Whether it has a passphrase.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.core.key().encrypted
    }

    /// The space that the data of all backups takes, also of those that are forgotten and not yet pruned.
    pub async fn stored_bytes(&self) -> Result<u64> {
        Ok(self.named(self.core.stored_bytes().await)?)
    }

    /// Deletes the data that no backup needs, and cancels unfinished backups that have written nothing for `abandoned_after`.
    pub async fn prune(&self, abandoned_after: Duration) -> Result<Pruned> {
        Ok(self.named(self.core.prune(abandoned_after.as_millis().try_into().unwrap_or(u64::MAX)).await)?)
    }

    /// Checks every object. Unless it `reads_data`, it checks only that the data is there. The next backups replace damaged data.
    pub async fn verify(&self, reads_data: bool) -> Result<RepositoryCheck> {
        let found = self.verify_share(Share::new(1, 0, reads_data.into())).await?;
        self.correct_check(&found, reads_data).await;
        Ok(found)
    }

    /// How schedules use the repository.
    pub async fn policy(&self) -> Result<RepositoryPolicy> {
        Ok(self.named(self.core.policy().await)?)
    }

    /// Changes that for every cluster that uses the repository. Refused if that has losses: see [`Self::set_policy_with`].
    pub async fn set_policy(&self, policy: RepositoryPolicy) -> Result<()> {
        self.set_policy_with(policy, Consent::Withheld).await
    }

    /// As [`Self::set_policy`]. The losses are the backups of deleted volumes whose time is up under the new policy only.
    pub async fn set_policy_with(&self, policy: RepositoryPolicy, consent: Consent) -> Result<()> {
        if policy.bytes_per_second.is_some_and(|rate| rate < RATE_MIN) {
            fail!(Invalid, "the rate must be at least 16K; it is in bytes per second");
        }
        consent.check(Box::pin(self.lost_by_policy(policy)).await?)?;
        Ok(self.named(self.core.set_policy(policy).await)?)
    }

    pub(super) async fn verify_share(&self, share: Share) -> anyhow::Result<RepositoryCheck> {
        let (events, progress) = (&self.cluster.events, OnceLock::new());
        let on_progress = |done, total| progress.get_or_init(|| events.progress(total)).advance_to(done);
        let found = self.named(self.core.verify_share(share, &on_progress).await)?;
        drop(progress);
        self.correct_last_backups(&found.affected).await;
        if let Some(why) = found.unmarked {
            events.notice(&format!(
                "warning: the damage cannot be marked, so new backups still build on it: {why}"
            ));
        }
        Ok(RepositoryCheck {
            backups: found.backups,
            faults: Vec::from_iter(found.faults),
            affected: found
                .affected
                .iter()
                .map(|(id, image)| (id.to_string(), image.as_ref().map(target_of)))
                .collect(),
        })
    }

    pub(super) fn named<T>(&self, result: csnap_backup::Result<T>) -> anyhow::Result<T> {
        result.with_context(|| format!("repository {}", self.name))
    }
}

pub(super) fn target_of(image: &Image) -> Target {
    Target { volume: image.volume.clone(), snapshot: Some(image.snapshot.clone()) }
}
