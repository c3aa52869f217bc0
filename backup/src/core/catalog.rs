//! Which backups exist: those that have a record or have lost it, and are not forgotten.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::repository::{REQUESTS_AT_ONCE, Repository, missing};
use crate::error::damage_apart;
use crate::format::{BackupId, IndexName, PackId, Record, folder};
use crate::{Error, ErrorKind, Result};

/// The backups of a repository.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// Those whose record can be read.
    pub records: BTreeMap<BackupId, Record>,
    /// The others, each with what is wrong with its record.
    pub damaged: BTreeMap<BackupId, Error>,
}

impl Repository {
    pub(super) async fn listed(&self) -> Result<BTreeSet<BackupId>> {
        // In this order, because a cancelled backup can get its record after it was forgotten.
        let mut recorded = self.names(folder::RECORDS, BackupId::parse).await?;
        recorded.append(&mut self.names(folder::FINISHED, BackupId::parse).await?);
        Ok(&recorded - &self.names(folder::FORGOTTEN, BackupId::parse).await?)
    }

    /// Reads every record.
    pub async fn catalog(&self) -> Result<Catalog> {
        let read = |id: BackupId| async move {
            let record = match damage_apart(self.record(id).await)? {
                Ok(None) if self.has_lost_record(id).await? => Err(missing(&id.under(folder::RECORDS))),
                record => record,
            };
            Result::Ok((id, record))
        };
        let mut records = stream::iter(self.listed().await?).map(read).buffered(REQUESTS_AT_ONCE);
        let mut catalog = Catalog::default();
        while let Some((id, record)) = records.try_next().await? {
            match record {
                Ok(record) => catalog.records.extend(record.map(|record| (id, record))),
                Err(fault) => drop(catalog.damaged.insert(id, fault)),
            }
        }
        Ok(catalog)
    }

    /// A prune deletes the first of these marks last.
    async fn has_lost_record(&self, id: BackupId) -> Result<bool> {
        Ok(!self.exists(id.under(folder::FORGOTTEN)).await?
            && self.exists(id.under(folder::FINISHED)).await?)
    }

    /// Fails unless something is left of a backup, however damaged.
    pub async fn check_known(&self, id: BackupId) -> Result<()> {
        if self.exists(id.under(folder::RECORDS)).await?
            || self.exists(id.under(folder::FINISHED)).await?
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
