//! Opens a replica's directory, and decides whether the replica has everything that it ever acknowledged.
//!
//! If there is any doubt, the store starts as an empty replica with a new id, and the leader refills it. The directory stays as it
//! is until that begins, so that `csnap store recover` can still use it if no majority is complete.

use bytes::Bytes;
use csnap_proto::Name;
use csnap_storage::{StorageError, VolumeStorage};

use super::checkpoint::{self, Stored, Tail};
use super::journal::{self, Scan, Scanned, Slots};
use super::main::{self, FILES, Main, SUMS};
use super::progress::{Progress, ProgressFile};
use super::written::Written;
use super::{
    Checkpoint, Disk, DiskError, Head, Recovered, Result, Sizes, if_found, migrate, open_or_create, private,
    sync_dir, view,
};
use crate::ReplicaId;
use crate::canary::Flaw;
use crate::message::Condition;
use crate::state::{PRIVATE, State};

/// A replica whose checkpoint is readable.
pub(super) struct Inspected {
    pub(super) checkpoint: Checkpoint,
    pub(super) scan: Scan,
    last_delta: Option<(Tail, Bytes)>,
    pub(super) damaged_files: Vec<u64>,
    /// A later checkpoint is lost.
    pub(super) is_outdated: bool,
    /// Why it may lack something that it has acknowledged, for people.
    pub(super) doubts: Vec<String>,
}

async fn has_files(storage: &impl VolumeStorage) -> Result<bool> {
    Ok(if_found(storage.list(&private(FILES)).await)?.is_some_and(|names| !names.is_empty()))
}

