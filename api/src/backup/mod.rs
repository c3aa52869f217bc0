//! Makes a raw image of a snapshot, by copying only what changed wherever that is safe.
//!
//! `FILE.csnap` records which snapshot the file holds, by an id that no other snapshot in any pool has, and the file's size and time
//! of change. A full backup goes to a new file, so the old backup stays until the new one is complete. An incremental one is written
//! in place, through a [redo] log.

mod file;
mod redo;

use std::fs::File;
use std::io::{ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use csnap_client::Volume;
use csnap_proto::blob::is_zero;
use csnap_proto::message::operate::SnapshotInfo;
use csnap_proto::message::volume::Head;
use csnap_proto::{Name, Target};
use csnap_storage::Identity;
use csnap_storage::pool::is_directory;
use csnap_storage::posix::identity_of;
use parking_lot::Mutex;
use tokio::sync::oneshot;

pub use self::file::record_as_raw;
use self::file::{
    Found, IN_USE, RECORD_BYTES_MAX, Record, Source, draft_beside, give_access_of, is_at, open, publish,
    resolve, written_at,
};
pub(crate) use self::file::{has_byte_locks, hold};
use self::redo::Redo;
use crate::cluster::Cluster;
use crate::consent::{Consent, Loss};
use crate::copy::{for_each_piece, release, total};
use crate::draft::{Draft, publish_new};
use crate::error::{Result, unless_missing};
use crate::session::{Session, expect_snapshot};
use crate::sparse;
use crate::{base, diff, image};

const TAKEN_AWAY: &str =
    "another program deleted, replaced or truncated it during the backup; run the command again";

/// The result of [`Cluster::backup`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Backup {
    /// The snapshot that the file held before, if only the changes were copied.
    pub since: Option<Target>,
    /// Why everything was copied, if it was.
    pub full_because: Option<&'static str>,
    /// The size of the image.
    pub size_bytes: u64,
    /// How much was copied.
    pub copied_bytes: u64,
}

/// The settings of [`Cluster::backup_with`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct BackupOptions {
    consent: Consent,
    keep_base: Option<Name>,
}

impl BackupOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether the backup may replace a file that is not this volume's unchanged backup, or overwrite a device.
    pub fn consent(self, consent: Consent) -> Self {
        Self { consent, ..self }
    }

    /// Keeps schedules from pruning the snapshot, until the next backup that gives this name.
    pub fn keep_base(self, name: impl Into<Option<Name>>) -> Self {
        Self { keep_base: name.into(), ..self }
    }
}

struct Job<'a> {
    consent: Consent,
    session: &'a mut Session,
    snapshot: &'a Volume,
    id: String,
    source: Source,
    path: PathBuf,
}

impl Cluster {
    /// Copies a snapshot to a raw image file or a block device. `FILE.csnap` records which snapshot a file holds. If that snapshot
    /// still exists and the file is unchanged, only the differences are copied.
    ///
    /// A cancelled backup to a file leaves the old snapshot, or a log with which the next import or backup completes the new one. A
    /// cancelled backup to a device leaves a mixture.
    /// No other program may write to the file meanwhile.
    pub async fn backup(&self, snapshot: &Target, file: &Path) -> Result<Backup> {
        self.backup_with(snapshot, file, &BackupOptions::new()).await
    }

    /// As [`Self::backup`], with options.
    pub async fn backup_with(
        &self,
        snapshot: &Target,
        file: &Path,
        options: &BackupOptions,
    ) -> Result<Backup> {
        expect_snapshot(snapshot)?;
        options.keep_base.iter().try_for_each(base::check_owner)?;
        let mut session = self.session().await?;
        let done = Box::pin(backup(&mut session, snapshot, file, options)).await;
        session.finish(done).await
    }
}

