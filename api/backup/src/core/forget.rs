//! Takes backups off the list, also in a repository that is full.

use futures_util::{StreamExt, TryStreamExt, stream};

use super::repository::{REQUESTS_AT_ONCE, Repository};
use crate::error::unless_full;
use crate::format::{BackupId, IndexName, folder};
use crate::{ErrorKind, Result};

impl Repository {
    /// Takes a backup off the list. The next prune deletes what only this backup needs.
    pub async fn forget(&self, id: BackupId) -> Result<()> {
        self.forget_all(&[id]).await
    }

    /// The same for several.
    pub async fn forget_all(&self, ids: &[BackupId]) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let unmarked = self.mark_forgotten(ids).await?;
        for id in &unmarked {
            if self.is_pinned(*id).await? {
                return Err(ErrorKind::NoSpace.because(format!(
                    "it is full, and the backup {id} is being read; forget that backup afterwards"
                )));
            }
        }
        self.erase(&unmarked).await
    }

    /// Returns the backups for whose marks there is no space.
    pub(super) async fn mark_forgotten(&self, ids: &[BackupId]) -> Result<Vec<BackupId>> {
        let mark = |id: BackupId| async move {
            Result::Ok(
                unless_full(self.put_empty(id.under(folder::FORGOTTEN)).await)?.is_none().then_some(id),
            )
        };
        let unmarked: Vec<_> =
            stream::iter(ids.to_vec()).map(mark).buffered(REQUESTS_AT_ONCE).try_collect().await?;
        let noted = self.update_roster(|mut roster| {
            roster.as_mut()?.forgotten.extend(ids);
            roster
        });
        unless_full(noted.await).map(|_| unmarked.into_iter().flatten().collect())
    }

    /// Ends backups by deletes alone. In this order, an interruption leaves a whole backup or an unfinished one.
    pub(super) async fn erase(&self, ids: &[BackupId]) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        for folder in [folder::STARTED, folder::FINISHED, folder::RECORDS] {
            self.store.delete(&Vec::from_iter(ids.iter().map(|id| id.under(folder)))).await?;
        }
        let indexes = self.names(folder::INDEXES, IndexName::parse).await?;
        for id in ids {
            if !self.is_pinned(*id).await? {
                let own =
                    Vec::from_iter(indexes.iter().filter(|name| name.backup == *id).map(|name| name.path()));
                self.store.delete(&own).await?;
            }
        }
        Ok(())
    }
}
