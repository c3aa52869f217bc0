//! One backup, from its announcement to its record. It needs no right to delete, and overwrites only the roster.
//!
//! Each rule has the same form: write, and then look. A prune does the reverse, so one of the two always sees the other.
//!
//! - The backup enters the roster after its announcement, and before it writes anything else.
//! - To build on an index, the backup writes a copy of it, and then looks whether the original still exists.
//! - A prune cancels a backup by deleting its announcement. The backup looks for that after it has written its indexes, so that a
//!   record is always complete; and again after its record, so that it reports success only for one that stays.

use std::collections::{BTreeMap, BTreeSet};

use super::builder::Builder;
use super::history::{FOLLOWS, VOLUME_EPOCH};
use super::packer::Packer;
use super::plan::Plan;
use super::repository::{Canary, Repository};
use super::source::Source;
use crate::error::damage_apart;
use crate::format::{
    BLOCK, BackupId, Image, Index, IndexName, PackId, REGION_BYTES, Record, Roster, Stage, Token, folder,
};
use crate::{ErrorKind, Result};

/// A backup begins again if a prune has overtaken it, or if its base turns out to be damaged.
const ATTEMPTS: u32 = 4;

/// The result of a backup.
#[derive(Clone, Debug)]
pub struct Stored {
    /// The backup.
    pub id: BackupId,
    /// As it was stored.
    pub record: Record,
    /// The base of each image. Empty if the repository had this backup already.
    pub bases: BTreeMap<Token, Option<Token>>,
}

struct Job<'a> {
    repository: &'a Repository,
    id: BackupId,
    /// As they were at the start.
    indexes: BTreeSet<IndexName>,
    damaged: BTreeSet<PackId>,
    /// The indexes of this backup's parents.
    parents: BTreeMap<Token, Index>,
}

/// An index to build on.
#[derive(Default)]
struct Start {
    index: Index,
    /// Its name, if another backup wrote it.
    name: Option<IndexName>,
    /// Its regions before this one are the snapshot's already.
    done: u64,
}

impl Repository {
    /// Stores the images of `record`, and then the record.
    pub async fn back_up(&self, record: &Record, source: &mut dyn Source) -> Result<Stored> {
        let mut record = record.clone();
        for _ in 1..ATTEMPTS {
            match self.attempt(record.clone(), source).await {
                Err(error) if matches!(error.kind, ErrorKind::Overtaken | ErrorKind::Damaged) => {}
                result => return result,
            }
            // Newer snapshots may have been taken and backed up by now.
            for settings in record.images.iter_mut().filter_map(|image| image.settings.as_object_mut()) {
                settings.retain(|key, _| key != VOLUME_EPOCH && key != FOLLOWS);
            }
        }
        self.attempt(record, source).await
    }

    async fn attempt(&self, record: Record, source: &mut dyn Source) -> Result<Stored> {
        self.check_identity().await?;
        let mut indexes = self.names(folder::INDEXES, IndexName::parse).await?;
        indexes.append(&mut self.roster_unless_damaged().await?.unwrap_or_default().indexes);
        let mut job = Job {
            repository: self,
            id: BackupId::new(&*self.host, indexes.iter().map(|name| name.backup).max()),
            indexes,
            damaged: self.names(folder::DAMAGED, PackId::parse).await?,
            parents: BTreeMap::new(),
        };
        if let Some(stored) = job.find_equal(&record).await? {
            return Ok(stored);
        }
        let stored = job.run(record, source).await;
        if stored.as_ref().is_err_and(|error| error.kind == ErrorKind::NoSpace)
            && self.exists(job.id.under(folder::RECORDS)).await == Ok(false)
        {
            // Otherwise its packs would keep the repository full for a day.
            let _ = self.erase(&[job.id]).await;
        }
        stored
    }
}