async fn backup(
    session: &mut Session,
    target: &Target,
    file: &Path,
    options: &BackupOptions,
) -> anyhow::Result<Backup> {
    let config = session.attach_config().await?;
    let path = resolve(file).with_context(|| format!("cannot back up {target} to {}", file.display()))?;
    let is_inside = is_directory(&config.pool) && path.starts_with(config.pool.canonicalize()?);
    ensure!(!is_inside, "{} belongs to the pool; choose another file", file.display());
    // An open snapshot cannot be deleted.
    let snapshot = Box::pin(crate::keys::attach_unlocked(session, &config, target)).await?;
    let copied = async {
        crate::verify::demand_checksum_files(session, &config.pool, &snapshot).await?;
        let id = diff::token_of_open(session, &snapshot).await?.to_string();
        let kept =
            Vec::from_iter(snapshot.geometry().snapshot.map(|epoch| (snapshot.geometry().volume, epoch)));
        let owner = options.keep_base.as_ref().map(|name| format!("file/{name}"));
        let geometry = snapshot.geometry();
        let source = Source {
            volume: (session.pool_toml().await?.id.to_string(), geometry.volume.0),
            epoch: geometry.snapshot.map_or(0, |epoch| epoch.0),
            sector_bytes: crate::sector::of_object(session, (geometry.volume, geometry.snapshot)).await?,
        };
        let copied =
            Job { consent: options.consent, session, snapshot: &snapshot, id, source, path }.copy().await;
        let copied = copied.with_context(|| format!("cannot back up {target} to {}", file.display()))?;
        if let Some(owner) = owner {
            base::keep(session, &owner, &kept)
                .await
                .context("the backup is done, but its snapshot is not kept")?;
            base::release_before(session, &owner, &kept).await?;
        }
        Ok(copied)
    };
    let (since, copied_bytes) = release(&snapshot, copied.await).await?;
    Ok(Backup {
        full_because: since.as_ref().err().copied(),
        since: since.ok(),
        size_bytes: snapshot.size_bytes(),
        copied_bytes,
    })
}

