//! The parts of a head that nobody uses yet: what lies behind the volume's end, and all of a clone's own head before the clone is flat.
//!
//! Work there needs no session and no lock, for it does no harm however late it lands: a head only gets longer; a clone's gets what its
//! parent's snapshot holds, which never changes; and only places are punched that nobody will read again.

use std::sync::Arc;

use bytes::Bytes;
use csnap_proto::message::operate::VolumeInfo;
use tokio::task::spawn_blocking;

use super::volume::ClientConfig;
use crate::core::RequestError;
use crate::head::HeadFile;

/// A head, open beside whoever writes its volume. See the module.
#[derive(Debug)]
pub struct SpareHead {
    file: Arc<HeadFile>,
    is_adopted: bool,
}

impl SpareHead {
    /// Opens it.
    ///
    /// # Errors
    /// It is not there, or not the origin that was adopted.
    pub async fn open(config: &ClientConfig, volume: &VolumeInfo) -> Result<Self, RequestError> {
        let (data, geometry) = (config.data(), volume.geometry());
        let file = spawn_blocking(move || HeadFile::open(&data, &geometry, true))
            .await
            .expect("opening does not panic")?;
        Ok(Self { file: Arc::new(file), is_adopted: volume.head.adopted_path().is_some() })
    }

    /// Makes it at least so long, durably. The volume's size is the server's to change.
    ///
    /// # Errors
    /// The file system takes no such file, or an adopted origin is not as large.
    pub async fn extend(&self, size_bytes: u64) -> Result<(), RequestError> {
        let is_adopted = self.is_adopted;
        self.run(move |head| head.extend(size_bytes, is_adopted)).await
    }

    /// Puts what a clone's parent has at `offset` there. Durable after [`Self::sync`].
    ///
    /// # Errors
    /// No space, or the medium failed.
    pub async fn fill(&self, offset: u64, content: Bytes) -> Result<(), RequestError> {
        self.run(move |head| Ok(head.write(offset, &content)?)).await
    }

    /// Gives back the space of `ranges` (offset and length, bytes) that a clone has overwritten before all its snapshots.
    ///
    /// # Errors
    /// The medium failed.
    pub async fn punch(&self, ranges: Vec<(u64, u64)>) -> Result<(), RequestError> {
        self.run(move |head| Ok(ranges.into_iter().try_for_each(|(offset, len)| head.punch(offset, len))?))
            .await
    }

    /// The space that it takes, bytes.
    ///
    /// # Errors
    /// The medium failed.
    pub async fn allocated_bytes(&self) -> Result<u64, RequestError> {
        self.run(HeadFile::allocated_bytes).await
    }

    /// Makes durable what was put there.
    ///
    /// # Errors
    /// The medium failed.
    pub async fn sync(&self) -> Result<(), RequestError> {
        self.run(|head| Ok(head.sync()?)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&HeadFile) -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let head = Arc::clone(&self.file);
        spawn_blocking(move || work(&head)).await.expect("work on a file does not panic")
    }
}
