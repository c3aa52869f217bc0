//! Redo files of this node's writers of thin volumes; what they are for, [`csnap_proto::redo`] says.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap_proto::limits::{CHUNKS_PER_MESSAGE_MAX, RANGES_PER_MESSAGE_MAX};
use csnap_proto::redo;
use csnap_proto::{Chunk, ChunkRange, Epoch, InstanceId, Layer};
use csnap_storage::posix::boot_id;
use csnap_storage::{Access, Storage, StorageError, VolumeStorage};
use csnap_transport::whole;
use tracing::warn;

use crate::core::{Redo, ThinHead};

/// Read at a time, bytes: the bits of 8 million chunks.
const PIECE_BYTES: usize = 1 << 20;

/// Those of this boot.
#[derive(Clone, Debug)]
pub(super) struct RedoFiles {
    dir: PathBuf,
}

impl RedoFiles {
    /// Removes those of earlier boots.
    pub(super) fn open(agent_sock: &Path) -> Self {
        let (all, boot) = (redo::directory(agent_sock), boot_id().unwrap_or_default());
        let boots = std::fs::read_dir(&all).into_iter().flatten().flatten();
        for old in boots.filter(|entry| entry.file_name() != boot.as_str()) {
            if let Err(error) = std::fs::remove_dir_all(old.path()) {
                warn!("cannot remove {}: {error}", old.path().display());
            }
        }
        Self { dir: all.join(boot) }
    }

    /// What a dead writer's file says, once the layer that it speaks of is durable.
    pub(super) async fn read(&self, pool: &Path, head: ThinHead) -> anyhow::Result<Redo> {
        let path = self.dir.join(redo::file_name(head.writer, head.volume));
        let noted = path.clone();
        let (epoch, runs) = match tokio::task::spawn_blocking(move || read_verified(&noted)).await? {
            // It died before it had one, or the machine was restarted.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            // The writer's mark stays, and reports the loss.
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                warn!("{} fails its checksum: unflushed writes to that volume are lost", path.display());
                return Ok(None);
            }
            found => found.with_context(|| format!("cannot read {}", path.display()))?,
        };
        if runs.is_empty() {
            return Ok(None);
        }
        let layer = Layer { volume: head.volume, epoch };
        let storage = super::pool::open(pool, false).await?;
        let file = match storage.open(&layer.path(), Access::Read).await {
            // Its epoch is long over, and the server has removed what nobody needed.
            Err(StorageError::NotFound { .. })
                if storage.stat(&Layer::head(head.volume).path()).await.is_ok() =>
            {
                return Ok(None);
            }
            file => file.with_context(|| format!("pool {}", pool.display()))?,
        };
        if let Err(error) = storage.sync(&file).await {
            // Some of it may be lost, and another sync would not say so: nobody may tell the server that it is there.
            let gone = std::fs::rename(&path, self.dir.join(redo::lost_name(head.volume)))
                // The guest's next flush reports this loss, so it may reconnect.
                .map(|()| drop(self.remove_mark(head)))
                .or_else(|_| std::fs::remove_file(&path));
            storage.forget_unwritten(&file).await;
            gone.with_context(|| format!("cannot remove {}", path.display()))?;
            return Err(error)
                .with_context(|| format!("cannot sync {}: unflushed writes are lost", layer.path()));
        }
        Ok(Some((layer, messages(&runs))))
    }

    /// The server has recorded this writer's unflushed writes, so its guests may reconnect.
    pub(super) fn remove_mark(&self, head: ThinHead) -> std::io::Result<()> {
        let redo = self.dir.join(redo::file_name(head.writer, head.volume));
        match std::fs::remove_file(redo.with_extension(redo::MARK_EXTENSION)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// The server has ended this process's sessions. Only the marks of lost writes stay.
    pub(super) fn remove_of(&self, writer: InstanceId) {
        let files = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let name = writer.to_string();
        for file in files.filter(|file| file.file_name().to_string_lossy().starts_with(&name)) {
            if !marks_a_loss(&file.path())
                && let Err(error) = std::fs::remove_file(file.path())
            {
                warn!("cannot remove {}: {error}", file.path().display());
            }
        }
    }
}

fn marks_a_loss(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == redo::MARK_EXTENSION)
        && whole::file(path).is_ok_and(|mark| redo::marked_time(&mark).is_some())
}