impl Job<'_> {
    /// Returns the snapshot that the file held, or why all was copied; and the bytes that were copied.
    async fn copy(&mut self) -> anyhow::Result<(Result<Target, &'static str>, u64)> {
        let existing = open(&self.path)?;
        self.expect_unused(existing.as_ref()).await?;
        if let Some(file) = existing.as_ref().filter(|_| self.consent != Consent::DryRun) {
            self.blocking(file, redo::resume).await?;
        }
        let found = Record::replaceable(&self.path)?;
        let why_foreign = self.why_foreign(existing.as_ref(), &found).await?;
        let mut losses = Vec::from_iter(why_foreign.as_ref().map(|_| Loss::File { path: self.path.clone() }));
        let is_known = why_foreign.is_none() && existing.is_some() && matches!(found, Found::Record(_));
        if !is_known && crate::keys::label_of(self.session, self.snapshot.geometry().volume).await?.is_some()
        {
            losses.push(Loss::Encryption { volume: self.snapshot.target().volume.clone() });
        }
        match why_foreign {
            Some(why) => self.consent.check(losses).context(why)?,
            None => self.consent.check(losses)?,
        }
        self.remove_record_of_script()?;
        let Some(mut file) = existing else {
            return Ok((Err("the file is new"), self.replace(None).await?));
        };
        if file.metadata()?.file_type().is_block_device() {
            let size_bytes = self.snapshot.size_bytes();
            ensure!(file.seek(SeekFrom::End(0))? >= size_bytes, "the device is smaller than the snapshot");
            let copied_bytes = self.write(file, &[(0, size_bytes)], redo::put).await?;
            return Ok((Err("a device is always written whole"), copied_bytes));
        }
        let Found::Record(record) = found else {
            return Ok((
                Err("the file has no record of an earlier backup"),
                self.replace(Some(&file)).await?,
            ));
        };
        if record.unfinished.is_some() {
            return Ok((Err("the last backup was interrupted"), self.replace(Some(&file)).await?));
        }
        let (since, ranges) = match self.changes(&file, &record).await? {
            Ok(found) => found,
            Err(why) => return Ok((Err(why), self.replace(Some(&file)).await?)),
        };
        Ok((Ok(since), self.update(&file, record, &ranges).await?))
    }

    /// Why the file may have data that only it has. `None` if it is new, empty, or this volume's unchanged backup.
    async fn why_foreign(&mut self, file: Option<&File>, found: &Found) -> anyhow::Result<Option<String>> {
        let Some(now) = file.map(File::metadata).transpose()? else { return Ok(None) };
        let why = match found {
            _ if !now.is_file() => "it is a device, and nothing shows what it holds".to_owned(),
            _ if now.len() == 0 => return Ok(None),
            Found::Record(record) => {
                let (name, exists) =
                    (record.snapshot.escape_debug(), self.snapshot_in(record).await?.is_some());
                let is_own = match &record.source {
                    Some(source) => source.volume == self.source.volume,
                    None => record.snapshot.split('@').next() == Some(self.snapshot.target().volume.as_str()),
                };
                let is_later = record.source.as_ref().is_some_and(|source| source.epoch > self.source.epoch);
                match () {
                    () if !exists && !is_own => {
                        format!(
                            "it is the backup of {name}, which belonged to another volume, or to an earlier one of this name"
                        )
                    }
                    () if !exists && is_later => {
                        format!("it is the backup of the later snapshot {name}, which is gone")
                    }
                    () if record.describes(&now) => return Ok(None),
                    () => "it was modified after the last complete backup".to_owned(),
                }
            }
            _ => match image::container_of(File::open(&self.path)?)? {
                Some(what) => format!("it is {what}"),
                None => "it has no record of an earlier backup".to_owned(),
            },
        };
        Ok(Some(why))
    }

    /// Changes `ranges` of the file in place, and returns their bytes.
    async fn update(&mut self, file: &File, record: Record, ranges: &[(u64, u64)]) -> anyhow::Result<u64> {
        let log = draft_beside(&self.path)?;
        let _ = give_access_of(file, log.file());
        let entries = Mutex::new(log.file().try_clone()?);
        let append =
            move |image: &File, offset, content: &[u8]| redo::append(&entries, image, offset, content);
        let copied_bytes = self.write(file.try_clone()?, ranges, append).await?;
        // The copy may have taken hours.
        self.expect_unused(Some(file)).await?;
        ensure!(is_at(file, &self.path) && record.describes(&file.metadata()?), TAKEN_AWAY);
        let (id, snapshot, size_bytes) =
            (self.id.clone(), self.snapshot.target().to_string(), self.snapshot.size_bytes());
        let source = Some(self.source.clone());
        let finish = move |file: &File, path: &Path| {
            redo::check_fits(file, log.file())
                .with_context(|| format!("the image keeps its backup of {}", record.snapshot))?;
            let log_bytes = publish(log, &redo::path(path))?.metadata()?.len();
            let redo = Redo { snapshot, size_bytes, source, log_bytes };
            Record { unfinished: Some(id.clone()), redo: Some(redo.clone()), ..record }.save(file, path)?;
            let done = redo::apply(file, path, &redo, id)?;
            ensure!(is_at(file, path) && done.size_bytes == size_bytes, TAKEN_AWAY);
            done.save(file, path)?;
            Ok(redo::remove(path)?)
        };
        self.blocking(file, finish).await.map(|()| copied_bytes)
    }

    /// Runs long work on the file and its path, while the session is kept alive.
    async fn blocking<T: Send + 'static>(
        &mut self,
        file: &File,
        work: impl FnOnce(&File, &Path) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (file, path) = (file.try_clone()?, self.path.clone());
        self.session.during(async { tokio::task::spawn_blocking(move || work(&file, &path)).await? }).await
    }

    /// Refuses the origin of a volume, also one that was moved, and an image that QEMU has open.
    async fn expect_unused(&mut self, file: Option<&File>) -> anyhow::Result<()> {
        // A device without a name of its own has no identity.
        let identity = file.map(identity_of).transpose()?.filter(|identity| identity.device != 0);
        for volume in self.session.volumes().await? {
            let Head::Adopted { path, device, inode } = volume.head else { continue };
            let is_named = resolve(Path::new(&path)).is_ok_and(|origin| origin == self.path);
            ensure!(
                !is_named && identity != Some(Identity { device, inode }),
                "it belongs to the pool, as the origin of {}; choose another file",
                volume.name
            );
        }
        ensure!(!file.is_some_and(has_byte_locks), "another program, such as QEMU, is using it");
        Ok(())
    }

    /// The snapshot that the file holds and what changed since, or why that is not known.
    async fn changes(
        &mut self,
        file: &File,
        record: &Record,
    ) -> anyhow::Result<Result<(Target, Vec<(u64, u64)>), &'static str>> {
        let found = file.metadata()?;
        if (found.len(), (found.ctime(), found.ctime_nsec())) != (record.size_bytes, record.modified) {
            return Ok(Err("the file was modified after the last backup"));
        }
        let geometry = self.snapshot.geometry().clone();
        const GONE: &str = "the snapshot of the last backup is gone, or is not an older one of this volume";
        let older = self.snapshot_in(record).await?.filter(|older| Some(older.epoch) <= geometry.snapshot);
        let Some(SnapshotInfo { target: since, .. }) = older else { return Ok(Err(GONE)) };
        let Some(changed) =
            unless_missing(diff::between(self.session, &since, &geometry.target).await, true)?
        else {
            return Ok(Err(GONE));
        };
        changed.check_to(&geometry)?;
        ensure!(
            changed.of.from_token.to_string() == record.id,
            "{since} was renamed during the command; try again"
        );
        // An adopted origin may have had data where the volume grew.
        let grown = sparse::data_from(self.session, self.snapshot, record.size_bytes).await?;
        Ok(Ok((since, [changed.ranges, grown].concat())))
    }

    /// The volume's snapshot that a record names. A schedule may delete others during the search.
    async fn snapshot_in(&mut self, record: &Record) -> anyhow::Result<Option<SnapshotInfo>> {
        for snapshot in self.session.snapshots(Some(&self.snapshot.target().volume)).await?.into_iter().rev()
        {
            let token = unless_missing(diff::token_of(self.session, &snapshot.target).await, true)?;
            if token.is_some_and(|token| token.to_string() == record.id) {
                return Ok(Some(snapshot));
            }
        }
        Ok(None)
    }

    /// Copies everything to a new file, which gets the name, owner and mode of the `old` one.
    async fn replace(&mut self, old: Option<&File>) -> anyhow::Result<u64> {
        let new = draft_beside(&self.path)?;
        old.map_or(Ok(()), |old| give_access_of(old, new.file()))?;
        new.file().set_len(self.snapshot.size_bytes())?;
        let ranges = sparse::data_from(self.session, self.snapshot, 0).await?;
        // A new file reads as zeros already.
        let put = |file: &File, offset, content: &[u8]| {
            if is_zero(content) { Ok(()) } else { redo::put(file, offset, content) }
        };
        let copied_bytes = self.write(new.file().try_clone()?, &ranges, put).await?;
        let file = if let Some(old) = old {
            // The copy may have taken hours.
            self.expect_unused(Some(old)).await?;
            ensure!(is_at(old, &self.path), TAKEN_AWAY);
            // No backup may build on the old record once the file is replaced. Until then, it still warns a restore.
            if let Found::Record(mut record) = Record::replaceable(&self.path)? {
                let now = old.metadata()?;
                record.written = Vec::from_iter(record.describes(&now).then(|| written_at(&now)));
                record.written.push(written_at(&new.file().metadata()?));
                Record { modified: (0, 0), redo: None, ..record }.save(old, &self.path)?;
            }
            publish(new, &self.path)?
        } else {
            self.publish_first(new)?
        };
        let record = Record::of(
            &file,
            self.snapshot.target().to_string(),
            self.id.clone(),
            Some(self.source.clone()),
        )?;
        ensure!(is_at(&file, &self.path) && record.size_bytes == self.snapshot.size_bytes(), TAKEN_AWAY);
        record.save(&file, &self.path)?;
        redo::remove(&self.path)?;
        Ok(copied_bytes)
    }

    /// Passes the snapshot's `ranges` (offset and length) to `put`, syncs the file, and returns their bytes.
    async fn write(
        &mut self,
        file: File,
        ranges: &[(u64, u64)],
        put: impl Fn(&File, u64, &[u8]) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> anyhow::Result<u64> {
        let (open, closed) = oneshot::channel::<()>();
        // Fields drop in order, so `closed` resolves after the file is closed.
        let shared = Arc::new((file, put, open));
        let (file, snapshot, events) = (&shared, self.snapshot, self.session.events.clone());
        let one = |offset, len| async move {
            let (content, shared) = (snapshot.read(offset, len).await?, Arc::clone(file));
            Ok(tokio::task::spawn_blocking(move || shared.1(&shared.0, offset, &content)).await??)
        };
        let work = async {
            for_each_piece(ranges, &events, one).await?;
            let file = Arc::clone(file);
            Ok(tokio::task::spawn_blocking(move || file.0.sync_all()).await??)
        };
        let written = self.session.during(work).await;
        // After a failure, other pieces may still be written. They hold the file's lock, which would refuse a retry.
        drop(shared);
        let _ = closed.await;
        written.map(|()| total(ranges))
    }

    fn directory(&self) -> anyhow::Result<&Path> {
        self.path.parent().context("it is not the name of a file")
    }

    /// Fails if another backup has created the file meanwhile.
    fn publish_first(&self, draft: Draft) -> anyhow::Result<File> {
        match publish_new(draft.into_named()?, &self.path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(error).context(IN_USE),
            published => Ok(published?),
        }
    }

    /// The record of docs/incremental-backup.py, which must go before the image changes. Without it, the script compares contents.
    fn remove_record_of_script(&self) -> anyhow::Result<()> {
        let path = self.path.with_added_extension("of");
        if path.metadata().is_ok_and(|found| found.is_file() && found.len() < RECORD_BYTES_MAX) {
            std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
            File::open(self.directory()?)?.sync_all()?;
        }
        Ok(())
    }
}
