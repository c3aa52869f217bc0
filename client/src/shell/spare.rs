//! The parts of a head that nobody uses yet: what lies behind the volume's end, and all of a clone's own head before the clone is flat.
//!
//! Work there needs no session and no lock, for it does no harm however late it lands: a head only gets longer; a clone's gets what its
//! parent's snapshot holds, which never changes; and only places are punched that nobody will read again.

use bytes::Bytes;
use csnap_proto::message::operate::VolumeInfo;
use csnap_storage::pool::PoolStorage;
use csnap_storage::posix::Backend;

use super::config::{ClientConfig, Reactor};
use crate::core::RequestError;
use crate::files::DataFile;

/// A head, open beside whoever writes its volume. See the module.
#[derive(derive_more::Debug)]
#[debug("SpareHead")]
pub struct SpareHead {
    file: DataFile<PoolStorage>,
    is_adopted: bool,
}

impl SpareHead {
    /// Opens it.
    ///
    /// # Errors
    /// It is not there, is truncated, or is not the origin that was adopted.
    pub async fn open(config: &ClientConfig, volume: &VolumeInfo) -> Result<Self, RequestError> {
        let (pool, geometry) =
            (config.open_pool(&Reactor::current(Backend::Threads)?).await?, volume.geometry());
        config.check_size(&geometry)?;
        let file = DataFile::open_head(&pool, &geometry, true).await?;
        file.check_length(&geometry).await?;
        Ok(Self { file, is_adopted: volume.head.adopted_path().is_some() })
    }

    /// Makes it at least so long, durably. The volume's size is the server's to change.
    ///
    /// # Errors
    /// The file system takes no such file, or an adopted origin is not as large.
    pub async fn extend(&self, size_bytes: u64) -> Result<(), RequestError> {
        Ok(self.file.extend(size_bytes, self.is_adopted).await?)
    }

    /// Puts what a clone's parent has at `offset` there. Durable after [`Self::sync`].
    ///
    /// # Errors
    /// No space, or the medium failed.
    pub async fn fill(&self, offset: u64, content: Bytes) -> Result<(), RequestError> {
        Ok(self.file.write(offset, content).await?)
    }

    /// Gives back the space of `ranges` (offset and length, bytes) that a clone has overwritten before all its snapshots.
    ///
    /// # Errors
    /// The medium failed.
    pub async fn punch(&self, ranges: Vec<(u64, u64)>) -> Result<(), RequestError> {
        for (offset, len) in ranges {
            self.file.discard(offset..offset + len).await?;
        }
        Ok(())
    }

    /// The space that it takes, bytes.
    ///
    /// # Errors
    /// The medium failed.
    pub async fn allocated_bytes(&self) -> Result<u64, RequestError> {
        Ok(self.file.allocated_bytes().await?)
    }

    /// Makes durable what was put there.
    ///
    /// # Errors
    /// The medium failed.
    pub async fn sync(&self) -> Result<(), RequestError> {
        Ok(self.file.sync().await?)
    }
}