/// Creates the private directories, and takes the lock.
async fn lock<S: VolumeStorage>(storage: &S) -> Result<S::File> {
    for dir in [PRIVATE.to_owned(), private(journal::DIR), private(FILES), private(SUMS)] {
        match storage.create_dir(&dir).await {
            Ok(()) | Err(StorageError::Exists { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let lock = open_or_create(storage, &private("lock")).await?;
    if !storage.try_lock(&lock).await? {
        return Err(DiskError::InUse);
    }
    storage.keep_open(&lock)?;
    // The last process may have died before it synced these.
    sync_dir(storage, "").await?;
    sync_dir(storage, PRIVATE).await?;
    Ok(lock)
}

impl<S: VolumeStorage> Disk<S> {
    /// Opens the directory of `node`. An empty or damaged one becomes an empty replica with the id `new_id`.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub async fn open(storage: S, node: &Name, new_id: ReplicaId, sizes: Sizes) -> Result<(Self, Recovered)> {
        let is_blank = if_found(storage.stat(&private(checkpoint::FILE)).await)?.is_none()
            && !has_files(&storage).await?;
        let is_foreign = |name: &String| is_blank && name != PRIVATE && name != "lost+found";
        if let Some(name) = storage.list("").await?.into_iter().find(is_foreign) {
            return Err(DiskError::Foreign(name));
        }
        let (mut disk, found) = Box::pin(Self::inspect(storage, node, sizes)).await?;
        let (checkpoint, journal) = match found {
            Ok(found) if found.doubts.is_empty() => disk.resume(found).await?,
            // Its creation was interrupted.
            Ok(found)
                if found.checkpoint.state.group == 0
                    && found.checkpoint.state.local.condition == Condition::Complete
                    && !has_files(&disk.storage).await? =>
            {
                disk.begin_anew(new_id, None).await?
            }
            Ok(found) => disk.begin_anew(new_id, Some(found.doubts.join("; "))).await?,
            Err(damage) => disk.begin_anew(new_id, (!is_blank).then(|| damage.to_string())).await?,
        };
        let free_bytes = disk.measure().await?;
        Ok((disk, Recovered { checkpoint, journal, free_bytes }))
    }

    /// Locks the directory and reads it. The inner error is damage that leaves nothing to go on from.
    pub(super) async fn inspect(storage: S, node: &Name, sizes: Sizes) -> Result<(Self, Result<Inspected>)> {
        let _lock = lock(&storage).await?;
        let stored = checkpoint::read(&storage).await;
        if let Ok(Stored { checkpoint: Checkpoint { head, state }, .. }) = &stored
            && let Some((owner, _)) = state.members.with_id(head.id).filter(|(owner, _)| *owner != node)
        {
            return Err(DiskError::OfAnother { owner: owner.clone(), node: node.clone() });
        }
        let mut disk = Self {
            sizes,
            slots: Slots::new(storage.clone(), sizes.segment_bytes),
            main: Main::new(storage.clone(), Written::default(), Progress::default(), sizes),
            progress: ProgressFile::new(storage.clone(), Progress::default()),
            ballast_bytes: super::ballast::len(&storage).await?.into(),
            tail: None.into(),
            has_remains: false.into(),
            storage,
            _lock,
        };
        let found = match stored {
            Ok(stored) => disk.inspect_replica(stored).await,
            Err(error) => Err(error),
        };
        match found {
            Err(error) if !matches!(error, DiskError::Damaged(_)) => Err(error),
            found => Ok((disk, found)),
        }
    }

    async fn inspect_replica(&mut self, Stored { mut checkpoint, main, last }: Stored) -> Result<Inspected> {
        let (serial, written) = migrate::upgrade(self, &mut checkpoint, main).await?;
        let (id, mut doubts) = (checkpoint.head.id, Vec::new());
        // A replica whose refill has begun has its new id already, and none of the files that were in doubt.
        let is_refilling = checkpoint.state.group == 0 && checkpoint.state.local.unfinished.is_some();
        if let Condition::Incomplete(why) = &checkpoint.state.local.condition
            && !is_refilling
        {
            doubts.push(why.clone());
        }
        let progress = Progress::read(&self.storage).await?.filter(|progress| progress.id == id);
        let known = progress.unwrap_or_default();
        let mut scan = self.slots.scan(&checkpoint, progress.is_none()).await?;
        if progress.is_none() {
            doubts.push(format!("{PRIVATE}/progress is missing or damaged"));
        }
        let is_outdated = serial < known.checkpoint;
        if is_outdated {
            doubts.push("the checkpoint is an older copy, or its deltas are damaged".to_owned());
        }
        // The others judge this replica by the checkpoint's marks, so the journal must have all that those claim.
        let reached = known.journal.max(checkpoint.state.local.runs.furthest());
        if !scan.is_whole || scan.end < reached && !Flaw::TrustShortJournal.is_on() {
            doubts.push("the journal is damaged".to_owned());
            scan = self.slots.scan(&checkpoint, true).await?;
        }
        migrate::correct_commit(&mut scan.journal);
        let journal = scan.end.max(reached);
        let starts = known.starts.max(written.last_run()) + 1;
        self.use_files(written, Progress { id, starts, checkpoint: serial, journal });
        let damaged_files = self.main.damaged_files().await?;
        if let Some(file) = damaged_files.first() {
            let [data, sums] = [FILES, SUMS].map(|dir| main::path_of(dir, *file));
            doubts.push(format!("{data} or {sums} is missing, damaged or an older copy"));
        }
        Ok(Inspected { checkpoint, scan, last_delta: last, damaged_files, is_outdated, doubts })
    }

    fn use_files(&mut self, written: Written, progress: Progress) {
        self.main = Main::new(self.storage.clone(), written, progress, self.sizes);
        self.progress = ProgressFile::new(self.storage.clone(), progress);
    }

    async fn resume(
        &self,
        Inspected { checkpoint, scan, last_delta, .. }: Inspected,
    ) -> Result<(Checkpoint, Scanned)> {
        // The last process may have died before it synced the delta.
        if let Some((tail, body)) = last_delta.filter(|_| !Flaw::TrustUnsyncedDelta.is_on()) {
            checkpoint::append(&self.storage, tail, &body).await?;
        }
        view::hide(&self.storage, &checkpoint.state.names).await?;
        self.main.unlink_strays().await?;
        self.slots.preallocate(self.sizes.segments).await?;
        self.measure().await?;
        // It may be only in the page cache, where a failed sync has even marked it clean.
        if let Some((slot, offset, record)) = scan.last {
            self.slots.append(slot, offset, record).await?;
        }
        self.progress.rewrite(self.progress.get().checkpoint).await?;
        Ok((checkpoint, scan.journal))
    }

    /// With a doubt, what the directory holds stays until the first checkpoint.
    async fn begin_anew(&mut self, id: ReplicaId, doubt: Option<String>) -> Result<(Checkpoint, Scanned)> {
        let (head, mut state) = (Head { id, ..Head::default() }, State::default());
        self.use_files(Written::default(), Progress { id, starts: 1, ..Progress::default() });
        self.has_remains.set(true);
        match doubt {
            Some(why) => state.local.condition = Condition::Incomplete(why),
            None => self.checkpoint(&head.encode(&state)).await?,
        }
        self.slots.preallocate(self.sizes.segments).await?;
        Ok((Checkpoint { head, state }, Scanned::default()))
    }

    /// Removes the links that an orderly stop of the former replica has left.
    pub(super) async fn hide_remains(&self) -> Result<()> {
        if let Ok(stored) = checkpoint::read(&self.storage).await {
            view::hide(&self.storage, &stored.checkpoint.state.names).await?;
        }
        view::hide_unnamed(&self.storage).await
    }
}
