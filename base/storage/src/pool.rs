//! [`PoolStorage`]: whichever driver a pool's location calls for. A location is a directory, or `rados://CEPH_POOL/NAME` or
//! `replicated://HOST:PORT,…` in its place.

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use rustix::io::Errno;

use crate::errno::explained;
use crate::posix::{self, Backend, Engine, PosixDir, PosixFile, PosixOptions, PosixStorage};
use crate::rados::{self, RadosFile, RadosStorage};
use crate::replicated::{self, ReplicatedFile, ReplicatedStorage};
use crate::{Access, Capabilities, Fate, Result, Run, Stat, Storage, VolumeStorage, Writer};

/// See the module. Its futures are `Send`. A simulation has another driver for directories.
#[derive(Clone)]
pub enum PoolStorage<D = PosixStorage> {
    /// A directory.
    Directory(D),
    /// A namespace of a Ceph pool.
    Rados(RadosStorage),
    /// A group of stores.
    Replicated(ReplicatedStorage),
}

/// An open file of a [`PoolStorage`].
#[derive(Clone)]
pub struct PoolFile<F = PosixFile>(Of<F, RadosFile, ReplicatedFile>);

/// An open directory of a [`PoolStorage`].
#[derive(Clone)]
pub struct PoolDir<D = PosixDir>(Of<D, (), ()>);

#[derive(Clone)]
enum Of<A, B, C> {
    Directory(A),
    Rados(B),
    Replicated(C),
}

/// What kind of place a pool's location names.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "as in `PoolStorage`")]
pub enum Location {
    Directory,
    Rados(rados::Address),
    Replicated(replicated::Address),
}

impl Location {
    /// Reads a location.
    ///
    /// # Errors
    /// One line for people, if it is a malformed address.
    pub fn of(location: &Path) -> std::result::Result<Self, String> {
        let rados = rados::Address::of(location).map(|address| address.map(Self::Rados));
        rados.or_else(|| Some(replicated::Address::of(location)?.map(Self::Replicated))).unwrap_or_else(
            || match location.to_str().and_then(|text| text.split_once("://")) {
                Some((scheme, _)) if !scheme.contains('/') => {
                    Err(format!("{scheme}:// is unknown; a pool is a directory, rados:// or replicated://"))
                }
                _ => Ok(Self::Directory),
            },
        )
    }

    /// What the storage there can do; `None` for a directory, which must be probed.
    #[must_use]
    pub fn capabilities(&self) -> Option<Capabilities> {
        match self {
            Self::Directory => None,
            Self::Rados(_) => Some(RadosStorage::CAPABILITIES),
            Self::Replicated(_) => Some(ReplicatedStorage::CAPABILITIES),
        }
    }
}

/// Whether a location is a directory of this host, which it makes sense to create, resolve or examine.
#[must_use]
pub fn is_directory(location: &Path) -> bool {
    Location::of(location) == Ok(Location::Directory)
}

impl PoolStorage {
    /// `None` for a directory.
    async fn connect(location: &Path, operations_max: usize) -> Result<Option<Self>> {
        Ok(
            match Location::of(location)
                .map_err(|why| explained("the address", "parsing", Errno::INVAL, why))?
            {
                Location::Directory => None,
                Location::Rados(address) => {
                    Some(Self::Rados(RadosStorage::open(&address, operations_max).await?))
                }
                Location::Replicated(address) => {
                    Some(Self::Replicated(ReplicatedStorage::open(&address).await?))
                }
            },
        )
    }

    /// Opens a location. `options` apply to a directory, whose opening blocks.
    ///
    /// # Errors
    /// As the driver's.
    pub async fn open(location: &Path, options: PosixOptions) -> Result<Self> {
        match Self::connect(location, posix::OPERATIONS_MAX).await? {
            Some(storage) => Ok(storage),
            None => PosixStorage::open(location, options).map(Self::Directory),
        }
    }

    /// Opens a location for one volume, without blocking.
    ///
    /// # Errors
    /// As the driver's.
    pub async fn open_on(engine: &Engine, location: &Path, shared: bool) -> Result<Self> {
        match Self::connect(location, posix::VOLUME_OPERATIONS_MAX).await? {
            Some(storage) => Ok(storage),
            None => PosixStorage::open_on(engine, location, shared).await.map(Self::Directory),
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
            Self::Directory(storage) => storage.probe().await,
            Self::Rados(_) | Self::Replicated(_) => Ok(()),
        }
    }
}

