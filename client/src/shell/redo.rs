//! Keeps the redo file of the writer of a thin volume; what that is for, [`csnap_proto::redo`] says.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use csnap_proto::redo::{CHECKSUM_EXTENSION, Checksum, HEADER_BYTES, bits, runs};
use csnap_proto::{ChunkRange, Epoch};
use parking_lot::Mutex;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Redo {
    notes: Mutex<Option<Notes>>,
    /// The file that says that writes of the last writer were lost, until somebody was told.
    loss: Mutex<Option<PathBuf>>,
}

#[derive(Debug)]
struct Notes {
    path: PathBuf,
    file: File,
    epoch: Epoch,
    checksum_file: File,
    checksum: Option<Checksum>,
    /// A change that the checksum covers and the file still lacks: its epoch, its offset and its bytes.
    unwritten: Option<(Epoch, u64, Vec<u8>)>,
}

impl Redo {
    /// Begins an empty one; before, nothing is kept.
    pub(super) fn open(&self, path: PathBuf) -> io::Result<()> {
        let (checksum_file, file) = (create(&path.with_extension(CHECKSUM_EXTENSION))?, create(&path)?);
        *self.notes.lock() = Some(Notes {
            path,
            file,
            epoch: Epoch::BEFORE_ALL,
            checksum_file,
            checksum: None,
            unwritten: None,
        });
        Ok(())
    }

    /// Looks whether the agent has left this file: see [`csnap_proto::redo::lost_name`].
    pub(super) fn find_loss(&self, path: PathBuf) {
        *self.loss.lock() = path.exists().then_some(path);
    }

    pub(super) fn has_loss(&self) -> bool {
        self.loss.lock().as_ref().is_some_and(|path| path.exists())
    }

    /// The next writer need not be told of that. If the file stays, it is told once too often.
    pub(super) fn forget_loss(&self) {
        if let Some(path) = self.loss.lock().take() {
            let _ = std::fs::remove_file(path);
        }
    }

    /// These chunks lie in the layer of that epoch, as a whole. None of an earlier one is still to be told.
    pub(super) fn note(&self, epoch: Epoch, raised: ChunkRange) -> io::Result<()> {
        self.notes.lock().as_mut().map_or(Ok(()), |notes| notes.add(epoch, raised))
    }

    /// Nobody needs the file, for the server has ended the session; or nobody may have it.
    pub(super) fn remove(&self) {
        if let Some(notes) = self.notes.lock().take()
            && let Err(error) = remove_if_same(&notes.path, &notes.file)
                .and(remove_if_same(&notes.path.with_extension(CHECKSUM_EXTENSION), &notes.checksum_file))
        {
            tracing::warn!(redo = %notes.path.display(), %error, "cannot remove a redo file");
        }
    }
}

pub(super) fn create(path: &Path) -> io::Result<File> {
    std::fs::create_dir_all(path.parent().expect("it is named after a process"))?;
    // Another attachment of this process may still hold the one that is there, and will remove it.
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = File::options().read(true).write(true).create_new(true).open(path)?;
    give_to_daemons(path)?;
    Ok(file)
}

/// A later attachment may have a file of its own at `path` by now.
pub(super) fn remove_if_same(path: &Path, file: &File) -> io::Result<()> {
    let is_ours = std::fs::metadata(path)?.ino() == file.metadata()?.ino();
    if is_ours { std::fs::remove_file(path) } else { Ok(()) }
}

/// Whoever runs a command as root must not lock the daemons out: the file and the directories of redo files above it belong to
/// whom the directory of the agent's socket belongs to.
fn give_to_daemons(path: &Path) -> io::Result<()> {
    let mut ours = path.ancestors().take(3);
    let Some(owner) = path.ancestors().nth(3).and_then(|dir| dir.metadata().ok()) else { return Ok(()) };
    ours.try_for_each(|path| match path.metadata()?.uid() == owner.uid() {
        true => Ok(()),
        false => chown(path, Some(owner.uid()), Some(owner.gid())),
    })
}

impl Notes {
    fn add(&mut self, epoch: Epoch, raised: ChunkRange) -> io::Result<()> {
        self.finish_change()?;
        let (first, mut added) = bits(raised);
        let mut all = vec![0; added.len()];
        if epoch == self.epoch {
            self.file.read_at(&mut all, HEADER_BYTES + first)?;
        }
        for (added, all) in added.iter_mut().zip(&mut all) {
            (*added, *all) = (*added & !*all, *added | *all);
        }
        let mut fresh = Vec::new();
        runs(&added, first * 8, &mut fresh);
        let checksum = Checksum::after(self.checksum, epoch, raised, &fresh);
        self.checksum_file.write_all_at(&checksum.encode(), 0)?;
        (self.checksum, self.unwritten) = (Some(checksum), Some((epoch, HEADER_BYTES + first, all)));
        self.finish_change()
    }

    fn finish_change(&mut self) -> io::Result<()> {
        let Some((epoch, offset, bytes)) = &self.unwritten else { return Ok(()) };
        if *epoch != self.epoch {
            self.file.set_len(0)?;
            self.file.write_all_at(&epoch.0.to_le_bytes(), 0)?;
            self.epoch = *epoch;
        }
        self.file.write_all_at(bytes, *offset)?;
        self.unwritten = None;
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]
mod tests {
    use csnap_proto::{Chunk, redo};

    use super::*;

    #[test]
    fn what_was_raised_in_the_last_epoch_is_found_in_the_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("redo/boot/notes");
        let run = |first, count| ChunkRange { first: Chunk(first), count };
        let redo = Redo::default();
        redo.note(Epoch(1), run(0, 1)).expect("nothing is kept yet");
        redo.open(path.clone()).expect("a new directory");
        redo.note(Epoch(2), run(900, 1)).expect("there is room");
        for raised in [run(3, 2), run(6, 10), run(4, 3)] {
            redo.note(Epoch(3), raised).expect("there is room");
        }
        let noted = std::fs::read(&path).expect("a file");
        let (header, bits) = noted.split_at(8);
        let mut runs = Vec::new();
        redo::runs(bits, 0, &mut runs);
        assert_eq!((header, &runs[..]), (&3u64.to_le_bytes()[..], &[run(3, 13)][..]));
        let checksum = std::fs::read(path.with_extension(CHECKSUM_EXTENSION)).expect("a file");
        assert!(Checksum::decode(&checksum).expect("it is intact").verify(runs).is_some());
        redo.remove();
        assert!(!path.exists());
    }
}
