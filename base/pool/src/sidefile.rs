//! Small files beside the journal: the secret, `pool.toml`, the catalogue and the adoption files. Each is written whole under a private
//! name, then moved into place.

use csnap_proto::Term;
use csnap_storage::{Access, BLOCK_BYTES, Result, Storage, StorageError};

use crate::sums::remove;

/// Bytes that are read or written at once.
const PIECE_BYTES: usize = 1 << 20;

/// A file that has no public name yet.
pub struct Draft<'a, S: Storage> {
    storage: &'a S,
    file: S::File,
    private: String,
    path: &'a str,
}

impl<'a, S: Storage> Draft<'a, S> {
    /// Begins the file that the server of `term` will put at `path`.
    pub async fn begin(storage: &'a S, path: &'a str, term: Term) -> Result<Self> {
        let private = format!("{path}.{term}.tmp");
        remove(storage, &private).await?;
        Ok(Self { storage, file: storage.create(&private).await?, private, path })
    }

    pub(crate) async fn inode(&self) -> Result<u64> {
        Ok(self.storage.stat_file(&self.file).await?.identity.inode)
    }

    /// Writes `content`, padded with newlines to whole blocks, and replaces the file at the path. The caller syncs the directory.
    pub async fn replace(self, content: Vec<u8>) -> Result<()> {
        self.fill(content).await?;
        self.storage.rename(&self.private, self.path).await
    }

    /// The same, but a file that is at the path stays.
    pub async fn create(self, content: Vec<u8>) -> Result<()> {
        self.fill(content).await?;
        let linked = self.storage.link(&self.private, self.path).await;
        remove(self.storage, &self.private).await?;
        linked.or_else(ignore_existing)
    }

    async fn fill(&self, mut content: Vec<u8>) -> Result<()> {
        content.resize(content.len().next_multiple_of(BLOCK_BYTES), b'\n');
        let written = async {
            for (piece, offset) in content.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
                self.storage.write(&self.file, offset, piece.to_vec().into()).await?;
            }
            self.storage.sync(&self.file).await
        };
        let written = written.await;
        if written.is_err() {
            let _ = self.storage.unlink(&self.private).await;
        }
        written
    }
}

/// The content of a file, with its padding; `None` if there is no such file, or it is longer than `bytes_max`.
pub async fn read<S: Storage>(storage: &S, path: &str, bytes_max: usize) -> Result<Option<Vec<u8>>> {
    let file = match storage.open(path, Access::Read).await {
        Err(StorageError::NotFound { .. }) => return Ok(None),
        file => file?,
    };
    let mut content = Vec::new();
    while content.len() <= bytes_max {
        let piece = storage.read(&file, content.len() as u64, PIECE_BYTES).await?;
        content.extend_from_slice(&piece);
        if piece.len() < PIECE_BYTES {
            break;
        }
    }
    Ok(Some(content).filter(|content| content.len() <= bytes_max))
}

/// Opens a directory at the pool's root, and creates it if it is missing.
pub async fn directory<S: Storage>(storage: &S, path: &str) -> Result<S::Dir> {
    match storage.open_dir(path).await {
        Err(StorageError::NotFound { .. }) => {}
        opened => return opened,
    }
    let root = storage.open_dir("").await?;
    storage.create_dir(path).await.or_else(ignore_existing)?;
    storage.sync_dir(&root).await?;
    storage.open_dir(path).await
}

/// The names in a directory that may be missing.
pub async fn list<S: Storage>(storage: &S, path: &str) -> Result<Vec<String>> {
    match storage.list(path).await {
        Err(StorageError::NotFound { .. }) => Ok(Vec::new()),
        names => names,
    }
}

fn ignore_existing(error: StorageError) -> Result<()> {
    if matches!(error, StorageError::Exists { .. }) { Ok(()) } else { Err(error) }
}
