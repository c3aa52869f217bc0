//! The properties that csnap can do without: see [`Capabilities`].

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{
    AtFlags, FallocateFlags, OFlags, SeekFrom, fallocate, fstatfs, fstatvfs, openat, seek, unlinkat,
};
use rustix::io::Errno;

use super::{Row, Verdict, temporary_name};
use crate::posix::perform::{FILE_MODE, reserve};
use crate::posix::uncached;
use crate::{AlignedBuffer, BLOCK_BYTES, Capabilities};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Size of the sparse test file: several of the largest units in which file systems track holes, which have 4 MiB.
const FILE_BYTES: u64 = 16 << 20;

/// Where its data begins.
const DATA_AT: u64 = 8 << 20;

/// Blocks of data: one to punch and one to zero, each between two that must stay.
const DATA_BLOCKS: usize = 5;

/// What is reserved at its start: more than a file system allocates for its own purposes meanwhile.
const RESERVED_BYTES: u64 = 256 << 10;

const PATTERN: u8 = 0xa5;

/// Runs the tests on one file in `dir`. Nothing is synced, so they take no longer on a busy disk.
pub(super) fn test(dir: impl AsFd, direct: bool) -> io::Result<Capabilities> {
    let (name, how) = (temporary_name(), if direct { OFlags::DIRECT } else { OFlags::empty() });
    let opened =
        openat(&dir, &name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC | how, FILE_MODE);
    // At once, so that a crash leaves nothing; also after a failure, since a refusal of direct I/O leaves the file.
    let unlinked = unlinkat(&dir, &name, AtFlags::empty());
    let file = File::from(opened?);
    unlinked?;
    file.set_len(FILE_BYTES)?;
    write_pattern(&file)?;
    // A FUSE daemon may hold buffered writes back and call their ranges holes meanwhile. No test can rule out that race.
    let may_hold_back = !direct && fstatfs(&dir)?.f_type == nix::libc::FUSE_SUPER_MAGIC;
    let holes = !may_hold_back && reports_holes(&file) && reports_new_data(&file)?;
    let sparse_bytes = allocated_bytes(&file)?;
    let allocation = sparse_bytes < FILE_BYTES;
    let reserve = is_supported(reserve(file.as_fd(), 0, RESERVED_BYTES))?
        && allocated_bytes(&file)? >= sparse_bytes + RESERVED_BYTES / 2;
    let punch = zeroes_one_block(&file, FallocateFlags::PUNCH_HOLE, 1)?;
    write_pattern(&file)?;
    let zero = zeroes_one_block(&file, FallocateFlags::ZERO_RANGE, 3)?;
    let free_space = fstatvfs(&dir)?.f_blocks > 0;
    Ok(Capabilities { reserve, punch, zero, holes, allocation, free_space, fence: false })
}

fn write_pattern(file: &File) -> io::Result<()> {
    let mut data = AlignedBuffer::new(DATA_BLOCKS * BLOCK_BYTES);
    data.as_mut_slice().fill(PATTERN);
    file.write_all_at(data.as_mut_slice(), DATA_AT)
}

fn allocated_bytes(file: &File) -> io::Result<u64> {
    uncached::size(file)?;
    Ok(file.metadata()?.blocks() * 512)
}

/// Whether the hole at the start is reported, and none of the data is taken for a hole.
fn reports_holes(file: &File) -> bool {
    let data_end = DATA_AT + DATA_BLOCKS as u64 * BLOCK;
    seek(file, SeekFrom::Data(0)).is_ok_and(|data| (1..=DATA_AT).contains(&data))
        && seek(file, SeekFrom::Hole(DATA_AT)).is_ok_and(|hole| hole >= data_end)
}

/// Whether data is reported as soon as it is written. A GlusterFS client that holds even direct writes back reports a hole, if the seek wins the
/// race, so one try is not enough.
fn reports_new_data(file: &File) -> io::Result<bool> {
    let mut block = AlignedBuffer::new(BLOCK_BYTES);
    block.as_mut_slice().fill(PATTERN);
    for at in (DATA_AT..FILE_BYTES).step_by(512 << 10).skip(1) {
        file.write_all_at(block.as_mut_slice(), at)?;
        if seek(file, SeekFrom::Data(at)) != Ok(at) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether `fallocate` in this mode turns the `nth` block of the data into zeros, and no other.
fn zeroes_one_block(file: &File, mode: FallocateFlags, nth: u64) -> io::Result<bool> {
    if !is_supported(fallocate(file, mode | FallocateFlags::KEEP_SIZE, DATA_AT + nth * BLOCK, BLOCK))? {
        return Ok(false);
    }
    let mut found = AlignedBuffer::new(DATA_BLOCKS * BLOCK_BYTES);
    file.read_exact_at(found.as_mut_slice(), DATA_AT)?;
    let mut blocks = (0..).zip(found.as_mut_slice().chunks(BLOCK_BYTES));
    Ok(blocks.all(|(at, block)| block.iter().all(|byte| *byte == if at == nth { 0 } else { PATTERN })))
}

/// A call that fails for lack of space leaves the question open. Any other failure means that the call is of no use here.
fn is_supported(result: Result<(), Errno>) -> io::Result<bool> {
    match result {
        Err(errno @ (Errno::NOSPC | Errno::DQUOT)) => Err(errno.into()),
        result => Ok(result.is_ok()),
    }
}

pub(super) fn rows(found: Capabilities) -> impl Iterator<Item = Row> {
    let row = |property, works, instead: &str| Row {
        property,
        verdict: if works { Verdict::Works } else { Verdict::Missing(instead.to_owned()) },
    };
    [
        row(
            "reserve space",
            found.reserve,
            "snapshot space is not reserved ahead; a write fails if its copy-out finds the pool full",
        ),
        row(
            "punch holes",
            found.punch,
            "trims are ignored, and only files that are entirely unused are freed",
        ),
        row("zero ranges", found.zero, "csnap writes zeros where it may not punch a hole"),
        row("report holes", found.holes, "csnap keeps its own map of the written regions of each volume"),
        row("report allocation", found.allocation, "used space is computed from csnap's own maps"),
        row(
            "report free space",
            found.free_space,
            "no low-space warning, and no snapshot is dropped before a write fails",
        ),
    ]
    .into_iter()
}
