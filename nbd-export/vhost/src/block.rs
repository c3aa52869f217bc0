//! The block device of virtio (version 1.2, section 5.2): its features, its configuration and its requests.

use std::mem::offset_of;
use std::ops::Range;

use bytes::Bytes;
use csnap_storage::AlignedBuffer;
use virtio_bindings::virtio_blk::{self as blk, virtio_blk_config as Config};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};

use crate::disk::{Operation, Properties, Result, require};
use crate::memory::Memory;
use crate::ring::{Buffer, Chain};

const SECTOR: u64 = 512;
const HEADER_BYTES: u64 = 16;

/// As many as the protocol can number.
pub(crate) const QUEUES_MAX: u16 = 256;

/// With a header and a status, a request fits QEMU's default ring.
const SEGMENTS_MAX: u32 = 126;
const SEGMENT_BYTES_MAX: u32 = 256 << 10;
const TRANSFER_BYTES_MAX: u64 = 32 << 20;

/// Of one discard or zeroing: 1 GiB.
const RANGE_SECTORS_MAX: u32 = 1 << 21;

pub(crate) fn features(disk: &Properties) -> u64 {
    let bits = [
        VIRTIO_F_VERSION_1,
        VIRTIO_RING_F_EVENT_IDX,
        VIRTIO_RING_F_INDIRECT_DESC,
        blk::VIRTIO_BLK_F_SIZE_MAX,
        blk::VIRTIO_BLK_F_SEG_MAX,
        blk::VIRTIO_BLK_F_BLK_SIZE,
        blk::VIRTIO_BLK_F_FLUSH,
        blk::VIRTIO_BLK_F_MQ,
        blk::VIRTIO_BLK_F_DISCARD,
        blk::VIRTIO_BLK_F_WRITE_ZEROES,
    ];
    bits.into_iter().chain(disk.read_only.then_some(blk::VIRTIO_BLK_F_RO)).map(|bit| 1 << bit).sum()
}

pub(crate) fn configuration(disk: &Properties, size_bytes: u64) -> [u8; 256] {
    let mut space = [0; 256];
    let mut set = |at: usize, value: &[u8]| space[at..at + value.len()].copy_from_slice(value);
    set(offset_of!(Config, capacity), &(size_bytes / SECTOR).to_le_bytes());
    set(offset_of!(Config, num_queues), &QUEUES_MAX.to_le_bytes());
    set(offset_of!(Config, wce), &[1]);
    set(offset_of!(Config, write_zeroes_may_unmap), &[1]);
    for (at, value) in [
        (offset_of!(Config, size_max), SEGMENT_BYTES_MAX),
        (offset_of!(Config, seg_max), SEGMENTS_MAX),
        (offset_of!(Config, blk_size), disk.block_bytes),
        (offset_of!(Config, max_discard_sectors), RANGE_SECTORS_MAX),
        (offset_of!(Config, max_discard_seg), 1),
        (offset_of!(Config, discard_sector_alignment), 8),
        (offset_of!(Config, max_write_zeroes_sectors), RANGE_SECTORS_MAX),
        (offset_of!(Config, max_write_zeroes_seg), 1),
    ] {
        set(at, &value.to_le_bytes());
    }
    space
}

/// The status of a request that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Io = 1,
    Unsupported = 2,
}

/// The data for the guest.
pub(crate) type Outcome = Result<Bytes, Failure>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    ForDisk(Operation),
    Answered(Outcome),
}

impl Request {
    /// Copies a request out of the guest's memory. Its parts may be split among the buffers in any way.
    pub(crate) fn read(memory: &Memory, chain: &Chain, disk: &Properties) -> Result<Self> {
        let (given, wanted) = (length(chain.readable()), length(chain.writable()));
        require(given >= HEADER_BYTES && wanted > 0, "a request lacks its header or its status")?;
        let parsed = parse(memory, chain.readable(), (given - HEADER_BYTES, wanted - 1), disk);
        Ok(parsed.unwrap_or(Self::Answered(Err(Failure::Io))))
    }

    /// The memory that it takes until it is answered.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::ForDisk(Operation::Read { len, .. }) => *len,
            Self::ForDisk(Operation::Write { data, .. }) => data.len(),
            _ => 0,
        }
    }
}

