//! Deletes what no backup needs, beside running backups, restores and other prunes. [`super::job`] has the other half of each rule.
//!
//! Absence is not evidence. A listing only proposes what to delete: which backups exist comes from the roster, and their state from
//! reads by name. A finished backup that has lost its record or its index keeps its packs, until somebody forgets it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::repository::{Canary, REQUESTS_AT_ONCE, Repository};
use crate::error::{damage_apart, unless_full};
use crate::format::{BackupId, IndexName, PackId, Roster, Stage, folder};
use crate::{Entry, ErrorKind, Result};

/// The mark of a forgotten backup stays this long, to hide a record that a cancelled backup writes late.
const MARKS_STAY_MS: u64 = 7 * 86_400_000;

type Backups = BTreeSet<BackupId>;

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
    /// Forgotten backups that are being restored or served. Their data was kept.
    pub pinned: usize,
}

struct Pruner<'a> {
    repository: &'a Repository,
    now_ms: u64,
    abandoned_after_ms: u64,
    /// Only these objects can be deleted. Their backups were announced and enrolled before the next field was read.
    packs: Vec<(PackId, Entry)>,
    indexes: Vec<(IndexName, Entry)>,
    enrolled: Backups,
}

impl Repository {
    /// Also cancels each unfinished backup that has written nothing for `abandoned_after_ms`.
    pub async fn prune(&self, abandoned_after_ms: u64) -> Result<Pruned> {
        self.check_identity().await?;
        let damaged = self.list(folder::DAMAGED, PackId::parse).await?;
        let packs = self.list(folder::PACKS, PackId::parse).await?;
        let indexes = self.list(folder::INDEXES, IndexName::parse).await?;
        let roster = damage_apart(self.roster().await)?.map_err(|why| {
            why.kind.because(format!("{why}, so nothing was deleted; run csnap repo verify"))
        })?;
        let enrolled = roster.unwrap_or_default().backups();
        let pruner = Pruner {
            repository: self,
            now_ms: self.host.now_ms(),
            abandoned_after_ms,
            packs,
            indexes,
            enrolled,
        };

        let running = pruner.end_announcements().await?;
        let pinned = pruner.delete_metadata(&running).await?;
        let needed = self.needed().await?;
        let is_garbage = |pack: &PackId, _: &Entry| {
            !needed.packs.contains(pack)
                && (!running.contains(&pack.backup) || self.canary == Some(Canary::PruneUploads))
        };
        let owners = Backups::from_iter(
            pruner.packs.iter().filter(|(pack, entry)| is_garbage(pack, entry)).map(|(pack, _)| pack.backup),
        );
        let indexed = Backups::from_iter(needed.indexes.iter().map(|name| name.backup));
        pruner.check_ended(&(&owners - &pruner.enrolled) - &indexed).await?;
        // The indexes of another disk say nothing about these packs.
        self.check_identity().await?;
        let freed_bytes = pruner.delete(&pruner.packs, &is_garbage).await?;
        pruner.delete(&damaged, &is_garbage).await?;
        let drafts = self.list(folder::DRAFTS, |_| Some(())).await?;
        pruner.delete(&drafts, &|(), entry| !pruner.is_recent(entry)).await?;

        let ended = &(&pruner.enrolled - &running) - &indexed;
        let updated = self.update_roster(|roster| {
            let mut roster: Roster = roster.unwrap_or_default();
            roster.indexes.retain(|name| !ended.contains(&name.backup));
            roster.indexes.extend(&needed.unenrolled);
            Some(roster)
        });
        unless_full(updated.await)?;
        let kept_bytes = pruner.packs.iter().map(|(_, entry)| entry.bytes).sum::<u64>() - freed_bytes;
        Ok(Pruned { freed_bytes, kept_bytes, unfinished: running.len(), pinned })
    }
}

