//! `csnap backup VOL@SNAP FILE`: makes a raw image of a snapshot, by copying only what changed wherever that is safe.
//!
//! `FILE.csnap` records which snapshot the file holds, by an id that no other snapshot in any pool has, and the file's size and time
//! of change. A full backup goes to a new file, so the old backup stays until the new one is complete. An incremental one is written
//! in place; the record names its snapshot beforehand, so that an interrupted run can be repeated.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use csnap_client::Volume;
use csnap_proto::Target;
use csnap_proto::blob::is_zero;
use csnap_proto::message::local::ToAgent;
use csnap_storage::pool::is_directory;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tempfile::NamedTempFile;

use super::content::{PIECES_AT_ONCE, client_config, pieces, progress};
use super::diff;
use super::resize::data_between;
use crate::operator::Session;
use crate::{agents, output, size};

/// The content of `FILE.csnap`.
#[derive(Serialize, Deserialize)]
struct Record {
    /// The snapshot that the file holds. Its name is for people.
    snapshot: String,
    id: String,
    size_bytes: u64,
    /// The inode's time of change, which no program can set back: seconds and nanoseconds.
    modified: (i64, i64),
    /// The id of the snapshot that an unfinished incremental backup was copying.
    unfinished: Option<String>,
}

struct Backup {
    session: Session,
    snapshot: Arc<Volume>,
    id: String,
    path: PathBuf,
}

pub(crate) async fn run(dir: &Path, json: bool, target: Target, file: &Path) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(&session).await?;
    let path = file.canonicalize().or_else(|_| std::path::absolute(file))?;
    let is_origin = |origin: &str| Path::new(origin).canonicalize().is_ok_and(|origin| origin == path);
    let is_used =
        session.volumes().await?.iter().filter_map(|volume| volume.head.adopted_path()).any(is_origin);
    let is_inside = is_directory(&config.pool) && path.starts_with(config.pool.canonicalize()?);
    ensure!(!is_used && !is_inside, "{} belongs to the pool; choose another file", file.display());
    // Open all the while, so that nobody deletes it.
    let snapshot = Volume::open(config, target.clone()).await?;
    let itself = diff::between(&mut session, &target, &target).await?;
    itself.check_from(snapshot.geometry())?;
    let mut backup = Backup { session, snapshot, id: itself.of.from_token.to_string(), path };
    let done = backup.copy().await.with_context(|| format!("cannot back up {target} to {}", file.display()));
    let size_bytes = backup.snapshot.size_bytes();
    backup.snapshot.release().await?;
    backup.session.close().await;
    let (since, copied_bytes) = done?;
    if json {
        let since = since.as_ref().ok().map(Target::to_string);
        return output::json(
            &json!({ "snapshot": target.to_string(), "since": since, "size_bytes": size_bytes, "copied_bytes": copied_bytes }),
        );
    }
    let how = since.map_or_else(
        |why| format!("full backup ({why})"),
        |since| format!("incremental backup since {since}"),
    );
    output::print(&format!(
        "{target}: {how}, {} of {} copied\n",
        size::show(copied_bytes),
        size::show(size_bytes)
    ))
}

impl Backup {
    /// Returns the snapshot that the file held, or why all was copied; and the bytes that were copied.
    async fn copy(&mut self) -> anyhow::Result<(Result<Target, &'static str>, u64)> {
        let existing = match File::options().write(true).open(&self.path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            file => Some(file?),
        };
        let Some(mut file) = existing else {
            return Ok((Err("the file is new"), self.copy_all(None).await?));
        };
        file.try_lock().context("another backup is writing to it")?;
        let kind = file.metadata()?.file_type();
        if kind.is_block_device() {
            let size_bytes = self.snapshot.size_bytes();
            ensure!(file.seek(SeekFrom::End(0))? >= size_bytes, "the device is smaller than the snapshot");
            return Ok((
                Err("a device is always written whole"),
                self.write(file, &[(0, size_bytes)], false).await?,
            ));
        }
        ensure!(kind.is_file(), "it is neither a regular file nor a block device");
        let (mut record, since, ranges) = match self.changes(&file).await? {
            Ok(found) => found,
            Err(why) => return Ok((Err(why), self.copy_all(Some(&file)).await?)),
        };
        record.unfinished = Some(self.id.clone());
        self.save(&record)?;
        file.set_len(self.snapshot.size_bytes())?;
        let copied_bytes = self.write(file.try_clone()?, &ranges, false).await?;
        self.record(&file)?;
        Ok((Ok(since), copied_bytes))
    }

