//! Makes a raw image of a snapshot, by copying only what changed wherever that is safe.
//!
//! `FILE.csnap` records which snapshot the file holds, by an id that no other snapshot in any pool has, and the file's size and time
//! of change. A full backup goes to a new file, so the old backup stays until the new one is complete. An incremental one is written
//! in place; the record marks it as unfinished beforehand.

mod file;

use std::fs::File;
use std::io::{ErrorKind, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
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
use tokio::sync::oneshot;

pub(crate) use self::file::hold;
use self::file::{Found, IN_USE, RECORD_BYTES_MAX, Record, has_byte_locks, is_at, open, resolve};
use crate::cluster::Cluster;
use crate::copy::{attach, for_each_piece, release, total};
use crate::draft::{Draft, publish_new};
use crate::error::{Result, fail, unless_missing};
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
    force: bool,
    keep_base: Option<Name>,
}

impl BackupOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces a file even if it is the backup of another volume, or a container such as qcow2.
    pub fn force(self, force: bool) -> Self {
        Self { force, ..self }
    }

    /// Keeps schedules from pruning the snapshot, until the next backup that gives this name.
    pub fn keep_base(self, name: impl Into<Option<Name>>) -> Self {
        Self { keep_base: name.into(), ..self }
    }
}

struct Job<'a> {
    force: bool,
    session: &'a mut Session,
    snapshot: &'a Volume,
    id: String,
    path: PathBuf,
}

impl Cluster {
    /// Copies a snapshot to a raw image file or a block device. `FILE.csnap` records which snapshot a file holds. If that snapshot
    /// still exists and the file is unchanged, only the differences are copied.
    ///
    /// A cancelled full backup leaves the old file. A cancelled incremental one, or one to a device, leaves a mixture, until the next backup has copied everything.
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
    let snapshot = attach(&config, target).await?;
    let copied = async {
        let id = diff::token_of_open(session, &snapshot).await?.to_string();
        let kept =
            Vec::from_iter(snapshot.geometry().snapshot.map(|epoch| (snapshot.geometry().volume, epoch)));
        let owner = options.keep_base.as_ref().map(|name| format!("file/{name}"));
        let copied = Job { force: options.force, session, snapshot: &snapshot, id, path }.copy().await;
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
        let found = self.replaceable_record()?;
        if let Some(file) = existing.as_ref().filter(|_| !self.force) {
            self.expect_own(file, &found).await?;
        }
        self.remove_record_of_script()?;
        let Some(mut file) = existing else {
            return Ok((Err("the file is new"), self.replace(None).await?));
        };
        if file.metadata()?.file_type().is_block_device() {
            let size_bytes = self.snapshot.size_bytes();
            ensure!(file.seek(SeekFrom::End(0))? >= size_bytes, "the device is smaller than the snapshot");
            return Ok((
                Err("a device is always written whole"),
                self.write(file, &[(0, size_bytes)], false).await?,
            ));
        }
        let Found::Record(mut record) = found else {
            return Ok((
                Err("the file has no record of an earlier backup"),
                self.replace(Some(&file)).await?,
            ));
        };
        if record.unfinished.is_some() {
            // Nothing shows whether the file was also modified since, or a good copy put back.
            let advice = "the last backup was interrupted; unless a good copy was put back since, delete the file to make room";
            let is_full = |error: &anyhow::Error| {
                error
                    .downcast_ref::<std::io::Error>()
                    .is_some_and(|error| error.kind() == ErrorKind::StorageFull)
            };
            return match self.replace(Some(&file)).await {
                Err(error) if is_full(&error) => Err(error.context(advice)),
                copied => Ok((Err("the last backup was interrupted"), copied?)),
            };
        }
        let (since, ranges) = match self.changes(&file, &record).await? {
            Ok(found) => found,
            Err(why) => return Ok((Err(why), self.replace(Some(&file)).await?)),
        };
        record.unfinished = Some(self.id.clone());
        self.save(&file, &record)?;
        file.set_len(self.snapshot.size_bytes())?;
        let copied_bytes = self.write(file.try_clone()?, &ranges, false).await?;
        self.record(&file)?;
        Ok((Ok(since), copied_bytes))
    }

    /// Refuses the backup of another volume, and a container that no backup has written.
    async fn expect_own(&mut self, file: &File, found: &Found) -> anyhow::Result<()> {
        const CURE: &str = "choose another file, or replace it with --force";
        let (volume, now) = (&self.snapshot.target().volume, file.metadata()?);
        if let Found::Record(record) = found {
            // The volume may have been renamed.
            let is_own = record.snapshot.split('@').next() == Some(volume.as_str())
                || self.snapshot_in(record).await?.is_some();
            if !is_own {
                fail!(Exists, "it is the backup of {}; {CURE}", record.snapshot.escape_debug());
            }
            if (now.ctime(), now.ctime_nsec()) == record.modified {
                return Ok(());
            }
        }
        if let Some(what) = image::container_of(File::open(&self.path)?)? {
            fail!(Exists, "it is {what}; {CURE}");
        }
        Ok(())
    }

