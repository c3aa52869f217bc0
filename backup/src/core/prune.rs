//! Deletes what no backup needs, beside running backups and other prunes. [`super::job`] has the other half of each rule.
//!
//! Absence is not evidence: a finished backup that has lost its record or its index keeps its packs, until somebody forgets it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};

use super::repository::{Canary, Repository};
use crate::error::damage_apart;
use crate::format::{BackupId, IndexName, PackId, Stage, folder};
use crate::{Entry, ErrorKind, Result};

/// The mark of a forgotten backup stays this long, to hide a record that a cancelled backup writes late.
const MARKS_STAY_MS: u64 = 7 * 86_400_000;

/// An index takes some megabytes for each TiB.
const INDEXES_AT_ONCE: usize = 4;

/// The result of a prune.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Pruned {
    /// The length of the packs that were deleted.
    pub freed_bytes: u64,
    /// The length of the others.
    pub kept_bytes: u64,
    /// Backups that are running or can be resumed. Their data was kept.
    pub unfinished: usize,
}

impl Repository {
    /// Also cancels each unfinished backup that has written nothing for `abandoned_after_ms`.
    pub async fn prune(&self, abandoned_after_ms: u64) -> Result<Pruned> {
        self.check_identity().await?;
        // Only these objects can be deleted. Their backups are announced by the time of the next listing.
        let packs = self.list(folder::PACKS, PackId::parse).await?;
        let indexes = self.list(folder::INDEXES, IndexName::parse).await?;
        let damaged = self.list(folder::DAMAGED, PackId::parse).await?;
        let now_ms = self.host.now_ms();
        let is_old = |entry: &Entry, age_ms| now_ms.saturating_sub(entry.modified_ms) >= age_ms;
        let is_recent = |entry: &Entry| !is_old(entry, abandoned_after_ms);
        let mut active = BTreeSet::new();
        active.extend(packs.iter().filter(|(_, entry)| is_recent(entry)).map(|(pack, _)| pack.backup));
        active.extend(indexes.iter().filter(|(_, entry)| is_recent(entry)).map(|(index, _)| index.backup));
        let running = self.end_announcements(&|id, entry| active.contains(&id) || is_recent(entry)).await?;
        // A prune that died just after a cancellation has left these.
        let old =
            indexes.iter().filter(|(_, entry)| is_old(entry, MARKS_STAY_MS)).map(|(index, _)| index.backup);
        let old = &BTreeSet::from_iter(old) - &running;
        for id in &old - &self.names(folder::FINISHED, BackupId::parse).await? {
            self.forget_unless_recorded(id).await?;
        }

        let forgotten = BTreeMap::from_iter(self.list(folder::FORGOTTEN, BackupId::parse).await?);
        let is_dead = |id: &BackupId| forgotten.contains_key(id) && !running.contains(id);
        for folder in [folder::RECORDS, folder::FINISHED] {
            self.delete(&self.list(folder, BackupId::parse).await?, &|id, _| is_dead(id)).await?;
        }
        let is_needless = |index: &IndexName, _: &Entry| match index.stage {
            Stage::Complete => is_dead(&index.backup),
            _ => !running.contains(&index.backup),
        };
        self.delete(&indexes, &is_needless).await?;

        let needed = self.needed_packs().await?;
        // The indexes of another disk say nothing about these packs.
        self.check_identity().await?;
        let is_garbage = |pack: &PackId, _: &Entry| {
            !needed.contains(pack)
                && (!running.contains(&pack.backup) || self.canary == Some(Canary::PruneUploads))
        };
        let freed_bytes = self.delete(&packs, &is_garbage).await?;
        self.delete(&damaged, &is_garbage).await?;
        let marks = Vec::from_iter(forgotten.clone());
        self.delete(&marks, &|id, entry| is_dead(id) && is_old(entry, MARKS_STAY_MS)).await?;
        let drafts = self.list(folder::DRAFTS, |_| Some(())).await?;
        self.delete(&drafts, &|(), entry| !is_recent(entry)).await?;
        let kept_bytes = packs.iter().map(|(_, entry)| entry.bytes).sum::<u64>() - freed_bytes;
        Ok(Pruned { freed_bytes, kept_bytes, unfinished: running.len() })
    }