impl Job<'_> {
    async fn run(&mut self, mut record: Record, source: &mut dyn Source) -> Result<Stored> {
        let repository = self.repository;
        let (id, mut packer, mut bases) =
            (self.id, Packer::new(repository.clone(), self.id), BTreeMap::new());
        repository.put_empty(id.under(folder::STARTED)).await?;
        self.enrol(&record).await?;
        for image in &record.images {
            // Two volumes that were restored from one snapshot have one token.
            if bases.contains_key(&image.token) {
                continue;
            }
            let index = self.store(image, source, &mut packer).await?;
            bases.insert(image.token, index.base);
            if record.images.iter().any(|clone| clone.parent == Some(image.token)) {
                self.parents.insert(image.token, index);
            }
        }
        self.check_not_cancelled().await?;
        (record.finished_ms, record.added_bytes) = (repository.host.now_ms(), packer.added_bytes);
        let bytes = repository.put(id.under(folder::RECORDS), record.encode()).await?;
        repository.keep_copy_of_new(id.under(folder::RECORDS), bytes, &record.encode()).await;
        self.check_not_cancelled().await?;
        // Without this, a prune only tidies up later.
        let _ = repository.put_empty(id.under(folder::FINISHED)).await;
        Ok(Stored { id, record, bases })
    }

    /// The first roster takes over the backups that are listed.
    async fn enrol(&self, record: &Record) -> Result<()> {
        let listed =
            || self.indexes.iter().map(|name| IndexName::complete(name.backup, name.token)).collect();
        let enrol = |roster: Option<Roster>| {
            let mut roster = roster.unwrap_or_else(|| Roster { indexes: listed(), ..Roster::default() });
            roster
                .indexes
                .extend(record.images.iter().map(|image| IndexName::complete(self.id, image.token)));
            Some(roster)
        };
        self.repository.update_roster(enrol).await
    }

    async fn check_not_cancelled(&self) -> Result<()> {
        let is_ignored = self.repository.canary == Some(Canary::IgnoreCancellation);
        if is_ignored || self.repository.exists(self.id.under(folder::STARTED)).await? {
            return Ok(());
        }
        Err(ErrorKind::Overtaken.because("a prune took this backup for abandoned; run it again"))
    }

    /// The indexes of a snapshot, the most complete and then the newest first.
    fn indexes_of(&self, token: Token, least: Stage) -> Vec<IndexName> {
        let mut names: Vec<_> =
            self.indexes.iter().filter(|name| name.token == token && name.stage >= least).copied().collect();
        names.sort_by_key(|name| std::cmp::Reverse((name.stage, name.backup)));
        names
    }

    /// An index whose maps are not known to be damaged. Damaged frames can be stored again, but a lost map hides what it refers to.
    async fn usable(&self, name: IndexName) -> Result<Option<Index>> {
        let index = damage_apart(self.repository.index(name).await)?.unwrap_or_default();
        Ok(index
            .filter(|index| !index.packs.iter().any(|(id, of)| of.holds_maps && self.damaged.contains(id))))
    }

    /// As [`Self::usable`], after a look for its packs. Listing them is worth it only for a backup that is repeated: that follows
    /// trouble, and no verification covers an unfinished backup.
    async fn usable_again(&mut self, name: IndexName) -> Result<Option<Index>> {
        let Some(index) = self.usable(name).await? else { return Ok(None) };
        let mut lengths = self.repository.pack_lengths().await?;
        for (id, of) in &index.packs {
            if !self.repository.has_pack(&mut lengths, *id, of.bytes).await? && self.damaged.insert(*id) {
                self.repository.put_empty(id.under(folder::DAMAGED)).await?;
            }
        }
        self.usable(name).await
    }

    /// A listed and undamaged backup of the same snapshots, such as one whose command died just after its record.
    async fn find_equal(&mut self, wanted: &Record) -> Result<Option<Stored>> {
        let identity = |record: &Record| {
            let members =
                record.members().map(|it| (it.volume_id, it.token, it.volume.clone(), it.snapshot.clone()));
            (record.cluster.clone(), record.scheduled, members.collect::<BTreeSet<_>>())
        };
        let first = wanted.members().next().expect("a backup has a snapshot").token;
        'backups: for IndexName { backup: id, .. } in self.indexes_of(first, Stage::Complete) {
            let Ok(Some(record)) = damage_apart(self.repository.record(id).await)? else { continue };
            if identity(&record) != identity(wanted) || !self.stays(id).await? {
                continue;
            }
            for image in &record.images {
                let index = self.usable_again(IndexName::complete(id, image.token)).await?;
                if index.is_none_or(|index| index.packs.keys().any(|pack| self.damaged.contains(pack))) {
                    continue 'backups;
                }
            }
            return Ok(Some(Stored { id, record, bases: BTreeMap::new() }));
        }
        Ok(None)
    }

    /// Whether a backup whose record was just seen is listed, and no prune is about to cancel it.
    async fn stays(&self, id: BackupId) -> Result<bool> {
        let has = |folder| self.repository.exists(id.under(folder));
        Ok((has(folder::FINISHED).await? || has(folder::STARTED).await?) && !has(folder::FORGOTTEN).await?)
    }

    /// No verification covers such a backup, and damage may be why it was forgotten.
    async fn is_forgotten(&self, id: BackupId) -> Result<bool> {
        self.repository.exists(id.under(folder::FORGOTTEN)).await
    }

    async fn find_base(&self, candidates: Vec<Token>) -> Result<Start> {
        let start = |token, index, name| Start { index: Index { base: Some(token), ..index }, name, done: 0 };
        for token in candidates {
            if let Some(index) = self.parents.get(&token) {
                return Ok(start(token, index.clone(), None));
            }
            for name in self.indexes_of(token, Stage::Complete) {
                if self.repository.is_recorded(name.backup).await?
                    && let Some(index) = self.usable(name).await?
                {
                    return Ok(start(token, index, Some(name)));
                }
            }
        }
        Ok(Start::default())
    }

    /// The progress of an interrupted backup of the same snapshot.
    async fn find_checkpoint(&mut self, token: Token, base: Option<Token>) -> Result<Option<Start>> {
        for name in self.indexes_of(token, Stage::Checkpoint(0)) {
            if self.repository.exists(name.backup.under(folder::STARTED)).await?
                && !self.is_forgotten(name.backup).await?
                && let Some(index) = self.usable_again(name).await?
                && (index.base == base || name.stage == Stage::Complete)
            {
                let done = if let Stage::Checkpoint(done) = name.stage { done } else { u64::MAX };
                return Ok(Some(Start { index, name: Some(name), done }));
            }
        }
        Ok(None)
    }

    async fn claim(&self, token: Token, start: &Start) -> Result<()> {
        let Some(original) = start.name else { return Ok(()) };
        let claim = IndexName { backup: self.id, token, stage: Stage::Claim };
        self.repository.put(claim.path(), start.index.encode()).await?;
        // A prune finds the indexes of an unfinished backup only while that is announced.
        if self.repository.canary == Some(Canary::TrustClaim)
            || self.repository.exists(original.path()).await?
                && (start.done == 0 || self.repository.exists(original.backup.under(folder::STARTED)).await?)
        {
            return Ok(());
        }
        Err(ErrorKind::Overtaken.because("a prune has deleted the base of this backup; run it again"))
    }

    async fn store(&mut self, image: &Image, source: &mut dyn Source, packer: &mut Packer) -> Result<Index> {
        let Image { token, size_bytes, .. } = *image;
        let mut start = self.find_base(vec![token]).await?;
        let mut base_bytes = size_bytes;
        if start.index.base.is_none() {
            start = self.find_base(source.bases(image).await?).await?;
            base_bytes = start.index.size_bytes;
            start = self.find_checkpoint(token, start.index.base).await?.unwrap_or(start);
        }
        self.claim(token, &start).await?;
        let Start { mut index, done, .. } = start;
        let (content, mut changes) =
            source.open(image, if done == u64::MAX { Some(token) } else { index.base }).await?;
        if base_bytes > size_bytes {
            changes.zeroed.push(size_bytes..base_bytes.next_multiple_of(BLOCK));
        }
        for ranges in [&mut changes.written, &mut changes.zeroed] {
            assert!(ranges.is_sorted_by(|a, b| a.end <= b.start), "changes are sorted and disjoint");
            ranges
                .iter_mut()
                .for_each(|range| range.start = range.start.max(done.saturating_mul(REGION_BYTES)));
            ranges.retain(|range| !range.is_empty());
        }
        index.size_bytes = size_bytes;
        let is_shared = |pack: &PackId| self.parents.values().any(|parent| parent.packs.contains_key(pack));
        let plan = Plan::new(&index, changes, &self.damaged, is_shared);
        let builder = Builder { repository: self.repository, packer, content, index, plan };
        builder.build(IndexName::complete(self.id, token), done).await
    }
}
