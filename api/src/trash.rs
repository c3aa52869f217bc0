//! The trash, which keeps deleted volumes for a while.

use std::time::{Duration, SystemTime};

use csnap_admin::text::system_time;
use csnap_proto::message::operate::OperatorReply;
use csnap_proto::message::policy::{EVERY_MS, PolicyReply, PolicyRequest, TrashInfo};
use csnap_proto::{Name, VolumeId};

use crate::cluster::Cluster;
use crate::consent::Consent;
use crate::error::{Result, fail, unless_missing};
use crate::session::{Session, unexpected};
use crate::volume::Volume;

/// A deleted volume that can be brought back.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TrashEntry {
    /// See [`Volume::id`].
    pub id: String,
    /// The name that it had. Several entries may have the same.
    pub name: Name,
    /// The size that a guest saw.
    pub size_bytes: u64,
    /// Space that it and its snapshots take. Only [`Cluster::trash`] measures it.
    pub used_bytes: Option<u64>,
    /// The number of snapshots that were deleted with it.
    pub snapshots: u64,
    /// By the server's clock.
    pub deleted: SystemTime,
    /// When it will be deleted for good, unless the pool runs low before. While the pool is low, this equals `deleted`.
    pub expires: SystemTime,
    pub(crate) volume: VolumeId,
}

impl TrashEntry {
    pub(crate) fn new(
        TrashInfo { volume, name, size_bytes, snapshots, deleted, expires, .. }: TrashInfo,
    ) -> Self {
        let [deleted, expires] = [deleted, expires].map(system_time);
        Self {
            id: volume.file_name(),
            name,
            size_bytes,
            used_bytes: None,
            snapshots,
            deleted,
            expires,
            volume,
        }
    }
}

impl Cluster {
    /// The volumes in the trash, in the order of their deletion.
    pub async fn trash(&self) -> Result<Vec<TrashEntry>> {
        let mut session = self.session().await?;
        let entries = list(&mut session).await;
        session.finish(entries).await
    }

    /// Brings a volume back under this name, with its snapshots, its limits and its schedule.
    ///
    /// Refused if a pattern that a new name matches would delete backups of the volume.
    pub async fn undelete(&self, entry: &TrashEntry, name: &Name) -> Result<Volume> {
        self.undelete_with(entry, name, Consent::Withheld).await
    }

    /// As [`Self::undelete`], with consent to the loss of those backups.
    pub async fn undelete_with(&self, entry: &TrashEntry, name: &Name, consent: Consent) -> Result<Volume> {
        let mut session = self.session().await?;
        let reply = async {
            consent.check(self.losses_of_undelete(&mut session, (&entry.name, entry.volume), name).await?)?;
            session.policy(PolicyRequest::Undelete { volume: entry.volume, name: name.clone() }).await
        };
        let reply = Box::pin(reply).await;
        let OperatorReply::Volume(volume) = session.finish(reply).await? else {
            return Err(unexpected().into());
        };
        self.volume(&volume.name).await
    }

    /// Deletes volumes in the trash for good, and skips those that have left it. Space is reclaimed in the background.
    pub async fn purge(&self, entries: &[TrashEntry]) -> Result<()> {
        let mut session = self.session().await?;
        let purged = async {
            for entry in entries {
                unless_missing(session.policy(PolicyRequest::Purge(entry.volume)).await, true)?;
            }
            Ok(())
        };
        let purged = purged.await;
        session.finish(purged).await
    }

    /// Returns for how long the trash keeps a volume, after setting that to `new` if it is given. Zero turns the trash off. The volumes
    /// that are in the trash keep their time.
    pub async fn trash_period(&self, new: Option<Duration>) -> Result<Duration> {
        let new = new.map(|period| u64::try_from(period.as_millis()).unwrap_or(u64::MAX));
        if new > Some(*EVERY_MS.end()) {
            fail!(Invalid, "the trash keeps a volume for at most 366d");
        }
        let mut session = self.session().await?;
        let reply = session.policy(PolicyRequest::TrashPeriod(new)).await;
        let OperatorReply::Policy(PolicyReply::TrashPeriod(period_ms)) = session.finish(reply).await? else {
            return Err(unexpected().into());
        };
        Ok(Duration::from_millis(period_ms))
    }
}

pub(crate) async fn list(session: &mut Session) -> anyhow::Result<Vec<TrashEntry>> {
    let rows = session.list::<TrashInfo>(
        |last| PolicyRequest::TrashList { after: last.map(|last| last.volume) },
        |reply| if let PolicyReply::Trash(rows) = reply { Some(rows) } else { None },
    );
    let mut entries: Vec<_> = rows.await?.into_iter().map(TrashEntry::new).collect();
    entries.sort_by_key(|entry| entry.deleted);
    if !entries.is_empty() {
        session.status().await?;
        let usage = session.usage().await?;
        for entry in &mut entries {
            entry.used_bytes = usage.get(&entry.volume).map(|usage| usage.used_bytes);
        }
    }
    Ok(entries)
}