    fn replaceable_record(&self) -> anyhow::Result<Found> {
        let found = Record::beside(&self.path)?;
        ensure!(
            !matches!(found, Found::Doubtful | Found::Other),
            "{} is not the record of a backup, and would be replaced by one; move it away, or choose another file",
            self.beside("csnap").display()
        );
        Ok(found)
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
        let new = self.draft()?;
        old.map_or(Ok(()), |old| give_access_of(old, new.file()))?;
        new.file().set_len(self.snapshot.size_bytes())?;
        let ranges = sparse::data_from(self.session, self.snapshot, 0).await?;
        let copied_bytes = self.write(new.file().try_clone()?, &ranges, true).await?;
        let file = if let Some(old) = old {
            // The copy may have taken hours.
            self.expect_unused(Some(old)).await?;
            ensure!(is_at(old, &self.path), TAKEN_AWAY);
            // No backup may build on the old record once the file is replaced. Until then, it still warns a restore.
            if let Found::Record(record) = self.replaceable_record()? {
                self.save(old, &Record { modified: (0, 0), ..record })?;
            }
            self.publish(new, &self.path)?
        } else {
            self.publish_first(new)?
        };
        self.record(&file)?;
        Ok(copied_bytes)
    }

    /// Copies `ranges` (offset and length), durably, and returns their bytes. A file that `is_new` reads as zeros already.
    async fn write(&mut self, file: File, ranges: &[(u64, u64)], is_new: bool) -> anyhow::Result<u64> {
        let (open, closed) = oneshot::channel::<()>();
        // Fields drop in order, so `closed` resolves after the file is closed.
        let shared = Arc::new((file, open));
        let (file, snapshot, events) = (&shared, self.snapshot, self.session.events.clone());
        let one = |offset, len| async move {
            let (content, shared) = (snapshot.read(offset, len).await?, Arc::clone(file));
            let (end, size_bytes) = (offset + len as u64, snapshot.size_bytes());
            let put = move || {
                let mut file = &shared.0;
                // The last piece would give a truncated file its length back.
                if end == size_bytes && file.seek(SeekFrom::End(0))? < size_bytes {
                    return Err(std::io::Error::other(TAKEN_AWAY));
                }
                let hole = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
                let is_done = is_zero(&content)
                    && (is_new || rustix::fs::fallocate(file, hole, offset, len as u64).is_ok());
                if is_done { Ok(()) } else { file.write_all_at(&content, offset) }
            };
            Ok(tokio::task::spawn_blocking(put).await??)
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

    /// Records that `file` holds the snapshot.
    fn record(&self, file: &File) -> anyhow::Result<()> {
        let (found, snapshot) = (file.metadata()?, self.snapshot.target().to_string());
        ensure!(is_at(file, &self.path) && found.len() == self.snapshot.size_bytes(), TAKEN_AWAY);
        let modified = (found.ctime(), found.ctime_nsec());
        self.save(
            file,
            &Record { snapshot, id: self.id.clone(), size_bytes: found.len(), modified, unfinished: None },
        )
    }

    /// Everyone who may read the image may read its record.
    fn save(&self, image: &File, record: &Record) -> anyhow::Result<()> {
        let new = self.draft()?;
        // Some file systems have no modes.
        let _ = give_access_of(image, new.file());
        writeln!(new.file(), "{}", serde_json::to_string_pretty(record)?)?;
        self.replaceable_record()?;
        self.publish(new, &self.beside("csnap")).map(drop)
    }

    fn directory(&self) -> anyhow::Result<&Path> {
        self.path.parent().context("it is not the name of a file")
    }

    fn draft(&self) -> anyhow::Result<Draft> {
        Ok(Draft::new(self.directory()?)?)
    }

    fn publish(&self, draft: Draft, path: &Path) -> anyhow::Result<File> {
        let file = draft.into_named()?.persist(path)?;
        File::open(self.directory()?)?.sync_all()?;
        Ok(file)
    }

    /// Fails if another backup has created the file meanwhile.
    fn publish_first(&self, draft: Draft) -> anyhow::Result<File> {
        match publish_new(draft.into_named()?, &self.path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(error).context(IN_USE),
            published => Ok(published?),
        }
    }

    fn beside(&self, ending: &str) -> PathBuf {
        self.path.with_added_extension(ending)
    }

    /// The record of docs/incremental-backup.py, which must go before the image changes. Without it, the script compares contents.
    fn remove_record_of_script(&self) -> anyhow::Result<()> {
        let path = self.beside("of");
        if path.metadata().is_ok_and(|found| found.is_file() && found.len() < RECORD_BYTES_MAX) {
            std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
            File::open(self.directory()?)?.sync_all()?;
        }
        Ok(())
    }
}

/// Copies the mode, and the owner if the caller may.
fn give_access_of(model: &File, new: &File) -> std::io::Result<()> {
    let model = model.metadata()?;
    let _ = std::os::unix::fs::fchown(new, Some(model.uid()), Some(model.gid()));
    new.set_permissions(model.permissions())
}
