//! The redo log of an incremental backup, `FILE.csnap-redo`. It lets an image be changed in place without ever losing its last backup.
//!
//! The order is: the log has every change and is durable; the record names the log; the image is changed and synced; the record names
//! the new snapshot; the log is deleted. Before the second step the image has the old snapshot. After it, the log completes the new one.
//!
//! An entry, in little-endian order:
//!
//! ```text
//! u64         offset in the image
//! u32         length
//! u32         1 if the new content is zeros, else 0
//! u32 each    CRC-32 of the old content of each sector
//! bytes       the new content, unless it is zeros
//! u32         CRC-32 of the entry
//! ```
//!
//! Somebody may put another image in the file's place after an interruption. So a log is replayed only if each sector that it changes has
//! either its old or its new content.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap_proto::blob::is_zero;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs, syncfs};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::file::{Found, Record, Source, has_byte_locks};
use crate::copy::PIECE_BYTES;

/// The unit that a disk writes whole, even when the power fails.
const SECTOR_BYTES: usize = 512;

const HEADER_BYTES: usize = 16;
const CRC_BYTES: usize = 4;

/// What the record says of a complete log.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Redo {
    /// The name and the size of the snapshot that the log leads to.
    pub(super) snapshot: String,
    pub(super) size_bytes: u64,
    pub(super) source: Option<Source>,
    pub(super) log_bytes: u64,
}

pub(super) fn path(image: &Path) -> PathBuf {
    image.with_added_extension("csnap-redo")
}

/// Appends to `log` that `image` gets `content` at `offset`.
pub(super) fn append(log: &Mutex<File>, image: &File, offset: u64, content: &[u8]) -> io::Result<()> {
    let (length, is_hole) = (u32::try_from(content.len()).expect("a piece is small"), is_zero(content));
    let mut entry =
        [&offset.to_le_bytes()[..], &length.to_le_bytes(), &u32::from(is_hole).to_le_bytes()].concat();
    let old = read_padded(image, offset, content.len())?;
    entry.extend(old.chunks(SECTOR_BYTES).flat_map(|sector| crc32fast::hash(sector).to_le_bytes()));
    entry.extend(if is_hole { &[] } else { content });
    entry.extend(crc32fast::hash(&entry).to_le_bytes());
    log.lock().write_all(&entry)
}

/// Refuses a log that the file system may have no room to apply. On copy-on-write file systems, an overwrite takes new space too.
pub(super) fn check_fits(image: &File, log: &File) -> io::Result<()> {
    // btrfs counts the log as free space until the whole file system is synced.
    syncfs(log)?;
    let (space, needed) = (fstatvfs(image)?, log.metadata()?.len());
    let is_reported = space.f_blocks > 0;
    if is_reported && space.f_bavail.saturating_mul(space.f_frsize) < needed {
        Err(Errno::NOSPC.into())
    } else {
        Ok(())
    }
}

/// Applies the log to the image, and returns the record that the image then needs. The caller saves it, and then deletes the log.
pub(super) fn apply(image: &File, image_path: &Path, redo: &Redo, id: String) -> anyhow::Result<Record> {
    let applied = || {
        image.set_len(redo.size_bytes)?;
        for_each_entry(image_path, redo, |entry| put(image, entry.offset, &entry.content))?;
        image.sync_all()?;
        Record::of(image, redo.snapshot.clone(), id, redo.source.clone())
    };
    applied().with_context(|| {
        format!(
            "the image is incomplete until {} is applied; keep that file, and repeat the command",
            path(image_path).display()
        )
    })
}

/// Writes a piece, or punches a hole for it if it is zeros.
pub(super) fn put(image: &File, offset: u64, content: &[u8]) -> io::Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    if is_zero(content) && fallocate(image, hole, offset, content.len() as u64).is_ok() {
        return Ok(());
    }
    image.write_all_at(content, offset)
}

/// Completes an interrupted backup of the locked `image`, and returns its snapshot's name. Changes nothing if there is none, or if its
/// log is lost, is damaged, or does not fit the image.
pub(super) fn resume(image: &File, image_path: &Path) -> anyhow::Result<Option<String>> {
    let Found::Record(Record { unfinished: Some(id), redo: Some(redo), size_bytes, .. }) =
        Record::beside(image_path)?
    else {
        return Ok(None);
    };
    if has_byte_locks(image) || ![size_bytes, redo.size_bytes].contains(&image.metadata()?.len()) {
        return Ok(None);
    }
    match for_each_entry(image_path, &redo, |entry| entry.check_fits(image)) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::InvalidData | ErrorKind::UnexpectedEof
            ) =>
        {
            return Ok(None);
        }
        checked => checked?,
    }
    // Nothing shows whether the rest of the image was changed meanwhile, so the next backup copies everything.
    Record { modified: (0, 0), ..apply(image, image_path, &redo, id)? }.save(image, image_path)?;
    remove(image_path)?;
    Ok(Some(redo.snapshot))
}

pub(super) fn remove(image: &Path) -> io::Result<()> {
    match std::fs::remove_file(path(image)) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidFilename) => Ok(()),
        removed => removed,
    }
}

struct Entry {
    offset: u64,
    old_crcs: Vec<u8>,
    content: Vec<u8>,
}

