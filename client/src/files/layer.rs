//! The active layer of a thin volume: the file that takes the writes of the current epoch.
//!
//! Invariant: a layer gets its length only when its name is durable. One without a length and a length record was never written, and is
//! created anew, because a second sync of the directory would not report that the first one failed.

use std::sync::Arc;

use csnap_proto::Layer;
use csnap_storage::{Access, StorageError, VolumeStorage, lengths};
use tokio::sync::OnceCell;

use super::{Canary, DataFile, Files};
use crate::core::IoFailure;

/// The directory of heads and layers.
const HEADS: &str = "head";

pub(super) struct ActiveLayer<S: VolumeStorage> {
    pub(super) id: Layer,
    /// Stays open once it is: the kernel reports lost writes only to descriptors that were open at the time.
    pub(super) file: OnceCell<Arc<DataFile<S>>>,
}

impl<S: VolumeStorage> ActiveLayer<S> {
    pub(super) fn new(id: Layer) -> Self {
        Self { id, file: OnceCell::new() }
    }
}

impl<S: VolumeStorage> Files<S> {
    /// The layer's file, if some writer has created it.
    pub(super) async fn find_layer<'a>(
        &self,
        layer: &'a ActiveLayer<S>,
    ) -> Result<Option<&'a DataFile<S>>, IoFailure> {
        let find = || async {
            match self.open_existing(layer.id).await {
                Ok(Some(file)) => Ok(Arc::new(file)),
                Ok(None) | Err(StorageError::NotFound { .. }) => Err(None),
                Err(error) => Err(Some(error.into())),
            }
        };
        match layer.file.get_or_try_init(find).await {
            Ok(file) => Ok(Some(file)),
            Err(failure) => failure.map_or(Ok(None), Err),
        }
    }

    /// The layer's file, created if need be. The server lets only one writer create it.
    pub(super) async fn make_layer<'a>(
        &self,
        layer: &'a ActiveLayer<S>,
    ) -> Result<&'a DataFile<S>, IoFailure> {
        if let Some(file) = layer.file.get() {
            return Ok(file);
        }
        let made = layer.file.get_or_try_init(|| async { self.create(layer.id).await.map(Arc::new) });
        Ok(Box::pin(made).await?)
    }

    async fn create(&self, layer: Layer) -> Result<DataFile<S>, StorageError> {
        let (storage, path) = (&self.storage, layer.path());
        let heads = storage.open_dir(HEADS).await?;
        // Unlike a lookup, a create is never answered from this host's cache.
        let file = match storage.create_data(&path).await {
            Err(StorageError::Exists { .. }) => match self.open_existing(layer).await? {
                Some(file) => return Ok(file),
                None => {
                    storage.unlink(&path).await?;
                    storage.create_data(&path).await?
                }
            },
            created => created?,
        };
        // The layer has existed before, so all of its data is lost.
        let recorded = lengths::recorded(storage, layer).await?;
        if recorded > 0 {
            let file = DataFile::new(storage, file, path, Some(layer));
            file.expect_length(0, recorded);
            return Ok(file);
        }
        if self.canary != Some(Canary::SkipDirectorySync) {
            storage.sync_dir(&heads).await?;
        }
        let size_bytes = self.state().size_bytes;
        storage.set_len(&file, size_bytes).await?;
        storage.sync(&file).await?;
        let file = DataFile::new(storage, file, path, Some(layer));
        file.record_length(size_bytes).await;
        self.read_locally_if_sole_writer(&file);
        Ok(file)
    }

    /// `None` if the file never had a length.
    async fn open_existing(&self, layer: Layer) -> Result<Option<DataFile<S>>, StorageError> {
        let file = self.storage.open_data(&layer.path(), Access::ReadWrite).await?;
        let recorded = lengths::recorded(&self.storage, layer).await?;
        let length = self.storage.stat_file(&file).await?.size_bytes;
        if length == 0 && recorded == 0 {
            return Ok(None);
        }
        let file = DataFile::new(&self.storage, file, layer.path(), Some(layer));
        file.expect_length(length, recorded);
        self.read_locally_if_sole_writer(&file);
        if self.canary == Some(Canary::TrustLength) {
            return Ok(Some(file));
        }
        // The sync of its creator may have failed. A failure here may be about the last writer's data, so the guest learns of it from
        // its next flush: a failed attach it would just repeat.
        if file.sync_with_length().await.is_err() {
            file.forget_unwritten().await;
        } else {
            file.record_length(length).await;
        }
        Ok(Some(file))
    }
}
