//! [`PosixStorage`] and its implementation of [`Storage`].

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use rustix::fs::{self, FallocateFlags, FlockOperation, Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};

use super::data::Data;
use super::engine::{Engine, Queue};
use super::file::{IoMode, PosixDir, PosixFile};
use super::operation::{FileStat, Operation, Outcome, ReadJob, Root, WriteJob};
use super::perform::{self, perform};
use super::probe::{self, Mount};
use super::{Backend, OPERATIONS_MAX, PosixOptions, THREADS, VOLUME_OPERATIONS_MAX, uncached};
use crate::errno::{errno_of, not_storage, storage_error};
use crate::fresh::{self, HostCache};
use crate::{Access, BLOCK_BYTES, Capabilities, Result, Stat, Storage};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// A directory of a real file system. Clones are the same storage.
#[derive(Clone)]
pub struct PosixStorage {
    pub(super) root: Root,
    pub(super) queue: Arc<Queue>,
    /// Of the files below the root. I/O is direct if hosts share them.
    pub(super) mode: IoMode,
    capabilities: Arc<Mutex<Capabilities>>,
}

impl PosixStorage {
    /// Opens the storage in the directory `root`, which must exist. It may be used by any number of threads and
    /// tasks.
    ///
    /// # Errors
    /// If the directory cannot be opened, or the backend that was asked for is not to be had.
    pub fn open(root: &Path, options: PosixOptions) -> Result<Self> {
        let (directory, has_server) = open_root(root).map_err(|errno| cannot_open(root, errno))?;
        let has_no_use_for_ring = has_server && options.backend == Backend::Auto;
        let engine = Engine::new(if has_no_use_for_ring { Backend::Threads } else { options.backend })?;
        let mode =
            IoMode { direct: options.shared, on_ring: engine.uses_ring(has_server), synchronous: false };
        Ok(Self::new(directory, Queue::new(&engine, OPERATIONS_MAX, THREADS), mode))
    }

    /// Opens the storage for one volume, without blocking. It shares the ring of `engine` with other volumes, and cannot delay them.
    /// For `shared`, see [`PosixOptions::shared`].
    ///
    /// # Errors
    /// If the directory cannot be opened.
    pub async fn open_on(engine: &Engine, root: &Path, shared: bool) -> Result<Self> {
        let (queue, path) =
            (Queue::new(engine, VOLUME_OPERATIONS_MAX, VOLUME_OPERATIONS_MAX), root.to_owned());
        let opened = queue.blocking(move || open_root(&path)).await;
        let (directory, has_server) = opened.map_err(|errno| cannot_open(root, errno))?;
        Ok(Self::new(
            directory,
            queue,
            IoMode { direct: shared, on_ring: engine.uses_ring(has_server), synchronous: false },
        ))
    }

    fn new(root: OwnedFd, queue: Queue, mode: IoMode) -> Self {
        let capabilities = Arc::new(Mutex::new(Capabilities::ALL));
        Self { root: Arc::new(root), queue: Arc::new(queue), mode, capabilities }
    }

    /// Tests the file system on a temporary file, and from then on uses only the [`Capabilities`] that it has. A storage that was
    /// never probed attempts everything.
    ///
    /// # Errors
    /// If the test could not run, as in a full pool. [`Capabilities::UNVERIFIED`] then applies until a later call succeeds.
    pub async fn probe(&self) -> Result<()> {
        let direct = self.mode.direct;
        let probe = move |root: &OwnedFd| probe::capabilities(root, direct).map_err(|error| errno_of(&error));
        let probed = self.blocking("", "probe", probe).await;
        let mut known = self.capabilities.lock();
        *known = probed.clone().unwrap_or(Capabilities { punch: known.punch, ..Capabilities::UNVERIFIED });
        probed.map(drop)
    }

    /// A path below the root, ready to be looked up.
    pub(super) async fn locate(&self, path: &str) -> Result<CString> {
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
        let absolute =
            CString::new(path.as_os_str().as_encoded_bytes()).map_err(|_| cannot_open(path, Errno::INVAL))?;
        let flags = open_flags(access, self.mode.direct);
        let opened = self.blocking(&name, "open", move |root| perform::open_storage(root, &absolute, flags));
        let fd = opened.await?.ok_or_else(|| not_storage(&name))?;
        let file = self.file(fd, &name, self.mode, None);
        file.expect_access(access);
        Ok(file)
    }

