//! Reads and writes a volume, without NBD.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use csnap_client::Volume;
use csnap_proto::Target;

use crate::cluster::Cluster;
use crate::error::{Result, fail};
use crate::{copy, instance, keys};

/// An open volume or snapshot. Requests may have any alignment, and any number can run at once.
///
/// Dropping it has the effect of [`Self::close`], in the background and without reporting an error.
#[derive(Debug)]
pub struct Disk(Arc<Volume>);

impl Cluster {
    /// Opens a volume as its only writer, or a snapshot for reading. Fails with [`Code::Busy`](crate::Code::Busy) if the volume is attached.
    ///
    /// ```no_run
    /// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
    /// let disk = cluster.open(&"vm1@monday".parse()?).await?;
    /// let boot_sector = disk.read(0, 512).await?;
    /// disk.close().await?;
    /// # Ok(()) }
    /// ```
    pub async fn open(&self, target: &Target) -> Result<Disk> {
        let mut session = self.session().await?;
        let opened = async {
            let mut config = session.attach_config_as(instance::of_disks()?).await?;
            config.demands_checksums = false;
            Box::pin(keys::attach_unlocked(&mut session, &config, target)).await
        };
        let opened = opened.await;
        session.finish(opened).await.map(Disk)
    }
}

impl Disk {
    /// The longest read or write.
    pub const REQUEST_BYTES_MAX: usize = 32 << 20;

    /// The current size. A volume can grow while it is open.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    /// Reads exactly `len` bytes.
    pub async fn read(&self, offset: u64, len: usize) -> Result<Bytes> {
        check_length(len)?;
        if len == 0 { Ok(Bytes::new()) } else { convert(self.0.read(offset, len).await) }
    }

    /// Writes all of `data`. It is durable after the next [`Self::flush`]. Concurrent writes to one range are applied in any order.
    pub async fn write(&self, offset: u64, data: impl Into<Bytes>) -> Result<()> {
        let data = data.into();
        check_length(data.len())?;
        if data.is_empty() { Ok(()) } else { convert(self.0.write(offset, data, false).await) }
    }

    /// Makes a range read as zeros, and frees its space where the storage can.
    pub async fn write_zeroes(&self, range: Range<u64>) -> Result<()> {
        self.check_inside(&range)?;
        Ok(copy::zero(&self.0, range).await?)
    }

    /// Makes every completed write durable.
    pub async fn flush(&self) -> Result<()> {
        convert(self.0.flush().await)
    }

    /// The parts of a range that may hold data, in order. The rest reads as zeros.
    pub async fn data_ranges(&self, range: Range<u64>) -> Result<Vec<Range<u64>>> {
        self.check_inside(&range)?;
        let data = copy::data_between(&self.0, range.start, range.end).await?;
        Ok(data.into_iter().map(|(offset, length)| offset..offset + length).collect())
    }

    /// Flushes, and releases the volume. It is released even if the flush fails.
    pub async fn close(self) -> Result<()> {
        convert(self.0.release().await)
    }

    fn check_inside(&self, Range { start, end }: &Range<u64>) -> Result<()> {
        if start > end || *end > self.size_bytes() {
            fail!(
                Invalid,
                "the range {start}..{end} is not within the {} bytes of {}",
                self.size_bytes(),
                self.0.target()
            );
        }
        Ok(())
    }
}

fn check_length(len: usize) -> Result<()> {
    if len > Disk::REQUEST_BYTES_MAX {
        fail!(Invalid, "a request has at most {} bytes, not {len}", Disk::REQUEST_BYTES_MAX);
    }
    Ok(())
}

fn convert<T>(result: Result<T, csnap_client::RequestError>) -> Result<T> {
    Ok(result.map_err(anyhow::Error::from)?)
}
