//! Finds the packs that any index names, while backups and other prunes write and delete indexes.
//!
//! A backup's id sorts after that of its base, and its claim exists before the base is deleted. So whoever misses a base, and then
//! looks at the backups with higher ids, finds the claim or the index that has replaced it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};

use super::cached::Needs;
use super::repository::{Canary, Repository};
use crate::error::damage_apart;
use crate::format::{BackupId, IndexName, PackId, Stage, folder};
use crate::{Entry, Error, ErrorKind, Result};

/// An index takes some megabytes for each TiB.
const INDEXES_AT_ONCE: usize = 4;

#[derive(Default)]
pub(super) struct Needed {
    pub(super) packs: BTreeSet<PackId>,
    /// The indexes that were read.
    pub(super) indexes: BTreeSet<IndexName>,
    /// Those of finished backups that the roster lacks.
    pub(super) unenrolled: BTreeSet<IndexName>,
}

impl Needed {
    /// Returns whether the index exists.
    fn add(&mut self, name: IndexName, needs: Option<Needs>) -> bool {
        let Some(needs) = needs else { return false };
        self.packs.extend(needs.into_keys());
        self.indexes.insert(name);
        true
    }
}

impl Repository {
    /// Fails if a backup lacks its record or an index.
    pub(super) async fn needed(&self) -> Result<Needed> {
        let (catalog, mut recorded) = (self.catalog().await?, BTreeSet::new());
        for (id, record) in &catalog.records {
            recorded.extend(record.images.iter().map(|image| IndexName::complete(*id, image.token)));
        }
        let mut needed = Needed { unenrolled: recorded.clone(), ..Needed::default() };
        // The second look is for backups of older releases, which only a listing shows. A listing is not atomic.
        let (mut seen, mut looks_left) = (BTreeSet::new(), 2);
        while looks_left > 0 {
            looks_left -= 1;
            let listed = BTreeMap::from_iter(self.list(folder::INDEXES, IndexName::parse).await?);
            let mut names = self.roster().await?.unwrap_or_default().indexes;
            needed.unenrolled.retain(|name| !names.contains(name));
            names.extend(listed.keys().chain(&recorded));
            names.retain(|name| seen.insert(*name));
            if !self.add_indexes(&mut needed, names, &listed).await? {
                looks_left = 1;
            }
        }
        let mut lacking = BTreeSet::from_iter(catalog.damaged.into_keys());
        lacking.extend(recorded.difference(&needed.indexes).map(|name| name.backup));
        for id in lacking {
            if self.is_recorded(id).await? || self.has_lost_record(id).await? {
                return Err(unknown_needs(id));
            }
        }
        needed.unenrolled = &needed.unenrolled & &needed.indexes;
        Ok(needed)
    }

    /// Returns whether all of them exist.
    async fn add_indexes(
        &self,
        needed: &mut Needed,
        names: BTreeSet<IndexName>,
        listed: &BTreeMap<IndexName, Entry>,
    ) -> Result<bool> {
        let read = |name| async move { (name, self.known_needs(name, listed.get(&name)).await) };
        let (mut indexes, mut absent) = (stream::iter(names).map(read).buffered(INDEXES_AT_ONCE), Vec::new());
        while let Some((name, needs)) = indexes.next().await {
            if !needed.add(name, needs?) {
                absent.push(name);
            }
        }
        // One at a time, in the order in which they are written.
        for of in &absent {
            for stage in [Stage::Claim, Stage::Complete] {
                let name = IndexName { stage, ..*of };
                needed.add(name, self.known_needs(name, None).await?);
            }
        }
        Ok(absent.is_empty())
    }

    async fn known_needs(&self, name: IndexName, listed: Option<&Entry>) -> Result<Option<Needs>> {
        if name.stage == Stage::Claim && self.canary == Some(Canary::PruneClaimed) {
            return Ok(None);
        }
        damage_apart(self.needs(name, listed.filter(|_| name.stage == Stage::Complete)).await)?
            .map_err(|_| unknown_needs(name.backup))
    }
}

fn unknown_needs(id: BackupId) -> Error {
    ErrorKind::Damaged.because(format!(
        "the record or an index of backup {id} is damaged or missing, so no pack was deleted; put it back, or forget that backup"
    ))
}