    /// The backend in use; never [`Backend::Auto`].
    #[must_use]
    pub fn backend(&self) -> Backend {
        if self.mode.on_ring { Backend::Uring } else { Backend::Threads }
    }

    pub(super) fn file(&self, fd: OwnedFd, path: &str, mode: IoMode, data: Option<Data>) -> PosixFile {
        PosixFile::new(fd, path, mode, Arc::clone(&self.queue), data)
    }

    pub(super) async fn open_with(&self, path: &str, flags: OFlags) -> Result<PosixFile> {
        let (direct, synchronous) = (flags.contains(OFlags::DIRECT), flags.contains(OFlags::DSYNC));
        let mode = IoMode { direct, synchronous, ..self.mode };
        let (root, flags) = (self.root.clone(), flags | OFlags::CLOEXEC);
        match self
            .submit(path, "open", Operation::Open { root, path: self.locate(path).await?, flags })
            .await?
        {
            Outcome::Opened(fd) => Ok(self.file(fd, path, mode, None)),
            _ => unreachable!("opening gives a descriptor"),
        }
    }

    async fn submit(&self, path: &str, what: &'static str, operation: Operation) -> Result<Outcome> {
        self.queue
            .submit(operation, self.mode.on_ring)
            .await
            .map_err(|errno| storage_error(path, what, errno))
    }

    async fn done(&self, path: &str, what: &'static str, operation: Operation) -> Result<()> {
        self.submit(path, what, operation).await.map(drop)
    }

    /// Runs `call` with the root on a thread. `path` and `what` name it in an error.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        path: &str,
        what: &'static str,
        call: impl FnOnce(&OwnedFd) -> std::result::Result<T, Errno> + Send + 'static,
    ) -> Result<T> {
        let root = self.root.clone();
        self.queue.blocking(move || call(&root)).await.map_err(|errno| storage_error(path, what, errno))
    }
}

