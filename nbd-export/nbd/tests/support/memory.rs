//! Exports in memory that fail and wait when they are told to; for tests, and for the fuzzer.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use csnap_nbd::{
    Attempt, Bitmap, Bitmaps, BlockExtent, ChangedExtent, ErrorKind, Export, ExportError, ExportInfo,
    Exports, Listed, OpenError, Zeroing,
};
use tokio::sync::Semaphore;

/// An export in memory.
pub struct Memory {
    pub bytes: Mutex<Vec<u8>>,
    /// The fast attempts answer WouldBlock.
    pub slow: AtomicBool,
    /// Slow operations wait for a permit each while this is on.
    pub held: AtomicBool,
    pub permits: Semaphore,
    /// Slow operations that have begun.
    pub begun: AtomicU64,
    pub flushes: AtomicU64,
    /// Writes fail for want of space.
    pub full: AtomicBool,
    /// Everything fails.
    pub broken: AtomicBool,
    /// Reads of this byte fail.
    pub damaged: AtomicU64,
    /// Trims and zeroings that were asked for: offset, length, and how.
    pub changes: Mutex<Vec<(u64, u64, Option<Zeroing>)>>,
}

impl Memory {
    pub fn new(size: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes: Mutex::new(vec![0; size]),
            slow: AtomicBool::new(false),
            held: AtomicBool::new(false),
            permits: Semaphore::new(0),
            begun: AtomicU64::new(0),
            flushes: AtomicU64::new(0),
            full: AtomicBool::new(false),
            broken: AtomicBool::new(false),
            damaged: AtomicU64::new(u64::MAX),
            changes: Mutex::new(Vec::new()),
        })
    }

    pub fn content(&self, offset: usize, len: usize) -> Vec<u8> {
        self.bytes.lock().expect("no panic")[offset..offset + len].to_vec()
    }

    async fn wait(&self) -> Result<(), ExportError> {
        self.begun.fetch_add(1, Ordering::SeqCst);
        if self.held.load(Ordering::SeqCst) {
            self.permits.acquire().await.expect("never closed").forget();
        }
        self.check(false)
    }

    fn check(&self, write: bool) -> Result<(), ExportError> {
        if self.broken.load(Ordering::SeqCst) {
            return Err(ExportError::new(ErrorKind::Io, "the medium is broken"));
        }
        if write && self.full.load(Ordering::SeqCst) {
            return Err(ExportError::new(ErrorKind::NoSpace, "the pool is full"));
        }
        Ok(())
    }

    fn check_read(&self, offset: u64, len: usize) -> Result<(), ExportError> {
        let damaged = self.damaged.load(Ordering::SeqCst);
        if (offset..offset + len as u64).contains(&damaged) {
            return Err(ExportError::new(ErrorKind::Io, "the medium is damaged there"));
        }
        self.check(false)
    }

    fn range(offset: u64, len: usize) -> std::ops::Range<usize> {
        let offset = usize::try_from(offset).expect("small");
        offset..offset + len
    }

    fn put(&self, offset: u64, data: &[u8]) {
        self.bytes.lock().expect("no panic")[Self::range(offset, data.len())].copy_from_slice(data);
    }
}

impl Export for Memory {
    fn size_bytes(&self) -> u64 {
        self.bytes.lock().expect("no panic").len() as u64
    }

    fn try_read(&self, offset: u64, out: &mut [u8]) -> Attempt {
        if self.slow.load(Ordering::SeqCst) {
            return Attempt::WouldBlock;
        }
        if let Err(error) = self.check_read(offset, out.len()) {
            return Attempt::Failed(error);
        }
        let range = Self::range(offset, out.len());
        out.copy_from_slice(&self.bytes.lock().expect("no panic")[range]);
        Attempt::Done
    }

