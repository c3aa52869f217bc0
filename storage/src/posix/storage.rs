//! [`PosixStorage`] and its implementation of [`Storage`].

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use rustix::fs::{FallocateFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use super::buffer::aligned;
use super::engine::Engine;
use super::error::storage_error;
use super::file::{PosixDir, PosixFile};
use super::operation::{FileStat, Operation, Outcome, ReadJob, Root, WriteJob};
use super::perform::perform;
use super::probe::Mount;
use super::{Backend, PosixOptions, uncached};
use crate::fresh::{self, HostCache};
use crate::{Access, BLOCK_BYTES, Capabilities, Result, Stat, Storage, StorageError};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// A directory of a real file system. Clones are the same storage.
#[derive(Clone)]
pub struct PosixStorage {
    root: Root,
    engine: Arc<Engine>,
    shared: bool,
    capabilities: Arc<Mutex<Capabilities>>,
}

impl PosixStorage {
    /// Opens the storage in the directory `root`, which must exist. It may be used by any number of threads and
    /// tasks.
    ///
    /// # Errors
    /// If the directory cannot be opened, or the backend that was asked for is not to be had.
    pub fn open(root: &Path, options: PosixOptions) -> Result<Self> {
        let name = root.display().to_string();
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(root, flags, Mode::empty())
            .map_err(|errno| storage_error(&name, "open", errno))?;
        let backend = match options.backend {
            Backend::Auto if Mount::of(root).is_ok_and(|mount| mount.has_server()) => Backend::Threads,
            chosen => chosen,
        };
        let engine =
            Engine::new(backend).map_err(|errno| storage_error(&name, "opening of an io_uring", errno))?;
        let capabilities = Arc::new(Mutex::new(Capabilities::ALL));
        Ok(Self { root: Arc::new(directory), engine: Arc::new(engine), shared: options.shared, capabilities })
    }

    /// Tests the file system on a temporary file, and from then on uses only the [`Capabilities`] that it has. A storage that was
    /// never probed attempts everything.
    ///
    /// # Errors
    /// If the test could not run, as in a full pool. [`Capabilities::UNVERIFIED`] then applies until a later call succeeds.
    pub async fn probe(&self) -> Result<()> {
        let probe = Operation::Probe { root: self.root.clone(), direct: self.shared };
        let probed = self.submit("", "probe", probe).await;
        let mut known = self.known();
        *known = match &probed {
            Ok(Outcome::Capabilities(found)) => *found,
            _ => Capabilities { punch: known.punch, ..Capabilities::UNVERIFIED },
        };
        probed.map(drop)
    }

    fn known(&self) -> MutexGuard<'_, Capabilities> {
        self.capabilities.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A path below the root, ready to be looked up.
    async fn locate(&self, path: &str) -> Result<CString> {
        let checked = relative(path)?;
        fresh::before_lookup(self, path).await;
        Ok(checked)
    }

    /// Opens an existing file or block device by absolute path: an adopted origin. Anything else, which might wait for a
    /// peer or end nowhere, is refused.
    ///
    /// # Errors
    /// As [`Storage::open`].
    pub async fn open_absolute(&self, path: &Path, access: Access) -> Result<PosixFile> {
        let name = path.display().to_string();
        if !path.is_absolute() {
            return Err(storage_error(&name, "open of a path that is not absolute", Errno::INVAL));
        }
        let absolute = CString::new(path.as_os_str().as_encoded_bytes());
        let absolute = absolute.map_err(|_| storage_error(&name, "open", Errno::INVAL))?;
        // A FIFO would wait for its other end. Once it is known to be none, reads may wait again: io_uring minds the flag.
        let file =
            self.open_with(&name, absolute, access_flags(access) | OFlags::NONBLOCK, self.shared).await?;
        let stat = Operation::StatFile { file: file.clone() };
        let Outcome::Stat(stat) = self.submit(&name, "stat", stat).await? else {
            unreachable!("stat gives a stat")
        };
        if !stat.holds_bytes() {
            let reason = "it is neither a regular file nor a block device".to_owned();
            return Err(StorageError::Io {
                path: name,
                what: "open",
                errno: Errno::INVAL.raw_os_error(),
                reason,
            });
        }
        file.let_wait().map_err(|errno| storage_error(&name, "open", errno))?;
        file.expect_access(access);
        Ok(file)
    }

    /// The backend in use; never [`Backend::Auto`].
    #[must_use]
    pub fn backend(&self) -> Backend {
        if self.engine.is_uring() { Backend::Uring } else { Backend::Threads }
    }

    async fn open_with(&self, name: &str, path: CString, flags: OFlags, direct: bool) -> Result<PosixFile> {
        let how = if direct { OFlags::DIRECT } else { OFlags::empty() };
        let fd = self.open_fd(name, path, flags | how).await?;
        Ok(PosixFile::new(fd, name, direct, Arc::clone(&self.engine)))
    }

    async fn open_fd(&self, name: &str, path: CString, flags: OFlags) -> Result<OwnedFd> {
        let open = Operation::Open { root: self.root.clone(), path, flags: flags | OFlags::CLOEXEC };
        match self.submit(name, "open", open).await? {
            Outcome::Opened(fd) => Ok(fd),
            _ => unreachable!("opening gives a descriptor"),
        }
    }

    async fn submit(&self, path: &str, what: &'static str, operation: Operation) -> Result<Outcome> {
        self.engine.submit(operation).await.map_err(|errno| storage_error(path, what, errno))
    }

    async fn done(&self, path: &str, what: &'static str, operation: Operation) -> Result<()> {
        self.submit(path, what, operation).await.map(drop)
    }

    async fn stat_with(&self, path: &str, stat: Operation, device: Operation) -> Result<Stat> {
        let Outcome::Stat(FileStat { mut stat, is_block_device, .. }) =
            self.submit(path, "stat", stat).await?
        else {
            unreachable!("stat gives a stat")
        };
        if is_block_device {
            let Outcome::Device { size_bytes, identity } = self.submit(path, "examine", device).await? else {
                unreachable!("a device gives size and identity")
            };
            (stat.size_bytes, stat.identity) = (size_bytes, identity);
        }
        Ok(stat)
    }

    async fn bytes(&self, path: &str, what: &'static str, operation: Operation) -> Result<u64> {
        match self.submit(path, what, operation).await? {
            Outcome::Bytes(bytes) => Ok(bytes),
            _ => unreachable!("the operation gives a number of bytes"),
        }
    }

    async fn read_whole(&self, file: &PosixFile, offset: u64, len: usize) -> Result<Bytes> {
        let job = ReadJob::new(file.clone(), offset, len);
        Ok(bytes_read(self.submit(file.path(), "read", Operation::Read(job)).await?))
    }

    /// Reads up to the end of the file as this host knows it.
    async fn read_cached(&self, file: &PosixFile, offset: u64, len: usize) -> Result<Bytes> {
        if !file.is_direct() {
            return self.read_whole(file, offset, len).await;
        }
        let around = Around::new(offset, len);
        Ok(around.cut(self.read_whole(file, around.offset, around.len).await?))
    }
}

/// None if there is nothing to write.
fn write_job(file: &PosixFile, offset: u64, data: Bytes) -> Option<WriteJob> {
    let data = if file.is_direct() {
        assert!(offset.is_multiple_of(BLOCK), "direct write at {offset} is not aligned to a block");
        assert!(data.len().is_multiple_of(BLOCK_BYTES), "direct write of {} bytes", data.len());
        aligned(data)
    } else {
        data
    };
    (!data.is_empty()).then(|| WriteJob::new(file.clone(), offset, data))
}

impl HostCache for PosixStorage {
    fn may_be_stale(&self) -> bool {
        self.shared
    }

    async fn refresh_dir(&self, dir: &str) -> Result<()> {
        self.done(dir, "stat", Operation::RefreshDir { root: self.root.clone(), path: relative(dir)? }).await
    }

    async fn refresh_size(&self, file: &PosixFile) -> Result<u64> {
        self.bytes(file.path(), "stat", Operation::RefreshSize { file: file.clone() }).await
    }
}

impl Storage for PosixStorage {
    type File = PosixFile;
    type Dir = PosixDir;

    fn capabilities(&self) -> Capabilities {
        *self.known()
    }

    async fn open(&self, path: &str, access: Access) -> Result<PosixFile> {
        let direct = self.shared && access != Access::ReadFinal;
        let file = self.open_with(path, self.locate(path).await?, access_flags(access), direct).await?;
        file.expect_access(access);
        Ok(file)
    }

    async fn open_origin(&self, path: &str) -> Result<PosixFile> {
        self.open_absolute(Path::new(path), Access::ReadScattered).await
    }

    async fn create(&self, path: &str) -> Result<PosixFile> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        self.open_with(path, self.locate(path).await?, flags, self.shared).await
    }

    async fn create_dir(&self, path: &str) -> Result<()> {
        let make = Operation::MakeDir { root: self.root.clone(), path: self.locate(path).await? };
        self.done(path, "mkdir", make).await
    }

    async fn list(&self, path: &str) -> Result<Vec<String>> {
        let list =
            Operation::List { root: self.root.clone(), path: self.locate(path).await?, fresh: self.shared };
        match self.submit(path, "read directory", list).await? {
            Outcome::Names(names) => Ok(names),
            _ => unreachable!("listing gives names"),
        }
    }

    async fn stat(&self, path: &str) -> Result<Stat> {
        let stat = Operation::StatPath { root: self.root.clone(), path: self.locate(path).await? };
        let device = Operation::DeviceAt { root: self.root.clone(), path: relative(path)? };
        self.stat_with(path, stat, device).await
    }

    async fn stat_file(&self, file: &PosixFile) -> Result<Stat> {
        if self.shared {
            self.refresh_size(file).await?;
        }
        let stat = Operation::StatFile { file: file.clone() };
        self.stat_with(file.path(), stat, Operation::Device { file: file.clone() }).await
    }

    async fn unlink(&self, path: &str) -> Result<()> {
        let remove =
            Operation::Remove { root: self.root.clone(), path: self.locate(path).await?, dir: false };
        self.done(path, "unlink", remove).await
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        let remove = Operation::Remove { root: self.root.clone(), path: self.locate(path).await?, dir: true };
        self.done(path, "rmdir", remove).await
    }

    async fn link(&self, from: &str, to: &str) -> Result<()> {
        let link = Operation::Link {
            root: self.root.clone(),
            from: self.locate(from).await?,
            to: self.locate(to).await?,
        };
        self.done(to, "link", link).await
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let rename = Operation::Rename {
            root: self.root.clone(),
            from: self.locate(from).await?,
            to: self.locate(to).await?,
        };
        self.done(to, "rename", rename).await
    }

    async fn open_dir(&self, path: &str) -> Result<PosixDir> {
        let fd = self.open_fd(path, self.locate(path).await?, OFlags::RDONLY | OFlags::DIRECTORY).await?;
        Ok(PosixDir(PosixFile::new(fd, path, false, Arc::clone(&self.engine))))
    }

    async fn sync_dir(&self, dir: &PosixDir) -> Result<()> {
        self.done(dir.0.path(), "fsync", Operation::SyncDir { dir: dir.0.clone() }).await
    }

    async fn read(&self, file: &PosixFile, offset: u64, len: usize) -> Result<Bytes> {
        fresh::read(self, file, (offset, len), || self.read_cached(file, offset, len)).await
    }

    fn read_now(&self, file: &PosixFile, offset: u64, len: usize) -> Result<Bytes> {
        let around = Around::new(offset, len);
        let read = || {
            let job = ReadJob::new(file.clone(), around.offset, around.len);
            perform(Operation::Read(job)).map(|read| around.cut(bytes_read(read)))
        };
        match read() {
            Ok(short) if short.len() < len && self.shared => uncached::size(file.fd()).and_then(|_| read()),
            read => read,
        }
        .map_err(|errno| storage_error(file.path(), "read", errno))
    }

    async fn next_data(&self, file: &PosixFile, offset: u64) -> Result<Option<u64>> {
        Ok(self.next_data_each(file, vec![offset]).await?[0])
    }

    async fn next_data_each(&self, file: &PosixFile, offsets: Vec<u64>) -> Result<Vec<Option<u64>>> {
        if !self.capabilities().holes {
            let size_bytes = self.stat_file(file).await?.size_bytes;
            return Ok(offsets.into_iter().map(|offset| (offset < size_bytes).then_some(offset)).collect());
        }
        let next = Operation::NextData { file: file.clone(), offsets };
        match self.submit(file.path(), "search for data", next).await? {
            Outcome::Offsets(next) => Ok(next),
            _ => unreachable!("a search gives an offset"),
        }
    }

    /// # Panics
    /// If the storage is shared and the range is not whole blocks.
    async fn write(&self, file: &PosixFile, offset: u64, data: Bytes) -> Result<()> {
        let Some(job) = write_job(file, offset, data) else { return Ok(()) };
        self.done(file.path(), "write", Operation::Write(job)).await
    }

    /// # Panics
    /// As [`write`](Self::write).
    async fn write_and_sync(&self, file: &PosixFile, offset: u64, data: Bytes) -> Result<()> {
        let Some(job) = write_job(file, offset, data) else { return self.sync(file).await };
        self.done(file.path(), "write and fdatasync", Operation::WriteAndSync(job)).await
    }

    async fn sync(&self, file: &PosixFile) -> Result<()> {
        self.done(file.path(), "fdatasync", Operation::Sync { file: file.clone() }).await
    }

    async fn set_len(&self, file: &PosixFile, len: u64) -> Result<()> {
        self.done(file.path(), "truncate", Operation::SetLen { file: file.clone(), len }).await
    }

    async fn reserve(&self, file: &PosixFile, offset: u64, len: u64) -> Result<()> {
        if len == 0 || !self.capabilities().reserve {
            return Ok(());
        }
        match self.engine.submit(Operation::Reserve { file: file.clone(), offset, len }).await {
            Ok(_) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            Err(errno) => Err(storage_error(file.path(), "reserve space", errno)),
        }
    }

    async fn punch(&self, file: &PosixFile, offset: u64, len: u64) -> Result<()> {
        if len == 0 || !self.capabilities().punch {
            return Ok(());
        }
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let punch = Operation::Allocate { file: file.clone(), mode, offset, len };
        match self.engine.submit(punch).await {
            Ok(_) => {}
            // In a pool that was too full to be probed.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.known().punch = false,
            Err(errno) => return Err(storage_error(file.path(), "punch hole", errno)),
        }
        Ok(())
    }

    async fn try_lock(&self, file: &PosixFile) -> Result<bool> {
        let how = FlockOperation::NonBlockingLockExclusive;
        match self.engine.submit(Operation::Lock { file: file.clone(), how }).await {
            Ok(_) => {
                file.note_locked();
                Ok(true)
            }
            Err(Errno::WOULDBLOCK) => Ok(false),
            Err(errno) => Err(storage_error(file.path(), "flock", errno)),
        }
    }

    async fn unlock(&self, file: &PosixFile) -> Result<()> {
        let how = FlockOperation::Unlock;
        self.done(file.path(), "flock", Operation::Lock { file: file.clone(), how }).await
    }

    fn keep_open(&self, file: &PosixFile) -> Result<()> {
        self.engine.keep_open(file.fd()).map_err(|errno| storage_error(file.path(), "keep open", errno))
    }

    async fn overwrite_in_place(&self, dir: &PosixDir) {
        let _ = self.engine.submit(Operation::OverwriteInPlace { dir: dir.0.clone() }).await;
    }

    async fn free_bytes(&self) -> Result<u64> {
        self.bytes("", "statvfs", Operation::Space { root: self.root.clone() }).await
    }
}

