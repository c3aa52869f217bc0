//! Checks that the objects of a backup are there, without reading its packs.

use std::collections::{BTreeMap, BTreeSet};

use super::repository::Repository;
use crate::error::{damage_apart, unless_full};
use crate::format::{BackupId, IndexName, PackId, Record, folder};
use crate::{Entry, Result};

/// The listings of a repository. An object that they lack is asked for by name.
pub(super) struct Stock<'a> {
    repository: &'a Repository,
    lengths: BTreeMap<PackId, u64>,
    indexes: BTreeMap<IndexName, Entry>,
    damaged: BTreeSet<PackId>,
    marks: bool,
}

impl Repository {
    pub(super) async fn stock(&self, marks: bool) -> Result<Stock<'_>> {
        Ok(Stock {
            repository: self,
            lengths: self.pack_lengths().await?,
            indexes: BTreeMap::from_iter(self.list(folder::INDEXES, IndexName::parse).await?),
            damaged: self.names(folder::DAMAGED, PackId::parse).await?,
            marks,
        })
    }

    pub(super) async fn pack_lengths(&self) -> Result<BTreeMap<PackId, u64>> {
        Ok(self
            .list(folder::PACKS, PackId::parse)
            .await?
            .into_iter()
            .map(|(id, entry)| (id, entry.bytes))
            .collect())
    }

    /// Whether a pack has this length. Adds it to `lengths` if the listing has left it out.
    pub(super) async fn has_pack(
        &self,
        lengths: &mut BTreeMap<PackId, u64>,
        pack: PackId,
        bytes: u32,
    ) -> Result<bool> {
        let bytes = u64::from(bytes);
        if !lengths.contains_key(&pack) {
            let end =
                damage_apart(self.store.get(&pack.path(), Some(bytes.saturating_sub(1)..bytes + 1)).await)?;
            lengths.extend(end.unwrap_or_default().filter(|end| end.len() == 1).map(|_| (pack, bytes)));
        }
        Ok(lengths.get(&pack) == Some(&bytes))
    }
}

impl Stock<'_> {
    pub(super) async fn is_whole(&mut self, id: BackupId, record: &Record) -> Result<bool> {
        let mut is_whole = true;
        for image in &record.images {
            let name = IndexName::complete(id, image.token);
            let needs =
                damage_apart(self.repository.needs(name, self.indexes.get(&name)).await)?.unwrap_or_default();
            is_whole &= needs.is_some();
            for (pack, bytes) in needs.unwrap_or_default() {
                if !self.damaged.contains(&pack)
                    && self.repository.has_pack(&mut self.lengths, pack, bytes).await?
                {
                    continue;
                }
                is_whole = false;
                if self.damaged.insert(pack) && self.marks {
                    unless_full(self.repository.put_empty(pack.under(folder::DAMAGED)).await)?;
                }
            }
        }
        Ok(is_whole)
    }
}
