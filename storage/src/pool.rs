//! [`PoolStorage`]: whichever driver a pool's location calls for. A location is a directory, or `rados://CEPH_POOL/NAME` in its place.

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use rustix::io::Errno;

use crate::posix::{self, Backend, Engine, PosixDir, PosixFile, PosixOptions, PosixStorage};
use crate::rados::{Address, RadosFile, RadosStorage};
use crate::{Access, Capabilities, Fate, Result, Run, Stat, Storage, StorageError, VolumeStorage, Writer};

/// See the module. Its futures are `Send`.
#[derive(Clone)]
pub enum PoolStorage {
    /// A directory.
    Posix(PosixStorage),
    /// A namespace of a Ceph pool.
    Rados(RadosStorage),
}

/// An open file of a [`PoolStorage`].
#[derive(Clone)]
pub struct PoolFile(Either<PosixFile, RadosFile>);

/// An open directory of a [`PoolStorage`].
#[derive(Clone)]
pub struct PoolDir(Either<PosixDir, ()>);

#[derive(Clone)]
enum Either<P, R> {
    Posix(P),
    Rados(R),
}

/// Whether a location is a directory of this host, which it makes sense to create, resolve or examine.
#[must_use]
pub fn is_directory(location: &Path) -> bool {
    Address::of(location).is_none()
}

fn address(location: &Path) -> Result<Option<Address>> {
    let malformed = |reason| StorageError::Io {
        path: "the address".to_owned(),
        what: "parsing",
        errno: Errno::INVAL.raw_os_error(),
        reason,
    };
    Address::of(location).transpose().map_err(malformed)
}

impl PoolStorage {
    /// Opens a location. `options` apply to a directory, whose opening blocks.
    ///
    /// # Errors
    /// As [`PosixStorage::open`] and [`RadosStorage::open`].
    pub async fn open(location: &Path, options: PosixOptions) -> Result<Self> {
        match address(location)? {
            Some(address) => RadosStorage::open(&address, posix::OPERATIONS_MAX).await.map(Self::Rados),
            None => PosixStorage::open(location, options).map(Self::Posix),
        }
    }

    /// Opens a location for one volume, without blocking.
    ///
    /// # Errors
    /// As [`PosixStorage::open_on`] and [`RadosStorage::open`].
    pub async fn open_on(engine: &Engine, location: &Path, shared: bool) -> Result<Self> {
        match address(location)? {
            Some(address) => {
                RadosStorage::open(&address, posix::VOLUME_OPERATIONS_MAX).await.map(Self::Rados)
            }
            None => PosixStorage::open_on(engine, location, shared).await.map(Self::Posix),
        }
    }

    /// The same on threads, for a few operations.
    ///
    /// # Errors
    /// As [`Self::open_on`].
    pub async fn open_briefly(location: &Path, shared: bool) -> Result<Self> {
        Self::open_on(&Engine::new(Backend::Threads)?, location, shared).await
    }

    /// Finds out the storage's [`Capabilities`], where they are not fixed.
    ///
    /// # Errors
    /// As [`PosixStorage::probe`].
    pub async fn probe(&self) -> Result<()> {
        match self {
            Self::Posix(storage) => storage.probe().await,
            Self::Rados(_) => Ok(()),
        }
    }
}

/// Evaluates `$call` with the driver, and with its own kind of file or directory.
macro_rules! with {
    ($this:ident, |$driver:ident| $call:expr) => {
        match $this {
            PoolStorage::Posix($driver) => $call,
            PoolStorage::Rados($driver) => $call,
        }
    };
    ($this:ident, $open:ident, |$driver:ident| $call:expr) => {
        match ($this, &$open.0) {
            (PoolStorage::Posix($driver), Either::Posix($open)) => $call,
            (PoolStorage::Rados($driver), Either::Rados($open)) => $call,
            _ => unreachable!("it was opened by another storage"),
        }
    };
}