fn bytes_read(outcome: Outcome) -> Bytes {
    match outcome {
        Outcome::Read(bytes) => bytes,
        _ => unreachable!("reading gives bytes"),
    }
}

/// The blocks around a range, as direct I/O wants them.
struct Around {
    offset: u64,
    len: usize,
    /// Bytes before the range, and its own.
    before: usize,
    wanted: usize,
}

impl Around {
    fn new(offset: u64, wanted: usize) -> Self {
        let before = usize::try_from(offset % BLOCK).expect("less than a block");
        let len = (before + wanted).next_multiple_of(BLOCK_BYTES);
        Self { offset: offset - before as u64, len, before, wanted }
    }

    /// Cuts off what lies before and after the range.
    fn cut(&self, bytes: Bytes) -> Bytes {
        let end = bytes.len().min(self.before + self.wanted);
        bytes.slice(self.before.min(end)..end)
    }
}

fn access_flags(access: Access) -> OFlags {
    match access {
        Access::Read | Access::ReadScattered | Access::ReadFinal => OFlags::RDONLY,
        Access::ReadWrite => OFlags::RDWR,
    }
}

/// A path below the root. One that would lead out of it is refused: paths are built from numbers and checked names,
/// so it can only be a mistake.
fn relative(path: &str) -> Result<CString> {
    let leads_out = path.starts_with('/') || path.split('/').any(|name| name == "..");
    let path_or_root = if path.is_empty() { "." } else { path };
    match CString::new(path_or_root) {
        Ok(checked) if !leads_out => Ok(checked),
        _ => Err(storage_error(path, "use of a path that is not below the root", Errno::INVAL)),
    }
}
