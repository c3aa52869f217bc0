//! An export as the disk of a vhost-user device, with the same limits and counters as over NBD.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use csnap_nbd::export::{Attempt, ErrorKind, Export, ExportError, Zeroing};
use csnap_nbd::meter::Operation as Kind;
use csnap_nbd::shell::space::{SpaceWait, retry};
use csnap_nbd::shell::work::{Change, change_in_parts};
use csnap_proto::limits::MULTI_BLOCK_BYTES;
use csnap_proto::requests::Stall;
use csnap_storage::AlignedBuffer;
use csnap_vhost::{Disk, Operation, Properties};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::exporter::ExportId;
use crate::exporter::lookup::Mode;
use crate::exporter::volume::VolumeExport;

/// The serial number of a guest's disk: 20 hexadecimal digits, which is as many as virtio takes. Guests name their disks by it, so it
/// must never change. It differs between pools because volume ids do.
#[must_use]
pub fn serial_number((volume, snapshot): ExportId) -> String {
    let numbers = [volume.0, snapshot.map_or(0, |epoch| epoch.0)].map(u64::to_le_bytes);
    blake3::hash(numbers.as_flattened()).to_hex()[..20].to_owned()
}

pub(super) struct ExportedDisk<'a> {
    export: &'a VolumeExport,
    /// Reads can be answered from the page cache, and in a single-host pool writes too.
    is_cached: bool,
    space: SpaceWait,
    failed_queue: Mutex<Option<Arc<Stall>>>,
}

impl<'a> ExportedDisk<'a> {
    pub(super) fn new(export: &'a VolumeExport, is_cached: bool) -> Self {
        Self { export, is_cached, space: SpaceWait::default(), failed_queue: Mutex::default() }
    }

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
            Attempt::WouldBlock | Attempt::Failed(ExportError { kind: ErrorKind::NoSpace, .. }) => None,
            Attempt::Failed(error) => Some(Err(error)),
        }
    }

    async fn wait_for(&self, operation: Operation) -> Result<Bytes, ExportError> {
        let (export, space) = (self.export, Some(&self.space));
        match operation {
            Operation::Read { offset, len } => return export.read(offset, len).await,
            Operation::Write { offset, data } => {
                retry(space, export, || export.write(offset, data.clone())).await?
            }
            Operation::Flush => retry(space, export, || export.flush()).await?,
            // The volume would refuse only the last part.
            Operation::Discard { offset, len } | Operation::Zero { offset, len, .. }
                if offset + len > self.size_bytes() =>
            {
                return Err(ExportError::new(ErrorKind::Invalid, "the range ends beyond the disk"));
            }
            Operation::Discard { offset, len } => {
                change_in_parts(export, space, Change::Trim, offset, len).await?
            }
            Operation::Zero { offset, len, may_punch } => {
                let change = Change::Zero(Zeroing { may_punch, fast_only: false });
                change_in_parts(export, space, change, offset, len).await?;
            }
        }
        Ok(Bytes::new())
    }
}

impl Disk for ExportedDisk<'_> {
    fn properties(&self) -> Properties {
        let geometry = self.export.geometry();
        let serial = serial_number((self.export.first_id, geometry.snapshot));
        Properties {
            serial: serial.as_bytes().try_into().expect("it has 20 digits"),
            read_only: geometry.snapshot.is_some(),
            block_bytes: if self.export.mode() == Mode::Multi {
                MULTI_BLOCK_BYTES
            } else {
                self.export.sector_bytes
            },
        }
    }

    fn size_bytes(&self) -> u64 {
        self.export.newest_size_bytes()
    }

    fn admit(&self, bytes: u64) -> Result<(), Duration> {
        self.export.admit(bytes)
    }

    fn waits_for_space(&self) -> bool {
        self.space.is_waiting()
    }

    fn report_failed_queue(&self, why: Option<&str>) {
        *self.failed_queue.lock() = why
            .zip(self.export.meter())
            .map(|(why, meter)| meter.stalls.begin(Stall::FailedQueue(why.to_owned())));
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