/// `None` if the request is invalid. It has `given` bytes after its header, and room for `wanted` before its status.
fn parse(
    memory: &Memory,
    buffers: &[Buffer],
    (given, wanted): (u64, u64),
    disk: &Properties,
) -> Option<Request> {
    let gather = |skip, into: &mut [u8]| {
        in_parts(buffers, skip, into.len(), |at, part| memory.read(at, &mut into[part])).ok()
    };
    let words_at = |skip| {
        let mut words = [[0; 4]; 4];
        gather(skip, words.as_flattened_mut()).map(|()| words.map(u32::from_le_bytes))
    };
    let offset_of = |low: u32, high: u32, len: u64| {
        let offset = (u64::from(high) << 32 | u64::from(low)).checked_mul(SECTOR)?;
        (offset.checked_add(len)? < 1 << 63 && (offset | len).is_multiple_of(disk.block_bytes.into()))
            .then_some(offset)
    };
    let transfer = |bytes: u64| usize::try_from(bytes).ok().filter(|_| bytes <= TRANSFER_BYTES_MAX);
    let [kind, _, low, high] = words_at(0)?;
    let (done, unsupported) =
        (Request::Answered(Ok(Bytes::new())), Request::Answered(Err(Failure::Unsupported)));
    Some(Request::ForDisk(match kind {
        blk::VIRTIO_BLK_T_OUT | blk::VIRTIO_BLK_T_DISCARD | blk::VIRTIO_BLK_T_WRITE_ZEROES
            if disk.read_only =>
        {
            return None;
        }
        blk::VIRTIO_BLK_T_IN | blk::VIRTIO_BLK_T_OUT if given + wanted == 0 => return Some(done),
        blk::VIRTIO_BLK_T_IN if given == 0 => {
            Operation::Read { offset: offset_of(low, high, wanted)?, len: transfer(wanted)? }
        }
        blk::VIRTIO_BLK_T_OUT if wanted == 0 => {
            let (offset, mut data) =
                (offset_of(low, high, given)?, AlignedBuffer::recycled(transfer(given)?));
            gather(HEADER_BYTES, data.as_mut_slice())?;
            Operation::Write { offset, data: data.freeze() }
        }
        blk::VIRTIO_BLK_T_FLUSH if disk.read_only => return Some(done),
        blk::VIRTIO_BLK_T_FLUSH => Operation::Flush,
        blk::VIRTIO_BLK_T_DISCARD | blk::VIRTIO_BLK_T_WRITE_ZEROES if given == 16 => {
            let [low, high, sectors, flags] = words_at(HEADER_BYTES)?;
            let len = u64::from(sectors) * SECTOR;
            let offset = offset_of(low, high, len).filter(|_| sectors <= RANGE_SECTORS_MAX)?;
            match (kind, flags) {
                _ if len == 0 => return Some(done),
                (blk::VIRTIO_BLK_T_DISCARD, 0) => Operation::Discard { offset, len },
                (blk::VIRTIO_BLK_T_WRITE_ZEROES, 0 | 1) => {
                    Operation::Zero { offset, len, may_punch: flags == 1 }
                }
                _ => return Some(unsupported),
            }
        }
        blk::VIRTIO_BLK_T_GET_ID => {
            return Some(Request::Answered(Ok(disk.serial.into_iter().take(transfer(wanted)?).collect())));
        }
        _ => return Some(unsupported),
    }))
}

/// Writes the data and the status into a request's buffers. Returns the number of bytes written.
pub(crate) fn answer(memory: &Memory, chain: &Chain, outcome: Outcome) -> Result<u32> {
    let buffers = chain.writable();
    let scatter =
        |skip, data: &[u8]| in_parts(buffers, skip, data.len(), |at, part| memory.write(at, &data[part]));
    let written = outcome.and_then(|data| scatter(0, &data).map(|()| data.len()).map_err(|_| Failure::Io));
    scatter(length(buffers) - 1, &[written.err().map_or(0, |failure| failure as u8)])?;
    Ok(u32::try_from(written.unwrap_or(0) + 1).expect("transfers are bounded"))
}

fn length(buffers: &[Buffer]) -> u64 {
    buffers.iter().map(|buffer| u64::from(buffer.len)).sum()
}

/// Calls `each` with the address of each part of `len` bytes, which begin `skip` bytes into the buffers.
fn in_parts(
    buffers: &[Buffer],
    mut skip: u64,
    len: usize,
    mut each: impl FnMut(u64, Range<usize>) -> Result<()>,
) -> Result<()> {
    let mut done = 0;
    for buffer in buffers {
        let skipped = u32::try_from(skip).unwrap_or(u32::MAX).min(buffer.len);
        let count = ((buffer.len - skipped) as usize).min(len - done);
        each(buffer.address + u64::from(skipped), done..done + count)?;
        (skip, done) = (skip - u64::from(skipped), done + count);
    }
    assert_eq!(done, len, "the buffers were measured");
    Ok(())
}