/// The directory, and whether its file system has a server.
fn open_root(root: &Path) -> std::result::Result<(OwnedFd, bool), Errno> {
    let directory = fs::open(root, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    Ok((directory, Mount::of(root).is_ok_and(|mount| mount.has_server())))
}

fn cannot_open(path: &Path, errno: Errno) -> crate::StorageError {
    storage_error(&path.display().to_string(), "open", errno)
}

/// Reads up to the end of the file as this host knows it.
pub(super) async fn read_to_known_end(file: &PosixFile, offset: u64, len: usize) -> Result<Bytes> {
    let around = Around::new(file, offset, len);
    let job = ReadJob::new(file.clone(), around.offset, around.len);
    Ok(around.cut(file.submit("read", Operation::Read(job)).await?))
}

/// None if there is nothing to write.
fn whole_blocks_write(file: &PosixFile, offset: u64, data: Bytes) -> Option<Operation> {
    if file.is_direct() {
        assert!(offset.is_multiple_of(BLOCK), "direct write at {offset} is not aligned to a block");
        assert!(data.len().is_multiple_of(BLOCK_BYTES), "direct write of {} bytes", data.len());
    }
    (!data.is_empty()).then(|| Operation::Write(WriteJob::new(file.clone(), offset, data)))
}

impl HostCache for PosixStorage {
    fn may_be_stale(&self) -> bool {
        self.mode.direct
    }

    async fn refresh_dir(&self, dir: &str) -> Result<()> {
        let path = relative(dir)?;
        self.blocking(dir, "stat", move |root| uncached::refresh_dir(root, &path)).await
    }

    async fn refresh_size(&self, file: &PosixFile) -> Result<u64> {
        file.blocking("stat", |file| uncached::size(file.fd())).await
    }
}

impl Storage for PosixStorage {
    type File = PosixFile;
    type Dir = PosixDir;

    fn capabilities(&self) -> Capabilities {
        *self.capabilities.lock()
    }

    async fn open(&self, path: &str, access: Access) -> Result<PosixFile> {
        let file =
            self.open_with(path, open_flags(access, self.mode.direct && access != Access::ReadFinal)).await?;
        file.expect_access(access);
        Ok(file)
    }

    async fn open_origin(&self, path: &str) -> Result<PosixFile> {
        let file = self.open_absolute(Path::new(path), Access::ReadScattered).await?;
        let (origin, is_shared) = (file.clone(), self.mode.direct);
        // Copy-outs and checks must go on whoever else writes. A client that opens the origin refuses then.
        let deny = move |_: &OwnedFd| Ok(super::image_lock::deny_writers_of_origin(origin.fd(), is_shared));
        self.blocking(path, "lock", deny).await.map(|_| file)
    }

    async fn create(&self, path: &str) -> Result<PosixFile> {
        self.open_with(path, open_flags(Access::ReadWrite, self.mode.direct) | OFlags::CREATE | OFlags::EXCL)
            .await
    }

    async fn create_dir(&self, path: &str) -> Result<()> {
        let make = Operation::MakeDir { root: self.root.clone(), path: self.locate(path).await? };
        self.done(path, "mkdir", make).await
    }

    async fn list(&self, path: &str) -> Result<Vec<String>> {
        let (located, fresh) = (self.locate(path).await?, self.mode.direct);
        self.blocking(path, "read directory", move |root| perform::list(root, &located, fresh)).await
    }

    async fn stat(&self, path: &str) -> Result<Stat> {
        let located = self.locate(path).await?;
        let stat = Operation::StatPath { root: self.root.clone(), path: located.clone() };
        let FileStat { mut stat, is_block_device } = stat_of(self.submit(path, "stat", stat).await?);
        if is_block_device {
            let flags = OFlags::RDONLY | OFlags::CLOEXEC;
            let examine =
                move |root: &OwnedFd| perform::device(fs::openat(root, &located, flags, Mode::empty())?);
            (stat.size_bytes, stat.identity) = self.blocking(path, "examine", examine).await?;
        }
        Ok(stat)
    }

    async fn stat_file(&self, file: &PosixFile) -> Result<Stat> {
        if self.may_be_stale() {
            self.refresh_size(file).await?;
        }
        let FileStat { mut stat, is_block_device } =
            stat_of(file.submit("stat", Operation::StatFile { file: file.clone() }).await?);
        if is_block_device {
            (stat.size_bytes, stat.identity) =
                file.blocking("examine", |file| perform::device(file.fd())).await?;
        }
        Ok(stat)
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
        self.open_with(path, OFlags::RDONLY | OFlags::DIRECTORY).await.map(PosixDir)
    }

    async fn sync_dir(&self, dir: &PosixDir) -> Result<()> {
        dir.0.submit("fsync", Operation::SyncDir { dir: dir.0.clone() }).await.map(drop)
    }

    async fn read(&self, file: &PosixFile, offset: u64, len: usize) -> Result<Bytes> {
        if let Some(cached) = file.read_cached(offset, len).await {
            return Ok(cached);
        }
        fresh::read(self, file, (offset, len), || read_to_known_end(file, offset, len)).await
    }

    fn read_now(&self, file: &PosixFile, offset: u64, len: usize) -> Result<Bytes> {
        let around = Around::new(file, offset, len);
        let read = || {
            let job = ReadJob::new(file.clone(), around.offset, around.len);
            perform(Operation::Read(job)).map(|read| around.cut(read))
        };
        match read() {
            Ok(short) if short.len() < len && self.may_be_stale() => {
                uncached::size(file.fd()).and_then(|_| read())
            }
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
        let search =
            |file: &PosixFile| offsets.into_iter().map(|at| perform::next_data(file.fd(), at)).collect();
        file.blocking("search for data", search).await
    }

    /// # Panics
    /// If the storage is shared, the file is no data file, and the range is not whole blocks.
    async fn write(&self, file: &PosixFile, offset: u64, data: Bytes) -> Result<()> {
        if file.data().is_some() {
            return self.write_data(file, offset, data).await;
        }
        let Some(write) = whole_blocks_write(file, offset, data) else { return Ok(()) };
        file.submit("write", write).await.map(drop)
    }

    /// # Panics
    /// If the storage is shared and the range is not whole blocks.
    async fn write_and_sync(&self, file: &PosixFile, offset: u64, data: Bytes) -> Result<()> {
        let Some(write) = whole_blocks_write(file, offset, data) else { return self.sync(file).await };
        if file.is_synchronous() {
            return file.submit("synchronous write", write).await.map(drop);
        }
        let committed = self.queue.commit(write, Operation::Sync { file: file.clone() }).await;
        committed.map(drop).map_err(|errno| storage_error(file.path(), "write and fdatasync", errno))
    }

    async fn sync(&self, file: &PosixFile) -> Result<()> {
        if let Some(data) = file.data() {
            data.on_sync();
        }
        file.submit("fdatasync", Operation::Sync { file: file.clone() }).await.map(drop)
    }

    async fn set_len(&self, file: &PosixFile, len: u64) -> Result<()> {
        file.blocking("truncate", move |file| retry_on_intr(|| fs::ftruncate(file.fd(), len))).await
    }

    async fn reserve(&self, file: &PosixFile, offset: u64, len: u64) -> Result<()> {
        if len == 0 || !self.capabilities().reserve {
            return Ok(());
        }
        let reserve = move |file: &PosixFile| perform::is_supported(perform::reserve(file.fd(), offset, len));
        file.blocking("reserve space", reserve).await.map(drop)
    }

    async fn punch(&self, file: &PosixFile, offset: u64, len: u64) -> Result<()> {
        if len == 0 || !self.capabilities().punch {
            return Ok(());
        }
        let punch = move |file: &PosixFile| {
            perform::free(file.fd(), FallocateFlags::PUNCH_HOLE, offset..offset + len)
        };
        if !file.blocking("punch hole", punch).await? {
            // The pool was too full to be probed.
            self.capabilities.lock().punch = false;
        }
        Ok(())
    }

    async fn try_lock(&self, file: &PosixFile) -> Result<bool> {
        let lock = |file: &PosixFile| match retry_on_intr(|| {
            fs::flock(file.fd(), FlockOperation::NonBlockingLockExclusive)
        }) {
            Err(Errno::WOULDBLOCK) => Ok(false),
            locked => locked.map(|()| true).inspect(|_| file.note_locked()),
        };
        file.blocking("flock", lock).await
    }

    async fn unlock(&self, file: &PosixFile) -> Result<()> {
        file.blocking("flock", |file| retry_on_intr(|| fs::flock(file.fd(), FlockOperation::Unlock))).await
    }

    fn keep_open(&self, file: &PosixFile) -> Result<()> {
        let pinned =
            self.queue.pin(file.fd()).map_err(|errno| storage_error(file.path(), "keep open", errno));
        pinned.map(std::mem::forget)
    }

    async fn overwrite_in_place(&self, dir: &PosixDir) {
        let _ = dir.0.blocking("set flags", |dir| perform::overwrite_in_place(dir.fd())).await;
    }

    async fn free_bytes(&self) -> Result<u64> {
        self.blocking("", "statvfs", |root| perform::free_bytes(root)).await
    }
}

fn stat_of(outcome: Outcome) -> FileStat {
    let Outcome::Stat(stat) = outcome else { unreachable!("stat gives a stat") };
    stat
}

/// What is read for a range: with direct I/O, the whole blocks around it.
struct Around {
    offset: u64,
    len: usize,
    /// Bytes before the range, and its own.
    before: usize,
    wanted: usize,
}

impl Around {
    fn new(file: &PosixFile, offset: u64, wanted: usize) -> Self {
        let unit = if file.is_direct() { BLOCK_BYTES } else { 1 };
        let before = usize::try_from(offset % unit as u64).expect("less than a block");
        Self { offset: offset - before as u64, len: (before + wanted).next_multiple_of(unit), before, wanted }
    }

    /// Cuts off what lies before and after the range.
    fn cut(&self, outcome: Outcome) -> Bytes {
        let Outcome::Read(mut bytes) = outcome else { unreachable!("reading gives bytes") };
        bytes.truncate(self.before + self.wanted);
        bytes.advance(self.before.min(bytes.len()));
        bytes
    }
}

pub(super) fn open_flags(access: Access, direct: bool) -> OFlags {
    let flags = if access == Access::ReadWrite { OFlags::RDWR } else { OFlags::RDONLY };
    if direct { flags | OFlags::DIRECT } else { flags }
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