impl Entry {
    fn read(log: &mut impl Read, size_bytes: u64) -> io::Result<Self> {
        let mut crc = crc32fast::Hasher::new();
        let mut take = |length| {
            let mut bytes = vec![0; length];
            log.read_exact(&mut bytes).map(|()| crc.update(&bytes)).map(|()| bytes)
        };
        let header = u128::from_le_bytes(take(HEADER_BYTES)?.try_into().expect("the length was asked for"));
        let field =
            |shift: u32, mask: u64| u64::try_from(header >> shift & u128::from(mask)).expect("it is masked");
        let (offset, length, is_hole) = (field(0, u64::MAX), field(64, u32::MAX.into()), field(96, 1) == 1);
        if length > PIECE_BYTES || offset.saturating_add(length) > size_bytes {
            return Err(damaged());
        }
        let length = usize::try_from(length).expect("a piece is small");
        let old_crcs = take(length.div_ceil(SECTOR_BYTES) * CRC_BYTES)?;
        let content = if is_hole { vec![0; length] } else { take(length)? };
        let mut stated = [0; CRC_BYTES];
        log.read_exact(&mut stated)?;
        if crc.finalize().to_le_bytes() == stated {
            Ok(Self { offset, old_crcs, content })
        } else {
            Err(damaged())
        }
    }

    fn check_fits(&self, image: &File) -> io::Result<()> {
        let found = read_padded(image, self.offset, self.content.len())?;
        let expected = self.content.chunks(SECTOR_BYTES).zip(self.old_crcs.chunks(CRC_BYTES));
        let mut sectors = found.chunks(SECTOR_BYTES).zip(expected);
        let fits =
            sectors.all(|(found, (new, old))| found == new || crc32fast::hash(found).to_le_bytes() == old);
        if fits { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
    }
}

fn damaged() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "its redo log is damaged")
}

fn for_each_entry(
    image: &Path,
    redo: &Redo,
    mut visit: impl FnMut(Entry) -> io::Result<()>,
) -> io::Result<()> {
    let mut log = BufReader::new(File::open(path(image))?).take(redo.log_bytes);
    while log.limit() > 0 {
        visit(Entry::read(&mut log, redo.size_bytes)?)?;
    }
    Ok(())
}

/// Zeros past the end of the file, which a grown volume has there.
fn read_padded(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    let present =
        usize::try_from(file.metadata()?.len().saturating_sub(offset)).unwrap_or(length).min(length);
    file.read_exact_at(&mut bytes[..present], offset).map(|()| bytes)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]
mod tests {
    use super::*;

    const OLD: [u8; 4096] = [1; 4096];

    /// An image whose backup was interrupted after its first sector. The backup also punches a hole, and grows the image.
    fn interrupted(dir: &Path) -> (File, PathBuf, Vec<u8>) {
        let image_path = dir.join("image");
        std::fs::write(&image_path, OLD).unwrap();
        let image = File::options().read(true).write(true).open(&image_path).unwrap();
        let (log, mut new) = (Mutex::new(File::create(path(&image_path)).unwrap()), OLD.to_vec());
        new.resize(6000, 0);
        for (offset, content) in [(0, vec![2; 1024]), (2048, vec![0; 512]), (4096, vec![3; 1904])] {
            append(&log, &image, offset as u64, &content).unwrap();
            new[offset..][..content.len()].copy_from_slice(&content);
        }
        let log_bytes = path(&image_path).metadata().unwrap().len();
        let redo = Some(Redo { snapshot: "v@new".to_owned(), size_bytes: 6000, source: None, log_bytes });
        let old = Record::of(&image, "v@old".to_owned(), "old".to_owned(), None).unwrap();
        Record { unfinished: Some("new".to_owned()), redo, ..old }.save(&image, &image_path).unwrap();
        image.write_all_at(&[2; 512], 0).unwrap();
        (image, image_path, new)
    }

    #[test]
    fn a_log_completes_a_half_written_image() {
        let dir = tempfile::tempdir().unwrap();
        let (image, image_path, new) = interrupted(dir.path());
        assert_eq!(resume(&image, &image_path).unwrap().as_deref(), Some("v@new"));
        assert_eq!(std::fs::read(&image_path).unwrap(), new);
        assert!(!path(&image_path).exists() && resume(&image, &image_path).unwrap().is_none());
    }

    #[test]
    fn neither_a_damaged_log_nor_another_images_log_changes_anything() {
        let dir = tempfile::tempdir().unwrap();
        let (image, image_path, _) = interrupted(dir.path());
        let (before, log) = (std::fs::read(&image_path).unwrap(), std::fs::read(path(&image_path)).unwrap());
        for at in 0..log.len() {
            let mut flipped = log.clone();
            flipped[at] ^= 0x81;
            for damaged in [&log[..at], &flipped] {
                std::fs::write(path(&image_path), damaged).unwrap();
                assert_eq!(resume(&image, &image_path).unwrap(), None, "byte {at}");
            }
        }
        assert_eq!(std::fs::read(&image_path).unwrap(), before);
        std::fs::write(path(&image_path), log).unwrap();
        std::fs::write(&image_path, [9; 4096]).unwrap();
        assert_eq!(resume(&image, &image_path).unwrap(), None);
        assert_eq!(std::fs::read(&image_path).unwrap(), [9; 4096]);
    }
}