    fn try_write(&self, offset: u64, data: &[u8]) -> Attempt {
        if self.slow.load(Ordering::SeqCst) {
            return Attempt::WouldBlock;
        }
        if let Err(error) = self.check(true) {
            return Attempt::Failed(error);
        }
        self.put(offset, data);
        Attempt::Done
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Bytes, ExportError> {
        self.wait().await?;
        self.check_read(offset, len)?;
        Ok(self.bytes.lock().expect("no panic")[Self::range(offset, len)].to_vec().into())
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), ExportError> {
        self.wait().await?;
        self.check(true)?;
        self.put(offset, &data);
        Ok(())
    }

    async fn flush(&self) -> Result<(), ExportError> {
        self.wait().await?;
        self.flushes.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    async fn trim(&self, offset: u64, len: u64) -> Result<(), ExportError> {
        self.wait().await?;
        self.changes.lock().expect("no panic").push((offset, len, None));
        Ok(())
    }

    async fn write_zeroes(&self, offset: u64, len: u64, how: Zeroing) -> Result<(), ExportError> {
        self.wait().await?;
        self.changes.lock().expect("no panic").push((offset, len, Some(how)));
        if how.fast_only {
            return Err(ExportError::new(ErrorKind::NotSupported, "zeroing is slow here"));
        }
        Ok(())
    }

    async fn cache(&self, _: u64, _: u64) -> Result<(), ExportError> {
        self.wait().await
    }

    async fn block_status(
        &self,
        _: u64,
        _: u64,
        extents_max: usize,
    ) -> Result<Vec<BlockExtent>, ExportError> {
        self.wait().await?;
        let extent = |index: usize| BlockExtent { len: 4096, hole: index % 2 == 1, zero: index % 2 == 1 };
        Ok((0..extents_max).map(extent).collect())
    }

    async fn changed(
        &self,
        _: &Bitmap,
        _: u64,
        _: u64,
        extents_max: usize,
    ) -> Result<Vec<ChangedExtent>, ExportError> {
        self.wait().await?;
        Ok((0..extents_max).map(|index| ChangedExtent { len: 4096, changed: index % 2 == 1 }).collect())
    }

    async fn changed_last(&self, _: u64, len: u64, _: usize) -> Result<Vec<ChangedExtent>, ExportError> {
        Ok(vec![ChangedExtent { len, changed: true }])
    }
}

/// `mem` (also the default), `ro` (the same, read-only), `huge` (the same, said to be large), `busy` (held by another).
pub struct MemoryExports {
    pub memory: Arc<Memory>,
    pub opened: AtomicU64,
    pub released: AtomicU64,
    /// Opening never ends.
    pub stuck: AtomicBool,
}

impl MemoryExports {
    pub fn new(size: usize) -> Arc<Self> {
        Arc::new(Self {
            memory: Memory::new(size),
            opened: AtomicU64::new(0),
            released: AtomicU64::new(0),
            stuck: AtomicBool::new(false),
        })
    }

    fn find(&self, name: &str) -> Result<ExportInfo, OpenError> {
        let size = self.memory.bytes.lock().expect("no panic").len() as u64;
        let (name, size_bytes, read_only) = match name {
            "" | "mem" => ("mem", size, false),
            "ro" => ("ro", size, true),
            "huge" => ("huge", 1 << 50, false),
            "busy" => ("busy", size, false),
            _ => return Err(OpenError::NotFound(format!("there is no export {name:?}"))),
        };
        Ok(ExportInfo {
            name: name.to_owned(),
            description: "memory".to_owned(),
            size_bytes,
            read_only,
            block_min: 1,
            block_preferred: 4096,
            multi_conn: true,
            fast_zero: true,
        })
    }
}

impl Exports for MemoryExports {
    type Export = Memory;

    async fn list(&self) -> Result<Vec<Listed>, OpenError> {
        let listed = |name: &str| Listed { name: name.to_owned(), description: "memory".to_owned() };
        Ok(["mem", "ro", "huge", "busy"].map(listed).to_vec())
    }

    async fn info(&self, name: &str) -> Result<ExportInfo, OpenError> {
        self.find(name)
    }

    async fn bitmaps(&self, name: &str, wanted: &Bitmaps) -> Result<Vec<Bitmap>, OpenError> {
        self.find(name)?;
        let all = (0..4).map(|id| Bitmap { name: format!("since-{id}"), id });
        Ok(match wanted {
            Bitmaps::All => all.collect(),
            Bitmaps::Named(names) => all.filter(|bitmap| names.contains(&bitmap.name)).collect(),
        })
    }

    async fn open(&self, name: &str) -> Result<(ExportInfo, Arc<Memory>), OpenError> {
        if self.stuck.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        if name == "busy" {
            return Err(OpenError::Busy(
                "busy is held by node n2 (pid 77); detach it there first".to_owned(),
            ));
        }
        let info = self.find(name)?;
        self.opened.fetch_add(1, Ordering::SeqCst);
        Ok((info, Arc::clone(&self.memory)))
    }

    async fn release(&self, _: Arc<Memory>) {
        self.released.fetch_add(1, Ordering::SeqCst);
    }
}