/// Evaluates `$call` with the driver, and with its own kind of file or directory.
macro_rules! with {
    ($this:ident, |$driver:ident| $call:expr) => {
        match $this {
            PoolStorage::Directory($driver) => $call,
            PoolStorage::Rados($driver) => $call,
            PoolStorage::Replicated($driver) => $call,
        }
    };
    ($this:ident, $open:ident, |$driver:ident| $call:expr) => {
        match ($this, &$open.0) {
            (PoolStorage::Directory($driver), Of::Directory($open)) => $call,
            (PoolStorage::Rados($driver), Of::Rados($open)) => $call,
            (PoolStorage::Replicated($driver), Of::Replicated($open)) => $call,
            _ => unreachable!("it was opened by another storage"),
        }
    };
}

/// Forwards asynchronous methods: those of the storage, those that open something, and those of an open file or directory. The
/// futures of the network drivers are large and their operations slow, so they are boxed, and do not enlarge those of a directory.
macro_rules! forward {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {$(
        async fn $name(&self, $($argument: $kind),*) -> $result {
            match self {
                Self::Directory(driver) => driver.$name($($argument),*).await,
                Self::Rados(driver) => Box::pin(driver.$name($($argument),*)).await,
                Self::Replicated(driver) => Box::pin(driver.$name($($argument),*)).await,
            }
        }
    )*};
    (opening $($name:ident($($argument:ident: $kind:ty),*) -> $open:ident<$of:ty>;)*) => {$(
        async fn $name(&self, $($argument: $kind),*) -> Result<$open<$of>> {
            Ok($open(match self {
                Self::Directory(driver) => Of::Directory(driver.$name($($argument),*).await?),
                Self::Rados(driver) => Of::Rados(Box::pin(driver.$name($($argument),*)).await?),
                Self::Replicated(driver) => Of::Replicated(Box::pin(driver.$name($($argument),*)).await?),
            }))
        }
    )*};
    (on $open:ty: $($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {$(
        async fn $name(&self, open: &$open, $($argument: $kind),*) -> $result {
            match (self, &open.0) {
                (Self::Directory(driver), Of::Directory(open)) => driver.$name(open, $($argument),*).await,
                (Self::Rados(driver), Of::Rados(open)) => Box::pin(driver.$name(open, $($argument),*)).await,
                (Self::Replicated(driver), Of::Replicated(open)) => Box::pin(driver.$name(open, $($argument),*)).await,
                _ => unreachable!("it was opened by another storage"),
            }
        }
    )*};
}

impl<D: Storage> Storage for PoolStorage<D> {
    type File = PoolFile<D::File>;
    type Dir = PoolDir<D::Dir>;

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
        open(path: &str, access: Access) -> PoolFile<D::File>;
        open_origin(path: &str) -> PoolFile<D::File>;
        create(path: &str) -> PoolFile<D::File>;
        open_dir(path: &str) -> PoolDir<D::Dir>;
    }

    forward! { on Self::Dir:
        sync_dir() -> Result<()>;
        overwrite_in_place() -> ();
    }

    forward! { on Self::File:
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
        notes() -> Result<Vec<Range<u64>>>;
        drop_notes(ranges: Vec<Range<u64>>) -> Result<()>;
    }

    fn capabilities(&self) -> Capabilities {
        with!(self, |driver| driver.capabilities())
    }

    fn read_now(&self, file: &Self::File, offset: u64, len: usize) -> Result<Bytes> {
        with!(self, file, |driver| driver.read_now(file, offset, len))
    }

    fn keep_open(&self, file: &Self::File) -> Result<()> {
        with!(self, file, |driver| driver.keep_open(file))
    }

    fn gains_from_prefill(&self) -> bool {
        with!(self, |driver| driver.gains_from_prefill())
    }

    fn announce(&self) {
        with!(self, |driver| driver.announce());
    }

    fn listen(&self) -> bool {
        with!(self, |driver| driver.listen())
    }
}

impl<D: VolumeStorage> VolumeStorage for PoolStorage<D> {
    forward! { opening
        open_data(path: &str, access: Access) -> PoolFile<D::File>;
        create_data(path: &str) -> PoolFile<D::File>;
    }

    forward! { on Self::File:
        capabilities_of() -> Option<Capabilities>;
        zero(bytes: Range<u64>, may_punch: bool) -> Result<()>;
        discard(bytes: Range<u64>) -> Result<()>;
        write_noted(offset: u64, data: Bytes) -> Result<bool>;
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

    fn allow_local_reads(&self, file: &Self::File) {
        with!(self, file, |driver| driver.allow_local_reads(file));
    }

    fn expect_changes_of_others(&self) {
        if let Self::Replicated(driver) = self {
            driver.expect_changes_of_others();
        }
    }

    fn try_read(&self, file: &Self::File, offset: u64, buf: &mut [u8]) -> Option<usize> {
        with!(self, file, |driver| driver.try_read(file, offset, buf))
    }

    fn try_write(&self, file: &Self::File, offset: u64, data: &[u8]) -> Result<bool> {
        with!(self, file, |driver| driver.try_write(file, offset, data))
    }
}
