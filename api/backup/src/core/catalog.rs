//! Which backups exist: those that have a record or have lost it, and are not forgotten.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::repository::{REQUESTS_AT_ONCE, Repository, missing};
use crate::error::damage_apart;
use crate::format::{BackupId, IndexName, PackId, Record, Roster, folder};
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
    /// Reads every record.
    pub async fn catalog(&self) -> Result<Catalog> {
        // In this order, because a cancelled backup can get its record after it was forgotten.
        let listed = &BTreeMap::from_iter(self.list(folder::RECORDS, BackupId::parse).await?);
        let mut ids = self.names(folder::FINISHED, BackupId::parse).await?;
        let roster = self.roster_unless_damaged().await?;
        ids.extend(listed.keys().copied().chain(roster.iter().flat_map(Roster::backups)));
        let ids = &ids - &self.names(folder::FORGOTTEN, BackupId::parse).await?;
        self.keep_copies_of(&ids).await;
        // The roster and the listings disagree about these.
        let doubtful: &BTreeSet<_> =
            &roster.map(|roster| &(&ids - &roster.backups()) | &roster.forgotten).unwrap_or_default();
        let read = |id: BackupId| async move {
            let is_doubtful = doubtful.contains(&id);
            let record =
                match damage_apart(self.cached_record(id, listed.get(&id).filter(|_| !is_doubtful)).await)? {
                    _ if (is_doubtful || !listed.contains_key(&id))
                        && self.exists(id.under(folder::FORGOTTEN)).await? =>
                    {
                        Ok(None)
                    }
                    Ok(None) if self.has_lost_record(id).await? => Err(missing(&id.under(folder::RECORDS))),
                    record => record,
                };
            Result::Ok((id, record))
        };
        let mut records = stream::iter(ids).map(read).buffered(REQUESTS_AT_ONCE);
        let mut catalog = Catalog::default();
        while let Some((id, record)) = records.try_next().await? {
            match record {
                Ok(record) => catalog.records.extend(record.map(|record| (id, record))),
                Err(fault) => drop(catalog.damaged.insert(id, fault)),
            }
        }
        Ok(catalog)
    }

    /// Whether a backup has its record, and is not forgotten.
    pub(super) async fn is_recorded(&self, id: BackupId) -> Result<bool> {
        Ok(self.exists(id.under(folder::RECORDS)).await? && !self.exists(id.under(folder::FORGOTTEN)).await?)
    }

    /// Looks at the marks before and after, because the backup may be finished, forgotten or erased meanwhile.
    pub(super) async fn has_lost_record(&self, id: BackupId) -> Result<bool> {
        let has = |folder| self.exists(id.under(folder));
        Ok(has(folder::FINISHED).await?
            && !has(folder::RECORDS).await?
            && !has(folder::FORGOTTEN).await?
            && has(folder::FINISHED).await?)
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

    /// The length of all packs.
    pub async fn stored_bytes(&self) -> Result<u64> {
        Ok(self.list(folder::PACKS, PackId::parse).await?.iter().map(|(_, entry)| entry.bytes).sum())
    }
}
