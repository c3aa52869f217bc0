//! Which backups exist: those that have a record, and are not forgotten.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::repository::{REQUESTS_AT_ONCE, Repository};
use crate::error::damage_apart;
use crate::format::{BackupId, IndexName, PackId, Record, folder};
use crate::{ErrorKind, Result};

/// The backups of a repository.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// Those whose record can be read.
    pub records: BTreeMap<BackupId, Record>,
    /// The others.
    pub damaged: Vec<BackupId>,
}

impl Repository {
    pub(super) async fn listed(&self) -> Result<BTreeSet<BackupId>> {
        // In this order, because a cancelled backup can get its record after it was forgotten.
        let recorded = self.names(folder::RECORDS, BackupId::parse).await?;
        Ok(&recorded - &self.names(folder::FORGOTTEN, BackupId::parse).await?)
    }

    /// Reads every record.
    pub async fn catalog(&self) -> Result<Catalog> {
        let read = |id| async move { damage_apart(self.record(id).await).map(|record| (id, record)) };
        let mut records = stream::iter(self.listed().await?).map(read).buffered(REQUESTS_AT_ONCE);
        let mut catalog = Catalog::default();
        while let Some((id, record)) = records.try_next().await? {
            match record {
                Ok(record) => catalog.records.extend(record.map(|record| (id, record))),
                Err(_) => catalog.damaged.push(id),
            }
        }
        Ok(catalog)
    }

    /// Fails unless a backup has a record or an index, however damaged.
    pub async fn check_known(&self, id: BackupId) -> Result<()> {
        if self.exists(id.under(folder::RECORDS)).await?
            || self.names(folder::INDEXES, IndexName::parse).await?.iter().any(|index| index.backup == id)
        {
            return Ok(());
        }
        Err(ErrorKind::NotFound.because(format!("there is no backup {id}; see csnap repo show")))
    }

    /// Takes a backup off the list. The next prune deletes what only this backup needs.
    pub async fn forget(&self, id: BackupId) -> Result<()> {
        self.put_empty(id.under(folder::FORGOTTEN)).await
    }

    /// The length of all packs.
    pub async fn stored_bytes(&self) -> Result<u64> {
        Ok(self.list(folder::PACKS, PackId::parse).await?.iter().map(|(_, entry)| entry.bytes).sum())
    }
}
