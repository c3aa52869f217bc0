//! Opens the file of a backup, and keeps its writers and readers apart.
//!
//! A backup holds the file's lock exclusively until it has written the record. A restore shares the lock.

use std::fs::{File, Metadata, TryLockError};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use csnap_proto::Target;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use serde::{Deserialize, Serialize};

use super::redo::{self, Redo};
use crate::draft::Draft;
use crate::event::Events;
use crate::image::{self, Format};

pub(super) const IN_USE: &str = "another backup or a restore is using it";

pub(super) const RECORD_BYTES_MAX: u64 = 4096;
const RECORD_START: &[u8] = b"{\n  \"snapshot\":";

/// The content of `FILE.csnap`.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    /// The snapshot that the file holds. Its name is for people.
    pub(super) snapshot: String,
    pub(super) id: String,
    /// Release 0.4 and older ones did not record this.
    #[serde(default)]
    pub(super) source: Option<Source>,
    pub(super) size_bytes: u64,
    /// The inode's time of change, which no program can set back: seconds and nanoseconds.
    pub(super) modified: (i64, i64),
    /// The times of modification that backups gave the file. Unlike `modified`, they survive a `chmod` or a `cp -a`.
    #[serde(default)]
    pub(super) written: Vec<(i64, i64)>,
    /// The id of the snapshot that an unfinished incremental backup was copying. The key is required, so that damage to it shows.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) unfinished: Option<String>,
    /// What completes that backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) redo: Option<Redo>,
}

/// Where a snapshot came from. Unlike a name, this never passes to another volume.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Source {
    /// The ids of the pool and of the volume.
    pub(super) volume: (String, u64),
    pub(super) epoch: u64,
    /// `None` is the default.
    pub(super) sector_bytes: Option<u32>,
}

/// What is at `FILE.csnap`.
#[expect(clippy::large_enum_variant, reason = "a command has one at a time")]
pub(super) enum Found {
    Nothing,
    Record(Record),
    Damaged,
    /// A small file, which may be the user's, or a record that is damaged at its start.
    Doubtful,
    /// A file of the user's, such as a saved stream.
    Other,
}

impl Record {
    /// Says that `image`, as it is now, holds this snapshot.
    pub(super) fn of(
        image: &File,
        snapshot: String,
        id: String,
        source: Option<Source>,
    ) -> std::io::Result<Self> {
        let found = image.metadata()?;
        let (modified, written) = ((found.ctime(), found.ctime_nsec()), vec![written_at(&found)]);
        Ok(Self {
            snapshot,
            id,
            source,
            size_bytes: found.len(),
            modified,
            written,
            unfinished: None,
            redo: None,
        })
    }

    /// Whether only backups have written to the file.
    pub(super) fn describes(&self, image: &Metadata) -> bool {
        (image.ctime(), image.ctime_nsec()) == self.modified || self.written.contains(&written_at(image))
    }

    /// Replaces the record beside `path`, durably. Everyone who may read the image may read its record.
    pub(super) fn save(&self, image: &File, path: &Path) -> anyhow::Result<()> {
        let new = draft_beside(path)?;
        // Some file systems have no modes.
        let _ = give_access_of(image, new.file());
        writeln!(new.file(), "{}", serde_json::to_string_pretty(self)?)?;
        Self::replaceable(path)?;
        publish(new, &path.with_added_extension("csnap")).map(drop)
    }

    /// As [`Self::beside`], but refuses a file of the user's in the record's place.
    pub(super) fn replaceable(image: &Path) -> anyhow::Result<Found> {
        let found = Self::beside(image)?;
        ensure!(
            !matches!(found, Found::Doubtful | Found::Other),
            "{}.csnap is not the record of a backup, and would be replaced by one; move it away, or choose another file",
            image.display()
        );
        Ok(found)
    }

    pub(super) fn beside(image: &Path) -> anyhow::Result<Found> {
        let path = image.with_added_extension("csnap");
        Self::read(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    fn read(path: &Path) -> std::io::Result<Found> {
        let found = match path.metadata() {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidFilename) => {
                return Ok(Found::Nothing);
            }
            found => found?,
        };
        if !found.is_file() {
            return Ok(Found::Other);
        }
        let mut text = Vec::new();
        File::open(path)?.take(RECORD_BYTES_MAX).read_to_end(&mut text)?;
        // A crash can leave a file short, or filled with zeros.
        let is_small = found.len() <= RECORD_BYTES_MAX;
        let is_blank = is_small && text.iter().all(|byte| *byte == 0);
        let begins_like_one = text.starts_with(RECORD_START) || RECORD_START.starts_with(&text);
        Ok(match serde_json::from_slice(&text) {
            Ok(record) => Found::Record(record),
            Err(_) if is_blank || begins_like_one => Found::Damaged,
            Err(_) if is_small => Found::Doubtful,
            Err(_) => Found::Other,
        })
    }
}

pub(super) fn written_at(file: &Metadata) -> (i64, i64) {
    (file.mtime(), file.mtime_nsec())
}

pub(super) fn draft_beside(path: &Path) -> anyhow::Result<Draft> {
    Ok(Draft::new(path.parent().context("it is not the name of a file")?)?)
}

/// Gives a draft its name, durably, in place of any file that has it.
pub(super) fn publish(draft: Draft, path: &Path) -> anyhow::Result<File> {
    let file = draft.into_named()?.persist(path)?;
    File::open(path.parent().unwrap_or(path))?.sync_all()?;
    Ok(file)
}

/// Copies the mode, and the owner if the caller may.
pub(super) fn give_access_of(model: &File, new: &File) -> std::io::Result<()> {
    let model = model.metadata()?;
    let _ = std::os::unix::fs::fchown(new, Some(model.uid()), Some(model.gid()));
    new.set_permissions(model.permissions())
}

/// Gives a raw image that csnap has written a record, if an import would otherwise take the guest's data for a container.
pub fn record_as_raw(path: &Path, snapshot: &Target) -> anyhow::Result<()> {
    let path = std::path::absolute(path)?;
    if image::container_of(File::open(&path)?)?.is_none() {
        return Ok(());
    }
    let file = File::open(&path)?;
    // The image is no backup, so a backup needs consent to replace it.
    let record = Record::of(&file, snapshot.to_string(), String::new(), None)?;
    Record { modified: (0, 0), written: Vec::new(), ..record }.save(&file, &path)
}

/// The path without links or `..`. The file itself need not exist.
pub(super) fn resolve(file: &Path) -> anyhow::Result<PathBuf> {
    match file.canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            ensure!(!file.is_symlink(), "it is a link to a file that does not exist");
            let absolute = std::path::absolute(file)?;
            let (directory, name) = absolute.parent().zip(absolute.file_name()).ok_or(error)?;
            // `file_name` ignores a trailing `/` or `/.`.
            let last = file.as_os_str().as_encoded_bytes().rsplit(|byte| *byte == b'/').next();
            ensure!(last == Some(name.as_encoded_bytes()), "there is no such directory");
            Ok(directory.canonicalize()?.join(name))
        }
        path => Ok(path?),
    }
}