fn read_verified(path: &Path) -> std::io::Result<(Epoch, Vec<ChunkRange>)> {
    let (epoch, runs) = read(&mut File::open(path)?)?;
    let checksum = match whole::file(path.with_extension(redo::CHECKSUM_EXTENSION)) {
        // The writer was of an earlier release.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok((epoch, runs)),
        checksum => checksum?,
    };
    if checksum.is_empty() && runs.is_empty() {
        return Ok((epoch, runs));
    }
    redo::Checksum::decode(&checksum)
        .and_then(|checksum| checksum.verify(runs))
        .ok_or(ErrorKind::InvalidData.into())
}

fn read(file: &mut File) -> std::io::Result<(Epoch, Vec<ChunkRange>)> {
    let mut header = [0; size_of::<u64>()];
    let mut runs = Vec::new();
    match file.read_exact(&mut header) {
        // Nothing was noted yet.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok((Epoch::BEFORE_ALL, runs)),
        read => read?,
    }
    let (mut piece, mut first) = (Vec::with_capacity(PIECE_BYTES), 0);
    while file.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece)? > 0 {
        redo::runs(&piece, first, &mut runs);
        first += piece.len() as u64 * 8;
        piece.clear();
    }
    Ok((Epoch(u64::from_le_bytes(header)), runs))
}

/// As much in each as a message may have.
fn messages(runs: &[ChunkRange]) -> Vec<Vec<ChunkRange>> {
    let (mut messages, mut left): (Vec<Vec<ChunkRange>>, u64) = (Vec::new(), 0);
    for run in runs {
        let mut at = run.first;
        while at < run.end() {
            if left == 0 || messages.last().is_none_or(|last| last.len() == RANGES_PER_MESSAGE_MAX) {
                messages.push(Vec::new());
                left = CHUNKS_PER_MESSAGE_MAX;
            }
            let count = left.min(run.end().0 - at.0);
            messages.last_mut().expect("there is one").push(ChunkRange { first: at, count });
            left -= count;
            at = Chunk(at.0 + count);
        }
    }
    messages
}

#[cfg(test)]
mod tests {
    use csnap_proto::VolumeId;

    use super::*;

    #[tokio::test]
    async fn a_dead_writers_file_is_read_when_its_layer_is_durable() {
        let dir = tempfile::tempdir().expect("a directory");
        let (sock, pool) = (dir.path().join("agent.sock"), dir.path().join("pool"));
        let old = redo::directory(&sock).join("another boot");
        std::fs::create_dir_all(&old).expect("fresh");
        let files = RedoFiles::open(&sock);
        assert!(!old.exists());
        let head = ThinHead { writer: InstanceId([7; 16]), volume: VolumeId(5) };
        assert_eq!(files.read(&pool, head).await.expect("no file is nothing to say"), None);

        let run = ChunkRange { first: Chunk(20), count: CHUNKS_PER_MESSAGE_MAX + 3 };
        let (byte, bits) = redo::bits(run);
        let mut noted = 2u64.to_le_bytes().to_vec();
        noted.resize(noted.len() + usize::try_from(byte).expect("few"), 0);
        noted.extend(bits);
        std::fs::create_dir_all(&files.dir).expect("fresh");
        let path = files.dir.join(redo::file_name(head.writer, head.volume));
        std::fs::write(&path, noted).expect("fresh");
        assert!(files.read(&pool, head).await.is_err(), "the pool is missing");
        let layer = Layer { volume: head.volume, epoch: Epoch(2) };
        std::fs::create_dir_all(pool.join("head")).expect("fresh");
        File::create(pool.join(Layer::head(head.volume).path())).expect("fresh");
        assert_eq!(files.read(&pool, head).await.expect("a layer that was removed holds nobody up"), None);
        File::create(pool.join(layer.path())).expect("fresh");
        let first = ChunkRange { count: CHUNKS_PER_MESSAGE_MAX, ..run };
        let rest = ChunkRange { first: first.end(), count: 3 };
        let found = files.read(&pool, head).await.expect("all is there");
        assert_eq!(found, Some((layer, vec![vec![first], vec![rest]])));
        files.remove_of(InstanceId([8; 16]));
        assert!(path.exists());
        files.remove_of(head.writer);
        assert!(!path.exists());
    }
}