impl Pruner<'_> {
    fn is_recent(&self, entry: &Entry) -> bool {
        self.now_ms.saturating_sub(entry.modified_ms) < self.abandoned_after_ms
    }

    /// Each pack and index, with the backup that wrote it.
    fn uploads(&self) -> Vec<(BackupId, &Entry)> {
        let packs = self.packs.iter().map(|(pack, entry)| (pack.backup, entry));
        packs.chain(self.indexes.iter().map(|(index, entry)| (index.backup, entry))).collect()
    }

    fn known(&self) -> Backups {
        &self.enrolled | &self.indexes.iter().map(|(index, _)| index.backup).collect()
    }

    /// Deletes the announcements of finished and abandoned backups, and returns the others.
    async fn end_announcements(&self) -> Result<Backups> {
        let repository = self.repository;
        let started = repository.list(folder::STARTED, BackupId::parse).await?;
        let finished = repository.names(folder::FINISHED, BackupId::parse).await?;
        self.delete(&started, &|id, _| finished.contains(id)).await?;
        let active = Backups::from_iter(
            self.uploads().into_iter().filter(|(_, entry)| self.is_recent(entry)).map(|(id, _)| id),
        );
        let mut unfinished = &self.known() - &finished;
        for (id, entry) in started {
            if finished.contains(&id) {
                continue;
            }
            if active.contains(&id) || self.is_recent(&entry) {
                unfinished.insert(id);
            } else {
                repository.store.delete(&[entry.name]).await?;
                self.forget_unless_recorded(id).await?;
            }
        }
        let running = those(unfinished.clone(), |id| repository.exists(id.under(folder::STARTED))).await?;
        // A prune that died just after a cancellation has left these.
        let old = self
            .indexes
            .iter()
            .filter(|(_, entry)| self.now_ms.saturating_sub(entry.modified_ms) >= MARKS_STAY_MS);
        let old = Backups::from_iter(old.map(|(index, _)| index.backup));
        for id in &(&old & &unfinished) - &running {
            self.forget_unless_recorded(id).await?;
        }
        Ok(running)
    }

    /// The backup's announcement is gone, so it reports no success for a record that it writes from now on.
    async fn forget_unless_recorded(&self, id: BackupId) -> Result<()> {
        let has = |folder| self.repository.exists(id.under(folder));
        if !has(folder::RECORDS).await? && !has(folder::FINISHED).await? {
            // Without space for the mark, its complete indexes keep their packs.
            self.repository.mark_forgotten(&[id]).await?;
        }
        Ok(())
    }

    /// Deletes all but the packs of forgotten backups, and leftover claims and checkpoints. Returns how many backups are pinned.
    async fn delete_metadata(&self, running: &Backups) -> Result<usize> {
        let repository = self.repository;
        let marks = BTreeMap::from_iter(repository.list(folder::FORGOTTEN, BackupId::parse).await?);
        let forgotten = &marks.keys().copied().collect::<Backups>() - running;
        let remains =
            &forgotten & &(&self.known() | &repository.names(folder::RECORDS, BackupId::parse).await?);
        let confirmed = those(remains.clone(), |id| repository.exists(id.under(folder::FORGOTTEN))).await?;
        let pinned = those(confirmed.clone(), |id| repository.is_pinned(id)).await?;
        let dead = &confirmed - &pinned;
        // The store's clock has its say too, because this host's may be ahead.
        let newest_ms = self
            .uploads()
            .into_iter()
            .map(|(_, entry)| entry)
            .chain(marks.values())
            .map(|entry| entry.modified_ms)
            .max();
        let now_ms = self.now_ms.min(newest_ms.unwrap_or(0));
        let mut expired = &forgotten - &remains;
        expired.retain(|id| now_ms.saturating_sub(marks[id].modified_ms) >= MARKS_STAY_MS);

        for folder in [folder::STARTED, folder::RECORDS, folder::FINISHED] {
            self.delete_in(folder, &(&dead | &expired)).await?;
        }
        let (pins, known) = (repository.list(folder::PINNED, BackupId::parse).await?, self.known());
        let is_left_over = |id: &BackupId, entry: &Entry| {
            !known.contains(id) && now_ms.saturating_sub(entry.modified_ms) >= MARKS_STAY_MS
        };
        self.delete(&pins, &|id, entry| dead.contains(id) || is_left_over(id, entry)).await?;
        self.delete_in(folder::FORGOTTEN, &expired).await?;
        let is_needless = |index: &IndexName, _: &Entry| match index.stage {
            Stage::Complete => dead.contains(&index.backup),
            _ => !running.contains(&index.backup),
        };
        self.delete(&self.indexes, &is_needless).await.map(|_| pinned.len())
    }

    /// An older release does not enrol its backups. So where only the packs of one are listed, it must be seen to have ended.
    async fn check_ended(&self, owners: Backups) -> Result<()> {
        let exists = |id: BackupId| async move {
            Ok(self.repository.exists(id.under(folder::STARTED)).await?
                || self.repository.is_recorded(id).await?)
        };
        those(owners, exists).await?.first().map_or(Ok(()), |id| {
            Err(ErrorKind::Unavailable.because(format!(
                "the listings leave out the backup {id}, so no pack was deleted; check the server"
            )))
        })
    }

    async fn delete_in(&self, folder: &str, ids: &Backups) -> Result<()> {
        self.repository.store.delete(&Vec::from_iter(ids.iter().map(|id| id.under(folder)))).await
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
        self.repository.store.delete(&names).await.map(|()| lengths.into_iter().sum())
    }
}

/// The backups that pass a test.
pub(super) async fn those<F: Future<Output = Result<bool>>>(
    ids: Backups,
    passes: impl Fn(BackupId) -> F,
) -> Result<Backups> {
    let answers: Vec<bool> =
        stream::iter(ids.clone()).map(passes).buffered(REQUESTS_AT_ONCE).try_collect().await?;
    Ok(ids.into_iter().zip(answers).filter_map(|(id, passes)| passes.then_some(id)).collect())
}
