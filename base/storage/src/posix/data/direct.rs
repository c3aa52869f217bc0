//! Direct writes of any byte range. A block that is written in part is read, changed and written back.

use bytes::Bytes;
use rustix::io::Errno;

use super::BLOCK;
use crate::posix::operation::{Operation, WriteJob};
use crate::posix::{PosixFile, PosixStorage};
use crate::{AlignedBuffer, BLOCK_BYTES, Result, Storage, StorageError};

/// A volume's size is a multiple of this.
const SECTOR_BYTES: usize = 512;

/// The caller holds the range's lock.
pub(super) async fn write(storage: &PosixStorage, file: &PosixFile, offset: u64, data: Bytes) -> Result<()> {
    if (offset | data.len() as u64).is_multiple_of(BLOCK) {
        return submit(file, offset, data).await;
    }
    Box::pin(read_modify_write(storage, file, offset, &data)).await
}

async fn submit(file: &PosixFile, offset: u64, data: Bytes) -> Result<()> {
    file.submit("write", Operation::Write(WriteJob::new(file.clone(), offset, data))).await.map(drop)
}

async fn read_modify_write(storage: &PosixStorage, file: &PosixFile, offset: u64, data: &[u8]) -> Result<()> {
    let skip = usize::try_from(offset % BLOCK).expect("less than a block");
    let (start, end) = (offset - skip as u64, skip + data.len());
    let mut len = end.next_multiple_of(BLOCK_BYTES);
    let mut buffer = AlignedBuffer::new(len);
    let last = len - BLOCK_BYTES;
    let first_is_partial = skip > 0 && last > 0;
    let last_is_partial = end < len || (skip > 0 && last == 0);
    for at in first_is_partial.then_some(0).into_iter().chain(last_is_partial.then_some(last)) {
        let old = storage.read(file, start + at as u64, BLOCK_BYTES).await?;
        buffer.as_mut_slice()[at..][..old.len()].copy_from_slice(&old);
        if at == last && !old.is_empty() {
            // A file that ends within this block keeps its size.
            len = end.max(last + old.len()).next_multiple_of(SECTOR_BYTES);
        }
    }
    buffer.as_mut_slice()[skip..end].copy_from_slice(data);
    let blocks = buffer.freeze();
    match submit(file, start, blocks.slice(..len)).await {
        // The disk has 4 KiB sectors, so the file is padded to a whole block.
        Err(StorageError::Io { errno, .. }) if errno == Errno::INVAL.raw_os_error() && len < blocks.len() => {
            submit(file, start, blocks).await
        }
        written => written,
    }
}