    /// The snapshot that the file holds and what changed since, or why that is not known.
    async fn changes(
        &mut self,
        file: &File,
    ) -> anyhow::Result<Result<(Record, Target, Vec<(u64, u64)>), &'static str>> {
        let record = std::fs::read(self.beside("csnap"))
            .ok()
            .and_then(|text| serde_json::from_slice::<Record>(&text).ok());
        let Some(record) = record else { return Ok(Err("the file has no record of an earlier backup")) };
        let found = file.metadata()?;
        match &record.unfinished {
            Some(id) if *id != self.id => return Ok(Err("the backup of another snapshot was interrupted")),
            None if (found.len(), (found.ctime(), found.ctime_nsec()))
                != (record.size_bytes, record.modified) =>
            {
                return Ok(Err("the file was modified after the last backup"));
            }
            _ => {}
        }
        let geometry = self.snapshot.geometry().clone();
        let older = self.session.snapshots(Some(&geometry.target.volume)).await?;
        for since in older
            .into_iter()
            .rev()
            .filter(|older| Some(older.epoch) <= geometry.snapshot)
            .map(|older| older.target)
        {
            if diff::between(&mut self.session, &since, &since).await?.of.from_token.to_string() != record.id
            {
                continue;
            }
            let changed = diff::between(&mut self.session, &since, &geometry.target).await?;
            changed.check_to(&geometry)?;
            ensure!(
                changed.of.from_token.to_string() == record.id,
                "{since} was renamed during the command; try again"
            );
            // An adopted origin may have had data where the volume grew.
            let grown = data_between(&self.snapshot, record.size_bytes, geometry.size_bytes).await?;
            return Ok(Ok((record, since, [changed.ranges, grown].concat())));
        }
        Ok(Err("the snapshot of the last backup is gone, or is not an older one of this volume"))
    }

    /// The new file keeps the owner and mode of the `old` one.
    async fn copy_all(&mut self, old: Option<&File>) -> anyhow::Result<u64> {
        let new = self.draft()?;
        if let Some(old) = old.map(File::metadata).transpose()? {
            let _ = std::os::unix::fs::fchown(new.as_file(), Some(old.uid()), Some(old.gid()));
            new.as_file().set_permissions(old.permissions())?;
        }
        new.as_file().set_len(self.snapshot.size_bytes())?;
        let ranges = self.session.during(data_between(&self.snapshot, 0, self.snapshot.size_bytes())).await?;
        let copied_bytes = self.write(new.as_file().try_clone()?, &ranges, true).await?;
        // The old record must not outlive the old file.
        self.remove_beside("csnap")?;
        let file = self.publish(new, &self.path)?;
        self.record(&file)?;
        Ok(copied_bytes)
    }

    /// Copies `ranges` (offset and length), durably, and returns their bytes. A file that `is_new` reads as zeros already.
    async fn write(&mut self, file: File, ranges: &[(u64, u64)], is_new: bool) -> anyhow::Result<u64> {
        let (file, snapshot) = (Arc::new(file), &self.snapshot);
        let copied_bytes = ranges.iter().map(|(_, length)| length).sum();
        let bar = progress(copied_bytes);
        let one = async |(offset, length): (u64, u64)| {
            let (content, file) = (snapshot.read(offset, usize::try_from(length)?).await?, Arc::clone(&file));
            let put = move || {
                let hole = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
                let is_done = is_zero(&content)
                    && (is_new || rustix::fs::fallocate(&*file, hole, offset, length).is_ok());
                if is_done { Ok(()) } else { file.write_all_at(&content, offset) }
            };
            tokio::task::spawn_blocking(put).await??;
            bar.inc(length);
            anyhow::Ok(())
        };
        let all = ranges.iter().flat_map(|&(offset, length)| pieces(offset, length));
        let work = async {
            stream::iter(all).map(one).buffer_unordered(PIECES_AT_ONCE).try_collect::<()>().await?;
            let file = Arc::clone(&file);
            Ok(tokio::task::spawn_blocking(move || file.sync_all()).await??)
        };
        self.session.during(work).await?;
        bar.finish_and_clear();
        Ok(copied_bytes)
    }

    /// Records that `file` holds the snapshot.
    fn record(&self, file: &File) -> anyhow::Result<()> {
        // The record of docs/incremental-backup.py is out of date now.
        self.remove_beside("of")?;
        let (found, snapshot) = (file.metadata()?, self.snapshot.target().to_string());
        let modified = (found.ctime(), found.ctime_nsec());
        self.save(&Record {
            snapshot,
            id: self.id.clone(),
            size_bytes: found.len(),
            modified,
            unfinished: None,
        })
    }

    fn save(&self, record: &Record) -> anyhow::Result<()> {
        let mut new = self.draft()?;
        writeln!(new, "{}", serde_json::to_string_pretty(record)?)?;
        new.as_file().sync_all()?;
        self.publish(new, &self.beside("csnap")).map(drop)
    }

    fn directory(&self) -> anyhow::Result<&Path> {
        self.path.parent().context("it is not the name of a file")
    }

    fn draft(&self) -> anyhow::Result<NamedTempFile> {
        Ok(tempfile::Builder::new().prefix(".csnap-backup-").tempfile_in(self.directory()?)?)
    }

    fn publish(&self, draft: NamedTempFile, path: &Path) -> anyhow::Result<File> {
        let file = draft.persist(path)?;
        File::open(self.directory()?)?.sync_all()?;
        Ok(file)
    }

    fn beside(&self, ending: &str) -> PathBuf {
        self.path.with_added_extension(ending)
    }

    fn remove_beside(&self, ending: &str) -> anyhow::Result<()> {
        match std::fs::remove_file(self.beside(ending)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                bail!("cannot remove {}: {error}", self.beside(ending).display())
            }
            _ => Ok(()),
        }
    }
}
