//! An export as the disk of a vhost-user device, with the same limits and counters as over NBD.

use std::time::Duration;

use bytes::Bytes;
use csnap_proto::limits::MULTI_BLOCK_BYTES;
use csnap_storage::AlignedBuffer;
use csnap_vhost::{Disk, Operation, Properties};
use tokio::time::Instant;

use crate::export::{Attempt, Export, ExportError, Zeroing};
use crate::exporter::lookup::Mode;
use crate::exporter::volume::VolumeExport;
use crate::meter::Operation as Kind;
use crate::shell::work::{Change, change_in_parts};

pub(super) struct ExportedDisk<'a> {
    pub(super) export: &'a VolumeExport,
    /// Requests can be answered from the page cache.
    pub(super) is_cached: bool,
}

impl ExportedDisk<'_> {
    fn attempt(&self, operation: &Operation) -> Option<Result<Bytes, ExportError>> {
        let (attempt, data) = match operation {
            Operation::Read { offset, len } if self.is_cached => {
                let mut data = AlignedBuffer::recycled(*len);
                (self.export.try_read(*offset, data.as_mut_slice()), data.freeze())
            }
            Operation::Write { offset, data } if self.is_cached => {
                (self.export.try_write(*offset, data), Bytes::new())
            }
            _ => return None,
        };
        match attempt {
            Attempt::Done => Some(Ok(data)),
            Attempt::WouldBlock => None,
            Attempt::Failed(error) => Some(Err(error)),
        }
    }

    async fn wait_for(&self, operation: Operation) -> Result<Bytes, ExportError> {
        match operation {
            Operation::Read { offset, len } => return self.export.read(offset, len).await,
            Operation::Write { offset, data } => self.export.write(offset, data).await?,
            Operation::Flush => self.export.flush().await?,
            Operation::Discard { offset, len } => {
                change_in_parts(self.export, Change::Trim, offset, len).await?
            }
            Operation::Zero { offset, len, may_punch } => {
                let change = Change::Zero(Zeroing { may_punch, fast_only: false });
                change_in_parts(self.export, change, offset, len).await?;
            }
        }
        Ok(Bytes::new())
    }
}

impl Disk for ExportedDisk<'_> {
    fn properties(&self) -> Properties {
        let geometry = self.export.geometry();
        let numbers = [geometry.volume.0, geometry.snapshot.map_or(0, |epoch| epoch.0)].map(u64::to_le_bytes);
        Properties {
            serial: *blake3::hash(numbers.as_flattened())
                .to_hex()
                .as_bytes()
                .first_chunk()
                .expect("a hash is longer"),
            read_only: geometry.snapshot.is_some(),
            block_bytes: if self.export.mode() == Mode::Multi { MULTI_BLOCK_BYTES } else { 512 },
        }
    }

    fn size_bytes(&self) -> u64 {
        self.export.newest_size_bytes()
    }

    fn admit(&self, bytes: u64) -> Result<(), Duration> {
        self.export.admit(bytes)
    }

    async fn execute(&self, operation: Operation) -> Option<Bytes> {
        let (kind, bytes) = match &operation {
            Operation::Read { len, .. } => (Kind::Read, *len as u64),
            Operation::Write { data, .. } => (Kind::Write, data.len() as u64),
            Operation::Flush => (Kind::Flush, 0),
            Operation::Discard { len, .. } | Operation::Zero { len, .. } => (Kind::Discard, *len),
        };
        let began = Instant::now();
        let result = match self.attempt(&operation) {
            Some(result) => result,
            None => self.wait_for(operation).await,
        };
        if let Some(meter) = self.export.meter() {
            meter.count(kind, result.is_ok().then_some(bytes), began.elapsed());
        }
        result.ok()
    }
}