/// Forwards asynchronous methods: those of the storage, those that open something, and those of an open file or directory. The
/// futures of RADOS are large and its operations slow, so they are boxed, and do not enlarge those of a directory.
macro_rules! forward {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {$(
        async fn $name(&self, $($argument: $kind),*) -> $result {
            match self {
                Self::Posix(driver) => driver.$name($($argument),*).await,
                Self::Rados(driver) => Box::pin(driver.$name($($argument),*)).await,
            }
        }
    )*};
    (opening $($name:ident($($argument:ident: $kind:ty),*) -> $open:ident;)*) => {$(
        async fn $name(&self, $($argument: $kind),*) -> Result<$open> {
            Ok($open(match self {
                Self::Posix(driver) => Either::Posix(driver.$name($($argument),*).await?),
                Self::Rados(driver) => Either::Rados(Box::pin(driver.$name($($argument),*)).await?),
            }))
        }
    )*};
    (on $open:ty: $($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {$(
        async fn $name(&self, open: &$open, $($argument: $kind),*) -> $result {
            match (self, &open.0) {
                (Self::Posix(driver), Either::Posix(open)) => driver.$name(open, $($argument),*).await,
                (Self::Rados(driver), Either::Rados(open)) => Box::pin(driver.$name(open, $($argument),*)).await,
                _ => unreachable!("it was opened by another storage"),
            }
        }
    )*};
}

impl Storage for PoolStorage {
    type File = PoolFile;
    type Dir = PoolDir;

    forward! {
        create_dir(path: &str) -> Result<()>;
        list(path: &str) -> Result<Vec<String>>;
        stat(path: &str) -> Result<Stat>;
        unlink(path: &str) -> Result<()>;
        remove_dir(path: &str) -> Result<()>;
        link(from: &str, to: &str) -> Result<()>;
        rename(from: &str, to: &str) -> Result<()>;
        free_bytes() -> Result<u64>;
        register(run: Run) -> Result<()>;
        fence(run: Run, fate: Fate) -> Result<()>;
        learn_fences() -> Result<()>;
        announcement() -> ();
        collect_garbage() -> Result<()>;
    }

    forward! { opening
        open(path: &str, access: Access) -> PoolFile;
        open_origin(path: &str) -> PoolFile;
        create(path: &str) -> PoolFile;
        open_dir(path: &str) -> PoolDir;
    }

    forward! { on PoolDir:
        sync_dir() -> Result<()>;
        overwrite_in_place() -> ();
    }

    forward! { on PoolFile:
        stat_file() -> Result<Stat>;
        read(offset: u64, len: usize) -> Result<Bytes>;
        next_data(offset: u64) -> Result<Option<u64>>;
        next_data_each(offsets: Vec<u64>) -> Result<Vec<Option<u64>>>;
        write(offset: u64, data: Bytes) -> Result<()>;
        sync() -> Result<()>;
        write_and_sync(offset: u64, data: Bytes) -> Result<()>;
        set_len(len: u64) -> Result<()>;
        reserve(offset: u64, len: u64) -> Result<()>;
        punch(offset: u64, len: u64) -> Result<()>;
        try_lock() -> Result<bool>;
        unlock() -> Result<()>;
        enforce_fences() -> Result<()>;
    }

    fn capabilities(&self) -> Capabilities {
        with!(self, |driver| driver.capabilities())
    }

    fn read_now(&self, file: &PoolFile, offset: u64, len: usize) -> Result<Bytes> {
        with!(self, file, |driver| driver.read_now(file, offset, len))
    }

    fn keep_open(&self, file: &PoolFile) -> Result<()> {
        with!(self, file, |driver| driver.keep_open(file))
    }

    fn announce(&self) {
        with!(self, |driver| driver.announce());
    }

    fn listen(&self) -> bool {
        with!(self, |driver| driver.listen())
    }
}

impl VolumeStorage for PoolStorage {
    forward! { opening
        open_data(path: &str, access: Access) -> PoolFile;
        create_data(path: &str) -> PoolFile;
    }

    forward! { on PoolFile:
        capabilities_of() -> Option<Capabilities>;
        zero(bytes: Range<u64>, may_punch: bool) -> Result<()>;
        discard(bytes: Range<u64>) -> Result<()>;
        extents(bytes: Range<u64>, most: usize) -> Result<Vec<Range<u64>>>;
        extend(len: u64) -> Result<()>;
        set_bytes_and_sync(offsets: Vec<u64>, value: u8) -> Result<()>;
        sync_with_length() -> Result<()>;
        sync_gently(has_time: impl Fn() -> bool) -> Result<()>;
        write_back(has_time: impl Fn() -> bool) -> Result<()>;
        forget_unwritten() -> ();
        try_lock_writer(writer: &Writer) -> Result<bool>;
        unlock_writer() -> Result<()>;
        may_be_written(run: Option<Run>) -> Result<bool>;
    }

    fn try_read(&self, file: &PoolFile, offset: u64, buf: &mut [u8]) -> Option<usize> {
        with!(self, file, |driver| driver.try_read(file, offset, buf))
    }

    fn try_write(&self, file: &PoolFile, offset: u64, data: &[u8]) -> Result<bool> {
        with!(self, file, |driver| driver.try_write(file, offset, data))
    }
}