/// Opens and locks the file or device for a backup, if there is one.
pub(super) fn open(path: &Path) -> anyhow::Result<Option<File>> {
    let kind = match path.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        found => found?.file_type(),
    };
    // Opening a pipe would wait for a reader.
    ensure!(kind.is_file() || kind.is_block_device(), "it is neither a regular file nor a block device");
    let flags = if kind.is_block_device() { libc::O_EXCL } else { 0 };
    let file = match File::options().read(true).write(true).custom_flags(flags).open(path) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => bail!("the device is mounted or in use"),
        file => file?,
    };
    file.try_lock().context(IN_USE)?;
    // A full backup may have replaced the file since it was opened.
    ensure!(is_at(&file, path), IN_USE);
    Ok(Some(file))
}

/// QEMU takes read locks on single bytes of its images, which the lock of the whole file does not see.
pub(crate) fn has_byte_locks(file: &File) -> bool {
    let l_type = i16::try_from(libc::F_WRLCK).expect("kinds of locks are small numbers");
    let mut found = libc::flock { l_type, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut found)).is_ok() && i32::from(found.l_type) == libc::F_RDLCK
}

pub(super) fn is_at(file: &File, path: &Path) -> bool {
    matches!((file.metadata(), path.metadata()), (Ok(open), Ok(named)) if open.ino() == named.ino())
}

/// Keeps backups off an image until it is dropped.
#[derive(Default)]
pub(crate) struct Held {
    _file: Option<File>,
    /// Raw, if the image has a record. A guest may have written any header to it.
    pub(crate) format: Option<Format>,
    /// The sector size that the record states.
    pub(crate) sector_bytes: Option<u32>,
}

/// Holds `image` if it is a backup or a device. Completes an interrupted backup, and refuses one that cannot be completed.
pub(crate) fn hold(image: &Path, events: &Events) -> anyhow::Result<Held> {
    let Ok(path) = image.canonicalize() else { return Ok(Held::default()) };
    let kind = path.metadata()?.file_type();
    // Other files are not locked: on NFS, qemu-img would take the lock for a writer's.
    if !(kind.is_block_device()
        || kind.is_file() && !matches!(Record::beside(&path)?, Found::Nothing | Found::Other))
    {
        return Ok(Held::default());
    }
    // The caller reports a file that cannot be opened.
    let Ok(file) = File::open(&path) else { return Ok(Held::default()) };
    let share = || {
        let is_busy = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        ensure!(
            !is_busy && is_at(&file, &path),
            "a backup is writing to it; try again when that has finished"
        );
        Ok(())
    };
    share()?;
    if matches!(Record::beside(&path)?, Found::Record(Record { redo: Some(_), .. })) {
        file.unlock()?;
        let complete = || open(&path)?.map_or(Ok(None), |writable| redo::resume(&writable, &path));
        let completed = complete().context(
            "cannot complete its interrupted backup; if the place is read-only, import a copy of the image and its two .csnap files",
        )?;
        if let Some(snapshot) = completed {
            events.notice(&format!("completed the interrupted backup of {snapshot} in {}", path.display()));
        }
        share()?;
    }
    let fault = match Record::beside(&path)? {
        Found::Record(record) if record.unfinished.is_some() => {
            "its last backup did not finish, so it mixes two snapshots"
        }
        Found::Record(record) if file.metadata()?.len() < record.size_bytes => {
            "it was cut short after its last backup"
        }
        Found::Doubtful => bail!(
            "{}.csnap is a damaged record of its backup, or another file; move it away, and repeat any backup",
            path.display()
        ),
        Found::Damaged => "its record is damaged, so nothing shows that its last backup finished",
        Found::Record(record) if file.metadata()?.len() == record.size_bytes => {
            let sector_bytes = record.source.and_then(|source| source.sector_bytes);
            return Ok(Held { _file: Some(file), format: Some(Format::Raw), sector_bytes });
        }
        _ => return Ok(Held { _file: Some(file), ..Held::default() }),
    };
    bail!("{fault}; repeat the backup, or move {}.csnap away to use it as it is", path.display())
}
