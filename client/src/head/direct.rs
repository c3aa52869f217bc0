//! Direct I/O: the page cache of this host is no proof of what another host wrote. Offsets, lengths and memory must be
//! aligned; what is not is read over, or read, changed and written back, with every write that touches the same blocks
//! waiting: a block that is written back must not undo a neighbour's write.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use csnap_storage::posix::{AlignedBuffer, uncached};

use crate::core::RequestError;

/// Alignment that every device takes.
const ALIGN_MAX: u64 = 4096;
/// Sectors: what a volume's size must be a multiple of.
const ALIGN_MIN: u64 = 512;

#[derive(Debug)]
pub(super) struct Direct {
    /// Sectors while a volume ends within a block and the storage takes them, so that its file keeps its size. Otherwise blocks.
    align: AtomicU64,
    /// Block ranges being written.
    busy: Mutex<Vec<Range<u64>>>,
    freed: Condvar,
}

/// Blocks that nobody else writes as long as this lives.
pub(super) struct Locked<'a> {
    direct: &'a Direct,
    blocks: Range<u64>,
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        let mut busy = self.direct.busy();
        let mine =
            busy.iter().position(|range| *range == self.blocks).expect("a locked range is in the list");
        busy.swap_remove(mine);
        self.direct.freed.notify_all();
    }
}

impl Direct {
    /// For a head or arena of `size_bytes`.
    pub(super) fn new(size_bytes: u64) -> Result<Self, RequestError> {
        let align = match size_bytes {
            size if size.is_multiple_of(ALIGN_MAX) => ALIGN_MAX,
            size if size.is_multiple_of(ALIGN_MIN) => ALIGN_MIN,
            _ => {
                return Err(RequestError::Invalid(
                    "a volume of a shared pool must be a multiple of 512 bytes in size",
                ));
            }
        };
        Ok(Self { align: align.into(), busy: Mutex::default(), freed: Condvar::new() })
    }

    fn busy(&self) -> MutexGuard<'_, Vec<Range<u64>>> {
        self.busy.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until nobody writes the blocks of these bytes, and keeps others out.
    pub(super) fn lock(&self, offset: u64, len: u64) -> Locked<'_> {
        let blocks = offset / ALIGN_MAX..(offset + len).div_ceil(ALIGN_MAX);
        let free =
            |busy: &mut Vec<Range<u64>>| busy.iter().any(|b| b.start < blocks.end && blocks.start < b.end);
        let mut busy = self.freed.wait_while(self.busy(), free).unwrap_or_else(PoisonError::into_inner);
        busy.push(blocks.clone());
        Locked { direct: self, blocks }
    }

    /// Runs `io` with the alignment in use, and again with whole blocks if the storage turns out to have 4 KiB sectors.
    fn aligned<T>(&self, io: impl Fn(u64) -> io::Result<T>) -> io::Result<T> {
        let align = self.align.load(Ordering::Relaxed);
        match io(align) {
            Err(error) if align < ALIGN_MAX && error.kind() == io::ErrorKind::InvalidInput => {
                self.align.store(ALIGN_MAX, Ordering::Relaxed);
                io(ALIGN_MAX)
            }
            done => done,
        }
    }

    /// Exactly `len` bytes; zeros for those beyond the end of the file, if it `pads`.
    pub(super) fn read(&self, file: &File, offset: u64, len: usize, pads: bool) -> io::Result<Bytes> {
        self.aligned(|align| {
            let skip = as_len(offset % align);
            let mut buf = AlignedBuffer::new((skip + len).next_multiple_of(as_len(align)));
            let found = read_up_to(file, offset - offset % align, buf.as_mut_slice(), true)?;
            if found < skip + len && !pads {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Ok(buf.freeze().slice(skip..skip + len))
        })
    }

    /// With 4 KiB sectors, a write to the last sectors of a volume pads its file to a whole block.
    pub(super) fn write(&self, file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
        let _locked = self.lock(offset, data.len() as u64);
        self.aligned(|align| {
            let (start, skip, block) = (offset - offset % align, as_len(offset % align), as_len(align));
            let end = skip + data.len();
            let mut buf = AlignedBuffer::new(end.next_multiple_of(block));
            let bytes = buf.as_mut_slice();
            let last = bytes.len() - block;
            if skip > 0 {
                read_up_to(file, start, &mut bytes[..block], true)?;
            }
            if end < bytes.len() && (last > 0 || skip == 0) {
                read_up_to(file, start + last as u64, &mut bytes[last..], true)?;
            }
            bytes[skip..end].copy_from_slice(data);
            file.write_all_at(bytes, start)
        })
    }
}

fn as_len(bytes: u64) -> usize {
    usize::try_from(bytes).expect("within a request's length")
}

/// Fills `buf`, or less at the end of the file. If the file is `shared`, this host may have cached an earlier end.
pub(super) fn read_up_to(file: &File, offset: u64, buf: &mut [u8], shared: bool) -> io::Result<usize> {
    let found = read_cached(file, offset, buf, shared)?;
    if found < buf.len() && shared && uncached::size(file)? > offset + found as u64 {
        return read_cached(file, offset, buf, shared);
    }
    Ok(found)
}

fn read_cached(file: &File, offset: u64, buf: &mut [u8], direct: bool) -> io::Result<usize> {
    let mut done = 0;
    while done < buf.len() {
        match file.read_at(&mut buf[done..], offset + done as u64) {
            Ok(0) => break,
            // The end of the file; a direct read could not go on from there.
            Ok(count) if direct && !(count as u64).is_multiple_of(ALIGN_MAX) => return Ok(done + count),
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}