    /// Deletes the announcements of finished and abandoned backups, and returns the others.
    async fn end_announcements(
        &self,
        is_active: &(dyn Fn(BackupId, &Entry) -> bool + Sync),
    ) -> Result<BTreeSet<BackupId>> {
        let started = self.list(folder::STARTED, BackupId::parse).await?;
        let finished = self.names(folder::FINISHED, BackupId::parse).await?;
        self.delete(&started, &|id, _| finished.contains(id)).await?;
        let mut running = BTreeSet::new();
        for (id, entry) in started {
            if finished.contains(&id) {
                continue;
            }
            if is_active(id, &entry) {
                running.insert(id);
                continue;
            }
            self.store.delete(&[entry.name]).await?;
            self.forget_unless_recorded(id).await?;
        }
        Ok(running)
    }

    /// The backup's announcement is gone, so it reports no success for a record that it writes from now on.
    async fn forget_unless_recorded(&self, id: BackupId) -> Result<()> {
        if self.exists(id.under(folder::RECORDS)).await? { Ok(()) } else { self.forget(id).await }
    }

    /// The packs that any index names. A listing is not atomic, and a claim may replace its original meanwhile. So this looks at least
    /// twice, and again whenever an index has vanished.
    async fn needed_packs(&self) -> Result<BTreeSet<PackId>> {
        let catalog = self.catalog().await?;
        let (mut needed, mut seen, mut looks_left) = (BTreeSet::new(), BTreeSet::new(), 2);
        while looks_left > 0 {
            looks_left -= 1;
            let mut new = &self.names(folder::INDEXES, IndexName::parse).await? - &seen;
            new.retain(|name| name.stage != Stage::Claim || self.canary != Some(Canary::PruneClaimed));
            let read = |name| async move { (name, self.index(name).await) };
            let mut indexes = stream::iter(new).map(read).buffered(INDEXES_AT_ONCE);
            while let Some((name, index)) = indexes.next().await {
                match damage_apart(index)? {
                    Ok(Some(index)) => needed.extend(index.packs.into_keys()),
                    Ok(None) => looks_left = 1,
                    Err(_) => return Err(unknown_needs(name.backup)),
                }
                seen.insert(name);
            }
        }
        let mut lacking = BTreeSet::from_iter(catalog.damaged.into_keys());
        for (id, record) in catalog.records {
            let is_whole =
                record.images.iter().all(|image| seen.contains(&IndexName::complete(id, image.token)));
            lacking.extend((!is_whole).then_some(id));
        }
        if !lacking.is_empty()
            && let Some(id) = self.listed().await?.intersection(&lacking).next()
        {
            return Err(unknown_needs(*id));
        }
        Ok(needed)
    }

    /// Returns the length of what it deleted.
    async fn delete<T: Sync>(
        &self,
        objects: &[(T, Entry)],
        is_garbage: &(dyn Fn(&T, &Entry) -> bool + Sync),
    ) -> Result<u64> {
        let (names, lengths): (Vec<_>, Vec<_>) = objects
            .iter()
            .filter(|(id, entry)| is_garbage(id, entry))
            .map(|(_, entry)| (entry.name.clone(), entry.bytes))
            .unzip();
        if !names.is_empty() {
            self.store.delete(&names).await?;
        }
        Ok(lengths.into_iter().sum())
    }
}

fn unknown_needs(id: BackupId) -> crate::Error {
    ErrorKind::Damaged.because(format!(
        "the record or an index of backup {id} is damaged or missing, so no pack was deleted; put it back, or forget that backup"
    ))
}
