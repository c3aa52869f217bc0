//! Restores a backup to an image file.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use csnap_backup::core::{Piece, Reader};
use csnap_proto::Target;
use futures_util::TryStreamExt;
use rustix::fs::{Advice, fadvise};
use tokio::task::spawn_blocking;

use super::catalog::find;
use super::handle::{Repository, target_of};
use crate::draft::{Draft, publish_new};
use crate::error::{Result, fail};

/// After this much, the kernel is told to write the file out and to drop it from the page cache, so that the final sync is short.
const WRITEBACK_BYTES: usize = 16 << 20;

impl Repository {
    /// Writes one snapshot as a new, sparse raw image, and returns which snapshot that was. The file appears only when it is complete.
    pub async fn restore_to_file(&self, backup: &str, file: &Path) -> Result<Target> {
        if file.symlink_metadata().is_ok() {
            fail!(Exists, "{} exists; choose another name, or delete it first", file.display());
        }
        let history = self.history().await?;
        let found = find(&history, backup)?;
        let target = target_of(found.image);
        let write = async {
            self.write_image(&self.named(self.core.reader(found.id, found.image).await)?, file).await?;
            crate::backup::record_as_raw(file, &target)
        };
        self.reading(vec![found.id], write)
            .await
            .with_context(|| format!("cannot restore {target} to {}", file.display()))?;
        Ok(target)
    }

    async fn write_image(&self, reader: &Reader, path: &Path) -> anyhow::Result<()> {
        let path = std::path::absolute(path)?;
        let draft = Draft::new(path.parent().context("it is not the name of a file")?)?;
        let file: Arc<File> = Arc::new(draft.file().try_clone()?);
        file.set_len(reader.size_bytes())?;
        let (mut pieces, progress) = (reader.pieces(None), self.cluster.events.progress(reader.size_bytes()));
        let mut dirty_bytes = 0;
        while let Some(piece) = self.named(pieces.try_next().await)? {
            let (Piece::Data(offset, data), file) = (piece, file.clone()) else { continue };
            let starts_writeback = dirty_bytes >= WRITEBACK_BYTES;
            dirty_bytes = data.len() + if starts_writeback { 0 } else { dirty_bytes };
            let write = move || {
                if starts_writeback {
                    let _ = fadvise(&file, 0, None, Advice::DontNeed);
                }
                file.write_all_at(&data, offset)
            };
            spawn_blocking(write).await??;
            progress.advance_to(offset);
        }
        spawn_blocking(move || file.sync_all()).await??;
        Ok(publish_new(draft.into_named()?, &path).map(drop)?)
    }
}
