//! A file of another process, mapped.
//!
//! Its owner can truncate it, and its file system can run out of pages. An access then raises SIGBUS, which would end every guest's
//! exporter. So the handler puts private memory in its place, and from then on each access returns an error.

#![allow(unsafe_code, reason = "a signal handler")]

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::ptr::{null, null_mut};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering, compiler_fence};

use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use vm_memory::{AtomicAccess, Bytes, FileOffset, MmapRegion, VolatileMemory, VolatileSlice};

use crate::disk::{Error, Result, require};

const OUTSIDE: &str = "an address is misaligned, or outside the shared memory";

thread_local! {
    /// The mapping that this thread is accessing.
    static ACCESSED: Cell<*const Mapping> = const { Cell::new(null()) };
}

static EARLIER_HANDLER: OnceLock<libc::sigaction> = OnceLock::new();

pub(crate) struct Mapping {
    /// Whole pages, which may be huge ones.
    region: MmapRegion,
    skip: u64,
    pub(crate) len: u64,
    is_lost: AtomicBool,
}

pub(crate) fn shared_file(len: u64) -> io::Result<OwnedFd> {
    let file = memfd_create("csnap", MemfdFlags::CLOEXEC)?;
    Ok(ftruncate(&file, len).map(|()| file)?)
}

impl Mapping {
    pub(crate) fn new(file: &OwnedFd, offset: u64, len: u64) -> Result<Self> {
        EARLIER_HANDLER.get_or_init(install_handler);
        let file = File::from(file.try_clone()?);
        let found = file.metadata()?;
        require(
            offset.checked_add(len).is_some_and(|end| end <= found.len()),
            "shared memory exceeds its file",
        )?;
        let page = found.blksize().max(4096);
        let skip = offset % page;
        let size = usize::try_from((skip + len).next_multiple_of(page)).map_err(io::Error::other)?;
        let region =
            MmapRegion::from_file(FileOffset::new(file, offset - skip), size).map_err(io::Error::other)?;
        // SAFETY: the range is this region's, and the advice changes no content. It keeps guests' memory out of core dumps.
        unsafe { libc::madvise(region.as_ptr().cast(), size, libc::MADV_DONTDUMP) };
        Ok(Self { region, skip, len, is_lost: AtomicBool::new(false) })
    }

    /// The only way to the memory. `access` must not panic.
    pub(crate) fn with<T>(
        &self,
        at: u64,
        len: usize,
        access: impl FnOnce(VolatileSlice<'_>) -> Option<T>,
    ) -> Result<T> {
        require(at.checked_add(len as u64).is_some_and(|end| end <= self.len), OUTSIDE)?;
        let slice = usize::try_from(self.skip + at).ok().and_then(|at| self.region.get_slice(at, len).ok());
        ACCESSED.set(self);
        compiler_fence(Ordering::SeqCst);
        let result = slice.and_then(access);
        compiler_fence(Ordering::SeqCst);
        ACCESSED.set(null());
        require(!self.is_lost.load(Ordering::Relaxed), "the shared memory has shrunk")?;
        result.ok_or(Error::Violation(OUTSIDE))
    }

    pub(crate) fn load<T: AtomicAccess>(&self, at: u64) -> Result<T> {
        self.with(at, size_of::<T>(), |slice| slice.load(0, Ordering::Acquire).ok())
    }

    pub(crate) fn store<T: AtomicAccess>(&self, at: u64, value: T) -> Result<()> {
        self.with(at, size_of::<T>(), |slice| slice.store(value, 0, Ordering::Release).ok())
    }

    pub(crate) fn read(&self, at: u64, into: &mut [u8]) -> Result<()> {
        self.with(at, into.len(), |slice| slice.read_slice(into, 0).ok())
    }

    pub(crate) fn write(&self, at: u64, data: &[u8]) -> Result<()> {
        self.with(at, data.len(), |slice| slice.write_slice(data, 0).ok())
    }
}

fn install_handler() -> libc::sigaction {
    // SAFETY: zeros are a valid `sigaction`, and the handler has the signature that SA_SIGINFO asks for.
    unsafe {
        let [mut ours, mut earlier]: [libc::sigaction; 2] = std::mem::zeroed();
        ours.sa_sigaction = on_bus_error as *const () as usize;
        ours.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        assert_eq!(libc::sigaction(libc::SIGBUS, &raw const ours, &raw mut earlier), 0);
        earlier
    }
}

/// When this returns, the access is repeated.
extern "C" fn on_bus_error(signal: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `info`. `ACCESSED` is set only while the interrupted code borrows that mapping. The region is
    // ours, and is only ever accessed as volatile memory, so replacing its pages invalidates no reference. Both calls are system calls.
    unsafe {
        if let Some(Mapping { region, is_lost, .. }) = ACCESSED.get().as_ref()
            && (*info).si_addr().addr().wrapping_sub(region.as_ptr().addr()) < region.size()
        {
            is_lost.store(true, Ordering::Relaxed);
            let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
            if libc::mmap(region.as_ptr().cast(), region.size(), region.prot(), flags, -1, 0)
                != libc::MAP_FAILED
            {
                return;
            }
        }
        if let Some(earlier) = EARLIER_HANDLER.get() {
            libc::sigaction(signal, earlier, null_mut());
        }
    }
}
